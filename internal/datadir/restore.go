package datadir

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/files"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// RestoreOptions are the snapshot and the new cluster for Restore.
type RestoreOptions struct {
	// Snapshot is the path of a snapshot of Dolmen or etcd. With SkipHashCheck it can also be a
	// copy of an etcd member's database file, which has no checksum.
	Snapshot      string
	SkipHashCheck bool

	// BumpRevision is added to the revision. Unless it is 0, all earlier revisions are compacted.
	BumpRevision int64

	// Point is the point ID of the state, or empty if the restore has none. The ID of the new
	// cluster depends on it.
	Point string

	// ArchiveNotes tell the continuous backup of the new member from which state its timeline
	// branches off. Each is written as JSON, under its name, into the directory of the backup.
	// There are notes only if Snapshot was made from an archive.
	ArchiveNotes map[string]any

	// Members are the initial members of the new cluster, by ascending ID. Self is the one of them
	// whose directory Restore creates.
	Members []membership.Member
	Self    membership.Member

	// Founding returns the content of the FOUNDING file, given the members in the snapshot. It is
	// nil unless the member runs with --join.
	Founding func(former []membership.Member) Founding

	// CheckFormer may refuse the restore, given the members in the snapshot. It may be nil.
	CheckFormer func(former []membership.Member) error

	// MaxLearners is the maximum number of learners in the cluster.
	MaxLearners int

	// Progress is called from time to time, and may be nil. done and total are in bytes; total is
	// an estimate.
	Progress func(step string, done, total int64)
}

// Founding has the fields of a start.Candidate that a restore writes. With them, the member
// advertises its address in --join, as it would after founding the cluster.
type Founding struct {
	ID     uint64 `json:"id"`
	Name   string `json:"name"`
	Expect int    `json:"expect"`
	Place  struct {
		Name string `json:"name"`
		URL  string `json:"url"`
	} `json:"place"`
}

// Restored describes the data and the cluster of a restored member.
type Restored struct {
	*etcdfile.Contents

	// Cluster is the ID of the new cluster. Members with different cluster IDs do not exchange
	// messages.
	Cluster uint64
}

// A restore builds the directory of a member under another name and renames it as its last step:
//
//	<data-dir>/member.restoring/LOCK       held while a restore runs
//	<data-dir>/member.restoring/RESTORE    where the log goes, and the identity that it gets
//	<data-dir>/member.restoring/...        what becomes <data-dir>/member
//	<wal-dir>/restoring.<identity>/        the log, if it is to be outside of the member's directory
//
// No member starts from the files of an interrupted restore, and the next restore removes them.
//
// The directory of the log may be the root of a volume, which cannot be renamed. So the log is
// built in a subdirectory, and its files are moved up just before the last step. The file ID with
// the identity is moved first. So the next restore can distinguish these log files from those of a
// member, and removes only log files beside the identity in RESTORE.
const (
	restoringDir = "member.restoring"
	restoreFile  = "RESTORE"
	buildPrefix  = "restoring."

	// lostAndFound is a directory that file systems make in the root of a volume.
	lostAndFound = "lost+found"

	// restoredTerm is the raft term of restored data, as in etcd.
	restoredTerm = 1
)

