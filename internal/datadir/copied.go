package datadir

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"path/filepath"
	"sync"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// Some programs copy the data directory of a running member file by file: "kubeadm upgrade" uses
// "cp -r". A member must be able to start on such a copy, although each file was copied at a
// different time.
//
// The copy contains everything that the raft log had before the copying began, because a running
// member retains obsolete files (files.Retainer). But the files need not fit together:
//
//   - The end of the raft log can have holes. The log is cut off at the first hole.
//   - The engine can lack its newest files. It opens in an earlier state, and the member applies
//     the missing entries from the log.
//   - The engine can be newer than the log, if it was copied later. Entries that it has applied are
//     then missing in the log, or the log has other entries in their place, which were never
//     committed. The log restarts after the last entry in the engine.
//
// In a directory that is not a copy, each of these is damage, and the member does not start. It
// does not start on a copy either if the log ends before the index in PROGRESS, or if the copy was
// made while a snapshot of another member replaced the engine.

// startProgress records in the file PROGRESS that a member runs on the directory, and keeps the
// log's commit index in that file up to date. From PROGRESS, a later start learns whether the
// directory was copied while a member ran, and whether writes are missing. If the directory is such
// a copy now, the caller must have repaired it.
func (d *Directory) startProgress(log *wal.Log) error {
	// Two kinds of directories get no PROGRESS. A restore builds one without setting d.lock, and no
	// member runs on it yet. A simulation sets WAL.Inline, and must run no background goroutines.
	if d.lock == nil || d.WAL.Inline {
		return nil
	}

	if d.condition.Copied {
		// The program that made the copy may not have synced it. It must be durable before PROGRESS
		// stops marking it as a copy.
		if err := errors.Join(d.Files.SyncVolume(d.memberDir), d.Files.SyncVolume(d.logDir)); err != nil {
			return err
		}
	}
	d.condition = Condition{Highest: d.condition.Highest} // the directory is no longer treated as a copy

	d.cleaner.hold(d.logDir)
	d.lookout.own = files.NewNeeded(d.Files)
	d.lookout.own.Hold(d.memberDir)
	d.lookout.log.Store(log)
	w := &progressWriter{
		fsys: d.Files, logger: d.Logger, path: d.memberPath(progressFile), committed: log.Committed,
		checkFiles: d.CheckFiles, highest: d.condition.Highest,
	}
	if d.WAL.UnsafeNoFsync {
		// A crash of the machine may lose any part of the log, so PROGRESS promises no index.
		w.committed = func() uint64 { return 0 }
	}

	// From here on, errors are only logged. On a full volume the member must still start, so that
	// the operator can delete keys.
	id := d.format.Log
	w.start(func() (bool, error) { return d.stampLogID(id) })
	d.progress = w
	d.lookout.own.Add(filepath.Join(d.logDir, idFile))
	d.watchCopies()

	// Record in FORMAT that the directory has PROGRESS, but only if that file was really written:
	// from then on, a start refuses the directory without it.
	if !d.format.Progress && d.has(progressFile) {
		format := d.format
		format.Progress = true
		w.logFailure(d.writeFormat(format))
	}
	return nil
}

// watchCopies begins to detect copies. A copy of either directory counts for both, because a raft
// log outside the data directory is copied separately.
func (d *Directory) watchCopies() {
	if err := d.Copies.Watch(d.memberDir, d.logDir); err != nil && !errors.Is(err, errors.ErrUnsupported) {
		d.Logger.Info("cannot detect copies of the data directory, so obsolete files stay longer", zap.Error(err))
	}
}

// stampLogID gives the ID file in the log's directory its special modification time (see
// contentTime), unless the file has it already. Without this time, a later start takes the log for
// a copy. keepsTimes is false after an error, and if the file system does not store such times.
func (d *Directory) stampLogID(id string) (keepsTimes bool, err error) {
	path := filepath.Join(d.logDir, idFile)
	if !hasContentTime(d.Files, path) {
		err = d.writeLogID(id) // writing the file sets its time
	}
	return err == nil && hasContentTime(d.Files, path), err
}

// copyOpener is an optional interface of Engines. It opens an engine that was copied while a member
// used it.
type copyOpener interface {
	// OpenCopy opens the engine in the newest state of which all files exist. Before it changes
	// anything, it calls check with the engine in that state, or with nil if there is no such
	// state. If check returns an error, OpenCopy returns this error.
	OpenCopy(name, path string, check func(engine.Engine) error, fatal func(error)) (engine.Engine, error)
}

