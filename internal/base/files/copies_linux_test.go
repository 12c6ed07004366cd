package files

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
)

// steadyDirectory is a directory in which a file of nominally 100 MB becomes obsolete at each step
// of a simulated clock.
type steadyDirectory struct {
	*Retainer
	t    *testing.T
	dir  string
	now  time.Time
	live int // the number of the file in use
}

const steadyStep, steadyFileBytes = 5 * time.Second, 100_000_000

func newSteadyDirectory(t *testing.T) *steadyDirectory {
	cfg := Retention{Logger: zap.NewNop(), Remove: os.Remove, Copies: new(CopyDetector), Ordered: true}
	t.Cleanup(cfg.Copies.Close)
	d := &steadyDirectory{Retainer: &Retainer{cfg: cfg}, t: t, dir: t.TempDir(), now: time.Now()}
	require.NoError(t, os.WriteFile(d.path(0), []byte("content"), FileMode))
	return d
}

func (d *steadyDirectory) path(n int) string { return filepath.Join(d.dir, fmt.Sprintf("%04d", n)) }

func (d *steadyDirectory) pass(duration time.Duration) {
	for range duration / steadyStep {
		d.now = d.now.Add(steadyStep)
		d.addFile(d.path(d.live), steadyFileBytes, d.now.Add(-time.Second))
		d.live++
		require.NoError(d.t, os.WriteFile(d.path(d.live), []byte("content"), FileMode))
		d.removeDue(d.now)
	}
}

// copySlowly runs a "cp -r" that takes RetainFor. cp waits at a named pipe for that time, after it
// has listed the directory. Its order of files is not defined, so all their names are checked too.
func (d *steadyDirectory) copySlowly() {
	t, pipe, target := d.t, filepath.Join(d.dir, "pipe"), filepath.Join(d.t.TempDir(), "copy")
	var listed []string
	for n := range d.live + 1 {
		if Exists(OS(), d.path(n)) {
			listed = append(listed, d.path(n))
		}
	}
	live := d.path(d.live)

	cp := exec.CommandContext(t.Context(), "cp", "-r", "--copy-contents", d.dir, target)
	cp.Stderr = t.Output()
	require.NoError(t, cp.Start())
	writer, err := os.OpenFile(pipe, os.O_WRONLY, 0)
	require.NoError(t, err)
	d.pass(RetainFor)
	require.NoError(t, writer.Close())
	require.NoError(t, cp.Wait())

	for _, path := range listed {
		require.FileExists(t, path)
	}
	requireContent(t, live, "content")
	requireContent(t, filepath.Join(target, filepath.Base(live)), "content")
}

func requireContent(t *testing.T, path, want string) {
	t.Helper()
	content, err := os.ReadFile(path)
	require.NoError(t, err)
	require.Equal(t, want, string(content), path)
}

// TestCopiesInSteadyState: slow copies succeed one after the other, although files come of age all
// the time. Without copies, few obsolete files stay.
func TestCopiesInSteadyState(t *testing.T) {
	for name, watched := range map[string]bool{"watched": true, "blind": false} {
		t.Run(name, func(t *testing.T) {
			d := newSteadyDirectory(t)
			require.NoError(t, syscall.Mkfifo(filepath.Join(d.dir, "pipe"), 0o600))
			if watched {
				require.NoError(t, d.cfg.Copies.Watch(d.dir))
			}

			d.pass(4 * time.Minute)
			require.Equal(t, watched, d.Bytes() <= batchBytes)
			for range 2 {
				d.copySlowly()
				require.LessOrEqual(t, d.Bytes(), int64(RetainFor/steadyStep)*steadyFileBytes)
			}

			last := d.path(d.live)
			if !watched {
				d.now = d.now.Add(maxNameRetention)
				last = d.path(0)
			}
			d.pass(4 * steadyStep)
			require.NoFileExists(t, last)
			require.Empty(t, d.emptied)
		})
	}
}

// TestFilesInUseAreNotEmptied: a reader and a hard link keep the whole content.
func TestFilesInUseAreNotEmptied(t *testing.T) {
	d := newSteadyDirectory(t)
	path, link := d.path(0), d.path(1)
	reader, err := os.Open(path)
	require.NoError(t, err)
	require.Error(t, emptyUnused(path))

	require.NoError(t, errors.Join(reader.Close(), os.Link(path, link)))
	require.Error(t, emptyUnused(path))
	requireContent(t, link, "content")

	require.NoError(t, os.Remove(link))
	require.NoError(t, emptyUnused(path))
	requireContent(t, path, "")
}

func TestWatchUnknownFileSystem(t *testing.T) {
	var d CopyDetector
	require.ErrorIs(t, d.Watch(t.TempDir(), "/proc"), errors.ErrUnsupported)
	require.True(t, d.check(time.Now()).blind)
}
