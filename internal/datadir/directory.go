// Package datadir manages the data directory of a member: its layout and formats, its lock, and the
// engine and the raft log in it. It also restores a directory from a snapshot, converts the
// directory of an etcd member, and gives a directory back to etcd.
//
// The package runs no member. A crash may interrupt each of its operations at any point: the next
// start completes the operation.
//
// A conversion leaves etcd's files in place until the member stores its first entry or snapshot
// (pending.go). So an installer can undo a failed swap by starting etcd, even after a kill. A start
// with --force-new-cluster converts the directory at once, because it rewrites the log.
package datadir

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/wal"
)

var (
	// ErrForeign says that a data directory holds something that this version cannot open.
	ErrForeign = errors.New("the data directory cannot be used")

	// ErrMismatch says that the data directory belongs to a member with another configuration.
	ErrMismatch = errors.New("the data directory does not match the configuration")

	// ErrRunning says that a member has the data directory open.
	ErrRunning = errors.New("a member is running on the data directory; stop it first")

	// ErrSealed says that the directory cannot be given back to etcd, because its cluster has
	// excluded members of etcd.
	ErrSealed = errors.New("the cluster is sealed")
)

// Options name the directories and the engine of a member, and say how to open them.
type Options struct {
	// Files is the file system that holds the directory.
	Files files.System

	Logger *zap.Logger

	// DataDir is the data directory. WALDir is empty unless the raft log is elsewhere.
	DataDir, WALDir string

	// Engine is the name of the storage engine, and Engines opens it.
	Engine  string
	Engines Engines

	// WAL are the options of the raft log. WAL.Files is ignored; the log is on Files too.
	WAL wal.Options

	// Copies detects programs that copy the directory. It watches from the opening of the raft log
	// until Close. Engines must use the same one. It may be nil.
	Copies *files.CopyDetector

	// DeferConversion leaves the conversion of an etcd member's directory pending until
	// CommitConversion.
	DeferConversion bool
}

// Engines opens storage engines by name.
type Engines interface {
	// Check returns an error if this program does not contain the engine.
	Check(name string) error

	// Open opens or creates the engine in a directory. The engine calls fatal, from any goroutine,
	// when it cannot go on.
	Open(name, path string, fatal func(error)) (engine.Engine, error)
}

// Directory is a data directory that this process has locked.
type Directory struct {
	Options
	memberDir, logDir string

	// lock is the locked file. It is nil until the directory is locked.
	lock files.File

	// condition is the state in which the last run has left the directory. startProgress resets it,
	// because a copy has been repaired by then.
	condition Condition

	// progress records the state of the current run in PROGRESS. startProgress sets it.
	progress *progressWriter

	// copiedApplied is the last entry that the engine has applied. It is set only if the directory
	// is a copy, see copied.go.
	copiedApplied state.Applied

	// retainer removes replaced engines after a while. If it is nil, they are removed at
	// once.
	retainer *files.Retainer

	// pending is true while a conversion is pending, see pending.go.
	pending atomic.Bool

	lookout lookout
	cleaner cleanerLocks

	// mu guards format.
	mu sync.Mutex

	// format is the content of the FORMAT file. Only one goroutine at a time changes it, and that
	// goroutine may read it without mu. After Open, writers and all other readers hold mu.
	format Format

	// importedIndex is Format.ConvertedAt if Open has imported a database of etcd.
	importedIndex uint64

	// ignoresLog is true if Salvage opens the engine without its damaged log.
	ignoresLog bool
}

const (
	// lockWarnAfter is the time after which a start warns that another process still holds the
	// directory.
	lockWarnAfter = 10 * time.Second

	// lockPoll is the interval at which a start tries to lock the directory.
	lockPoll = 50 * time.Millisecond
)

// newDirectory returns the directory without opening or locking it.
func newDirectory(o Options) *Directory {
	o.WAL.Files = o.Files
	return &Directory{Options: o, memberDir: MemberDir(o.DataDir), logDir: WALDir(o.DataDir, o.WALDir)}
}