// openEngineFiles opens the engine in the subdirectory name of the member's directory. If the
// directory is a copy, the engine may open in an earlier state.
func (d *Directory) openEngineFiles(name string, fatal func(error)) (engine.Engine, error) {
	if engines, able := d.Engines.(copyOpener); able && d.condition.Copied {
		return engines.OpenCopy(d.Engine, d.memberPath(name), func(eng engine.Engine) error {
			return d.checkCopy(name, eng)
		}, fatal)
	}
	return d.Engines.Open(d.Engine, d.memberPath(name), fatal)
}

// checkCopy returns an error if a copied engine, in the state in which it would open, is unusable:
// it lacks a part of the snapshot with which it began, or the raft log no longer has all entries
// that it needs. eng is nil if the engine would be empty.
func (d *Directory) checkCopy(name string, eng engine.Engine) error {
	var at state.Applied
	if eng != nil {
		var err error
		if at, err = state.DurableApplied(eng); err != nil {
			return err
		}
	}

	if err := CheckStaged(name, at.Index); err != nil || !d.HasLog() {
		return err
	}
	return wal.VerifyWith(d.logDir, at.Index, d.logOptions())
}

// CheckStaged returns an error if an engine that began with a snapshot of another member (see
// staged.go) does not contain the whole snapshot. path is the engine's directory, whose name
// contains the index of the snapshot. applied is the index that the engine has applied.
func CheckStaged(path string, applied uint64) error {
	if snapshot, staged := stagedIndex(filepath.Base(path)); staged && applied < snapshot {
		return fmt.Errorf("%w: it is at index %d; if the directory is a copy, copy it again",
			errStagedIncomplete, applied)
	}
	return nil
}

// repairCopiedLog makes a copied raft log fit the engine. applied is the last entry that the engine
// has applied, and restored is the content that was read from the log.
//
// If the engine was copied after the log, the log can lack the applied entry, or have another,
// uncommitted entry at its index. repairCopiedLog then discards the entries of the log and restarts
// it after the applied entry, as after a snapshot. It updates restored to match. It returns an
// error if log and engine are of different members, or if the engine needs the missing entry to
// complete a request.
func (d *Directory) repairCopiedLog(log *wal.Log, restored *wal.Restored, applied state.Applied) error {
	term, found := restored.Term(applied.Index)
	if found && term == applied.Term {
		return nil // the log has the entry
	}
	// A committed entry is never replaced. So if the log's entry is committed and has another term,
	// the log and the engine cannot be copies from the same member.
	if found && restored.HardState.GetCommit() >= applied.Index {
		return fmt.Errorf(
			"%w: entry %d is of term %d in the raft log and of term %d in the engine, so they belong to different members",
			ErrMismatch, applied.Index, term, applied.Term)
	}

	// The engine has committed only a part of a large request. The rest is in a missing entry.
	if applied.PartialRevision != 0 {
		return errors.New(
			"the copy of the engine holds a part of a request that the copy of the raft log lacks; copy the directory again")
	}

	d.Logger.Info(
		"the copied raft log ends before the last entry in the copied engine; the log restarts after that entry",
		zap.Uint64("index", applied.Index))

	// hs begins as a copy of the log's hard state.
	hs := &raftpb.HardState{
		Term:   new(restored.HardState.GetTerm()),
		Vote:   new(restored.HardState.GetVote()),
		Commit: new(restored.HardState.GetCommit()),
	}

	// The hard state must not have a lower term than the last entry. The vote is cleared, because
	// it belongs to the older term.
	if applied.Term > hs.GetTerm() {
		hs.Term, hs.Vote = new(applied.Term), new(uint64(0))
		if err := log.Append(hs, nil); err != nil {
			return err
		}
	}

	if err := log.Install(applied.Index, applied.Term, applied.ConfState); err != nil {
		return err
	}

	// Make restored describe the log as it is now: committed up to the checkpoint, and empty.
	hs.Commit = new(applied.Index)
	restored.HardState = hs
	restored.Checkpoint = wal.Checkpoint{Index: applied.Index, Term: applied.Term}
	restored.Entries = nil
	return nil
}

// DirSize returns the total size of the files in a directory, without subdirectories. It is 0 if
// there is no directory.
func (o Options) DirSize(path string) (bytes int64, err error) {
	entries, err := o.Files.ReadDir(path)
	for _, e := range entries {
		if info, err := e.Info(); err == nil {
			bytes += info.Size()
		}
	}
	if errors.Is(err, fs.ErrNotExist) {
		err = nil
	}
	return bytes, err
}

// removeLater removes an obsolete file or directory after a while, so that a program that
// copies the data directory still finds it. The retainer needs the size, because it removes files
// earlier if they take too much space. Without a retainer, removeLater removes the file at once.
func (d *Directory) removeLater(name string) error {
	path := d.memberPath(name)
	if d.retainer == nil {
		return d.Files.RemoveAll(path)
	}

	info, err := d.Files.Stat(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}

	bytes := info.Size()
	if info.IsDir() {
		if bytes, err = d.DirSize(path); err != nil {
			return err
		}
	}

	d.retainer.RemoveLater(path, bytes)
	return nil
}

