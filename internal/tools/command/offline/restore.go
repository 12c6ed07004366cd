package offline

import (
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/dolmen-io/dolmen/internal/backup/reader"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/datadir/seed"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/state/alarm"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/command/backup"
)

// restoreFlags are the flags of "snapshot restore".
type restoreFlags struct {
	name, cluster, token, peerURLs string
	dataDir, walDir, engine        string
	skipHash, compacted, dryRun    bool
	bump, mmap                     uint64
	format                         command.Format

	source backup.Source

	// listMembers is nil for etcdutl, whose restores have no point ID.
	listMembers MemberLister

	// keep is true if the new cluster continues with the revisions of the backup. etcdutl always
	// does, unless --bump-revision raises them.
	keep bool

	// asMember, join and expect make the restore read the member's settings, see usesSettings.
	asMember     bool
	join, expect string

	// emptyCluster says that --initial-cluster was given with an empty value. The restore then also
	// reads the member's settings if they may name other members, see usesSettings.
	emptyCluster bool

	// wroteScratch says that the temporary snapshot file in the data directory belongs to this
	// restore.
	wroteScratch bool

	// scaleWarning is the warning about the size of the new revisions, see warnOfScale.
	scaleWarning string

	// damageWarning is the warning about a damaged raft log, see warnOfDamage.
	damageWarning string
}

// forgetDefaults keeps the defaults of flags such as --name from overriding the member's settings
// in the environment. If the restore may read these settings, each such flag that the operator has
// not given is set to "". forgetDefaults also sets f.emptyCluster.
func (f *restoreFlags) forgetDefaults(flags *pflag.FlagSet) {
	f.emptyCluster = flags.Changed("initial-cluster") && f.cluster == ""
	mayUseSettings := f.asMember || f.join != "" || f.expect != "" || f.emptyCluster
	if !mayUseSettings {
		return
	}

	for name, value := range map[string]*string{
		"name": &f.name, "initial-cluster": &f.cluster, "initial-cluster-token": &f.token,
		"initial-advertise-peer-urls": &f.peerURLs, "storage-engine": &f.engine,
	} {
		if !flags.Changed(name) {
			*value = ""
		}
	}
}

// run restores a member. from is the path of a snapshot file or of a member's data, or the URL of
// an archive.
func (f *restoreFlags) run(ctx context.Context, p *command.Process, from string) error {
	switch {
	case (f.bump > 0) != f.compacted:
		return errors.New("--bump-revision and --mark-compacted must be used together")
	case f.bump > math.MaxInt64:
		return fmt.Errorf("--bump-revision %d is larger than the highest possible revision", f.bump)
	}
	cfg, err := f.config(p.Environ)
	if err != nil {
		return err
	}

	const interrupted = "The restore was interrupted, and its files were removed. Run it again."
	return p.RunOrExplain(ctx, interrupted, func(ctx context.Context) error {
		return f.restoreMember(ctx, p, cfg, from)
	})
}

// restoreMember creates the data directory of the member that cfg describes. from names the source:
// a snapshot file, the data of a member, or an archive. Only founders, the initial members of the
// new cluster, are restored. Other machines get the data when they join.
func (f *restoreFlags) restoreMember(ctx context.Context, p *command.Process, cfg *config.Config, from string) error {
	m, err := planMember(ctx, cfg)
	if err != nil {
		return err
	}

	// If neither the flags nor the settings list the members, this one becomes a cluster of its
	// own. With --as-member, m.restore refuses that if the backup had several members.
	areMembersListed := f.cluster != "" || !cfg.InitialClusterOmitted || len(cfg.Join) > 0
	m.lacksSettings = f.asMember && !areMembersListed

	// A machine that is no founder is skipped, unless --at is a value such as "latest", which may
	// mean another state on each machine. The restore then goes on only to find that state, and
	// names its point ID, to be used on all machines.
	isFounder, mustResolveAt := m.noFounder == nil, f.dryRun && !f.source.HasPoint() || f.choosesPoint(from)
	if !isFounder && !mustResolveAt {
		return f.skipMember(p, m)
	}

	if f.cluster == "" && !f.usesSettings(p.Environ) {
		fmt.Fprintln(p.Stderr, "Warning: --initial-cluster is empty, so this member becomes a cluster of its own. "+
			"If the cluster has several members, restore each with the same --initial-cluster, or the same "+
			"--join and --expect.")
	}
	return f.restoreAndClean(ctx, p, m, from)
}