// Open creates or checks a data directory and locks it. While another process holds the lock,
// usually the previous member that is shutting down, Open waits until ctx ends.
//
// Open also completes operations that a crash has interrupted, and converts the directory of an
// etcd member, see prepare. The caller must close the directory.
func Open(ctx context.Context, o Options) (*Directory, error) {
	d := newDirectory(o)
	if err := CheckAccess(o.Files, o.DataDir, o.WALDir); err != nil {
		return nil, err
	}
	if err := d.checkForeign(); err != nil {
		return nil, err
	}

	for _, dir := range []string{o.DataDir, d.memberDir} {
		if err := files.MkdirAllDurably(o.Files, dir); err != nil {
			return nil, fmt.Errorf("create the data directory: %w", err)
		}
	}
	d.warnIfReadable()

	if err := d.waitForLock(ctx); err != nil {
		return nil, err
	}
	if !o.WAL.Inline { // a simulation has no real directories
		d.cleaner.hold(o.DataDir, d.memberDir)
	}

	// Find out how the last run has left the directory. This needs the lock, because the previous
	// member still writes the file PROGRESS when it stops.
	var err error
	if d.condition, err = NewLayout(o.Files, o.DataDir, o.WALDir).ReadCondition(o.Files); err != nil {
		return nil, errors.Join(err, d.Close())
	}
	if d.condition.Copied {
		o.Logger.Info("the data directory is a copy that was made while a member ran on it",
			zap.String("path", d.memberDir))
	}

	// The retainer delays the removal of replaced engines. Simulations, which set Inline, get none
	// and remove them at once.
	if !o.WAL.Inline {
		d.retainer = files.NewRetainer(files.Retention{
			Logger: o.Logger, Remove: o.Files.RemoveAll, Free: o.FreeBytes, Copies: o.Copies,
		})
	}
	if err := d.prepare(ctx); err != nil {
		return nil, errors.Join(err, d.Close())
	}
	d.calibrate()
	return d, nil
}

// Check returns the errors with which Open refuses a new directory or one of Dolmen. It writes
// nothing and takes no lock, so a member may be running.
func (o Options) Check() error {
	d := newDirectory(o)
	if err := CheckAccess(o.Files, o.DataDir, o.WALDir); err != nil {
		return err
	}
	if err := cmp.Or(d.checkForeign(), CheckNotOutvoted(d.Files, d.memberDir)); err != nil {
		return err
	}
	d.warnIfReadable()

	// Open first completes an interrupted conversion, which changes the other files.
	if !d.has(formatFile) || d.has(convertedFile) {
		return nil
	}
	format, err := ReadFormat(d.Files, d.memberPath(formatFile))
	if err != nil {
		return err
	}
	return cmp.Or(d.checkLog(), d.checkEngine(format))
}

// warnIfReadable logs a warning if other users of the machine may read the data, as etcd does.
func (d *Directory) warnIfReadable() {
	for _, path := range []string{d.DataDir, d.memberDir} {
		info, err := d.Files.Stat(path)
		if err == nil && info.Mode().Perm()&^files.DirMode != 0 {
			d.Logger.Warn("check file permission: other users of this machine may read the data",
				zap.String("path", path),
				zap.Stringer("mode", info.Mode()), zap.Stringer("recommended", fs.ModeDir|files.DirMode))
		}
	}
}

// FileSystem returns the file system that holds the directory.
func (d *Directory) FileSystem() files.System { return d.Files }

// Close cancels a pending conversion and unlocks the directory. Its engine and log must be closed.
func (d *Directory) Close() error {
	if d.retainer != nil {
		d.retainer.Close()
	}
	d.Copies.Close()

	// The last write of PROGRESS must happen while the directory is still locked.
	if d.progress != nil {
		d.progress.stop()
	}
	d.lookout.close()
	d.cleaner.release()

	return errors.Join(d.cancelConversion(), d.lock.Close())
}

// prepare brings a locked directory into the form that OpenEngine expects. It completes operations
// that a crash has interrupted, and converts the directory of an etcd member. It writes FORMAT in
// a new directory, and removes files that the member cannot use.
func (d *Directory) prepare(ctx context.Context) error {
	if err := CheckNotOutvoted(d.Files, d.memberDir); err != nil {
		return err
	}

	// If a pending conversion from etcd or a conversion to etcd was interrupted, remove the rest of
	// Dolmen's files.
	if err := d.finishConversionToEtcd(); err != nil {
		return err
	}

	// Check the log first. convertFromEtcd writes FORMAT, which claims the directory for Dolmen.
	// That must not happen if the log belongs to other data.
	if err := d.checkLog(); err != nil {
		return err
	}
	if err := d.convertFromEtcd(ctx); err != nil || d.IsConversionPending() {
		return err
	}
	if err := d.loadFormat(); err != nil {
		return err
	}

	if d.condition.Copied {
		// The directory was copied while a member ran on it, so its files can be from different
		// moments. The saved key index and the backup's spool may be newer than the raft log.
		// Remove both: a member can do without them.
		if err := errors.Join(d.Files.RemoveAll(d.IndexFile()),
			d.Files.RemoveAll(d.memberPath(backupDir))); err != nil {
			return err
		}
	}

	// Complete a conversion that has begun above or before a crash: put the imported engine in its
	// place, and etcd's files aside.
	if err := d.finishConversionFromEtcd(ctx); err != nil {
		return err
	}
	if err := d.guardEtcdFiles(); err != nil {
		return err
	}

	return d.removeExports()
}

