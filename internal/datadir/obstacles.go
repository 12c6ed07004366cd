package datadir

import (
	"cmp"
	"fmt"
	"path/filepath"
	"sync"
	"sync/atomic"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/wal"
)

const (
	// inodeReserve is the number of files for which a volume should have room. A member creates a
	// few files in a second, and keeps obsolete ones for a while.
	inodeReserve = 200

	// flushInodes is more than the files that a flush of the engine creates.
	flushInodes = 20
)

// lookout has what a running member needs to find out whether it can still store data. Any
// goroutine may use it.
type lookout struct {
	log     atomic.Pointer[wal.Log] // nil until the log is open
	engines sync.Map                // an engineFiles for the name of each engine that was opened

	// own has the member's directory and the log's ID. It is set before log.
	own *files.Needed

	// inodes and access are nil if the file system cannot predict that a new file would fail. They
	// do not change after Open.
	inodes, access files.Inspector
}

// engineFiles has what a restart needs of an engine. The engine closes content, which may be nil.
type engineFiles struct{ dir, content *files.Needed }

// watchEngine makes CheckFiles look at the files of an engine while that is the current one.
func (d *Directory) watchEngine(name string, eng engine.Engine) {
	watched := engineFiles{dir: files.NewNeeded(d.Files)}
	watched.dir.Hold(d.memberPath(name))
	if teller, ok := eng.(interface{ NeededFiles() *files.Needed }); ok {
		watched.content = teller.NeededFiles()
	}

	current := d.engineDirName()
	for other, old := range d.lookout.engines.Range {
		if dir := old.(engineFiles).dir; other == name || other != current && dir.Check() != nil {
			d.lookout.engines.Delete(other)
			dir.Close()
		}
	}
	d.lookout.engines.Store(name, watched)
}

// close releases the directories that the lookout holds open.
func (l *lookout) close() {
	l.own.Close()
	for _, watched := range l.engines.Range {
		watched.(engineFiles).dir.Close()
	}
}

// calibrate decides which predictions of the file system to believe. Some network file systems
// always report no free inodes, or deny an access that they permit. A prediction is therefore
// ignored if it is bad at the start, although a new file works.
func (d *Directory) calibrate() {
	inspector, ok := d.Files.(files.Inspector)
	if !ok {
		return
	}

	d.lookout.inodes, d.lookout.access = inspector, inspector
	for _, dir := range []string{d.memberDir, d.logDir} {
		free, err := inspector.FreeInodes(dir)
		hasNoInodes, isDenied := err == nil && free == 0, inspector.CheckWritable(dir) != nil
		if !hasNoInodes && !isDenied {
			continue
		}

		trial, err := files.NewPendingFile(d.Files, filepath.Join(dir, "trial.tmp"))
		if err != nil {
			continue
		}
		_ = trial.Discard() // the next trial replaces the file
		if hasNoInodes {
			d.lookout.inodes = nil
		}
		if isDenied {
			d.lookout.access = nil
		}
	}
}

// CheckFiles returns files.ErrGone if files that a restart needs were deleted, moved away or
// replaced since the raft log was opened. It looks at the log's segments and ID, at the engine's
// files and at FORMAT, but at no lock. The error ends if the same files return.
func (d *Directory) CheckFiles() error {
	if err := d.CheckOwnFiles(); err != nil || d.lookout.log.Load() == nil {
		return err
	}

	// A snapshot of another member may have replaced the engine meanwhile.
	name := d.engineDirName()
	if value, found := d.lookout.engines.Load(name); found {
		watched := value.(engineFiles)
		if err := cmp.Or(watched.dir.Check(), watched.content.Check()); err != nil && name == d.engineDirName() {
			return err
		}
	}
	return nil
}

// CheckOwnFiles is CheckFiles without the files of the engine, which another member can replace.
func (d *Directory) CheckOwnFiles() error {
	log := d.lookout.log.Load()
	if log == nil {
		return nil
	}
	if err := cmp.Or(log.CheckFiles(), d.lookout.own.Check()); err != nil {
		return err
	}

	// A conversion renames the first file to the second, so this order cannot miss both.
	isConverted := d.IsConversionPending() && d.has(convertedFile)
	if !isConverted && !d.has(formatFile) {
		return fmt.Errorf("%s %w", d.memberPath(formatFile), files.ErrGone)
	}
	return nil
}

// IsLogGone is wal.Log.IsGone for the log of the directory.
func (d *Directory) IsLogGone() bool {
	log := d.lookout.log.Load()
	return log != nil && log.IsGone()
}

// Space is Options.Space with the other reasons for which a member cannot store data: too few
// inodes, a directory that permits no new files, and files that are gone.
func (d *Directory) Space() (files.Space, error) {
	if err := d.CheckFiles(); err != nil {
		return files.Space{Obstacle: err, DataFull: true}, nil
	}

	space, err := d.Options.Space()
	if access := d.lookout.access; access != nil {
		space.Obstacle = cmp.Or(access.CheckWritable(d.memberDir), access.CheckWritable(d.logDir),
			access.CheckWritable(d.memberPath(d.engineDirName())))
	}
	if space.Obstacle != nil {
		space.DataFull = true
		return space, nil
	}
	if err != nil || d.lookout.inodes == nil {
		return space, err
	}

	dataFree, dataErr := d.lookout.inodes.FreeInodes(d.memberDir)
	if dataErr == nil {
		space.FreeInodes, space.InodeReserve = dataFree, inodeReserve
		space.DataFull = space.DataFull || dataFree < flushInodes
	}
	if d.WALDir == "" {
		return space, nil
	}
	if logFree, err := d.lookout.inodes.FreeInodes(d.logDir); err == nil && (dataErr != nil || logFree < dataFree) {
		space.FreeInodes, space.InodeReserve = logFree, inodeReserve
	}
	return space, nil
}
