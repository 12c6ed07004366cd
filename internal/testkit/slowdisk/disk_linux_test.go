package slowdisk

import (
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestMain(m *testing.M) {
	ExecLaunched()
	os.Exit(m.Run())
}

// TestDisk: a command syncs as late as it is told, and at once when the disk is well again.
func TestDisk(t *testing.T) {
	d, err := New(filepath.Join(t.TempDir(), "m"))
	require.NoError(t, err)
	sync := func() *exec.Cmd {
		// dd syncs once, after it has written.
		command := append(d.Launcher(), "/bin/dd", "if=/dev/zero", "bs=1", "count=1", "conv=fsync",
			"of="+filepath.Join(t.TempDir(), "file"))
		cmd := exec.Command(command[0], command[1:]...)
		cmd.Stderr = os.Stderr
		return cmd
	}
	require.NoError(t, sync().Run())
	require.EqualValues(t, 1, d.calls.Load())

	const delay = 200 * time.Millisecond
	d.SetDelay(delay)
	began := time.Now()
	require.NoError(t, sync().Run())
	require.GreaterOrEqual(t, time.Since(began), delay)

	d.SetDelay(time.Hour)
	held := sync()
	require.NoError(t, held.Start())
	require.Eventually(t, func() bool { return d.calls.Load() == 3 }, 10*time.Second, time.Millisecond)
	d.SetDelay(0)
	require.NoError(t, held.Wait())

	d.SetDelay(time.Hour)
	killed := sync()
	require.NoError(t, killed.Start())
	require.Eventually(t, func() bool { return d.calls.Load() == 4 }, 10*time.Second, time.Millisecond)
	require.NoError(t, killed.Process.Kill())
	require.Error(t, killed.Wait())
	require.NoError(t, d.Close())
}

// TestThread: without a launcher only the calling thread uses the disk.
func TestThread(t *testing.T) {
	d, err := New(filepath.Join(t.TempDir(), "m"))
	require.NoError(t, err)
	const delay = 100 * time.Millisecond
	d.SetDelay(delay)
	f, err := os.Create(filepath.Join(t.TempDir(), "file"))
	require.NoError(t, err)
	defer f.Close()
	took := make(chan time.Duration, 1)
	go func() {
		runtime.LockOSThread() // it ends with the goroutine, and the filter with it
		if err := superviseCalls(d.socket, false); err != nil {
			t.Error(err)
		}
		began := time.Now()
		if err := f.Sync(); err != nil {
			t.Error(err)
		}
		took <- time.Since(began)
	}()
	require.GreaterOrEqual(t, <-took, delay)
	require.EqualValues(t, 1, d.calls.Load())
	require.NoError(t, d.Close())

	require.ErrorContains(t, execOnDisk(d.socket, []string{"/bin/true"}, false), "connect")
	_, err = New(filepath.Join(t.TempDir(), "none", "m"))
	require.ErrorContains(t, err, "listen for the processes of a slow disk")
}

// TestTables: the faults of tables leave other files alone, and end when the test says so.
func TestTables(t *testing.T) {
	dir := t.TempDir()
	d, err := New(filepath.Join(dir, "m"))
	require.NoError(t, err)
	create := func(name string) *os.File {
		f, err := os.Create(filepath.Join(dir, name))
		require.NoError(t, err)
		t.Cleanup(func() { _ = f.Close() })
		require.NoError(t, f.Truncate(1))
		return f
	}
	table, log := create("000001.sst"), create("0.wal")

	// onDisk runs a call on a thread that uses the disk. The thread ends with its goroutine.
	onDisk := func(call func() error) <-chan error {
		result := make(chan error, 1)
		go func() {
			runtime.LockOSThread()
			err := superviseCalls(d.socket, true)
			if err == nil {
				err = call()
			}
			result <- err
		}()
		return result
	}
	read := func(f *os.File) error {
		return <-onDisk(func() error {
			_, err := f.ReadAt(make([]byte, 1), 0)
			return err
		})
	}

	d.FailReads(Tables)
	require.ErrorIs(t, read(table), syscall.EIO)
	require.NoError(t, read(log))
	d.FailReads("")
	require.NoError(t, read(table))

	d.HoldSyncs(Tables)
	calls := d.calls.Load()
	held := onDisk(table.Sync)
	require.Eventually(t, func() bool { return d.calls.Load() > calls }, 10*time.Second, time.Millisecond)
	require.NoError(t, <-onDisk(log.Sync))
	require.Empty(t, held)
	d.HoldSyncs("")
	require.NoError(t, <-held)
	require.NoError(t, d.Close())
}
