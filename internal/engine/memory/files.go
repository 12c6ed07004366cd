package memory

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/engine"
)

// A checkpoint gets its final name only after its bytes are synced. Until then it has no name, or a
// name that ends in unfinishedSuffix.
const (
	checkpointPrefix = "checkpoint-"
	unfinishedSuffix = ".tmp"
)

func checkpointName(number uint64) string { return fmt.Sprintf("%s%016x", checkpointPrefix, number) }

// parseCheckpointName returns the number in the name of a complete checkpoint. ok is false for any
// other name.
func parseCheckpointName(name string) (number uint64, ok bool) {
	digits, ok := strings.CutPrefix(name, checkpointPrefix)
	if !ok {
		return 0, false
	}
	number, err := strconv.ParseUint(digits, 16, 64)
	return number, err == nil && checkpointName(number) == name
}

// A chain is the list of files that together have the durable version: a full checkpoint, and the
// checkpoints with later changes, in order.
type chain struct {
	files []checkpointFile

	// changedBytes is the size of all files but the first, in bytes.
	changedBytes int64

	// contentBytes is the size of the keys and values in the first file, without compression.
	contentBytes int64

	// oldFormat says that the first file has the old format. The next checkpoint must then be a
	// full one, because a program that only knows the old format would ignore files with changes.
	oldFormat bool
}

// appendFile appends a file to the chain.
func (c *chain) appendFile(f checkpointFile) {
	c.files = append(c.files, f)
	c.changedBytes += f.size
}

func (c *chain) totalBytes() (n int64) {
	if len(c.files) > 0 {
		n = c.files[0].size
	}
	return n + c.changedBytes
}

func (c *chain) lastFile() checkpointFile {
	if len(c.files) == 0 {
		return checkpointFile{}
	}
	return c.files[len(c.files)-1]
}

// containsFile reports whether the chain has the checkpoint file with this number.
func (c *chain) containsFile(number uint64) bool {
	return slices.ContainsFunc(c.files, func(f checkpointFile) bool { return f.number == number })
}

// estimateFullBytes estimates the size of a full checkpoint of v, in bytes. It assumes the
// compression ratio of the last full checkpoint.
func (c *chain) estimateFullBytes(v *version) int64 {
	if c.contentBytes == 0 {
		return v.size
	}
	return int64(float64(c.files[0].size) * (float64(v.size) / float64(c.contentBytes)))
}

// changedShare limits the files with changes to 1/changedShare of the full checkpoint's size. Above
// this limit, a new full checkpoint is written. So each byte that changes is written at most about
// four times, and a start reads at most half as much again as a full checkpoint.
const changedShare = 2

// maxFiles limits the files of a chain, so that a start does not have to open thousands of tiny
// files.
const maxFiles = 1000

// needsFullCheckpoint reports whether the next checkpoint of v must hold all entries. That is so if
// there is no file to which changes can be added, if the changes have become large or many, or if
// much of the first file's content was removed.
func (c *chain) needsFullCheckpoint(v *version) bool {
	return len(c.files) == 0 || c.oldFormat ||
		c.changedBytes > c.files[0].size/changedShare ||
		len(c.files) >= maxFiles ||
		v.size < c.contentBytes/changedShare
}

func (e *Engine) checkpointPath(f checkpointFile) string {
	return filepath.Join(e.dir.path, checkpointName(f.number))
}

// NeededFiles returns the files that a restart needs, or nil if the engine is not that of a running
// member.
func (e *Engine) NeededFiles() *files.Needed { return e.dir.needed }

// progressInterval is the time between two log lines about the progress of a long operation.
const progressInterval = 5 * time.Second

// loadAndClean loads the data (see loadNewest), and removes the checkpoint files that were not
// loaded.
func (e *Engine) loadAndClean() (*version, error) {
	v, err := e.loadNewest()
	if err != nil {
		return nil, err
	}

	// If a crash followed the rename of the newest checkpoint, its name may not be durable. The
	// name must be durable before older checkpoints are removed, and before GetDurable returns data
	// of this checkpoint.
	if err := e.dir.Sync(); err != nil {
		return nil, fmt.Errorf("sync the directory: %w", err)
	}

	if err := e.removeObsolete(); err != nil {
		return nil, err
	}

	for _, f := range e.chain.files {
		e.dir.needed.Add(e.checkpointPath(f))
	}

	// If the directory was a copy, it is now cleaned up and needs no more special treatment.
	e.copied = false
	return v, nil
}

