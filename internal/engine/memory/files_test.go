package memory_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest/observer"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/memory"
	"github.com/dolmen-io/dolmen/internal/testkit/crashfs"
	"github.com/dolmen-io/dolmen/internal/testkit/enginetest"
)

func newFiles() *crashfs.FS { return crashfs.New(crashfs.Options{}) }

func open(t *testing.T, d *crashfs.FS) *memory.Engine {
	t.Helper()
	e, err := memory.Open("test", memory.Options{Files: d})
	require.NoError(t, err)
	return e
}

// failFrom makes operation n from now, counted from zero, and every one after it fail.
func failFrom(d *crashfs.FS, n int, err error) {
	d.InjectFaults(func(crashfs.Op, string) error {
		if n--; n >= 0 {
			return nil
		}
		return err
	})
}

func value(t *testing.T, e engine.Engine, key string) string {
	t.Helper()
	v, err := e.Get([]byte(key))
	require.NoError(t, err)
	return string(v)
}

// checkpoints returns the names in the engine's directory without that of the lock.
func checkpoints(t *testing.T, d *crashfs.FS) (names []string) {
	t.Helper()
	all, err := d.ReadDir("test")
	require.NoError(t, err)
	for _, e := range all {
		if e.Name() != "LOCK" {
			names = append(names, e.Name())
		}
	}
	return names
}

// write writes a file in the engine's directory.
func write(t *testing.T, d *crashfs.FS, name string, content []byte) {
	t.Helper()
	require.NoError(t, d.MkdirAll("test", files.DirMode))
	f, err := d.OpenFile("test/"+name, os.O_WRONLY|os.O_CREATE|os.O_TRUNC, files.FileMode)
	require.NoError(t, err)
	_, err = f.Write(content)
	require.NoError(t, errors.Join(err, f.Close()))
}

func content(t *testing.T, d *crashfs.FS, name string) []byte {
	t.Helper()
	b, err := files.ReadFile(d, "test/"+name)
	require.NoError(t, err)
	return b
}

func TestFilesAreReplaced(t *testing.T) {
	d := newFiles()
	e := open(t, d)
	require.Empty(t, checkpoints(t, d))
	require.NoError(t, e.Flush())
	require.Empty(t, checkpoints(t, d), "nothing to write")
	for i, files := range []string{"1", "12", "3", "34", "5"} {
		enginetest.Put(t, e, "a", fmt.Sprint(i))
		require.NoError(t, e.Flush())
		require.NoError(t, e.Flush())
		var want []string
		for _, n := range files {
			want = append(want, fmt.Sprintf("checkpoint-%015x%c", 0, n))
		}
		require.Equal(t, want, checkpoints(t, d), "changes as large as half of everything are followed by everything")
	}
	stats := e.Stats()
	require.Positive(t, stats.DiskBytes)
	require.Equal(t, stats.DiskBytes, stats.LiveBytes)
	require.NoError(t, e.Close())
	again := open(t, d)
	require.Equal(t, stats.DiskBytes, again.Stats().DiskBytes, "known at once after a start")
	require.NoError(t, again.Close())
}

func TestLeftoversAreRemoved(t *testing.T) {
	d := newFiles()
	e := open(t, d)
	enginetest.Put(t, e, "a", "1")
	require.NoError(t, e.Close())
	for _, name := range []string{
		"checkpoint-0000000000000001.tmp", "checkpoint-0000000000000002.tmp", "checkpoint-x", "notes",
	} {
		write(t, d, name, []byte("half"))
	}
	e = open(t, d)
	require.Equal(t, "1", value(t, e, "a"))
	require.Equal(t, []string{"checkpoint-0000000000000001", "checkpoint-x", "notes"}, checkpoints(t, d),
		"strangers stay")
	require.NoError(t, e.Close())
}

