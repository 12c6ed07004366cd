package datadir

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path/filepath"
	"slices"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// A raft log and the data in the engine belong together. With the wrong log, a member would lose
// newer writes, or repeat writes that a restore has undone. The member ID and the cluster ID do not
// distinguish such logs. So FORMAT and the file ID in the log's directory contain the same random
// identity, and a start compares them.
//
// The identity is written when the log is created. Logs of etcd and of older versions of Dolmen
// have none; they get one when they are opened for the first time. The file ID is written before
// FORMAT, so FORMAT never names a log that does not exist. As long as there is no identity,
// checkLogOrigin checks whether the log can have produced the data.
const (
	idFile  = "ID"
	idBytes = 16
)

// logID is the content of the file ID.
type logID struct {
	ID string `json:"id"`
}

// readLogID returns the identity of the log in a directory, "" if the log has none.
func readLogID(fsys files.System, dir string) (string, error) {
	id, err := files.ReadJSON[logID](fsys, filepath.Join(dir, idFile))
	if err != nil {
		return "", fmt.Errorf("read the identity of the raft log in %s: %w", dir, err)
	}
	return id.ID, nil
}

// writeLogID writes the identity of the raft log. The modification time of the file reveals copies:
// see copied.go.
func (d *Directory) writeLogID(id string) error {
	b, err := json.Marshal(logID{ID: id})
	if err == nil {
		err = writeDated(d.Files, filepath.Join(d.logDir, idFile), append(b, '\n'))
	}
	if err != nil {
		return fmt.Errorf("write the identity of the raft log: %w", err)
	}
	return nil
}

// ReadLogTime returns when the raft log in a directory was last written, or now if that is not
// known. A start calls it before it opens the log, to learn when the member was last running.
func ReadLogTime(fsys files.System, dir string, now time.Time) time.Time {
	segments, err := wal.SegmentFiles(fsys, dir)
	if err != nil || len(segments) == 0 {
		return now
	}
	info, err := fsys.Stat(segments[len(segments)-1].Path)
	if err != nil || info.ModTime().Unix() <= 0 || info.ModTime().After(now) {
		return now
	}
	return info.ModTime()
}

// newLogID returns a random identity for a raft log.
func newLogID() (string, error) {
	id := make([]byte, idBytes)
	if _, err := io.ReadFull(rand.Reader, id); err != nil {
		return "", fmt.Errorf("generate an identity: %w", err)
	}
	return hex.EncodeToString(id), nil
}

// CheckLog returns ErrMismatch if the raft log belongs to other data, or if there was a log and it
// is missing. It writes nothing.
func (o Options) CheckLog() error { return newDirectory(o).checkLog() }

// checkLog returns ErrMismatch if the raft log belongs to other data, or if the data had a log that
// is now missing. A log belongs to the data if it has the identity that the FORMAT file names.
// checkLog also fails if FORMAT is unreadable or names an invalid directory for the engine.
func (d *Directory) checkLog() error {
	format, err := ReadFormat(d.Files, d.memberPath(formatFile))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	isDolmen := err == nil // without FORMAT, the directory is new or belongs to etcd

	// Validate format.Directory, which is used below.
	if _, err := engineDirOf(format); err != nil {
		return err
	}

	staged, err := d.otherStaged()
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}

	if !d.HasLog() {
		// The data had a log if FORMAT names one. It also had one if the member has received a
		// snapshot, because only a member with a log receives snapshots. A snapshot is written to a
		// new engine directory, which is either still staged or in use and named in FORMAT.
		receivedSnapshot := format.Directory != "" || len(staged) > 0
		if format.Log != "" || receivedSnapshot {
			return fmt.Errorf(
				"%w: there is no raft log in %s, but this data directory needs one: mount its disk, or give the --wal-dir that the member had",
				ErrMismatch, d.logDir)
		}
		return nil
	}

	return d.checkLogID(format.Log, isDolmen)
}

