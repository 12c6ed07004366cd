// Package offline has the commands that work on files without a running member: data directories of
// stopped members, raft logs and snapshots. It has etcdutl's commands too, which do the same.
package offline

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"github.com/dustin/go-humanize/english"
	"github.com/spf13/cobra"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// statusUnknown is the exit status if the files cannot be checked: they are in use, missing or
// unreadable.
const statusUnknown = 3

// defaultDataDir is the data directory of a member without flags.
const defaultDataDir = "default.etcd"

// DataDirFlags are --data-dir and --wal-dir of the commands that read the files of a member.
type DataDirFlags struct{ data, wal string }

// AddFlags defines the flags of a command.
func (d *DataDirFlags) AddFlags(cmd *cobra.Command) {
	cmd.Flags().StringVar(&d.data, "data-dir", defaultDataDir, "the member's data directory")
	cmd.Flags().StringVar(&d.wal, "wal-dir", "", "the raft log's directory, if the member has a separate one")
}

// CheckCommand returns the command "check".
func CheckCommand(p *command.Process) *cobra.Command {
	var (
		at   DataDirFlags
		form command.Format
	)
	cmd := &cobra.Command{
		Use:   "check",
		Short: "Describe and check the data directory of a stopped member",
		Long: `Reads the whole data directory of a stopped member, and checks that it is consistent. The command
verifies checksums and records, and checks that the raft log belongs to this member. It also checks
that the log contains every committed entry that the storage engine has not applied yet.

The command writes nothing, and refuses to run while a member uses the directory. It needs as much
memory as the member does.

It can also check an etcd data directory, with the rules that apply when Dolmen converts it.

Exit status:
  0  the directory is intact
  1  the directory is damaged, and the findings say how and what to do
  2  the command line is invalid
  3  the directory was not checked: a member is using it, it has no data, or it cannot be read`,
		Example: "  dolmen check\n  dolmen check --data-dir /var/lib/a\n  dolmen check --data-dir /var/lib/a --json | jq .findings",
		Args:    command.OnlyFlags("data-dir"),
		RunE: func(*cobra.Command, []string) error {
			report, err := Check(at.data, at.wal)
			switch {
			case errors.Is(err, ErrInUse):
				err = fmt.Errorf("%w: stop it first, or ask it with: dolmen ctl endpoint status", err)
				return command.NewExitError(statusUnknown, err)
			case err != nil:
				return command.NewExitError(statusUnknown, err)
			}

			if form == command.FormatJSON {
				encoder := json.NewEncoder(p.Stdout)
				encoder.SetIndent("", "  ")
				err = encoder.Encode(report)
			} else {
				_, err = io.WriteString(p.Stdout, command.PrintableLines(report.String()))
			}

			switch {
			case err != nil:
				return command.NewExitError(statusUnknown, err)
			case !report.Sound:
				return command.NewExitError(command.StatusFailed, nil) // the report says why
			}
			return nil
		},
	}
	at.AddFlags(cmd)
	form.AddFlags(cmd, command.FormatSimple, command.FormatJSON)
	return cmd
}

// Check reads the whole data directory of a stopped member and checks that its parts fit together.
// walDir is empty unless the raft log has a directory of its own. Check needs as much memory as the
// member.
//
// Check lists damage in the report. An error means that the directory could not be checked, and the
// report is then nil. Errors are ErrInUse, ErrNoData, datadir.ErrForeign for a directory that a
// newer version wrote, and those of the file system.
func Check(dataDir, walDir string) (*Report, error) {
	if err := datadir.CheckAccess(files.OS(), dataDir, walDir); err != nil {
		return nil, err
	}

	at := datadir.NewLayout(files.OS(), dataDir, walDir)
	r := &Report{DataDir: dataDir, Kind: "dolmen", Findings: []Finding{}}
	if err := r.detectKind(at); err != nil {
		return nil, err
	}

	unlock, err := lockAll(at)
	if err != nil {
		return nil, err
	}
	defer unlock()

	if r.Kind == "etcd" {
		err = r.checkEtcd(at)
	} else {
		err = r.checkDolmen(at)
	}
	if err != nil {
		return nil, err
	}

	r.Sound = len(r.Findings) == 0
	return r, nil
}

func (r *Report) addNote(format string, args ...any) {
	r.Notes = append(r.Notes, fmt.Sprintf(format, args...))
}

func (r *Report) addFinding(where, do, format string, args ...any) {
	r.Findings = append(r.Findings, Finding{Where: where, What: fmt.Sprintf(format, args...), Advice: do})
}

func fileExists(path string) bool { return files.Exists(files.OS(), path) }