func TestDamageIsRefused(t *testing.T) {
	d := newFiles()
	e := open(t, d)
	enginetest.Put(t, e, "a", "1")
	require.NoError(t, e.Close())
	name := checkpoints(t, d)[0]
	damaged := content(t, d, name)
	damaged[37] ^= 16
	write(t, d, name, damaged)
	_, err := memory.Open("test", memory.Options{Files: d})
	require.ErrorIs(t, err, engine.ErrCorrupt)
	require.ErrorContains(t, err, name)
	require.Equal(t, []string{name}, checkpoints(t, d), "nothing is removed")
}

// TestDiskFailures lets every operation of a flush fail in turn. The flush says so, the engine goes
// on, a later flush succeeds, and what is on the disk is whole at any time.
func TestDiskFailures(t *testing.T) {
	broken := errors.New("no space left")
	for n := range 100 {
		d := newFiles()
		e := open(t, d)
		enginetest.Put(t, e, "a", "1")
		require.NoError(t, e.Flush())
		enginetest.Put(t, e, "a", "2")
		failFrom(d, n, broken)
		err := e.Flush()
		d.InjectFaults(nil)
		durable, derr := e.GetDurable([]byte("a"))
		require.NoError(t, derr)
		if err == nil {
			require.Equal(t, "2", string(durable))
		} else {
			require.ErrorIs(t, err, broken)
			require.ErrorContains(t, err, "checkpoint-0000000000000002")
			require.Equal(t, "1", string(durable))
		}
		failed := err != nil
		require.Equal(t, "2", value(t, e, "a"))
		enginetest.Put(t, e, "b", "3")
		require.NoError(t, e.Flush())
		require.LessOrEqual(t, len(checkpoints(t, d)), 2)
		require.NoError(t, e.Close())
		e = open(t, d)
		require.Equal(t, "2", value(t, e, "a"))
		require.Equal(t, "3", value(t, e, "b"))
		require.NoError(t, e.Close())
		if !failed && n > 10 {
			return
		}
	}
	t.Fatal("a flush takes fewer than 100 operations")
}

// TestKillThenPowerCut ends the process within a flush, starts the engine on what the operating
// system still shows, and cuts the power then. Data that the start reported as durable must
// survive.
func TestKillThenPowerCut(t *testing.T) {
	killed := errors.New("process killed")
	seen := map[string]bool{}
	for n := range 20 {
		d := newFiles()
		e := open(t, d)
		enginetest.Put(t, e, "a", "1")
		require.NoError(t, e.Flush())
		enginetest.Put(t, e, "a", "2")
		failFrom(d, n, killed)
		_ = e.Flush() // The process ends here, so the result has no reader.
		d.InjectFaults(nil)
		d.EndProcess()
		e = open(t, d)
		durable, err := e.GetDurable([]byte("a"))
		require.NoError(t, err)
		seen[string(durable)] = true
		e = open(t, d.Crash(rand.New(rand.NewPCG(uint64(n), 1)), 0))
		require.Equal(t, string(durable), value(t, e, "a"), "killed at operation %d", n)
		require.NoError(t, e.Close())
	}
	require.Len(t, seen, 2, "both sides of the rename were tried")
}

func TestOpenFailures(t *testing.T) {
	broken := errors.New("disk is gone")
	for n := range 100 {
		d := newFiles()
		e := open(t, d)
		enginetest.Put(t, e, "a", "1")
		require.NoError(t, e.Flush())
		enginetest.Put(t, e, "a", "2")
		require.NoError(t, e.Close())
		failFrom(d, n, broken)
		_, err := memory.Open("test", memory.Options{Files: d})
		if err == nil {
			require.Greater(t, n, 7, "a lock, a list, twice two files, a sync, a list")
			return
		}
		require.ErrorIs(t, err, broken, "operation %d", n)
	}
	t.Fatal("an open takes fewer than 100 operations")
}

func TestCloseThatCannotFlush(t *testing.T) {
	broken := errors.New("disk is gone")
	d := newFiles()
	e := open(t, d)
	enginetest.Put(t, e, "a", "1")
	failFrom(d, 0, broken)
	require.ErrorIs(t, e.Close(), broken)
	require.ErrorIs(t, e.Close(), engine.ErrClosed)
}