// restoreAndClean restores a member from an archive or a file. Afterwards it removes the temporary
// snapshot file that the restore may have written into the data directory. After an error or a dry
// run it also removes the data directory, if the restore has created it and it is empty.
func (f *restoreFlags) restoreAndClean(ctx context.Context, p *command.Process, m newMember, from string) (err error) {
	isNewDir := !fileExists(m.cfg.DataDir)
	defer func() {
		file := datadir.RestoreScratchPath(m.cfg.DataDir) + datadir.SnapshotSuffix
		if f.wroteScratch && fileExists(file) {
			err = errors.Join(err, os.Remove(file))
		}
		if (err != nil || f.dryRun) && isNewDir {
			_ = os.Remove(m.cfg.DataDir) // this fails if the directory is not empty, which is intended
		}
	}()

	if isArchive := f.source.HasPoint() && !isFile(from); isArchive {
		return f.restorePoint(ctx, p, m, from)
	}
	return f.restoreFile(ctx, p, m, from)
}

// choosesPoint reports whether the restore still has to resolve --at to a point ID.
func (f *restoreFlags) choosesPoint(from string) bool {
	if !f.source.HasPoint() || f.source.IsPointID() {
		return false
	}
	// IsPointID knows only the IDs of archives. For a file, --at is either "latest" or an ID.
	return !isFile(from) || isLatest(f.source.At())
}

// isFile reports whether from is a snapshot file or the data of a member, and so no archive.
func isFile(from string) bool {
	info, err := os.Stat(from)
	_, isMember := findMemberData(from)
	return isMember || err == nil && !info.IsDir()
}

// prepareScratch is seed.PrepareScratch, and records that the temporary file belongs to this call.
func (f *restoreFlags) prepareScratch(m newMember) (dir, file string, err error) {
	if dir, file, err = seed.PrepareScratch(m.cfg); err == nil {
		f.wroteScratch = true
	}
	return dir, file, err
}

// skipMember tells the operator that nothing is restored on this machine: it is no founder, and
// gets its data by joining the restored cluster. It returns an error instead if the machine cannot
// find itself in --join, or if the data directory is not empty.
func (f *restoreFlags) skipMember(p *command.Process, m newMember) error {
	// A machine that does not find its address in --join may be a founder nevertheless, for example
	// behind NAT. If it were skipped, it would start without data.
	if errors.Is(m.noFounder, config.ErrNotInJoin) {
		return m.noFounder
	}

	// The directory must be empty, or the member would start with its old data instead of joining.
	if err := seed.CheckTarget(m.cfg); err != nil {
		return err
	}

	record := struct {
		DataDir string `json:"data_dir"`
		Joins   bool   `json:"joins"`
	}{m.cfg.DataDir, true}
	return f.format.Print(p.Stdout, record, fmt.Sprintf("Nothing was restored here: %v.\n"+
		"Restore the founders, and start this member with its empty directory: it gets the data from them.\n"+
		"If no machine is a founder, first give all of them the same --join with their addresses, and --expect "+
		"with their number.\n",
		m.noFounder))
}

// needsPointID reports whether --at must be a point ID, because other machines need the same state.
// The settings of one member do not show whether others have joined it.
func (f *restoreFlags) needsPointID(m newMember) bool {
	return f.asMember && f.source.HasPoint() || len(m.cluster.Members) != 1
}

// errNeedsPointID refuses to restore one of several members to a state of its own choice.
var errNeedsPointID = errors.New("all members must begin with the same state")

// explainPointID says how to restore all machines with a point ID.
func explainPointID(p *command.Process, id fmt.Stringer) string {
	args := slices.DeleteFunc(backup.SetFlag(p.Args, "at", id.String()), func(arg string) bool {
		return arg == "--dry-run" || strings.HasPrefix(arg, "--dry-run=")
	})
	return fmt.Sprintf("Restore every member, also those on other machines, with --at=%s; for this one type:\n"+
		"  dolmen %s", id, command.ShellQuote(args))
}