// detectKind changes r.Kind from "dolmen" to "etcd" if etcd wrote the directory. It adds a finding
// if a directory of Dolmen has lost its FORMAT file. It returns ErrNoData if neither program wrote
// the directory.
func (r *Report) detectKind(at datadir.Layout) error {
	if _, err := os.Stat(r.DataDir); err != nil {
		return fmt.Errorf("%w: %w", ErrNoData, err)
	}
	switch {
	case fileExists(at.Format): // only Dolmen writes this file
	case fileExists(at.EtcdDatabase):
		r.Kind = "etcd"
	case wal.Exist(files.OS(), at.WAL) || fileExists(at.Engine): // counts as Dolmen's, with a lost FORMAT file
		r.addFinding("FORMAT", "Restore the file, or the member from a backup: a member cannot start here without it.",
			"%s is missing, though there is a raft log or an engine that it belongs to", at.Format)
	default:
		return fmt.Errorf("%w: neither dolmen nor etcd has written to %s; name another --data-dir",
			ErrNoData, r.DataDir)
	}
	return nil
}

// lockAll locks the files that running members lock, so that no member starts during the check. It
// returns ErrInUse if one is running.
func lockAll(at datadir.Layout) (unlock func(), err error) {
	var held []io.Closer
	unlock = func() {
		for _, h := range held {
			_ = h.Close() // opened for reading only
		}
	}

	// Dolmen locks at.Lock, and etcd locks the last segment of its raft log. If the segments cannot
	// be listed, only at.Lock is locked.
	paths := []string{at.Lock}
	segments, err := wal.SegmentFiles(files.OS(), at.WAL)
	if err == nil && len(segments) > 0 {
		paths = append(paths, segments[len(segments)-1].Path)
	}

	for _, path := range paths {
		h, err := shareLock(path)
		if errors.Is(err, fs.ErrNotExist) {
			continue // a running member would have created the file
		}
		if err != nil {
			unlock()
			return nil, fmt.Errorf("check %s: %w", at.Member, err)
		}
		held = append(held, h)
	}
	return unlock, nil
}

// shareLock takes a shared lock on a file that a running member locks exclusively. It needs only
// read permission for the file.
func shareLock(path string) (io.Closer, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	if err := lockShared(f); err != nil {
		return nil, errors.Join(fmt.Errorf("lock %s: %w", path, err), f.Close())
	}
	return f, nil
}

// checkDolmen checks the parts of a Dolmen member's directory, and whether they fit together.
// Damage becomes a finding. An error means that the directory could not be checked.
func (r *Report) checkDolmen(at datadir.Layout) error {
	format, hasFormat, err := r.checkFormatFile(at)
	if err != nil {
		return err
	}
	r.Format = format.Format

	// When Dolmen converts the directory of an etcd member, the engine is in at.Imported until
	// the conversion is complete.
	engineDir := at.Engine
	if !fileExists(engineDir) && fileExists(at.Imported) {
		engineDir = at.Imported
		r.addNote("converting the directory of an etcd member was interrupted; the next start completes it")
	}

	// Find out from the PROGRESS file whether the directory was copied while a member ran on it.
	// The checks below must know this, because the engine and the log of such a copy can have been
	// copied at different moments. After a tolerated error, condition is zero, so the directory is
	// checked as if it were no such copy.
	condition, err := at.ReadCondition(files.OS())
	switch {
	case err == nil:
	case !hasFormat: // the error may come from FORMAT, which has a finding already
	case errors.Is(err, datadir.ErrForeign): // PROGRESS is damaged or missing: an incomplete copy
		r.addFinding("PROGRESS", "Copy the directory again, or restore the member from a backup.", "%v", err)
	default:
		return err
	}
	if condition.Copied {
		r.addNote(
			"the directory is a copy that was made while a member ran on it; the next start makes it consistent, " +
				"and the figures below can be older than the raft log")
	}

	if err := r.checkEngine(engineDir, format.Engine, condition.Copied); err != nil {
		return err
	}
	if e := r.Engine; e != nil {
		// An engine that began with the snapshot of another member must contain all of it.
		if err := datadir.CheckStaged(engineDir, e.Applied); err != nil {
			r.addFinding("engine", restoreAdvice, "%s: %v", engineDir, err)
		}
	}

	if err := r.checkDolmenLog(at, condition, hasFormat); err != nil {
		return err
	}

	r.checkMember()
	r.adviseRepair(format.Engine)
	if !condition.Copied { // a copy has got its own note above
		r.noteUnapplied()
	}
	return nil
}

// adviseRepair replaces the advice of the findings if a start can repair them all. Replacing the
// member would discard its raft log, which may have the only copy of some writes.
func (r *Report) adviseRepair(engineName string) {
	voters, _ := datadir.Options{Files: files.OS(), DataDir: r.DataDir}.ReadVoters() // a start finds none either
	isOutsideEngine := func(f Finding) bool { return f.Where != "engine" }
	hasSource := engineName == config.EnginePebble && len(voters.Others) > 0
	if !hasSource || slices.ContainsFunc(r.Findings, isOutsideEngine) {
		return
	}

	for i, f := range r.Findings {
		r.Findings[i].What = engine.CutAdvice(f.What)
		r.Findings[i].Advice = "Keep this directory, and start the member. It repairs its engine from another voter, " +
			"or \"dolmen status\" says why it cannot."
	}
}