// removeExports removes files that were being sent when the member ended.
func (d *Directory) removeExports() error {
	if err := d.Files.RemoveAll(d.memberPath(exportDir)); err != nil {
		return fmt.Errorf("remove files that were being sent when the member ended: %w", err)
	}
	return nil
}

func (d *Directory) memberPath(name string) string { return filepath.Join(d.memberDir, name) }

// has reports whether the member's directory has a file or directory.
func (d *Directory) has(name string) bool { return files.Exists(d.Files, d.memberPath(name)) }

// checkForeign returns ErrForeign for the directory of an etcd proxy, for a directory with an
// unfinished restore, and for data of unknown origin. It accepts a directory of Dolmen, that of an
// etcd member, and a new one.
func (d *Directory) checkForeign() error {
	// A proxy keeps its data in the subdirectory "proxy". ENOTDIR means that DataDir is no
	// directory, and so has no proxy either. Open reports that when it tries to create DataDir.
	switch _, err := d.Files.Stat(filepath.Join(d.DataDir, "proxy")); {
	case err == nil:
		return fmt.Errorf("%w: %s holds the data of an etcd v2 proxy", ErrForeign, d.DataDir)
	case !errors.Is(err, fs.ErrNotExist) && !errors.Is(err, syscall.ENOTDIR):
		return fmt.Errorf("read the data directory: %w", err)
	}

	// A directory with FORMAT is Dolmen's. With FORMAT.back (convertedFile), a conversion to etcd
	// was interrupted, and prepare completes it. All further checks are for other directories.
	if d.has(formatFile) || d.has(convertedFile) {
		return nil
	}
	if restoreFiles := d.findRestore(); len(restoreFiles) > 0 {
		return fmt.Errorf(
			"%w: a restore into %s is still running or was interrupted: wait for it, run it again, or remove %s to start without the data",
			ErrForeign, d.DataDir, strings.Join(restoreFiles, " and "))
	}

	if d.has(etcdDatabase) && !d.has(engineDir) {
		return nil // the directory of an etcd member, which convertFromEtcd converts
	}

	// A raft log or an engine without FORMAT is of unknown origin, because Dolmen never leaves a
	// directory in this state, even in a crash:
	//   - A new member writes FORMAT before its engine and its log.
	//   - A conversion from etcd writes FORMAT before it renames the imported engine to engineDir.
	//   - A conversion to etcd keeps FORMAT.back until the engine is removed.
	if d.HasLog() {
		return fmt.Errorf(
			"%w: %s is a raft log, but %s has no %s file and no etcd database: "+
				"if the log is this member's, restore the missing files; otherwise name another --data-dir or --wal-dir",
			ErrForeign, d.logDir, d.memberDir, formatFile)
	}
	if d.has(engineDir) {
		return fmt.Errorf(
			"%w: %s exists, but %s has no %s file; restore the file, or start with another --data-dir",
			ErrForeign, d.memberPath(engineDir), d.memberDir, formatFile)
	}
	return nil
}

// findRestore returns the files that a running or interrupted restore has in the data directory.
func (d *Directory) findRestore() (found []string) {
	scratch := RestoreScratchPath(d.DataDir)
	for _, path := range []string{filepath.Join(d.DataDir, restoringDir), scratch, scratch + SnapshotSuffix} {
		if files.Exists(d.Files, path) {
			found = append(found, path)
		}
	}
	return found
}

// sameFile reports whether two paths name the same file or directory.
func (d *Directory) sameFile(a, b string) bool {
	if filepath.Clean(a) == filepath.Clean(b) {
		return true
	}
	x, errA := d.Files.Stat(a)
	y, errB := d.Files.Stat(b)
	return errA == nil && errB == nil && os.SameFile(x, y)
}

