package storage

import (
	"bytes"
	"context"
	"errors"
	"io"
	"strings"
	"sync/atomic"
	"testing"
	"testing/iotest"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
)

// hungTarget is a directory on a file server that is gone: calls return when it is back, whatever
// their context says.
type hungTarget struct {
	archive.Target
	back  chan struct{}
	calls atomic.Int32
	// content is that of each object. If it is nil, opening one hangs too.
	content io.Reader
}

func (h *hungTarget) wait() error {
	h.calls.Add(1)
	<-h.back
	return archive.ErrNotFound
}

func (h *hungTarget) Create(context.Context, string, io.Reader) error { return h.wait() }
func (h *hungTarget) Remove(context.Context, string) error            { return h.wait() }

func (h *hungTarget) Open(context.Context, string) (io.ReadCloser, error) {
	if h.content == nil {
		return nil, h.wait()
	}
	return io.NopCloser(h.content), nil
}

func (h *hungTarget) List(_ context.Context, _, _ string, fn func(archive.Object) error) error {
	for range 3 {
		time.Sleep(silence - time.Second)
		if err := fn(archive.Object{}); err != nil {
			return err
		}
	}
	return h.wait()
}

// hang calls test with a target that has room for one call, and with the number of reports.
func hang(t *testing.T, test func(t *testing.T, hung *hungTarget, to *BoundedTarget, reports *atomic.Int32)) {
	synctest.Test(t, func(t *testing.T) {
		var reports atomic.Int32
		hung := &hungTarget{back: make(chan struct{})}
		defer close(hung.back)
		test(t, hung, NewBounded(hung, NewCalls(1, func() { reports.Add(1) })), &reports)
	})
}

// TestSilence: a target that does not answer is reported soon, and the call is given up later.
func TestSilence(t *testing.T) {
	pass := func(archive.Object) error { return nil }
	for name, call := range map[string]func(context.Context, *BoundedTarget) error{
		"list":   func(ctx context.Context, to *BoundedTarget) error { return to.List(ctx, "", "", pass) },
		"remove": func(ctx context.Context, to *BoundedTarget) error { return to.Remove(ctx, "a") },
		"open":   func(ctx context.Context, to *BoundedTarget) error { _, err := to.Open(ctx, "a"); return err },
	} {
		t.Run(name, func(t *testing.T) {
			hang(t, func(t *testing.T, _ *hungTarget, to *BoundedTarget, reports *atomic.Int32) {
				began := time.Now()
				ended := make(chan error, 1)
				go func() { ended <- call(t.Context(), to) }()
				if name == "list" {
					time.Sleep(3 * (silence - time.Second)) // the listing has an object each time
					require.Zero(t, reports.Load())
				}
				time.Sleep(silence + time.Second)
				require.EqualValues(t, 1, reports.Load())
				require.ErrorIs(t, <-ended, ErrStalled)
				require.Less(t, time.Since(began), 2*timeout)
			})
		})
	}
}

// TestHungUpload: uploads that are given up leave one call behind, not one each.
func TestHungUpload(t *testing.T) {
	hang(t, func(t *testing.T, hung *hungTarget, to *BoundedTarget, reports *atomic.Int32) {
		moved := errors.New("moved")
		for range 3 {
			ctx, cancel := context.WithTimeoutCause(t.Context(), time.Minute, moved)
			require.ErrorIs(t, to.Create(ctx, "name", nil), moved)
			cancel()
		}
		require.EqualValues(t, 1, hung.calls.Load())
		require.Zero(t, reports.Load(), "it may be large")
	})
}

// TestSlowSource: an upload is neither reported nor given up while it waits for its own content.
func TestSlowSource(t *testing.T) {
	dir, err := Open(t.TempDir(), Options{})
	require.NoError(t, err)
	synctest.Test(t, func(t *testing.T) {
		to, reads := NewBounded(dir, NewCalls(1, nil)), 0
		require.NoError(t, to.Create(t.Context(), "a", readerFunc(func([]byte) (int, error) {
			time.Sleep(time.Hour)
			if reads++; reads == 3 {
				return 0, io.EOF
			}
			return 1, to.CheckUpload()
		})))
	})
}

