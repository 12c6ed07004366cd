package files

import (
	"errors"
	"math"
	"runtime"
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
	r.Retainer = &Retainer{cfg: Retention{Logger: zap.NewNop(), Remove: func(path string) error {
		if path == r.broken {
			return errors.New("read-only")
		}
		r.removed = append(r.removed, path)
		return nil
	}, Free: func() (int64, error) { return r.free, nil }, Ordered: ordered}}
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

// TestRetainerDuringHeavyWrites: at 10 MB of writes a second, each file stays for RetainFor. At a
// higher rate few files stay, and afterwards all of them stay again.
func TestRetainerDuringHeavyWrites(t *testing.T) {
	start := time.Now()
	now, shortest := start, time.Duration(math.MaxInt64)
	r := &Retainer{cfg: Retention{Remove: func(path string) error {
		added, err := time.ParseDuration(path)
		shortest = min(shortest, now.Sub(start)-added)
		return err
	}}}

	// write returns the largest size of the retained files. Each byte makes three obsolete.
	write := func(rate, seconds int) (most int64) {
		for range seconds {
			r.AddWritten(rate)
			r.addFile(now.Sub(start).String(), 3*int64(rate), now)
			now = now.Add(retainPoll)
			r.removeDue(now)
			most = max(most, r.Bytes())
		}
		return most
	}

	write(12_000_000, 600) // 10 MB with the bytes that log and engine add
	require.Equal(t, RetainFor, shortest)

	write(100_000_000, 2)
	require.LessOrEqual(t, write(20_000_000, 100), int64(heavyRetainedBytes))

	write(10_000_000, heavyPolls)
	shortest = math.MaxInt64
	write(10_000_000, 600)
	require.Equal(t, RetainFor, shortest)
}

// TestRetainerOfSmallStore: while copies seem to run all the time, the retained files stay in
// proportion to the store.
func TestRetainerOfSmallStore(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("only Linux can empty a file safely")
	}
	for _, c := range []struct{ store, perSecond, want int64 }{
		{20 << 20, 2 << 20, minRetainedBytes},
		{200 << 20, 8 << 20, 400 << 20},
		{20 << 20, 8 << 20, 240 << 20}, // a quick copy still finds all files
	} {
		remove := func(string) error {
			t.Error("a copy may have listed the file")
			return nil
		}
		r := &Retainer{cfg: Retention{Remove: remove, Copies: &CopyDetector{}}}
		r.cfg.Copies.SetStoreSize(func() int64 { return c.store })
		now := time.Now()
		for range RetainFor / retainPoll {
			r.addFile("obsolete", c.perSecond, now)
			now = now.Add(retainPoll)
			r.removeDue(now)
		}
		require.Equal(t, c.want, r.Bytes())
	}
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