// Restore creates the data directory of a member of a new cluster that begins with the data of a
// snapshot. The data directory and the directory of the log must be empty or not exist. After an
// error Restore removes the files of the member, unless the member was already complete and only
// the clean-up has failed.
//
// Each member of the new cluster is restored separately, by Dolmen or by etcdutl. Both programs
// give the data the same raft index, which is the number of initial members. So members that were
// restored by either program form one cluster. But if a member has an ID that the old cluster also
// had, Dolmen chooses another cluster ID than etcdutl: see membership.RestoredClusterID.
func Restore(ctx context.Context, o Options, opts RestoreOptions) (_ *Restored, err error) {
	file, err := etcdfile.Open(ctx, opts.Snapshot)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, file.Close()) }()

	if err := file.CheckLength(); err != nil {
		return nil, err
	}
	if !opts.SkipHashCheck {
		if !file.HasTrailer() { // the trailer has the checksum
			return nil, fmt.Errorf(
				"%s: snapshot missing hash but --skip-hash-check=false: saved snapshots have a hash, but copies "+
					"of a member's database do not; if this is such a copy, give --skip-hash-check",
				opts.Snapshot)
		}
		if err := file.VerifyTrailer(ctx, opts.progressFunc("checking", file.Size())); err != nil {
			return nil, err
		}
	}

	r, err := newRestore(o, opts)
	if err != nil {
		return nil, err
	}
	if err := r.prepareTarget(); err != nil {
		return nil, err
	}

	// finish runs also after an error. It unlocks the build directory, and removes the files of a
	// failed restore.
	restored, err := r.buildAndCommit(ctx, file)
	failed := err != nil
	if err = errors.Join(describeFullVolume(err), r.finish(failed)); err != nil {
		return nil, err
	}
	return restored, nil
}

// describeFullVolume gives the error of a full volume the advice for a restore. Other errors stay
// unchanged.
func describeFullVolume(err error) error {
	if !errors.Is(err, syscall.ENOSPC) && !errors.Is(err, syscall.EDQUOT) {
		return err
	}
	return fmt.Errorf("%w; the disk is full, so nothing was restored: make room on it, or restore to another disk",
		engine.WithoutAdvice(err))
}

// buildAndCommit builds the member and moves it to its final place, unless
// RestoreOptions.CheckFormer refuses the members in the snapshot.
func (r *restore) buildAndCommit(ctx context.Context, file *etcdfile.File) (*Restored, error) {
	restored, err := r.buildMember(ctx, file)
	if err != nil {
		return nil, err
	}
	if r.opts.CheckFormer != nil {
		if err := r.opts.CheckFormer(restored.MemberList); err != nil {
			return nil, err
		}
	}
	return restored, r.commit()
}

// progressFunc returns a function that reports the progress of one step, nil if there is no
// Progress.
func (o RestoreOptions) progressFunc(name string, total int64) func(int64) {
	if o.Progress == nil {
		return nil
	}
	return func(done int64) { o.Progress(name, done, total) }
}

// restore is a running restore.
type restore struct {
	Options
	opts RestoreOptions
	note restoreNote

	// relativeLogDir is the path of the log's directory within the member's directory, empty if the
	// log is outside.
	relativeLogDir string

	createdDirs []string // the directories that this restore has created, each before its parent
	committed   bool     // the member has its final name, so an error must not remove it

	lock files.File // nil while the build directory is not locked
}

// restoreNote is the content of the RESTORE file. Released versions have written only the path of
// the log.
type restoreNote struct {
	// WAL is the absolute path of the log's directory, empty if that is within the member's
	// directory.
	WAL string `json:"wal"`

	// ID is the identity of the log, see log.go.
	ID string `json:"id"`
}

// newRestore prepares a restore without changing files. It chooses the ID of the new raft log, and
// finds out whether the log will be within the member's directory or outside. After an error the
// caller must not use r.
func newRestore(o Options, opts RestoreOptions) (r *restore, err error) {
	r = &restore{Options: o, opts: opts, relativeLogDir: walDir}
	if r.note.ID, err = newLogID(); err != nil {
		return r, err
	}
	if o.WALDir == "" {
		return r, nil // the log has its default place within the member's directory
	}

	// r.note becomes the RESTORE file, from which a later restore learns where an interrupted one
	// has left its log. The path must be absolute, because the working directory may differ then.
	logDir, err := filepath.Abs(o.WALDir)
	if err != nil {
		return nil, err
	}
	memberDir, err := filepath.Abs(MemberDir(o.DataDir))
	if err != nil {
		return nil, err
	}

	// Rel fails if no relative path leads from memberDir to logDir. The log is then outside too.
	if inside, err := filepath.Rel(memberDir, logDir); err == nil && filepath.IsLocal(inside) {
		r.relativeLogDir = inside // --wal-dir lies within the member's directory
	} else {
		r.relativeLogDir = "" // --wal-dir lies outside
		r.note.WAL = logDir
	}
	return r, nil
}

