package pebble_test

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/pebble"
)

const loadedRecords = 1000

func loadedKey(i int) []byte { return fmt.Appendf(nil, "%06d", i) }

// loadRecords fills an engine through a load. Each value repeats its key.
func loadRecords(e engine.Engine) (err error) {
	load := engine.BeginLoad(e)
	defer func() { err = errors.Join(err, load.Close()) }()
	for i := range loadedRecords {
		if err := load.Put(loadedKey(i), bytes.Repeat(loadedKey(i), 100)); err != nil {
			return err
		}
	}
	return load.Finish()
}

// countLoaded checks the records of an engine, closes it, and returns their number.
func countLoaded(t *testing.T, e engine.Engine) (count int) {
	t.Helper()
	sn, err := e.Snapshot()
	require.NoError(t, err)
	require.NoError(t, sn.Scan(nil, nil, false, func(key, value []byte) bool {
		require.Equal(t, loadedKey(count), key)
		require.Equal(t, bytes.Repeat(key, 100), value)
		count++
		return true
	}))
	require.NoError(t, errors.Join(sn.Close(), e.Close()))
	return count
}

// The engine of a running member needs the table under its final name, and no other.
func TestLoadWritesOnce(t *testing.T) {
	dir := t.TempDir()
	e, err := pebble.Open(dir, pebble.Options{Options: engine.Options{
		Retain: true, Fatal: func(error) {}, AwaitLog: func() error { return nil },
	}})
	require.NoError(t, err)
	require.NoError(t, loadRecords(e))

	for _, m := range e.Metrics() {
		if m.Name == "flushed_bytes_total" || m.Name == "compacted_bytes_total" {
			require.Zero(t, m.Value, m.Name)
		}
	}
	tables, err := filepath.Glob(filepath.Join(dir, "*.sst"))
	require.NoError(t, err)
	require.Len(t, tables, 1)

	require.NoError(t, e.NeededFiles().Check())
	require.NoError(t, os.Remove(tables[0]))
	require.Error(t, e.NeededFiles().Check())
	require.Equal(t, loadedRecords, countLoaded(t, e), "the process has the last copy")
}

// File systems without hard links refuse them with one of these errors.
func TestLoadWithoutHardLinks(t *testing.T) {
	for _, errno := range []syscall.Errno{syscall.EPERM, syscall.EOPNOTSUPP} {
		var tables atomic.Int64
		fs := errorfs.Wrap(vfs.NewMem(), errorfs.InjectorFunc(func(op errorfs.Op) error {
			if op.Kind == errorfs.OpLink {
				return &os.LinkError{Op: "link", Old: op.Path, Err: errno}
			}
			if op.Kind == errorfs.OpCreate && filepath.Ext(op.Path) == ".sst" {
				tables.Add(1)
			}
			return nil
		}))
		e, err := pebble.Open("engine", pebble.Options{FS: fs})
		require.NoError(t, err)
		require.NoError(t, loadRecords(e), errno)
		require.EqualValues(t, 1, tables.Load(), "the table is not copied after %v", errno)
		require.Equal(t, loadedRecords, countLoaded(t, e))
	}
}

func TestLoadRefusesDisorder(t *testing.T) {
	dir := t.TempDir()
	e, err := pebble.Open(dir, pebble.Options{})
	require.NoError(t, err)
	load := e.BeginLoad()
	require.NoError(t, load.Put([]byte("b"), nil))
	require.Error(t, load.Put([]byte("a"), nil))
	require.NoError(t, load.Close())

	tables, err := filepath.Glob(filepath.Join(dir, "*.sst"))
	require.NoError(t, err)
	require.Empty(t, tables)
	require.Zero(t, countLoaded(t, e))
}

func TestPowerCutInLoad(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	for op, isCut := 0, true; isCut; op++ {
		d := newDisk(vfs.NewCrashableMem())
		e, err := d.Open()
		require.NoError(t, err)
		image := d.CrashAt(op, rng, func() {})
		require.NoError(t, loadRecords(e))

		possible, left := []int{0, loadedRecords}, image()
		if isCut = left != nil; !isCut {
			possible, left = []int{loadedRecords}, d.Crash(rng, 0)
			require.Greater(t, op, 5)
		}
		require.NoError(t, e.Close())

		e, err = left.Open()
		require.NoError(t, err, "after %d operations", op)
		require.Contains(t, possible, countLoaded(t, e), "after %d operations", op)
	}
}

func TestFullDiskInLoad(t *testing.T) {
	for room := int64(0); ; room++ {
		var left atomic.Int64
		left.Store(1 << 30)
		fs := errorfs.Wrap(vfs.NewMem(), errorfs.InjectorFunc(func(op errorfs.Op) error {
			takesRoom := op.Kind.ReadOrWrite() == errorfs.OpIsWrite && op.Kind != errorfs.OpRemove
			if takesRoom && left.Add(-1) < 0 {
				return &os.PathError{Op: "write", Path: op.Path, Err: syscall.ENOSPC}
			}
			return nil
		}))
		e, err := pebble.Open("engine", pebble.Options{FS: fs})
		require.NoError(t, err)

		left.Store(room)
		err = loadRecords(e)
		left.Store(1 << 30)
		if err == nil {
			require.Greater(t, room, int64(5))
			require.Equal(t, loadedRecords, countLoaded(t, e))
			return
		}
		require.ErrorIs(t, err, syscall.ENOSPC, "with room for %d operations", room)
		_ = e.Close() // it may report the failure again
	}
}