// tryLock locks the data directory. It fails at once with files.ErrLocked if another process holds
// the lock.
func (d *Directory) tryLock() (err error) {
	path := d.memberPath(lockFile)
	d.lock, err = d.Files.Lock(path, os.O_WRONLY|os.O_CREATE, files.FileMode)
	if err != nil {
		return fmt.Errorf("lock the data directory %s: %w", d.memberDir, err)
	}
	return nil
}

// waitForLock locks the data directory. While another process holds the lock, it tries again until
// ctx ends.
func (d *Directory) waitForLock(ctx context.Context) error {
	path := zap.String("path", d.memberPath(lockFile))
	start, warned := time.Now(), false
	ticker := time.NewTicker(lockPoll)
	defer ticker.Stop()

	for first := true; ; first = false {
		if err := d.tryLock(); !errors.Is(err, files.ErrLocked) {
			return err // nil if this process has got the lock
		}

		if first {
			d.Logger.Info("waiting for another process to release the data directory", path)
		}
		if waited := time.Since(start); !warned && waited >= lockWarnAfter {
			warned = true
			d.Logger.Warn(
				"the data directory is still locked by another process; stop it, or start with another --data-dir",
				path, zap.Duration("waited", waited))
		}

		select {
		case <-ticker.C:
		case <-ctx.Done():
			return fmt.Errorf("lock the data directory %s, which another process uses: %w", d.memberDir, ctx.Err())
		}
	}
}

// FreeBytes returns how many bytes can still be written to the data directory. The engine and the
// raft log may be on different volumes; FreeBytes then returns the lower number. The error is
// errors.ErrUnsupported where the free space is not known.
func (o Options) FreeBytes() (int64, error) {
	data, log, err := o.readVolumes()
	return min(data.free, log.free), err
}

// openEngineIn opens or creates an engine in the subdirectory name of the member's directory.
func (d *Directory) openEngineIn(name string, fatal func(error)) (engine.Engine, error) {
	eng, err := d.openEngineFiles(name, fatal)
	if err != nil {
		return nil, fmt.Errorf("open the %s engine in %s: %w", d.Engine, d.memberPath(name), err)
	}

	// An engine syncs its own files, but not the name of its directory.
	if err := d.Files.SyncDir(d.memberDir); err != nil {
		return nil, errors.Join(err, eng.Close())
	}

	if d.lock != nil && !d.WAL.Inline { // as in startProgress
		d.watchEngine(name, eng)
	}
	return eng, nil
}

// CheckAccess returns an error if this process may not read a part of the data, such as a file that
// root has left in the directory of another user. Without this check, such a part would be reported
// as missing or damaged. log is the directory of the raft log if that is outside the data
// directory, otherwise empty.
func CheckAccess(fsys files.System, dataDir, log string) error {
	if err := checkReadable(fsys, MemberDir(dataDir)); err != nil {
		return err
	}
	if log == "" {
		return nil // the raft log is below the directory of the member
	}
	return checkReadable(fsys, log)
}

// checkReadable returns the permission error of the first file in a directory, or below it, that
// cannot be read. It assumes that the files of this process's user are readable, and opens only
// those of other users. Other errors are left to the code that needs the file.
func checkReadable(fsys files.System, dir string) error {
	entries, err := fsys.ReadDir(dir)
	if errors.Is(err, fs.ErrPermission) {
		return err
	}

	for _, e := range entries {
		var err error
		path := filepath.Join(dir, e.Name())
		switch {
		case e.Name() == lostAndFound: // belongs to the file system, and is not part of the data
		case e.IsDir():
			err = checkReadable(fsys, path)
		case e.Type().IsRegular() && !isOwn(e):
			var f files.File
			if f, err = files.Open(fsys, path); err == nil {
				err = f.Close()
			}
		}
		if errors.Is(err, fs.ErrPermission) {
			return err
		}
	}
	return nil
}

// isOwn reports whether a file belongs to the user of this process. checkReadable does not open
// such a file, because an engine can have thousands of files.
func isOwn(e fs.DirEntry) bool {
	info, err := e.Info()
	if err != nil {
		return false
	}
	stat, known := info.Sys().(*syscall.Stat_t)
	return known && int(stat.Uid) == os.Geteuid()
}