// SnapshotSuffix follows [RestoreScratchPath] in the name of the prepared snapshot.
const SnapshotSuffix = ".db"

// RestoreScratchPath returns a path at which a caller of Restore can prepare the snapshot. It is in
// the data directory, so the snapshot is on the volume of the member. Restore ignores files whose
// names begin with this path. No member starts on the directory while a file exists at the path, or
// at the path with SnapshotSuffix.
func RestoreScratchPath(dataDir string) string { return filepath.Join(dataDir, buildPrefix+"snapshot") }

// CheckRestoreTarget returns the error that Restore returns for a directory that is not empty. With
// it a command can fail before it reads a backup archive for a long time.
func CheckRestoreTarget(o Options) error {
	r, err := newRestore(o, RestoreOptions{})
	if err != nil {
		return err
	}
	if err := r.checkEmpty("data-dir", r.DataDir); err != nil || r.note.WAL == "" {
		return err
	}
	if files.Exists(r.Files, r.buildDir()) {
		return nil // the directory of the log may have files of an interrupted restore, which the next one removes
	}
	return r.checkEmpty("wal-dir", r.note.WAL)
}

func (r *restore) buildDir() string { return filepath.Join(r.DataDir, restoringDir) }

// buildLogDir returns the directory in which the log is built.
func (r *restore) buildLogDir() string {
	if r.note.WAL == "" {
		return filepath.Join(r.buildDir(), r.relativeLogDir)
	}
	return filepath.Join(r.note.WAL, buildPrefix+r.note.ID)
}

// prepareTarget gives this restore an empty, locked directory in which to build the member. It
// removes the files of an interrupted restore, and fails if the data directory or the directory of
// the log has other content. It also writes the file RESTORE, from which a later restore learns
// where this one puts its log. After a success, the caller must call finish.
func (r *restore) prepareTarget() (err error) {
	// Refuse a data directory with other content before creating anything in it. If the build
	// directory exists, another restore runs or was interrupted. Then check only under the lock.
	if !files.Exists(r.Files, r.buildDir()) {
		if err := r.checkEmpty("data-dir", r.DataDir); err != nil {
			return err
		}
	}

	for _, dir := range []string{r.DataDir, r.buildDir()} {
		if err := r.makeDir(dir); err != nil {
			return fmt.Errorf("create the data directory: %w", err)
		}
	}

	if err := r.lockBuildDir(); err != nil {
		return err
	}

	// The caller does not call finish after an error. So if a step below fails, remove the build
	// directory and release the lock here.
	defer func() {
		if err != nil {
			const failed = true
			err = errors.Join(err, r.finish(failed))
		}
	}()

	if err := r.removeInterrupted(); err != nil {
		return fmt.Errorf("remove the files of an interrupted restore: %w", err)
	}
	if err := r.checkEmpty("data-dir", r.DataDir); err != nil {
		return err
	}
	if r.note.WAL != "" {
		if err := r.checkEmpty("wal-dir", r.note.WAL); err != nil {
			return err
		}
	}

	return files.WriteJSON(r.Files, filepath.Join(r.buildDir(), restoreFile), r.note)
}

// lockBuildDir keeps other restores out of the build directory.
func (r *restore) lockBuildDir() error {
	lock, err := r.Files.Lock(filepath.Join(r.buildDir(), lockFile), os.O_WRONLY|os.O_CREATE, files.FileMode)
	if errors.Is(err, files.ErrLocked) {
		return fmt.Errorf("another restore into %s is running; wait for it or stop it", r.DataDir)
	}
	if err != nil {
		return fmt.Errorf("lock %s: %w", r.buildDir(), err)
	}
	r.lock = lock
	return nil
}

