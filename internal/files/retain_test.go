package files

import (
	"errors"
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
)

// retention is a Retainer of five files that came a minute after each other, and what it removes.
type retention struct {
	*Retainer
	start   time.Time
	free    int64
	broken  string // cannot be removed
	removed []string
}

func newRetention(ordered bool) *retention {
	r := &retention{start: time.Now(), free: math.MaxInt64}
	r.Retainer = newRetainer(zap.NewNop(), func(path string) error {
		if path == r.broken {
			return errors.New("read-only")
		}
		r.removed = append(r.removed, path)
		return nil
	}, func() (int64, error) { return r.free, nil }, ordered)
	for i, path := range []string{"a", "b", "c", "d", "e"} {
		r.addFile(path, 100, r.start.Add(time.Duration(i)*time.Minute))
	}
	return r
}

// at returns what is removed at a time after the start.
func (r *retention) at(d time.Duration) []string {
	r.removed = nil
	r.removeDue(r.start.Add(d))
	return r.removed
}

// TestRetainer: a program that copies meets a removal once an hour at most, while there is room.
func TestRetainer(t *testing.T) {
	r := newRetention(false)
	require.Empty(t, r.at(maxRetention-time.Second))
	r.addFile("f", 100, r.start.Add(maxRetention-time.Minute))
	require.Equal(t, []string{"a", "b", "c", "d", "e"}, r.at(maxRetention))
	require.Empty(t, r.at(2*maxRetention-2*time.Minute))
	require.Equal(t, []string{"f"}, r.at(2*maxRetention))
	require.Zero(t, r.Bytes())
}

func TestRetainerWithoutRoom(t *testing.T) {
	r := newRetention(false)
	r.free = 400 * retainShare
	require.Equal(t, []string{"a"}, r.at(RetainFor-time.Second), "the oldest goes when there is less room")
	r.addFile("large", maxRetainedBytes, r.start.Add(5*time.Minute))
	r.free = math.MaxInt64
	require.Equal(t, []string{"b", "c"}, r.at(RetainFor+2*time.Minute), "what is due goes when there is much of it")
}

func TestRetainerAfterAnError(t *testing.T) {
	r := newRetention(false)
	r.broken = "a"
	require.Equal(t, []string{"b", "c", "d", "e"}, r.at(maxRetention), "the others go")
	r.broken = ""
	require.Equal(t, []string{"a"}, r.at(2*maxRetention))

	r = newRetention(true)
	r.broken = "b"
	require.Equal(t, []string{"a"}, r.at(maxRetention), "the others must go later")
	r.broken = ""
	require.Empty(t, r.at(maxRetention+retryRemoval))
	require.Equal(t, []string{"b", "c", "d", "e"}, r.at(maxRetention+retryRemoval+time.Second))
}