// writePointID prints the result of --dry-run. state describes the point for people.
func (f *restoreFlags) writePointID(p *command.Process, state string, revision int64, id fmt.Stringer) error {
	record := struct {
		Point    string `json:"point_id"`
		Revision int64  `json:"revision"`
		Warning  string `json:"warning"`
		Damage   string `json:"damage,omitempty"`
	}{id.String(), revision, f.scaleWarning, f.damageWarning}
	return f.format.Print(p.Stdout, record,
		fmt.Sprintf("Nothing is restored yet. The state is %s.\nPoint ID: %s\n%s\n", state, id, explainPointID(p, id)))
}

// othersAt says how the other members are restored from a point.
func othersAt(id fmt.Stringer) string {
	return fmt.Sprintf("with --at=%s, which must print the same cluster ID", id)
}

// restoreCommand returns the command "snapshot restore".
func restoreCommand(p *command.Process, listMembers MemberLister) *cobra.Command {
	f := restoreFlags{listMembers: listMembers}
	def := config.Default()
	cmd := &cobra.Command{
		Use:   "restore FILE|TARGET",
		Short: "Create a data directory for a new cluster from a snapshot or a continuous backup",
		Long: `Creates the data directory for a member of a new cluster, from a snapshot. Keys, their history,
leases, users, roles and alarms are kept. The member list is replaced by --initial-cluster. Restore
each member from the same file, with the same --initial-cluster and its own --name. Then start each
member on its directory.

--as-member reads these settings from the member's environment variables, such as DOLMEN_JOIN and
DOLMEN_EXPECT. If the members use --join, run the command on every machine. It restores the data
only on the initial members, whose number --expect gives. The other machines get the data when they
start and join.

With --at, the command restores a time or a revision from the archive of the continuous backup (see
--backup-to).

A restore raises the revision and compacts the history, so that no client sees the same revision
twice. All members must begin with the same state and revision. So for several members, run the
command once with --dry-run, which prints a point ID, and pass that ID as --at for each member.
A point ID serves one restore. The command refuses an ID from which a cluster has already run.

Certificates that were revoked after a state of the archive stay revoked. For a file, that needs
--as-member, with which the command finds the file's state in the member's --backup-to.

With --skip-hash-check, FILE can be the data directory of a stopped member, or its member/snap/db.
If that member's raft log is damaged, the restore stops at the damage and says which revision it has
reached.`,
		Example: `  dolmen snapshot restore backup.db --data-dir default.etcd
  dolmen snapshot restore s3://bucket/prod --at 14:03 --data-dir default.etcd
  dolmen --data-dir default.etcd`,
		Args: command.OneArgument("file"),
		RunE: func(cmd *cobra.Command, args []string) error {
			f.forgetDefaults(cmd.Flags())
			if err := f.checkPointFlags(args[0]); err != nil {
				return err
			}
			return f.run(cmd.Context(), p, args[0])
		},
	}

	flags := cmd.Flags()
	flags.StringVar(&f.dataDir, "data-dir", "",
		"directory to create, which must be empty or not exist (default <name>.etcd)")
	flags.StringVar(&f.walDir, "wal-dir", "",
		"directory for the raft log, which must be empty or not exist (default in --data-dir)")
	flags.StringVar(&f.cluster, "initial-cluster", def.InitialCluster,
		"members of the new cluster, as name=url,name=url")
	flags.StringVar(&f.token, "initial-cluster-token", def.InitialClusterToken,
		"token that distinguishes this cluster from others")
	flags.StringVar(&f.peerURLs, "initial-advertise-peer-urls", def.AdvertisePeerURLs[0].String(),
		"peer URLs of this member, as in --initial-cluster")
	flags.StringVar(&f.name, "name", def.Name, "name of this member")
	flags.BoolVar(&f.asMember, "as-member", false,
		"read the other settings from the member's variables or configuration file; --at must then be "+
			"a point ID")
	flags.StringVar(&f.join, "join", "",
		"instead of --initial-cluster: the member's --join; write https:// before the addresses if members use TLS")
	flags.StringVar(&f.expect, "expect", "", "with --join: the member's --expect")
	flags.StringVar(&f.engine, "storage-engine", def.StorageEngine,
		"storage engine of the member: "+command.JoinWithOr(engines.DescribeAll().Names()))
	flags.BoolVar(&f.skipHash, "skip-hash-check", false, "accept data without a checksum: a member's directory, or "+
		"an etcd member's database file; for an archive: continue if the restored data does not match a checksum "+
		"that a member has archived")
	flags.Uint64Var(&f.bump, "bump-revision", 0,
		"increase the revision by this number, so that no client sees an older one than before; needs --mark-compacted")
	flags.BoolVar(&f.compacted, "mark-compacted", false,
		"compact all revisions before the bumped one; needs --bump-revision")

	f.source.AddFlags(flags)
	f.source.AddPointFlags(flags, "")
	flags.BoolVar(&f.keep, "keep-revisions", false,
		"keep the history, and do not raise the revision; you must then restart all running clients")
	flags.BoolVar(&f.dryRun, "dry-run", false, "print the point ID for all members, and restore nothing")
	flags.Uint64Var(&f.mmap, "initial-memory-map-size", 0, "no effect; accepted for compatibility with etcdutl")
	f.format.AddFlags(cmd, command.FormatSimple, command.FormatJSON)
	must(flags.MarkHidden("initial-memory-map-size"), cmd.MarkFlagDirname("data-dir"), cmd.MarkFlagDirname("wal-dir"))
	return cmd
}