// unlockBuildDir releases the lock, if this restore holds it.
func (r *restore) unlockBuildDir() error {
	lock := r.lock
	if lock == nil {
		return nil
	}
	r.lock = nil
	return lock.Close()
}

// makeDir makes a directory and its missing parents. It records them in createdDirs, so that finish
// can remove them after a failure.
func (r *restore) makeDir(path string) error {
	var missing []string
	for dir := filepath.Clean(path); !files.Exists(r.Files, dir); dir = filepath.Dir(dir) {
		missing = append(missing, dir)
	}
	r.createdDirs = append(missing, r.createdDirs...)
	return files.MkdirAllDurably(r.Files, path)
}

// checkEmpty returns an error if dir exists and is not empty. flag is the name of the command's
// flag for dir. These entries do not count:
//
//   - lost+found
//   - the temporary entries of any restore, which are named restoringDir or begin with buildPrefix
//   - a subdirectory that is or contains the directory of the log (r.note.WAL)
func (r *restore) checkEmpty(flag, dir string) error {
	entries, err := r.Files.ReadDir(dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("%s %q not empty or could not be read: %w", flag, dir, err)
	}

	absolute, err := filepath.Abs(dir)
	if err != nil {
		return err
	}

	for _, e := range entries {
		holdsLog := isSameOrBelow(r.note.WAL, filepath.Join(absolute, e.Name()))
		isOfRestore := e.Name() == restoringDir || strings.HasPrefix(e.Name(), buildPrefix)
		ignored := holdsLog || isOfRestore || e.Name() == lostAndFound
		if !ignored {
			return fmt.Errorf(
				"%s %q not empty or could not be read: it holds %s; give a directory that is empty or does not exist",
				flag, dir, e.Name())
		}
	}
	return nil
}

// isSameOrBelow reports whether path is the directory dir or lies below it. dir is absolute and
// clean, and so is path unless it is empty.
func isSameOrBelow(path, dir string) bool {
	return path == dir || strings.HasPrefix(path, dir+string(filepath.Separator))
}

// removeInterrupted removes the files of an interrupted restore: its log, and everything in the
// build directory except the lock.
func (r *restore) removeInterrupted() error {
	// The note of the interrupted restore, its file RESTORE, says where its log is. If the note is
	// missing or incomplete, that restore has not created a log yet. interrupted then stays empty,
	// and removeLog does nothing.
	var interrupted restoreNote
	b, err := files.ReadFile(r.Files, filepath.Join(r.buildDir(), restoreFile))
	if err == nil {
		_ = json.Unmarshal(b, &interrupted)
	} else if !errors.Is(err, fs.ErrNotExist) {
		return err
	}

	if err := r.removeLog(interrupted); err != nil {
		return err
	}

	entries, err := r.Files.ReadDir(r.buildDir())
	if err != nil {
		return err
	}

	// The note is removed last, because it says where the log is. If the removal is interrupted
	// too, the next restore needs it.
	for _, e := range entries {
		if e.Name() != lockFile && e.Name() != restoreFile {
			if err := r.Files.RemoveAll(filepath.Join(r.buildDir(), e.Name())); err != nil {
				return err
			}
		}
	}
	return r.Files.RemoveAll(filepath.Join(r.buildDir(), restoreFile))
}