// checkLogID returns ErrMismatch if the existing raft log belongs to other data. want is the
// identity that the FORMAT file names for the log, "" if it names none. isDolmen says that the
// directory has a FORMAT file.
func (d *Directory) checkLogID(want string, isDolmen bool) error {
	id, err := readLogID(d.Files, d.logDir) // "" if the log has no identity
	switch {
	case err != nil:
		return err
	case want != "" && id == "":
		return fmt.Errorf("%w; if it is this data's log and was copied there, copy its file %s too",
			d.logMismatchError(), idFile)
	case want != "" && id != want:
		return d.logMismatchError()
	case !isDolmen && id != "":
		// Only Dolmen gives a log an identity, but the data is not Dolmen's.
		return fmt.Errorf("%w; if it is this data's log, which an etcd has used since, remove its file %s",
			d.logMismatchError(), idFile)
	case want == "" && d.hasRestoredLog():
		// A restore has left its log in the member's directory, but --wal-dir names another one.
		// This matters only while FORMAT names no log. Afterwards, the identities decide.
		return fmt.Errorf("%w; this data was restored, and %s is its log", d.logMismatchError(), d.memberPath(walDir))
	}
	return nil
}

func (d *Directory) logMismatchError() error {
	return fmt.Errorf("%w: the raft log in %s belongs to other data than that in %s, and would undo a restore: "+
		"give the --wal-dir that this data had, or that it was restored with", ErrMismatch, d.logDir, d.memberDir)
}

// hasRestoredLog reports whether a restore has written a log into the member's directory, while
// --wal-dir names a different log. Restores by etcdutl and by older versions of Dolmen always write
// the log into the member's directory.
//
// The log of such a restore has no entries except those that add the initial members. A log with
// other entries in the member's directory is ignored: the operator has copied it to --wal-dir and
// left the original behind.
func (d *Directory) hasRestoredLog() bool {
	defaultLogDir := d.memberPath(walDir)
	if d.sameFile(d.logDir, defaultLogDir) || !wal.Exist(d.Files, defaultLogDir) {
		return false
	}

	// errFound ends the scan at the first entry that is not a membership change.
	errFound := errors.New("an entry")
	_, err := wal.Scan(defaultLogDir, wal.Options{Files: d.Files}, func(r wal.Record) error {
		if r.Entry != nil && r.Entry.GetType() != raftpb.EntryConfChange {
			return errFound
		}
		return nil
	})
	// A log that cannot be read does not count as that of a restore.
	return err == nil
}

// checkLogOrigin returns ErrMismatch if the log cannot have produced the data in the engine.
// applied is the index up to which the engine has applied the log, and revision is its newest
// revision.
//
// Data begins at revision 1, and an entry adds at most one revision. So data with more added
// revisions than applied entries was restored from a snapshot. The log of restored data has a
// checkpoint for that snapshot, at an index up to applied. If the data was restored and the log has
// no checkpoint in that range, the log belongs to other data.
func (d *Directory) checkLogOrigin(applied uint64, revision int64) error {
	addedRevisions := revision - 1
	if addedRevisions <= 0 || uint64(addedRevisions) <= applied {
		return nil // the entries alone can have produced all revisions
	}

	checkpoints, err := wal.Checkpoints(d.logDir, wal.Options{Files: d.Files, Copied: d.condition.LogCopied})
	if err != nil {
		return err
	}

	// A checkpoint at index 0 is the beginning of an empty log, and stands for no snapshot.
	isAppliedSnapshot := func(c wal.Checkpoint) bool { return c.Index > 0 && c.Index <= applied }
	if slices.ContainsFunc(checkpoints, isAppliedSnapshot) {
		return nil
	}
	return d.logMismatchError()
}

// checkUnidentifiedLog calls checkLogOrigin if the log has no identity yet. Otherwise checkLog has
// compared the identities.
func (d *Directory) checkUnidentifiedLog(eng engine.Engine, applied uint64) error {
	if d.format.Log != "" || !d.HasLog() {
		return nil
	}

	revision, err := newestRevision(eng)
	if err != nil {
		return err
	}
	return d.checkLogOrigin(applied, revision)
}

// newestRevision returns the newest revision that an engine holds, 0 if there is none.
func newestRevision(eng engine.Engine) (revision int64, err error) {
	sn, err := eng.Snapshot()
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, sn.Close()) }()

	var parseErr error
	const reverse = true // so the first key of the scan is the newest revision
	err = sn.Scan(nil, engine.RevisionsEnd, reverse, func(key, _ []byte) bool {
		var r mvcc.Revision
		r, _, parseErr = mvcc.ParseEngineKey(key)
		revision = r.Main
		return false
	})
	return revision, errors.Join(err, parseErr)
}