// describeAlarms says how to clear the alarms of a restored cluster.
func describeAlarms(names []string) (text string) {
	for _, name := range names {
		refused := "requests"
		if name == alarm.NoSpace.String() {
			refused = "writes that add data"
		}
		text += fmt.Sprintf(
			"The alarm %s is still raised: the cluster refuses %s until you type, with its --endpoints: dolmen ctl alarm disarm\n",
			name, refused)
	}
	return text
}

// oldTokensText warns after a restore that has not raised the revisions. The caller appends how to
// raise them.
const oldTokensText = "Revisions go back to those of the backup, and so do the fencing tokens of locks: a resource that has seen later tokens refuses the " +
	"new holders until its record is reset. To avoid that, "

// checkPointFlags returns an error if flags contradict each other, or do not suit the source from,
// which is a file or an archive. Most checks concern --at, which names the point (the state) to
// restore.
func (f *restoreFlags) checkPointFlags(from string) error {
	hasPoint := f.source.HasPoint() // --at is given
	bumps := f.bump > 0 || f.compacted
	switch {
	case f.join != "" && f.cluster != "":
		return errors.New("--join and --initial-cluster both name the members; give the one that the member runs with")
	case (hasPoint || f.dryRun || f.keep) && bumps:
		return errors.New("--bump-revision and --mark-compacted cannot be used with --at, --dry-run or " +
			"--keep-revisions; without them, the revisions are raised as far as needed")
	case hasPoint && !isFile(from): // a restore from an archive, which may use all remaining flags
		return nil
	case !isFile(from) && (strings.Contains(from, "://") || fileExists(from)):
		// A URL or a directory is probably an archive, but --at is missing.
		return fmt.Errorf(
			"%s is not a snapshot file; if it is the target of a continuous backup, say which state to restore, as in --at=latest", from)
	case f.keep && (hasPoint || f.dryRun):
		return errors.New("a snapshot file needs no point ID with --keep-revisions; leave out --at and --dry-run")
	}

	// The source is a file, so refuse the flags that only an archive needs. The member's own
	// archive may be encrypted.
	if name := f.source.FindGivenFlag(); name != "" && (name != "identity" || !f.asMember) {
		return fmt.Errorf(
			"--%s needs --at, for a restore from a continuous backup; a snapshot file needs no such flag", name)
	}
	return nil
}