// The file PROGRESS contains an index that the raft log has reached. A start uses this index to
// detect that the end of the log is missing, which the log itself cannot show.
//
// PROGRESS also reveals a copy that was made while a member ran. A member sets the modification
// time of the file to a value that it computes from the content (contentTime). "cp -r" does not
// keep this time. The file ID of the raft log has such a time too, because a log outside the data
// directory can be copied separately.

// progress is the content of PROGRESS.
type progress struct {
	// Running says that a member runs on the directory, or has crashed there. It is false while
	// PROGRESS or the log's ID file cannot get its special time, see progressWriter.start.
	Running bool `json:"running"`

	// Committed is an index that the raft log had reached when the file was written.
	Committed uint64 `json:"committed"`

	// Before is the value that Committed had files.RetainFor ago, or when the member started. A
	// copy takes at most that long, so the log of every copy reaches this index, even if the log
	// was copied long before PROGRESS.
	Before uint64 `json:"before"`

	// Highest is an index above Committed that the log or the engine had reached in an earlier run,
	// or 0. A start may accept a log that has lost its end, but a repair must not.
	Highest uint64 `json:"highest,omitempty"`
}

// Condition is the state in which the last run or a copying program has left a directory.
type Condition struct {
	// Copied says that the directory was copied while a member ran on it. LogCopied says the same
	// of the raft log, which can be elsewhere.
	Copied, LogCopied bool

	// Reached is an index that the raft log or the engine must reach. Otherwise writes are missing.
	Reached uint64

	// Highest is the highest index that they are known to have reached. It is at least Reached.
	Highest uint64
}

// contentTime returns the modification time that a member gives to the files PROGRESS and ID if
// they have this content. The time is in the year 2000, which no normal file has. It depends on the
// content, because rsync skips files with the same time and size. It has whole seconds, because
// some programs keep no fractions.
func contentTime(content []byte) time.Time {
	const seconds = 365 * 24 * 60 * 60
	return time.Date(2000, 1, 1, 0, 0, int(crc32.ChecksumIEEE(content)%seconds), 0, time.UTC)
}

// writeDated replaces a short file and sets its modification time to contentTime, which reveals
// later copies.
func writeDated(fsys files.System, path string, content []byte) error {
	return files.WriteWithModTime(fsys, path, content, contentTime(content))
}

// hasContentTime reports whether a file has the modification time that contentTime returns for its
// content. If not, the file is a copy.
func hasContentTime(fsys files.System, path string) bool {
	info, err := fsys.Stat(path)
	if err != nil {
		return false
	}
	content, err := files.ReadFile(fsys, path)
	return err == nil && info.ModTime().Equal(contentTime(content))
}

// ReadCondition reports whether the directory was copied while a member ran on it, and which index
// its data must reach. It learns both from the file PROGRESS. A member gives PROGRESS and the log's
// ID file a special modification time (see contentTime), which a copy usually loses.
//
// The error is ErrForeign if PROGRESS is damaged, or is missing although FORMAT says that it was
// written. The directory is then taken for an incomplete copy. To start the member anyway and
// accept missing writes, the operator replaces the content of PROGRESS with {}.
func (l Layout) ReadCondition(fsys files.System) (c Condition, err error) {
	format, err := ReadFormat(fsys, l.Format)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return c, err
	}

	path := filepath.Join(l.Member, progressFile)
	content, err := files.ReadFile(fsys, path)
	if errors.Is(err, fs.ErrNotExist) && !format.Progress {
		return c, nil // no member has run here, or only an older version, which did not write PROGRESS
	}
	// A missing permission does not mean that the copy is incomplete.
	if errors.Is(err, fs.ErrPermission) {
		return c, err
	}

	// Any other read error is reported like a file that cannot be decoded.
	var p progress
	if err == nil {
		err = json.Unmarshal(content, &p)
	}
	if err != nil {
		return c, fmt.Errorf("%w: %s cannot be read, so this copy is incomplete: copy it again, or %s: %w",
			ErrForeign, path, files.ReplaceAdvice, err)
	}

	highest := max(p.Committed, p.Highest)
	switch {
	case !p.Running: // the member was stopped, or its file system does not store modification times
		return Condition{Reached: p.Committed, Highest: highest}, nil
	case hasContentTime(fsys, path):
		// The member has crashed, or the directory is a copy whose files kept their times. In such
		// a copy the log can be older than PROGRESS, so only the older index p.Before is required.
		return Condition{Reached: p.Before, Highest: highest}, nil
	}

	// PROGRESS says that a member is running, but has lost its modification time. So it was copied
	// while the member ran.
	return Condition{
		Copied: true, LogCopied: !hasContentTime(fsys, filepath.Join(l.WAL, idFile)), Reached: p.Before,
		Highest: highest,
	}, nil
}