// TestSilenceLimit: a listing goes on for as long as objects arrive.
func TestSilenceLimit(t *testing.T) {
	hang(t, func(t *testing.T, _ *hungTarget, to *BoundedTarget, _ *atomic.Int32) {
		ctx, cancel := WithSilenceLimit(t.Context(), silence)
		defer cancel()
		objects := 0
		err := to.List(ctx, "", "", func(archive.Object) error { objects++; return nil })
		require.EqualError(t, err, "no answer for 5s")
		require.Equal(t, 3, objects)
	})
}

// TestSlowUpload: an upload may take longer if it is large.
func TestSlowUpload(t *testing.T) {
	hang(t, func(t *testing.T, _ *hungTarget, to *BoundedTarget, reports *atomic.Int32) {
		const seconds = 20
		ctx, cancel := context.WithCancel(t.Context())
		ended := make(chan error, 1)
		go func() { ended <- to.Create(ctx, "name", bytes.NewReader(make([]byte, seconds*slowestUpload))) }()
		time.Sleep(seconds * time.Second)
		require.Zero(t, reports.Load())
		time.Sleep(2 * silence)
		require.EqualValues(t, 1, reports.Load())
		cancel()
		require.ErrorIs(t, <-ended, context.Canceled)
	})
}

// TestHungContent: a read ends although the target sends nothing, and time between reads does not
// count.
func TestHungContent(t *testing.T) {
	hang(t, func(t *testing.T, hung *hungTarget, to *BoundedTarget, reports *atomic.Int32) {
		hung.content = io.MultiReader(strings.NewReader("content"),
			readerFunc(func([]byte) (int, error) { return 0, hung.wait() }))
		object, err := to.Open(t.Context(), "a")
		require.NoError(t, err)
		time.Sleep(2 * timeout)
		content := make([]byte, len("content"))
		_, err = io.ReadFull(object, content)
		require.NoError(t, err)
		require.Equal(t, "content", string(content))
		require.Zero(t, reports.Load())
		_, err = object.Read(content)
		require.ErrorIs(t, err, ErrStalled)
		require.EqualValues(t, 1, reports.Load())
		require.NoError(t, object.Close())
	})
}

type readerFunc func([]byte) (int, error)

func (f readerFunc) Read(b []byte) (int, error) { return f(b) }

func TestContent(t *testing.T) {
	failed := errors.New("failed")
	for _, want := range []error{nil, failed} {
		source := io.Reader(strings.NewReader("content"))
		if want != nil {
			source = io.MultiReader(source, iotest.ErrReader(want))
		}
		object, err := NewBounded(&hungTarget{content: source}, NewCalls(1, nil)).Open(t.Context(), "a")
		require.NoError(t, err)
		content, err := io.ReadAll(iotest.OneByteReader(object))
		require.ErrorIs(t, err, want)
		require.Equal(t, "content", string(content))
		require.NoError(t, object.Close())
	}
}

// TestPanic: the goroutine that waits gets the panic, for which the member has a guard.
func TestPanic(t *testing.T) {
	fault := func() error { panic("fault") }
	require.Panics(t, func() {
		_ = NewCalls(1, nil).Await(t.Context(), func(context.Context) error { return fault() })
	})
	content := readerFunc(func([]byte) (int, error) { return 0, fault() })
	object, err := NewBounded(&hungTarget{content: content}, NewCalls(1, nil)).Open(t.Context(), "a")
	require.NoError(t, err)
	_, err = io.ReadAll(object)
	require.ErrorContains(t, err, "panic: fault")
}

// clockTarget knows the time.
type clockTarget struct {
	archive.Target
	at time.Time
}

func (c clockTarget) Clock(context.Context) (time.Time, error) { return c.at, nil }

// TestClock: the target has the clock of the one that it bounds.
func TestClock(t *testing.T) {
	at := time.Date(2026, 12, 20, 12, 0, 0, 0, time.UTC)
	now, err := NewBounded(clockTarget{at: at}, NewCalls(1, nil)).Clock(t.Context())
	require.NoError(t, err)
	require.Equal(t, at, now)
}