// removeLog removes the raft log that an incomplete restore has written outside the member's
// directory. note is the content of that restore's RESTORE file, which has the path and the random
// ID of its log. A log with another ID is left alone, because it may belong to a member.
func (r *restore) removeLog(note restoreNote) error {
	// If the note has no path, the log is within the build directory, which the caller clears. If
	// it has no ID, an older version wrote it, and the log cannot be told from that of a member.
	if note.WAL == "" || note.ID == "" {
		return nil
	}

	// A read-only file system refuses even the removal of a directory that was never made.
	if dir := filepath.Join(note.WAL, buildPrefix+note.ID); files.Exists(r.Files, dir) {
		if err := r.Files.RemoveAll(dir); err != nil {
			return err
		}
	}

	// placeLog may already have moved files of the log to their final directory.
	id, err := readLogID(r.Files, note.WAL)
	if err != nil {
		return err
	}
	if id != note.ID {
		return nil // no file was moved yet, or the log there is not that of this restore
	}

	segments, err := wal.SegmentFiles(r.Files, note.WAL)
	if err != nil {
		return err
	}
	for _, s := range segments {
		if err := r.Files.Remove(s.Path); err != nil {
			return err
		}
	}

	// The file named ID shows that the segments belong to this restore. So this file is removed
	// only after the removal of the segments is durable.
	if err := r.Files.SyncDir(note.WAL); err != nil {
		return err
	}
	return r.Files.Remove(filepath.Join(note.WAL, idFile))
}

// buildMember writes all files of the member into temporary directories (buildDir and buildLogDir),
// from which commit moves them into place. After an error the result is invalid, and finish
// removes the files that were written.
func (r *restore) buildMember(ctx context.Context, file *etcdfile.File) (*Restored, error) {
	// d is a Directory whose paths are the build directories instead of the final ones.
	d := newDirectory(r.Options)
	d.memberDir, d.logDir = r.buildDir(), r.buildLogDir()
	eng, err := d.openEngineIn(engineDir, nil) // nil: no callback for fatal errors of the engine
	if err != nil {
		return nil, err
	}
	contents, err := r.importSnapshot(ctx, file, eng)
	if err = errors.Join(err, eng.Close()); err != nil {
		return nil, err
	}

	// Each member is restored separately, but all must get the same cluster ID. So the ID is
	// derived from the initial members and from the restored state.
	restored := &Restored{Contents: contents}
	if r.opts.Point != "" { // the point ID names the restored state
		restored.Cluster = membership.PointClusterID(r.opts.Members, r.opts.Point)
	} else {
		// formerIDs has all members that the old cluster ever had. RestoredClusterID needs them to
		// avoid the ID of that cluster.
		formerIDs := slices.Concat(contents.Conf.GetVoters(), contents.Conf.GetLearners(), contents.RemovedIDs)
		restored.Cluster = membership.RestoredClusterID(r.opts.Members, formerIDs, contents.Revision)
	}

	// These three steps are independent, and each runs even if another has failed.
	err = errors.Join(r.createLog(d, restored.Cluster), r.writeArchiveNotes(), r.writeRecord(contents))
	if err != nil {
		return nil, err
	}
	if r.opts.Founding != nil { // the member runs with --join
		founding := r.opts.Founding(contents.MemberList)
		if err := files.WriteJSON(r.Files, FoundingPath(r.buildDir()), founding); err != nil {
			return nil, err
		}
	}
	return restored, d.writeFormat(Format{Product: product, Format: firstFormat, Engine: r.Engine, Log: r.note.ID})
}

// writeRecord records the restore for the audit log of the new member.
func (r *restore) writeRecord(contents *etcdfile.Contents) error {
	record := RestoreRecord{Time: time.Now().UTC(), Point: r.opts.Point, Revision: contents.Revision}
	if len(r.opts.ArchiveNotes) == 0 { // otherwise the snapshot is a temporary file
		record.Snapshot = r.opts.Snapshot
	}
	return files.WriteJSON(r.Files, filepath.Join(r.buildDir(), restoredFile), record)
}