// loadNewest loads the newest checkpoint and the checkpoints that it builds on. In a copied
// directory some of these may be missing, and it then falls back to an older checkpoint. It returns
// an empty version if there is no checkpoint. It also sets e.chain, e.chainBytes, e.fullBytes and
// e.number.
func (e *Engine) loadNewest() (*version, error) {
	names, err := e.dir.List()
	if err != nil {
		return nil, fmt.Errorf("list: %w", err)
	}
	var finished []uint64 // the numbers of the fully written checkpoints; numbers begin at 1
	for _, name := range names {
		if n, ok := parseCheckpointName(name); ok && n > 0 {
			finished = append(finished, n)
		}
	}
	if len(finished) == 0 {
		return &version{root: &node{}}, nil
	}

	// A new checkpoint must not get the name of a finished one. So the numbers continue after the
	// highest finished checkpoint, even if an older one is loaded.
	slices.Sort(finished)
	e.number = finished[len(finished)-1]

	numbers, err := e.chooseChain(finished)
	if err != nil {
		return nil, err
	}

	l := checkpointLoader{engine: e, begun: time.Now()}
	l.reported = l.begun
	for _, number := range numbers {
		if err := l.loadFile(number); err != nil {
			return nil, fmt.Errorf("checkpoint file %s: %w", checkpointName(number), err)
		}
	}

	v := l.currentVersion()
	e.chainBytes.Store(e.chain.totalBytes())
	e.fullBytes.Store(e.chain.estimateFullBytes(v))
	e.log.Info("loaded checkpoint",
		zap.String("directory", e.name),
		zap.Int("files", len(numbers)),
		zap.Int("keys", v.count),
		zap.Int64("file-bytes", e.chain.totalBytes()),
		zap.Int64("content-bytes", v.size),
		zap.Duration("took", time.Since(l.begun)))
	return v, nil
}

// chooseChain returns the numbers of the files to load, the full checkpoint first. checkpoints has
// the numbers of all checkpoints in ascending order, and must not be empty.
//
// Usually only the newest checkpoint may be loaded. But a program that copies the directory of a
// running member may miss a file on which that one builds. So in a copied directory, chooseChain
// takes the newest checkpoint that has all its files.
func (e *Engine) chooseChain(checkpoints []uint64) (numbers []uint64, err error) {
	for _, number := range slices.Backward(checkpoints) {
		numbers, err = e.chainNumbers(number)
		if err == nil || !e.copied {
			break
		}
	}
	return numbers, err
}

// chainNumbers returns the numbers of the files that are needed to load a checkpoint, from the full
// checkpoint to its own.
func (e *Engine) chainNumbers(number uint64) ([]uint64, error) {
	// The header of each file names its parent, the file whose entries it changes. Follow the
	// parents back to the full checkpoint, whose parent is 0.
	var numbers []uint64 // the files that were read so far, the oldest first
	for {
		r, closeFile, err := e.openCheckpoint(number)
		if err != nil {
			if isParent := len(numbers) > 0; isParent && errors.Is(err, fs.ErrNotExist) {
				childName := checkpointName(numbers[0])
				err = fmt.Errorf("%w: it is missing, and checkpoint file %s changes it", engine.ErrCorrupt, childName)
			}
			return nil, fmt.Errorf("checkpoint file %s: %w", checkpointName(number), err)
		}
		if err := closeFile(); err != nil {
			return nil, fmt.Errorf("checkpoint file %s: %w", checkpointName(number), err)
		}

		numbers = slices.Insert(numbers, 0, number)
		if r.parent.number == 0 {
			return numbers, nil
		}
		number = r.parent.number
	}
}