func TestOldCheckpointThatStays(t *testing.T) {
	core, logs := observer.New(zapcore.WarnLevel)
	d := newFiles()
	d.InjectFaults(func(op crashfs.Op, _ string) error {
		if op == crashfs.OpRemove {
			return os.ErrPermission
		}
		return nil
	})
	e, err := memory.Open("test", memory.Options{Files: d, Logger: zap.New(core)})
	require.NoError(t, err)
	for i := range 3 {
		enginetest.Put(t, e, "a", fmt.Sprint(i))
		require.NoError(t, e.Flush(), "the data is safe")
	}
	require.Equal(t, 1, logs.FilterMessage("cannot remove old checkpoints").Len())
	stats := e.Stats()
	require.Greater(t, stats.DiskBytes, stats.LiveBytes)
	require.NoError(t, e.Close())
	d.InjectFaults(nil)
	e = open(t, d)
	require.Equal(t, "2", value(t, e, "a"))
	require.Len(t, checkpoints(t, d), 1)
	require.NoError(t, e.Close())
}

func TestFlushesShare(t *testing.T) {
	d := newFiles()
	e := open(t, d)
	// Each checkpoint that is begun is counted, and the first one waits until it is released.
	begun, release := make(chan struct{}, 20), make(chan struct{})
	d.InjectFaults(func(op crashfs.Op, _ string) error {
		if op == crashfs.OpCreate {
			begun <- struct{}{}
			<-release
		}
		return nil
	})
	var wg sync.WaitGroup
	errs := make(chan error, 20)
	flush := func() { wg.Go(func() { errs <- e.Flush() }) }
	enginetest.Put(t, e, "a", "1")
	flush()
	<-begun
	// The first checkpoint was begun without this commit. All flushes from now on need a second
	// one, and can share it.
	enginetest.Put(t, e, "a", "2")
	for range 10 {
		flush()
	}
	require.Equal(t, "2", value(t, e, "a"), "reads and commits go on")
	close(release)
	wg.Wait()
	close(errs)
	for err := range errs {
		require.NoError(t, err)
	}
	require.LessOrEqual(t, len(begun), 1)
	durable, err := e.GetDurable([]byte("a"))
	require.NoError(t, err)
	require.Equal(t, "2", string(durable))
	require.NoError(t, e.Close())
}

func TestOnDisk(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "some", "where")
	e, err := memory.Open(dir, memory.Options{})
	require.NoError(t, err)
	for i := range 100 {
		enginetest.Put(t, e, fmt.Sprint(i), strings.Repeat("v", i))
		if i%30 == 0 {
			require.NoError(t, e.Flush())
		}
	}
	require.NoError(t, e.Close())
	e, err = memory.Open(dir, memory.Options{})
	require.NoError(t, err)
	require.Equal(t, strings.Repeat("v", 99), value(t, e, "99"))
	require.NoError(t, e.Compact())
	require.NoError(t, e.Close())
	entries, err := os.ReadDir(dir)
	require.NoError(t, err)
	require.Len(t, entries, 2, "a checkpoint and the lock")
}

// TestCloseWaitsForCommit: each commit that succeeds is in the checkpoint that Close writes.
func TestCloseWaitsForCommit(t *testing.T) {
	t.Parallel()
	for range 10 {
		d := newFiles()
		e := open(t, d)
		begun, last := make(chan struct{}), make(chan string)
		go func() {
			// The same large batch is repeated, so that Close nearly always meets a commit.
			var b engine.Batch
			for i := range 5000 {
				b.Put(fmt.Append(nil, i), nil)
			}
			committed := ""
			for n := 0; ; n++ {
				b.Put([]byte("n"), fmt.Append(nil, n))
				err := e.Commit(&b)
				if n == 0 {
					close(begun)
				}
				if err != nil {
					last <- committed
					return
				}
				committed = strconv.Itoa(n)
			}
		}()

		<-begun
		require.NoError(t, e.Close())
		want := <-last
		reopened := open(t, d)
		require.Equal(t, want, value(t, reopened, "n"))
		require.NoError(t, reopened.Close())
	}
}