// writeArchiveNotes writes the files that tell the new member's continuous backup from which
// archived state it was restored. It does nothing unless the restore is from an archive.
func (r *restore) writeArchiveNotes() error {
	if len(r.opts.ArchiveNotes) == 0 {
		return nil
	}

	dir := filepath.Join(r.buildDir(), backupDir)
	if err := r.makeDir(dir); err != nil {
		return err
	}
	for name, note := range r.opts.ArchiveNotes {
		if err := files.WriteJSON(r.Files, filepath.Join(dir, name), note); err != nil {
			return err
		}
	}
	return nil
}

// importSnapshot copies the data of the snapshot into the engine, and adds the initial members
// instead of the old ones. It flushes the engine. After an error the caller must discard the engine
// and the result, so it does no harm that the flush also follows a failed commit.
//
// In the result, the counts Members and Removed describe the new cluster. MemberList, RemovedIDs
// and Conf still describe the cluster in which the snapshot was made.
func (r *restore) importSnapshot(
	ctx context.Context, file *etcdfile.File, eng engine.Engine,
) (*etcdfile.Contents, error) {
	// As with etcdutl, the applied index is the number of initial members, see Restore.
	at := state.Applied{Index: uint64(len(r.opts.Members)), Term: restoredTerm, ConfState: r.confState()}
	contents, err := file.Import(ctx, eng, etcdfile.ImportOptions{
		Position:     &at,
		NewCluster:   true,
		BumpRevision: r.opts.BumpRevision,
		Progress:     r.opts.progressFunc("restoring", file.Size()),
	})
	if err != nil {
		return nil, err
	}

	// The import has left out the old members. Add the initial members to the empty table.
	sn, err := eng.Snapshot()
	if err != nil {
		return nil, err
	}
	table, err := membership.Load(sn, r.opts.MaxLearners)
	if err = errors.Join(err, sn.Close()); err != nil {
		return nil, err
	}

	var batch engine.Batch
	for _, m := range r.opts.Members {
		if err := table.Apply(&batch, membership.Change{Kind: membership.AddNode, ID: m.ID, Member: m}); err != nil {
			return nil, fmt.Errorf("initial member %s: %w", m.Name, err)
		}
	}
	contents.Members, contents.Removed = len(r.opts.Members), 0
	return contents, errors.Join(eng.Commit(&batch), eng.Flush())
}

// confState returns the raft configuration with all initial members as voters.
func (r *restore) confState() *raftpb.ConfState {
	cs := &raftpb.ConfState{AutoLeave: new(bool)}
	for _, m := range r.opts.Members {
		cs.Voters = append(cs.Voters, m.ID)
	}
	return cs
}

// createLog writes the raft log of the new cluster. The log has no entries. Like the log of a
// member that has received a snapshot, it begins with a snapshot record for the restored data. So
// the member never expects to find this data in log entries.
func (r *restore) createLog(d *Directory, cluster uint64) error {
	if err := errors.Join(r.makeDir(filepath.Dir(d.logDir)), r.makeDir(d.logDir)); err != nil {
		return fmt.Errorf("create the directory of the raft log: %w", err)
	}

	log, err := wal.Create(r.Logger, d.logDir, wal.Metadata{NodeID: r.opts.Self.ID, ClusterID: cluster}, d.logOptions())
	if err != nil {
		return err
	}
	if err := errors.Join(r.writeLog(log), log.Close()); err != nil {
		return err
	}
	return files.WriteJSON(r.Files, filepath.Join(d.logDir, idFile), logID{ID: r.note.ID})
}

// writeLog writes the first hard state and the snapshot record. All restored members write the
// same: a vote for the first member in restoredTerm.
func (r *restore) writeLog(log *wal.Log) error {
	hs := &raftpb.HardState{Term: new(uint64(restoredTerm)), Vote: new(r.opts.Members[0].ID), Commit: new(uint64(0))}
	if err := log.Append(hs, nil); err != nil {
		return err
	}
	return log.Install(uint64(len(r.opts.Members)), restoredTerm, r.confState())
}

