package telemetry

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
)

// troubledWriter blocks until resume is closed, and fails while err is set.
type troubledWriter struct {
	bytes.Buffer
	resume chan struct{}
	err    error
}

func (w *troubledWriter) Write(line []byte) (int, error) {
	if w.resume != nil {
		<-w.resume
	}
	if w.err != nil {
		return 0, w.err
	}
	return w.Buffer.Write(line)
}

func newTwoOutputs(t *testing.T, troubled *troubledWriter) (lg *Logger, sound *bytes.Buffer) {
	sound = &bytes.Buffer{}
	lg, err := NewLogger(LogOptions{
		Level: "info", Outputs: []string{"stderr", "stdout"}, Stderr: troubled, Stdout: sound,
	})
	require.NoError(t, err)
	return lg, sound
}

func TestStalledOutput(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		troubled := &troubledWriter{resume: make(chan struct{})}
		lg, sound := newTwoOutputs(t, troubled)

		const lines = 200
		began := time.Now()
		for i := range lines {
			lg.Info(fmt.Sprint("line ", i), zap.String("text", strings.Repeat("x", maxBacklog/100)))
		}
		require.ErrorIs(t, lg.Sync(), errStalled)
		require.Equal(t, lineTimeout, time.Since(began), "only the first line waits")
		require.Equal(t, lines, strings.Count(sound.String(), "\n"))
		require.InDelta(t, lines-100, lg.Dropped(), 5)

		close(troubled.resume)
		synctest.Wait()
		written := strings.Split(strings.TrimSpace(troubled.String()), "\n")
		queued := lines - int(lg.Dropped())
		require.Len(t, written, queued+1)
		for i, line := range written[:queued] {
			require.Contains(t, line, fmt.Sprintf(`"line %d"`, i))
		}
		require.Contains(t, written[queued], fmt.Sprintf(`"dropped":%d}`, lg.Dropped()))

		troubled.Reset()
		lg.Info("again")
		require.Regexp(t, `^{.*"again"}\n$`, troubled.String(), "the caller waits for its line again")
	})
}

func TestCloseLeavesStalledOutput(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		troubled := &troubledWriter{resume: make(chan struct{})}
		defer close(troubled.resume)
		lg, _ := newTwoOutputs(t, troubled)
		lg.Info("stuck")

		began := time.Now()
		require.NoError(t, lg.Close())
		require.Equal(t, flushTimeout, time.Since(began))
	})
}

func TestFailingOutput(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		troubled := &troubledWriter{err: syscall.EPIPE}
		lg, sound := newTwoOutputs(t, troubled)
		for range 3 {
			lg.Info("lost")
		}
		require.Equal(t, 1, strings.Count(sound.String(), "write error: broken pipe"))
		require.EqualValues(t, 4, lg.Dropped(), "three lines, and the one about the error")

		troubled.err = nil
		lg.Info("kept")
		require.Regexp(t, `^{.*"kept"}\n{.*"dropped":4}\n$`, troubled.String())
	})
}

func TestReopen(t *testing.T) {
	for name, rotation := range map[string]*Rotation{"plain": nil, "rotated": {}} {
		t.Run(name, func(t *testing.T) {
			path := filepath.Join(t.TempDir(), "log")
			lg, err := NewLogger(LogOptions{Level: "info", Outputs: []string{path}, Rotation: rotation})
			require.NoError(t, err)
			require.True(t, lg.HasFiles())
			require.NoError(t, os.Rename(path, path+".1"))
			lg.Info("old")
			require.NoError(t, lg.Reopen())
			lg.Info("new")
			require.NoError(t, lg.Close())

			for file, message := range map[string]string{path + ".1": "old", path: "new"} {
				text, err := os.ReadFile(file)
				require.NoError(t, err)
				require.Regexp(t, `^{.*"`+message+`"}\n$`, string(text))
			}
		})
	}
}

func TestFailedReopenKeepsTheFile(t *testing.T) {
	path := filepath.Join(t.TempDir(), "log")
	lg, err := NewLogger(LogOptions{Level: "info", Outputs: []string{path}})
	require.NoError(t, err)
	require.NoError(t, os.Rename(path, path+".1"))
	require.NoError(t, os.Mkdir(path, 0o700))
	require.ErrorIs(t, lg.Reopen(), syscall.EISDIR)
	lg.Info("kept")
	require.NoError(t, lg.Close())

	text, err := os.ReadFile(path + ".1")
	require.NoError(t, err)
	require.Contains(t, string(text), "kept")
}