// assignLogID writes the same new identity to the raft log and to FORMAT, unless FORMAT has one
// already.
func (d *Directory) assignLogID() error {
	format := d.format
	if format.Log != "" {
		return nil
	}

	// The log's identity is written before FORMAT. If the log has an identity already, a crash has
	// interrupted an earlier call between the two writes, and this call completes the work.
	id, err := readLogID(d.Files, d.logDir)
	if err != nil {
		return err
	}

	if id == "" {
		if id, err = newLogID(); err != nil {
			return err
		}
		if err := d.writeLogID(id); err != nil {
			return err
		}
	}

	format.Log = id
	return d.writeFormat(format)
}

// HasLog reports whether a raft log was created, and Salvage has not given up on it.
func (d *Directory) HasLog() bool { return !d.ignoresLog && wal.Exist(d.Files, d.logDir) }

// CreateLog creates the raft log of a new member. It records in the file FORMAT that this log
// belongs to the data, and starts to keep the log's commit index in the file PROGRESS.
func (d *Directory) CreateLog(md wal.Metadata) (*wal.Log, error) {
	if err := files.MkdirAllDurably(d.Files, d.logDir); err != nil {
		return nil, fmt.Errorf("create the directory of the raft log: %w", err)
	}

	log, err := wal.Create(d.Logger, d.logDir, md, d.logOptions())
	if err != nil {
		return nil, err
	}

	// startProgress runs even if assignLogID fails. Directory.Close stops its writer in any case.
	if err := errors.Join(d.assignLogID(), d.startProgress(log)); err != nil {
		return nil, errors.Join(err, log.Close())
	}
	return log, nil
}

// logOptions returns the options of the raft log, with a segment size that suits its volume and the
// condition in which the last run has left the log.
func (d *Directory) logOptions() wal.Options {
	o := d.WAL
	o.Copies = d.Copies
	o.Retain, o.Copied, o.Reached = !o.Inline, d.condition.LogCopied, d.condition.Reached
	// If the size of the volume is unknown, the log uses its default.
	if size, _, err := d.Files.Space(d.logDir); err == nil && o.SegmentBytes == 0 {
		o.SegmentBytes = segmentBytes(size)
	}
	return o
}

// OpenLog opens the raft log, and returns it with its content. applied is the index up to which the
// engine has applied the log. The content begins at the newest checkpoint at or below that index.
//
// A log that was copied from a running member may lack the engine's last applied entry. OpenLog
// then discards the log's entries and restarts it after that entry.
//
// OpenLog records in the file FORMAT that this log belongs to the data, and starts to keep the
// log's commit index in the file PROGRESS.
func (d *Directory) OpenLog(applied uint64) (*wal.Log, *wal.Restored, error) {
	log, restored, err := wal.Open(d.Logger, d.logDir, applied, d.logOptions())
	if err != nil {
		return nil, nil, err
	}

	// An engine that is ahead of its log proves that the log has lost its end.
	if _, hasApplied := restored.Term(applied); !hasApplied && !d.condition.LogCopied {
		d.condition.Highest = max(d.condition.Highest, applied)
	}

	// Repair the log before startProgress records that the directory is no longer a copy. After
	// that, no later start would repair it.
	if d.condition.LogCopied {
		if err := d.repairCopiedLog(log, restored, d.copiedApplied); err != nil {
			return nil, nil, errors.Join(err, log.Close())
		}
	}

	// startProgress runs even if assignLogID fails. Directory.Close stops its writer in any case.
	if err := errors.Join(d.assignLogID(), d.startProgress(log)); err != nil {
		return nil, nil, errors.Join(err, log.Close())
	}

	// Release the segments that the last run has retained. The next release follows a flush, which
	// may lack the room that they take. Simulations retain none.
	if !d.WAL.Inline && !d.IsConversionPending() {
		if err := log.Release(restored.Checkpoint.Index); err != nil {
			return nil, nil, errors.Join(err, log.Close())
		}
	}
	return log, restored, nil
}

// ExcerptFinder returns wal.FindExcerpt for the raft log, as a function for any goroutine. It finds
// no entries from before a conversion, because etcd has applied those by the rules of its version.
func (d *Directory) ExcerptFinder() func(context.Context, wal.Wanted) (*wal.Excerpt, error) {
	convertedAt := max(d.format.ConvertedAt, d.importedIndex)
	return func(ctx context.Context, w wal.Wanted) (*wal.Excerpt, error) {
		if w.After <= convertedAt {
			return nil, fmt.Errorf("%w: etcd has applied those up to %d", wal.ErrNotInLog, convertedAt)
		}
		return wal.FindExcerpt(ctx, d.Files, d.logDir, w)
	}
}