// restorePoint restores a member from the point (the archived state) that --at names in the archive
// at a URL. It writes the state to a temporary snapshot file in the data directory, and restores
// the member from that file.
//
// If other machines may need the same state, --at must be a point ID. For any other value,
// restorePoint restores nothing, and returns an error that names the point ID to use.
func (f *restoreFlags) restorePoint(ctx context.Context, p *command.Process, m newMember, url string) error {
	scratch, file, err := f.prepareScratch(m)
	if err != nil {
		return err
	}

	if err := f.source.UseSettings(m.cfg.Backup.S3); err != nil {
		return err
	}
	a, endProgress, err := f.source.OpenForRestore(ctx, p, url, f.format)
	if err != nil {
		return err
	}
	defer endProgress() // for errors; a second call is harmless

	a.AcceptsDifferences = f.skipHash // accept data whose checksum differs from that of a member

	start := time.Now()
	point, err := f.source.Find(ctx, a, scratch)
	if err != nil {
		return err
	}
	if f.keep {
		point.ID.Bump = 0 // do not raise the revisions
	}
	a.AnnounceState(point)
	f.warnOfScale(a.Warnings, m, point.Revision+point.ID.Bump)
	if f.needsPointID(m) && !f.source.IsPointID() && !f.dryRun {
		return fmt.Errorf("%w, but this --at may mean another state on each machine. On this machine it means %s. %s",
			errNeedsPointID, point, explainPointID(p, point.ID))
	}
	if err := f.checkArchivedPoint(ctx, p, m, a, point, url); err != nil {
		return err
	}
	if f.dryRun {
		endProgress()
		return f.writePointID(p, point.String(), point.Revision, point.ID)
	}

	replayed, err := a.Restore(ctx, point, scratch, file)
	if err != nil {
		return err
	}
	fmt.Fprintf(a.Notes, "It has %d keys, which %s gets now.\n", replayed.Keys, m.cfg.DataDir)
	withdrawn := a.ReadWithdrawn(ctx, point, replayed.Users, scratch)
	restored, err := m.restore(ctx, seed.PointOptions(a, point, file, withdrawn))
	if err != nil {
		return err
	}

	endProgress() // erase the progress bar before the result is printed
	return f.writeRestoredPoint(p, url, m, point, restored, withdrawn, time.Since(start))
}

// restoredPoint is the result of a restore from an archive as JSON.
type restoredPoint struct {
	contents
	Point    string `json:"point_id"`
	Warning  string `json:"warning"`
	Archived struct {
		Revision int64     `json:"revision"`
		Time     time.Time `json:"time"`
		Cluster  string    `json:"cluster"`
		Label    string    `json:"label,omitempty"`
	} `json:"archived"`
	Withdrawn reader.Withdrawn `json:"withdrawn_later,omitzero"`
}

// writeRestoredPoint prints the result of a restore from an archive, and how to restore the other
// members from the same state.
func (f *restoreFlags) writeRestoredPoint(
	p *command.Process, url string, m newMember, point *reader.Point, r *datadir.Restored,
	withdrawn reader.Withdrawn, took time.Duration,
) error {
	dir := m.cfg.DataDir
	record := restoredPoint{
		contents: newRestoredContents(url, dir, r), Point: point.ID.String(), Warning: f.scaleWarning,
		Withdrawn: withdrawn,
	}
	record.Archived.Revision, record.Archived.Time = point.Revision, point.Time.Local()
	record.Archived.Cluster, record.Archived.Label = point.Cluster.ID, point.Cluster.Label
	text := fmt.Sprintf("Restored %s to %s in %v: %d keys, %d leases, %d users.\n", point, dir,
		took.Round(time.Millisecond), r.Keys, r.Leases, r.Users)

	if point.ID.Bump > 0 {
		text += fmt.Sprintf("Revisions are raised by %d, to %d: clients must read their keys again.\n", point.ID.Bump,
			r.Revision)
	}
	text += fmt.Sprintf("Point ID: %s\n", point.ID) + m.describeCluster(r, othersAt(point.ID))
	text += withdrawn.Describe() + oldUsersText
	if f.keep {
		text += oldTokensText + "restore without --keep-revisions.\n"
	}
	return f.format.Print(p.Stdout, record, text)
}

const oldUsersText = "Users, passwords and permissions are those of this state; repeat any later changes.\n"

// oldAccessText is for a snapshot file that no archive continues. It is also for one without users,
// because certificates are revoked without them.
const oldAccessText = "Passwords, permissions and certificate revocations are those of this state; repeat any later changes.\n"
