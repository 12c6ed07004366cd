package datadir

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"syscall"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/backup/snapfile"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/state/membership"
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

	// ChoosePoint, unless it is nil, replaces Point and BumpRevision when the snapshot has been
	// imported. So its caller need not read the file too. Its error fails the restore.
	ChoosePoint func(*etcdfile.Contents) (snapfile.PointID, error)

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
	file, err := etcdfile.TryOpen(opts.Snapshot)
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

// OfflineOptions returns the options for a data directory in which no member runs. An empty engine
// means the one that the directory already has.
func OfflineOptions(data, wal, engine string) Options {
	lg := zap.NewNop()
	o := Options{Files: files.OS(), Logger: lg, DataDir: data, WALDir: wal, Engine: engine}
	o.Engines = engines.Opener{Logger: lg, Free: o.FreeBytes}
	return o
}