// checkFormatFile reads the FORMAT file. A file that is missing or damaged is a finding and no
// error: format is then zero, and hasFormat is false.
func (r *Report) checkFormatFile(at datadir.Layout) (format datadir.Format, hasFormat bool, err error) {
	format, err = datadir.ReadFormat(files.OS(), at.Format)
	hasFormat = format.Product != "" // ReadFormat returns the content only if Dolmen wrote the file
	switch {
	case errors.Is(err, fs.ErrNotExist): // detectKind has reported it
	case errors.Is(err, datadir.ErrForeign) && !hasFormat: // the file is damaged, or of another program
		r.addFinding("FORMAT", "Restore the file, or the member from a backup: a member cannot start here without it.",
			"%v",
			err)
	case err != nil: // the file cannot be read, or a newer version of Dolmen wrote it
		return datadir.Format{}, false, err
	}
	return format, hasFormat, nil
}

// checkDolmenLog checks the raft log of a Dolmen member, and that it belongs to the data directory.
// checkEngine must have run before. hasFormat is false if the FORMAT file was already reported as
// missing or damaged. An error means that the log could not be checked.
func (r *Report) checkDolmenLog(at datadir.Layout, condition datadir.Condition, hasFormat bool) error {
	if !wal.Exist(files.OS(), at.WAL) {
		// A missing log is damage only if the engine has applied entries of one.
		if r.Engine != nil && r.Engine.Applied > 0 {
			r.addFinding("raft log", "Name the --wal-dir that the member had, or restore the member from a backup.",
				"there is none in %s, though the engine has applied index %d", at.WAL, r.Engine.Applied)
		}
		return nil
	}

	if err := r.checkLog(at.WAL, condition); err != nil {
		return err
	}

	// Even an intact log may belong to another directory. datadir compares the identity of the log
	// with the one in the FORMAT file.
	options := datadir.Options{Files: files.OS(), DataDir: r.DataDir, WALDir: at.WAL}
	err := options.CheckLog()
	if errors.Is(err, datadir.ErrMismatch) {
		r.addFinding("raft log", "Name the --wal-dir that belongs to the --data-dir.", "%v", err)
		return nil
	}
	if !hasFormat {
		return nil // the FORMAT file is the likely cause of any error, and has a finding already
	}
	return err
}

// noteUnapplied adds a note if the raft log has committed entries that the store, which is the
// engine or etcd's database, has not applied. This is normal after a crash.
func (r *Report) noteUnapplied() {
	s := r.store()
	if r.Keys == nil || r.Log == nil || r.Log.Commit <= s.applied {
		return
	}
	n := int(r.Log.Commit - s.applied)
	r.addNote(
		"the member has crashed, or this is a copy of a running member: %s of the log %s not in the %s yet, so the figures below do not include them; "+
			"the next start applies them", plural(n, "entry"), english.PluralWord(n, "is", "are"), s.name)
}

// checkMember checks that the member that wrote the raft log is in the member list of the store
// (the engine, or etcd's database). If it is not, the log may belong to another directory, which is
// a finding. But if the cluster has removed members, this member is probably one of them, and
// checkMember adds only a note.
func (r *Report) checkMember() {
	s := r.store()
	if s.isUnreadable || r.Cluster.Member == "" || len(r.Cluster.Members) == 0 {
		return // the log's member or the store's member list is unknown
	}
	if slices.ContainsFunc(r.Cluster.Members, func(m ClusterMember) bool { return m.ID == r.Cluster.Member }) {
		return
	}
	if r.Cluster.Removed > 0 {
		r.addNote("member %s is no longer a member of its cluster", r.Cluster.Member)
		return
	}
	r.addFinding("raft log", "Name the --wal-dir that belongs to the --data-dir.",
		"it belongs to member %s, which the %s does not list as a member", r.Cluster.Member, s.name)
}