// openCheckpoint opens a checkpoint and reads its header.
func (e *Engine) openCheckpoint(number uint64) (*checkpointReader, func() error, error) {
	f, err := e.dir.Open(checkpointName(number))
	if err != nil {
		return nil, nil, err
	}
	r := newCheckpointReader(f)
	if err := r.readHeader(number); err != nil {
		return nil, nil, errors.Join(err, f.Close())
	}
	return r, f.Close, nil
}

// checkpointLoader builds a version from the files of a chain.
type checkpointLoader struct {
	engine   *Engine
	begun    time.Time
	reported time.Time

	// leaves has the content of the first file, with count entries and size bytes of keys and
	// values.
	leaves []*node
	count  int
	size   int64

	// edit is the tree to which the changes in later files are applied. It is nil until there are
	// any.
	edit *edit
}

// loadFile adds the content of a checkpoint file to the version being loaded, and records the file
// in the engine's chain. Files must be loaded in order, beginning with the full checkpoint.
func (l *checkpointLoader) loadFile(number uint64) error {
	r, closeFile, err := l.engine.openCheckpoint(number)
	if err != nil {
		return err
	}

	// The header names the file's parent by number and checksum. The parent must be the file that
	// was loaded last. A full checkpoint has no parent and is loaded first, so r.parent and
	// c.lastFile() are then zero.
	c := &l.engine.chain
	if r.parent.number != c.lastFile().number || r.parent.checksum != c.lastFile().checksum {
		return errors.Join(r.corruptError("it changes a checkpoint %d that is not the one in this directory",
			r.parent.number), closeFile())
	}

	earlierFilesBytes := c.totalBytes()
	err = r.readBlocks(func(d *decodedBlock) {
		l.addBlock(d)
		if time.Since(l.reported) >= progressInterval {
			l.reported = time.Now()
			l.engine.log.Info("loading checkpoint",
				zap.String("directory", l.engine.name),
				zap.String("file", checkpointName(number)),
				zap.Int64("bytes", earlierFilesBytes+r.offset),
				zap.Duration("took", time.Since(l.begun)))
		}
	})
	if err = errors.Join(err, closeFile()); err != nil {
		return err
	}

	if len(c.files) == 0 { // this was the full checkpoint
		c.files = []checkpointFile{r.fileRead(number)}
		c.contentBytes = l.size
		c.oldFormat = r.format < formatVersion
		return nil
	}
	c.appendFile(r.fileRead(number))
	return nil
}

// addBlock adds a block of a checkpoint file to the version being loaded. A block of the full
// checkpoint holds finished leaves, which are only collected. A block of a later file holds puts
// and deletes, which are applied to the tree.
func (l *checkpointLoader) addBlock(d *decodedBlock) {
	if d.operations == nil { // the block is of the full checkpoint
		l.leaves = append(l.leaves, d.leaves...)
		l.count, l.size = l.count+d.count, l.size+d.size
		return
	}

	// At the first block of changes, build the tree from the leaves of the full checkpoint. An edit
	// copies only nodes of other generations, so with loadedGen it changes this tree in place.
	if l.edit == nil {
		l.edit = &edit{version: *l.currentVersion(), gen: loadedGen}
	}

	for _, o := range d.operations {
		if o.removed {
			l.edit.delete(o.key)
		} else {
			l.edit.put(o.key, o.value)
		}
	}
}

// currentVersion returns the version that results from the files loaded so far.
func (l *checkpointLoader) currentVersion() *version {
	if l.edit != nil {
		return l.edit.publish()
	}
	return buildVersion(l.leaves, l.count, l.size)
}

// removeObsolete removes unfinished checkpoints, and those that are not in the chain. The directory
// may delay the removal (see directory.Remove).
//
// While Open loads a copied directory (e.copied), the files are removed at once and durably. In a
// copy, Open may have skipped the newest checkpoint because its parent is missing. The next start
// does not know that the directory was a copy, and would fail on that checkpoint.
func (e *Engine) removeObsolete() error {
	names, err := e.dir.List()
	if err != nil {
		return fmt.Errorf("list: %w", err)
	}

	remove := e.dir.Remove
	if e.copied {
		remove = e.dir.RemoveNow
	}
	for _, name := range names {
		if !e.isObsolete(name) {
			continue
		}
		if err := remove(name); err != nil {
			return fmt.Errorf("remove %s: %w", name, err)
		}
	}

	if e.copied {
		return e.dir.Sync()
	}
	return nil
}