// commit moves the log and then the directory of the member to their final places. From then on a
// member can start.
func (r *restore) commit() error {
	if r.note.WAL != "" {
		if err := r.placeLog(); err != nil {
			return fmt.Errorf("move the raft log into place: %w", err)
		}
	}

	if err := r.placeMember(); err != nil {
		return fmt.Errorf("move the member's data into place: %w", err)
	}
	return r.Files.Remove(filepath.Join(MemberDir(r.DataDir), restoreFile))
}

// placeMember gives the build directory its final name.
func (r *restore) placeMember() error {
	rename := func() error {
		err := files.RenameDurably(r.Files, r.buildDir(), MemberDir(r.DataDir))
		r.committed = files.Exists(r.Files, MemberDir(r.DataDir)) // also if only the sync has failed
		return err
	}
	err := rename()
	if r.committed || !errors.Is(err, fs.ErrPermission) && !errors.Is(err, syscall.EBUSY) {
		return err
	}

	// SMB renames no directory with an open file in it, so the lock must go first. That is safe on
	// such a file system: if another restore takes the lock meanwhile, the rename fails again.
	if err := r.unlockBuildDir(); err != nil {
		return err
	}
	if err = rename(); err != nil && !r.committed {
		err = errors.Join(err, r.lockBuildDir()) // finish cleans up only under the lock
	}
	return err
}

// placeLog moves the files of the log from buildLogDir to their final directory, which is outside
// the member's directory. It moves idFile, which has the log's ID, before the segments. If a crash
// interrupts placeLog, the next restore finds the same ID in idFile and in the RESTORE file, and so
// knows that it may remove the moved segments.
func (r *restore) placeLog() error {
	// A restore into another data directory may have put its log into the same directory since
	// prepareTarget checked it.
	if err := r.checkEmpty("wal-dir", r.note.WAL); err != nil {
		return err
	}

	from := r.buildLogDir()
	segments, err := wal.SegmentFiles(r.Files, from)
	if err != nil {
		return err
	}
	paths := append([]string{filepath.Join(from, idFile)}, segmentPaths(segments)...)
	for _, path := range paths {
		if err := files.RenameDurably(r.Files, path, filepath.Join(r.note.WAL, filepath.Base(path))); err != nil {
			return err
		}
	}
	return r.Files.RemoveAll(from)
}

func segmentPaths(segments []wal.SegmentFile) (all []string) {
	for _, s := range segments {
		all = append(all, s.Path)
	}
	return all
}

// finish unlocks the build directory. After a failed restore it also removes the files, unless the
// member is already complete or another restore has taken the lock.
func (r *restore) finish(failed bool) error {
	var errs []error
	if failed && !r.committed && r.lock != nil {
		// The note in the build directory may still be that of an earlier restore. It must outlast
		// its log, or later restores would take that log for a member's.
		if err := r.removeInterrupted(); err != nil {
			errs = append(errs, fmt.Errorf("clean up (the next restore tries again): %w", err))
		} else {
			// Network file systems remove no directory with an open file in it. Remove spares the
			// files of another restore that begins once the lock is gone.
			errs = append(errs, r.Files.RemoveAll(filepath.Join(r.buildDir(), lockFile)), r.unlockBuildDir(),
				r.Files.Remove(r.buildDir()))
		}
		for _, dir := range r.createdDirs {
			_ = r.Files.Remove(dir) // fails if another program has put files there
		}
	}
	return errors.Join(append(errs, r.unlockBuildDir())...)
}

// OfflineOptions returns the options for a data directory in which no member runs. An empty engine
// means the one that the directory already has.
func OfflineOptions(data, wal, engine string) Options {
	lg := zap.NewNop()
	o := Options{Files: files.OS(), Logger: lg, DataDir: data, WALDir: wal, Engine: engine}
	o.Engines = engines.Opener{Logger: lg, Free: o.FreeBytes}
	return o
}