// checkEngine reads the engine in dir. engineName is from the FORMAT file, such as "pebble". copied
// says that dir was copied while a member ran on it. Damage becomes a finding. An error means that
// the engine could not be checked.
func (r *Report) checkEngine(dir, engineName string, copied bool) error {
	if engineName == "" { // FORMAT could not be read
		return nil
	}
	eng, err := engines.OpenReadOnly(engineName, dir, copied)
	switch {
	case errors.Is(err, fs.ErrPermission), errors.Is(err, engines.ErrUnavailable):
		return fmt.Errorf("check %s: %w", filepath.Dir(dir), err)
	case errors.Is(err, fs.ErrNotExist) && !errors.Is(err, engine.ErrCorrupt):
		// There is no engine yet. If an existing engine lacks a file, the error is also ErrCorrupt.
		r.addNote("the engine has not been flushed yet: everything is in the raft log")
		r.Engine = &Engine{Name: engineName}
		return nil
	case err != nil:
		r.addFinding("engine", restoreAdvice, "%v", err)
		return nil
	}

	if err := r.readEngine(eng, engineName); err != nil {
		r.addFinding("engine", restoreAdvice, "%v", err)
	}

	// An error of Close is reported only if there is no other finding, because damage that is
	// already reported may have caused it.
	if err := eng.Close(); err != nil && len(r.Findings) == 0 {
		r.addFinding("engine", restoreAdvice, "%v", err)
	}
	return nil
}

// readEngine reads all data of the engine, and adds a summary of it to the report. An error means
// that the engine is damaged. If the applied index was readable, r.Engine is set even then, so that
// the raft log can still be compared with that index.
func (r *Report) readEngine(eng engine.Engine, name string) error {
	applied, err := state.DurableApplied(eng)
	if err != nil {
		return err
	}
	r.Engine = &Engine{Name: name, Bytes: eng.Stats().DiskBytes, Applied: applied.Index, AppliedTerm: applied.Term}

	// Some engines can verify all their data, including parts that a scan of all keys skips.
	if v, ok := eng.(interface{ Verify() error }); ok {
		if err := v.Verify(); err != nil {
			return err
		}
	}

	st, err := openState(eng)
	if err != nil {
		return err
	}
	revisions, err := countRevisions(eng)
	if err != nil {
		return err
	}
	r.describeState(st, revisions)
	return nil
}

// noValues is the MaxValueBytes of a state that keeps no values in memory. 0 would mean no limit.
const noValues = 1

// openState loads the state for reading. It lacks the settings that applying entries needs.
func openState(eng engine.Engine) (*state.State, error) {
	return state.Open(eng, state.Config{LoadOptions: mvcc.LoadOptions{MaxValueBytes: noValues}})
}

// countRevisions returns the number of revisions that the engine stores, without those of a log
// entry that it has applied only in part.
func countRevisions(eng engine.Engine) (n int64, err error) {
	sn, err := eng.Snapshot()
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, sn.Close()) }()
	end, err := state.AppliedRevisionsEnd(sn)
	if err != nil {
		return 0, err
	}

	// Revisions have the lowest keys in an engine, so all keys before end are revisions.
	const reverse = false
	err = sn.Scan(nil, end, reverse, func(_, _ []byte) bool {
		n++
		return true
	})
	return n, err
}

// describeState adds the state's keys, members, leases, alarms and users to the report. revisions
// is the number of revisions that the engine stores.
func (r *Report) describeState(st *state.State, revisions int64) {
	v := st.AcquireView()
	defer v.Release()
	r.Keys = &Keys{
		Revision:  v.KV.CurrentRevision(),
		Keys:      v.KV.KeyCount(),
		Revisions: revisions,
		Bytes:     v.KV.StoredBytes(),
		// Without a compaction, the state has -1 and the report has 0.
		Compacted: max(0, v.KV.CompactedRevision()),
		Finished:  max(0, st.FinishedCompaction()),
	}

	r.Cluster.Version, r.Cluster.Removed = v.Members.ClusterVersion(), len(v.Members.RemovedIDs())
	for _, m := range v.Members.Members() {
		r.Cluster.Members = append(r.Cluster.Members, newClusterMember(m))
	}

	r.Leases = &Leases{Leases: st.Leases().Len()}
	for _, l := range st.LoadedLeases() {
		r.Leases.Keys += st.Leases().CountKeys(l.Lease.ID)
	}

	for _, a := range v.Alarms.Alarms {
		r.Alarms = append(r.Alarms, Alarm{Member: string(hex(a.Member)), Type: a.Type.String()})
	}
	r.Auth = &Auth{
		Enabled:  v.Auth.Enabled(),
		Revision: v.Auth.Revision(),
		Users:    len(v.Auth.UserNames()),
		Roles:    len(v.Auth.RoleNames()),
	}
}

var (
	// ErrInUse says that a member is running on the directory.
	ErrInUse = errors.New("a member is running on it")
	// ErrNoData says that there is nothing to inspect.
	ErrNoData = errors.New("there is no member data")
	// ErrNoDatabase says that a path in the data directory of a Dolmen member names etcd's
	// database, which only members of etcd have.
	ErrNoDatabase = errors.New("this is the data directory of a Dolmen member, which has no etcd database; " +
		"save a snapshot of the member, or inspect the directory with: dolmen check --data-dir")
)