// isObsolete reports whether a file is an unfinished checkpoint, or a complete one outside the
// chain.
func (e *Engine) isObsolete(name string) bool {
	finalName, unfinished := strings.CutSuffix(name, unfinishedSuffix)
	number, isCheckpoint := parseCheckpointName(finalName)
	if !isCheckpoint {
		return false
	}
	return unfinished || !e.chain.containsFile(number)
}

// lockName is the file whose lock keeps a second process out.
const lockName = "LOCK"

// directory is the flat directory of an engine. Names are relative to it.
type directory struct {
	fsys files.System
	path string
	lock files.File // nil if the directory is only read

	// retainer removes files later; nil removes them at once.
	retainer *files.Retainer

	// retained holds the names that were passed to the retainer. List drops those of files that are
	// gone.
	retained map[string]bool

	// needed has the files of the chain. It is nil unless the engine is that of a running member.
	needed *files.Needed
}

// openDirectory creates the directory if it does not exist, and locks it.
func openDirectory(path string, opts Options) (*directory, error) {
	fsys := opts.Files
	if err := files.MkdirAllDurably(fsys, path); err != nil {
		return nil, engine.WithAdvice(fmt.Errorf("create: %w", err))
	}

	lock, err := fsys.Lock(filepath.Join(path, lockName), os.O_RDWR|os.O_CREATE, files.FileMode)
	if errors.Is(err, files.ErrLocked) {
		return nil, fmt.Errorf("in use by another process, stop it first: %w", err)
	}
	if err != nil {
		return nil, engine.WithAdvice(fmt.Errorf("lock: %w", err))
	}

	d := &directory{fsys: fsys, path: path, lock: lock}
	if opts.Retain {
		d.retainer, d.retained = opts.NewRetainer(fsys.Remove), map[string]bool{}
		d.needed = files.NewNeeded(fsys)
	}
	return d, nil
}

// Create creates an empty file that gets its final name from Publish. Until then it has a temporary
// name, if the file system requires one.
func (d *directory) Create(temporary string) (*files.PendingFile, error) {
	return files.NewPendingFile(d.fsys, filepath.Join(d.path, temporary))
}

// Publish gives a file its final name.
func (d *directory) Publish(f *files.PendingFile, name string) error {
	return f.Publish(filepath.Join(d.path, name))
}

// Open opens a file for reading.
func (d *directory) Open(name string) (files.File, error) {
	return files.Open(d.fsys, filepath.Join(d.path, name))
}

// RemoveNow removes a file.
func (d *directory) RemoveNow(name string) error { return d.fsys.Remove(filepath.Join(d.path, name)) }

// Remove removes a file. If the directory has a retainer, the file stays for a while,
// so that a program that is copying the directory still finds it.
func (d *directory) Remove(name string) error {
	if d.retainer == nil {
		return d.RemoveNow(name)
	}
	if d.retained[name] {
		return nil // its removal is already scheduled
	}

	path := filepath.Join(d.path, name)
	info, err := d.fsys.Stat(path)
	if err != nil {
		return err
	}
	d.retained[name] = true
	d.retainer.RemoveLater(path, info.Size())
	return nil
}

// List returns the names in the directory, including those of files whose removal is scheduled. It
// also prunes d.retained, so that it names only files that still exist.
func (d *directory) List() ([]string, error) {
	entries, err := d.fsys.ReadDir(d.path)
	if err != nil {
		return nil, err
	}

	names, retained := make([]string, 0, len(entries)), map[string]bool{}
	for _, e := range entries {
		names = append(names, e.Name())
		if d.retained[e.Name()] {
			retained[e.Name()] = true
		}
	}
	d.retained = retained
	return names, nil
}

// Sync makes the names in the directory durable.
func (d *directory) Sync() error { return d.fsys.SyncDir(d.path) }

// Close unlocks the directory.
func (d *directory) Close() error {
	d.needed.Close()
	if d.retainer != nil {
		d.retainer.Close()
	}
	if d.lock == nil {
		return nil
	}
	return d.lock.Close()
}
