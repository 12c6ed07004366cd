package pebble

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/record"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// heldRoot is the directory of checkpoints. It exists only in memory, and no real path has a NUL.
const heldRoot = "/\x00held"

// holdingFS turns a checkpoint into open files. A link to a table becomes a descriptor, and the
// other files go to memory. So a checkpoint needs no hard links and no free space, and a crash
// leaves nothing behind.
//
// It must be the outermost file system, because anchoredFS would take the markers of a checkpoint
// for files that a restart needs.
type holdingFS struct {
	vfs.FS

	mu     sync.Mutex // held during a checkpoint, which is the only user of the fields below
	memory *vfs.MemFS
	tables map[string]engine.HeldTable
}

// route returns the file system that has a name.
func (h *holdingFS) route(name string) vfs.FS {
	if strings.HasPrefix(name, heldRoot) {
		return h.memory
	}
	return h.FS
}

// Stat implements vfs.FS.
func (h *holdingFS) Stat(name string) (vfs.FileInfo, error) { return h.route(name).Stat(name) }

// OpenDir implements vfs.FS.
func (h *holdingFS) OpenDir(name string) (vfs.File, error) { return h.route(name).OpenDir(name) }

// List implements vfs.FS.
func (h *holdingFS) List(name string) ([]string, error) { return h.route(name).List(name) }

// RemoveAll implements vfs.FS.
func (h *holdingFS) RemoveAll(name string) error { return h.route(name).RemoveAll(name) }

// MkdirAll implements vfs.FS.
func (h *holdingFS) MkdirAll(name string, perm os.FileMode) error {
	return h.route(name).MkdirAll(name, perm)
}

// Create implements vfs.FS.
func (h *holdingFS) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	return h.route(name).Create(name, category)
}

// Link implements vfs.FS.
func (h *holdingFS) Link(from, to string) error {
	if !strings.HasPrefix(to, heldRoot) {
		return h.FS.Link(from, to)
	}

	// After most errors of Link, Pebble would copy the table, here into memory. It gives up after
	// ErrPermission (v2.1.7, vfs/vfs.go: LinkOrCopy).
	f, err := h.Open(from, besidePebble{})
	if err != nil {
		return fmt.Errorf("%w: %w", os.ErrPermission, err)
	}
	info, err := f.Stat()
	if err != nil {
		return fmt.Errorf("%w: %w", os.ErrPermission, errors.Join(err, f.Close()))
	}
	h.tables[h.PathBase(to)] = engine.HeldTable{Table: engine.Table{Path: from, Size: info.Size()}, File: f}
	return nil
}

// Unwrap implements vfs.FS.
func (h *holdingFS) Unwrap() vfs.FS { return h.FS }

// describeFormat returns the engine.Driver.FileFormat for a version of Pebble's format.
func describeFormat(v pebble.FormatMajorVersion) string { return "pebble/" + v.String() }

// FileFormat implements engine.FileHolder.
func (e *Engine) FileFormat() string { return describeFormat(e.db.FormatMajorVersion()) }

// HoldFiles implements engine.FileHolder.
func (e *Engine) HoldFiles() (*engine.HeldFiles, error) {
	if err := e.enter("hold files"); err != nil {
		return nil, err
	}
	defer e.gate.Leave()
	if e.readOnly {
		return nil, fmt.Errorf("pebble: hold files: %w", engine.ErrReadOnly)
	}

	held := &engine.HeldFiles{Origin: e.origin, Tables: map[string]engine.HeldTable{}, Others: map[string][]byte{}}
	err := e.holding.checkpoint(e.db, held)
	if record.IsInvalidRecord(err) {
		err = fmt.Errorf("%w: the manifest in %s: %w", engine.ErrCorrupt, e.name, err)
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("pebble: hold files: %w", err), held.Close())
	}
	return held, nil
}

// checkpoint adds the files of a checkpoint of db to held.
func (h *holdingFS) checkpoint(db *pebble.DB, held *engine.HeldFiles) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.memory, h.tables = vfs.NewMem(), held.Tables
	defer func() { h.memory, h.tables = nil, nil }()

	const dir = heldRoot + "/checkpoint"
	if err := h.memory.MkdirAll(heldRoot, dirMode); err != nil {
		return err
	}
	if err := db.Checkpoint(dir); err != nil {
		return err
	}

	names, err := h.memory.List(dir)
	if err != nil {
		return err
	}
	for _, name := range names {
		if held.Others[name], err = readFile(h.memory, h.memory.PathJoin(dir, name)); err != nil {
			return err
		}
	}
	return nil
}

// ListTables implements engine.FileHolder. It returns nil once the engine is closed or has stopped.
func (e *Engine) ListTables() (tables []engine.Table) {
	if e.enter("list tables") != nil {
		return nil
	}
	defer e.gate.Leave()

	// This engine makes no virtual tables, so each table is a whole file.
	levels, _ := e.db.SSTables() // it fails only for options
	for _, info := range slices.Concat(levels...) {
		path := vfs.Default.PathJoin(e.name, info.BackingSSTNum.String()+".sst")
		tables = append(tables, engine.Table{Path: path, Size: int64(info.Size)})
	}
	slices.SortFunc(tables, func(a, b engine.Table) int { return cmp.Compare(a.Path, b.Path) })
	return tables
}

// FindManifest implements engine.FileHolder.
func (e *Engine) FindManifest() string {
	if path := e.events.manifest.Load(); path != nil {
		return *path
	}
	return ""
}
