package replay

import (
	"context"
	"fmt"
	"io"
	"sync"
	"testing"
	"testing/iotest"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/storage"
	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
)

// brokenTarget fails in the middle of each object, the first times that it is read.
type brokenTarget struct {
	*commandtest.Memory
	failures int
	// fail reads what follows the first half.
	fail func(ctx context.Context) error

	mu    sync.Mutex
	reads map[string]int
}

func (b *brokenTarget) Open(ctx context.Context, name string) (io.ReadCloser, error) {
	object, err := b.Memory.Open(ctx, name)
	if err != nil {
		return nil, err
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.reads[name]++; b.reads[name] > b.failures {
		return object, nil
	}
	half := io.LimitReader(object, int64(len(b.Objects[name])/2))
	return io.NopCloser(io.MultiReader(half, readerFunc(func([]byte) (int, error) { return 0, b.fail(ctx) }))), nil
}

type readerFunc func([]byte) (int, error)

func (f readerFunc) Read(b []byte) (int, error) { return f(b) }

// TestBrokenConnections: a restore reads an object again if the target fails in the middle of it,
// but not for ever.
func TestBrokenConnections(t *testing.T) {
	r := newRecorder(t, 9)
	r.Record(100)
	reset := func(context.Context) error { return fmt.Errorf("%w: connection reset", archive.ErrUnavailable) }
	for failures := readAttempts - 1; failures <= readAttempts; failures++ {
		o := r.options(r.plan(0, archive.Until{}))
		o.Target = &brokenTarget{Memory: r.target, failures: failures, fail: reset, reads: map[string]int{}}
		point, err := Verify(t.Context(), o)
		if failures == readAttempts {
			require.ErrorIs(t, err, archive.ErrUnavailable)
			continue
		}
		require.NoError(t, err)
		require.Equal(t, r.Now().Position, point.Position)
		require.Equal(t, len(r.Checks), point.Checksums)
	}
}

// TestStalledConnection: a target that sends nothing for a while and keeps the connection is asked
// again.
func TestStalledConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		memory := commandtest.NewMemory()
		memory.Objects["a"] = []byte("content")
		stall := func(ctx context.Context) error {
			<-ctx.Done()
			return ctx.Err()
		}
		broken := &brokenTarget{Memory: memory, failures: 1, fail: stall, reads: map[string]int{}}
		slowTarget := storage.NewBounded(broken, storage.NewCalls(1, func() {}))
		var content []byte
		read := func(r io.Reader) (err error) {
			content, err = io.ReadAll(iotest.OneByteReader(r))
			return err
		}
		require.NoError(t, readObject(t.Context(), slowTarget, "a", read))
		require.Equal(t, "content", string(content))

		broken.failures = 100
		require.ErrorIs(t, readObject(t.Context(), slowTarget, "a", read), storage.ErrStalled)
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		require.ErrorIs(t, readObject(ctx, slowTarget, "a", read), context.Canceled)
	})
}