// progressWriteInterval is the interval at which PROGRESS is written while the log grows. If the
// end of the log is lost, a start does not notice the loss of writes that are newer than PROGRESS.
const progressWriteInterval = 10 * time.Second

// maxProgressHistory is the length of progressWriter.history. The oldest index in a full history is
// at least as old as files.RetainFor.
const maxProgressHistory = int(files.RetainFor/progressWriteInterval) + 2

// progressWriter keeps PROGRESS up to date while a member runs. Between start and stop, only its
// own goroutine may use history, running, stampLog, written and failed.
type progressWriter struct {
	fsys   files.System
	logger *zap.Logger
	path   string

	// checkFiles, if not nil, fails if files are gone. PROGRESS may then describe other data.
	checkFiles func() error

	// committed returns the index up to which the log is committed and durable.
	committed func() uint64

	highest uint64 // Condition.Highest of this start

	// history has an index for each progressWriteInterval, the oldest first.
	history []uint64

	// running is written as progress.Running. It is true from the success of stampLog until stop,
	// unless PROGRESS or the log's ID file turns out not to keep its special modification time.
	running bool

	// stampLog is the argument of start, and nil once it has succeeded.
	stampLog func() (keepsTimes bool, err error)

	written *progress // the content of PROGRESS, nil before the first write
	failed  bool      // the last write has failed

	cancel context.CancelFunc
	loop   sync.WaitGroup
}

// start writes PROGRESS and keeps it up to date until stop is called. stampLog gives the log's ID
// file its special time, see Directory.stampLogID. It is repeated until it succeeds.
//
// If PROGRESS says "running", the next start of the member expects a special modification time (see
// contentTime) on PROGRESS and on the log's ID file, and takes a lost time as the sign of a copy.
// On a file system that does not store these times, a crash would look like a copy. So PROGRESS
// says "running" only if the file systems of both files store them.
func (w *progressWriter) start(stampLog func() (keepsTimes bool, err error)) {
	w.stampLog = stampLog
	w.writeCurrent()

	ctx, cancel := context.WithCancel(context.Background())
	w.cancel = cancel
	w.loop.Go(func() { deadline.Every(ctx, progressWriteInterval, func(time.Time) { w.writeCurrent() }) })
}

// writeCurrent writes the current index to PROGRESS, if anything has changed. After an error the
// file has an older index, which the log has reached too.
func (w *progressWriter) writeCurrent() {
	if w.history = append(w.history, w.committed()); len(w.history) > maxProgressHistory {
		w.history = w.history[1:]
	}

	if w.checkFiles != nil && w.checkFiles() != nil {
		return
	}

	var stampErr error
	if w.stampLog != nil {
		if w.running, stampErr = w.stampLog(); stampErr == nil {
			w.stampLog = nil
		}
	}

	next := progress{Running: w.running, Committed: w.history[len(w.history)-1], Before: w.history[0]}
	if w.highest > next.Committed {
		next.Highest = w.highest
	}
	if w.written != nil && next == *w.written {
		return
	}

	// The first successful write of "running" shows whether the file system stores the time.
	testsTime := next.Running && (w.written == nil || !w.written.Running)
	err := w.write(next)
	if err == nil && testsTime && !hasContentTime(w.fsys, w.path) {
		w.running, next.Running = false, false
		err = w.write(next)
	}
	w.logFailure(errors.Join(stampErr, err))
}

// logFailure logs the first of several errors in a row.
func (w *progressWriter) logFailure(err error) {
	if err != nil && !w.failed {
		w.logger.Warn(
			"cannot record the last index of the raft log; until this succeeds, a copy of the data directory may be refused or may lack writes without a warning",
			zap.String("path", w.path), zap.Error(err))
	}
	w.failed = err != nil
}

// write replaces PROGRESS.
func (w *progressWriter) write(p progress) error {
	b, err := json.Marshal(p)
	if err != nil {
		return err
	}
	if err := writeDated(w.fsys, w.path, append(b, '\n')); err != nil {
		return err
	}
	w.written = &p
	return nil
}

// stop ends the goroutine. It then records in PROGRESS the last index of the log, and that no
// member runs.
func (w *progressWriter) stop() {
	w.cancel()
	w.loop.Wait()
	w.running, w.stampLog, w.history = false, nil, nil
	w.writeCurrent()
}
