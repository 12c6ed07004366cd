// Package engines lists the storage engines that a member can run on, and opens them by name. No
// other package of the program imports one.
package engines

import (
	"errors"
	"fmt"
	"io/fs"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/slots"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/memory"
	"github.com/dolmen-io/dolmen/internal/engine/pebble"
	"github.com/dolmen-io/dolmen/internal/engine/rocksdb"
)

// drivers returns all engines, the default first. To add an engine, add an entry here. Flags, help
// texts and the tests that run on each engine are derived from this list.
func drivers() []engine.Driver {
	return []engine.Driver{pebble.Driver(), memory.Driver(), rocksdb.Driver()}
}

// ErrUnavailable says that this program cannot open an engine of that name.
var ErrUnavailable = errors.New("the storage engine is not available")

// DescribeAll describes the engines, the default first. It includes those that this program was
// built without.
func DescribeAll() engine.Descriptions {
	var all engine.Descriptions
	for _, d := range drivers() {
		all = append(all, d.Description)
	}
	return all
}

// IsInMemory reports whether an engine holds all data in Go's heap.
func IsInMemory(name string) bool {
	d := findDriver(name)
	return d != nil && d.InMemory
}

// UsesMalloc reports whether an engine's block cache and memtables are outside Go's heap.
func UsesMalloc(name string) bool {
	d := findDriver(name)
	return d != nil && d.UsesMalloc
}

// AwaitsLog returns engine.Description.AwaitsLog of an engine.
func AwaitsLog(name string) bool {
	d := findDriver(name)
	return d != nil && d.AwaitsLog
}

// DescribeFiles returns engine.Driver.FileFormat and engine.Driver.VerifyTable of an engine.
func DescribeFiles(name string) (format string, verify engine.TableVerifier) {
	if d := findDriver(name); d != nil {
		return d.FileFormat, d.VerifyTable
	}
	return "", nil
}

// Open opens or creates the engine in a directory. The error is that of
// engine.Descriptions.CheckAvailable if the program cannot run with the engine.
func Open(name, path string, o engine.Options) (engine.Engine, error) {
	if err := DescribeAll().CheckAvailable(name); err != nil {
		return nil, err
	}

	release := slots.Hold() // engines size their caches and workers by GOMAXPROCS
	defer release()
	return findDriver(name).Open(path, o)
}

// OpenReadOnly opens the engine in a directory for reading, and changes nothing there. copied says
// that the directory was copied while its engine was running.
func OpenReadOnly(name, path string, copied bool) (engine.Engine, error) {
	d := findDriver(name)
	switch {
	case d == nil:
		return nil, fmt.Errorf("%w: this version knows no engine %q", ErrUnavailable, name)
	case d.Missing != nil:
		return nil, fmt.Errorf("%w: %w", ErrUnavailable, d.Missing)
	}
	return d.OpenReadOnly(path, engine.Options{Copied: copied})
}

// findDriver returns the driver of an engine, nil if there is no engine of that name.
func findDriver(name string) *engine.Driver {
	for _, d := range drivers() {
		if d.Name == name {
			return &d
		}
	}
	return nil
}

// Opener opens the engine of a member's data directory. Its fields are those of engine.Options.
type Opener struct {
	Logger                *zap.Logger
	BlockCache, MemTables int64
	Files                 files.System
	Free                  func() (int64, error)
	Copies                *files.CopyDetector
	AwaitLog              func() error
	Damage                engine.DamageRecord // only for engines with a function fatal
}

// Check returns an error if the engine is unknown or is not part of this program.
func (o Opener) Check(name string) error { return DescribeAll().CheckAvailable(name) }

// Open opens or creates the engine in a directory. The engine calls fatal, from any goroutine, when
// an error stops it. fatal is nil for an import or an offline command. Such an engine retains no
// obsolete files, because only the directory of a running member is copied.
func (o Opener) Open(name, path string, fatal func(error)) (engine.Engine, error) {
	return Open(name, path, o.engineOptions(false, fatal))
}

// OpenReadOnly opens an engine that is no copy for reading, and changes nothing in its directory.
func (Opener) OpenReadOnly(name, path string) (engine.Engine, error) {
	const copied = false
	return OpenReadOnly(name, path, copied)
}

// OpenCopy is like Open, for the copy of an engine that was in use while it was copied. Such a copy
// may lack files, so it is opened in the newest state for which it has all files.
//
// Before OpenCopy changes anything, it calls check with a read-only engine in this state, or with
// nil if the copy has no engine. If check returns an error, OpenCopy returns it and leaves the copy
// unchanged.
func (o Opener) OpenCopy(name, path string, check func(engine.Engine) error, fatal func(error)) (engine.Engine, error) {
	const copied = true
	readOnly, err := OpenReadOnly(name, path, copied)
	switch {
	case errors.Is(err, fs.ErrNotExist) && !errors.Is(err, engine.ErrCorrupt):
		// The copy has no engine at all. An engine that only lacks a file reports ErrCorrupt too,
		// and the next case returns that error.
		if err := check(nil); err != nil {
			return nil, err
		}
	case err != nil:
		return nil, err
	default:
		if err := errors.Join(check(readOnly), readOnly.Close()); err != nil {
			return nil, err
		}
	}

	return Open(name, path, o.engineOptions(copied, fatal))
}

func (o Opener) engineOptions(copied bool, fatal func(error)) engine.Options {
	if fatal == nil {
		o.Damage = nil
	}
	return engine.Options{
		Logger: o.Logger, BlockCache: o.BlockCache, MemTables: o.MemTables, Files: o.Files, Free: o.Free,
		Fatal: fatal, Retain: fatal != nil, Copies: o.Copies, Copied: copied, AwaitLog: o.AwaitLog, Damage: o.Damage,
	}
}
