package request

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
)

func TestBudget(t *testing.T) {
	b := NewBudget(100 << 10)
	require.EqualValues(t, 100<<10, b.Limit())
	require.EqualValues(t, DefaultResponseBytes, NewBudget(0).Limit())

	small, err := b.Grow(nil, SmallResponse)
	require.NoError(t, err)
	require.Nil(t, small)
	require.Zero(t, small.Bytes())
	small.Release()

	alone, err := b.Grow(nil, 1<<30)
	require.NoError(t, err, "one alone")
	beside, err := b.Grow(nil, 25<<10)
	require.NoError(t, err, "a quarter is left to others")
	_, err = b.Grow(nil, 5<<10)
	require.ErrorAs(t, err, &NoRoomError{})
	_, err = b.Grow(nil, 1<<30)
	require.ErrorAs(t, err, &NoRoomError{}, "a second one of any size")
	require.EqualValues(t, 1<<30+25<<10, b.Used())
	alone, err = b.Grow(alone, 2<<30)
	require.NoError(t, err, "one alone grows")
	alone.Release()
	alone.Release()
	alone, err = b.Grow(nil, 1<<30)
	require.NoError(t, err, "beside others")
	alone.Release()
	beside.Release()
	require.Zero(t, b.Used())

	first, err := b.Grow(nil, 60<<10)
	require.NoError(t, err)
	second, err := b.Grow(nil, 40<<10)
	require.NoError(t, err, "up to the limit")
	second, err = b.Grow(second, 40<<10+1)
	require.ErrorAs(t, err, &NoRoomError{})
	require.EqualValues(t, 40<<10, second.Bytes(), "what was refused is as before")
	second, err = b.Grow(second, 10<<10)
	require.NoError(t, err)
	require.EqualValues(t, 40<<10, second.Bytes(), "it does not shrink")
	require.Same(t, second, b.Resize(second, 20<<10))
	require.EqualValues(t, 80<<10, b.Used())
	require.Nil(t, b.Resize(second, 10), "it has become a small one")
	require.EqualValues(t, 60<<10, b.Used())
	first = b.Resize(first, 90<<10)

	piece, n := b.GrowChunk(nil, 1<<20)
	require.EqualValues(t, MinStreamChunk, n, "the least that a stream gets")
	first = b.Resize(first, 20<<10)
	piece, n = b.GrowChunk(piece, 1<<20)
	require.EqualValues(t, MinStreamChunk, n, "it keeps what it has")
	tiny, n := b.GrowChunk(nil, 100)
	require.Nil(t, tiny)
	require.EqualValues(t, 100, n)
	first.Release()
	piece.Release()
	require.Zero(t, b.Used())
}

// TestPieces: chunks of streams grow within half of the budget. Clients that hold them for any
// length of time leave the other half to single responses.
func TestPieces(t *testing.T) {
	b := NewBudget(8 << 20)
	answer, err := b.Grow(nil, 1<<20)
	require.NoError(t, err)
	grown, n := b.GrowChunk(nil, 2<<20)
	require.EqualValues(t, 2<<20, n)
	grown, n = b.GrowChunk(grown, 8<<20)
	require.EqualValues(t, 3<<20, n, "what is left of the half, with what it has")
	answer.Release()
	grown.Release()
	require.Zero(t, b.Used())

	var stalled []*Reservation
	for range 200 {
		s, _ := b.GrowChunk(nil, 2<<20)
		stalled = append(stalled, b.ResizeChunk(s, s.Bytes()+100<<10)) // a revision is never split
	}
	require.Greater(t, b.Used(), b.Limit())
	small, err := b.Grow(nil, 8<<10)
	require.NoError(t, err)
	large, err := b.Grow(nil, 1<<20)
	require.NoError(t, err)
	largest, err := b.Grow(nil, 3<<20)
	require.NoError(t, err, "with the streams it takes three quarters")
	_, err = b.Grow(nil, 1<<20)
	require.Error(t, err, "a quarter is left and no more")
	small.Release()
	large.Release()
	largest.Release()
	alone, err := b.Grow(nil, 6<<20)
	require.NoError(t, err, "the only answer")
	alone.Release()
	last := b.Resize(stalled[0], 1<<20)
	require.Same(t, stalled[0], last)
	_, err = b.Grow(nil, 4<<20)
	require.NoError(t, err, "the last piece of a stream is a piece")
	for _, s := range stalled {
		s.Release()
	}
	require.EqualValues(t, 4<<20, b.Used())
}

// TestBudgetOfMany: with many concurrent users the limit holds, and all bytes are returned at the
// end.
func TestBudgetOfMany(t *testing.T) {
	b := NewBudget(1 << 20)
	var all sync.WaitGroup
	for range 8 {
		all.Go(func() {
			for i := range 2000 {
				s, err := b.Grow(nil, int64(100+i%200)<<10)
				if err == nil && b.Used() < s.Bytes() {
					t.Error("less is used than this one has")
				}
				s.Release()
			}
		})
	}
	all.Wait()
	require.Zero(t, b.Used())
}

// slowClient reads some bytes of a response in each second.
type slowClient struct {
	size, perSecond, connection int64 // the connection sends as many bytes a second
	awaitsConnection            bool
	begun                       time.Time
	aborted, closed             bool
}

func (c *slowClient) Progress() Progress {
	seconds := int64(time.Since(c.begun) / time.Second)
	sent := min(seconds*c.perSecond, c.size)
	return Progress{
		Sent:             sent,
		Unsent:           c.size - sent,
		ConnectionSent:   seconds * c.connection,
		AwaitsConnection: c.awaitsConnection,
	}
}

func (c *slowClient) Abort(closeConnection bool) { c.aborted, c.closed = true, closeConnection }

// TestSlowReaders: while others wait, a response must make progress. Its connection is
// closed only if that is stuck.
func TestSlowReaders(t *testing.T) {
	for name, test := range map[string]struct {
		client          slowClient
		aborted, closed bool
	}{
		"nothing is read":                  {slowClient{size: 1 << 20}, true, false},
		"a little is read":                 {slowClient{size: 1 << 20, perSecond: 1 << 10}, true, false},
		"a slow link":                      {slowClient{size: 1 << 20, perSecond: 20 << 10}, false, false},
		"a slow link for a large response": {slowClient{size: 1 << 30, perSecond: 20 << 10}, true, false},
		"a large response":                 {slowClient{size: 1 << 30, perSecond: 4 << 20}, false, false},
		"the socket is blocked":            {slowClient{size: 1 << 20, awaitsConnection: true}, true, true},
		"many responses on a connection": {
			slowClient{size: 1 << 20, awaitsConnection: true, connection: 1 << 20},
			false,
			false,
		},
		"a slow connection for a large response": {
			slowClient{size: 1 << 30, awaitsConnection: true, connection: 20 << 10},
			true,
			false,
		},
		"the stream is stalled on a quiet connection":  {slowClient{size: 1 << 20, connection: 10}, true, false},
		"it is being made, or everything was sent yet": {slowClient{}, false, false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				b := NewBudget(100 << 10)
				ctx, cancel := context.WithCancel(t.Context())
				defer synctest.Wait()
				defer cancel()
				go b.Run(ctx, zap.NewNop())
				held, err := b.Grow(nil, 1<<30)
				require.NoError(t, err)
				c := test.client
				c.begun = time.Now()
				held.Deliver(&c)

				time.Sleep(time.Hour)
				synctest.Wait()
				require.False(t, c.aborted, "it disturbs no other client")
				c.begun = time.Now()
				beginWait(ctx, b, "other", 50<<10)
				time.Sleep((slowChecks + 2) * deliveryCheckInterval)
				synctest.Wait()
				require.Equal(t, test.aborted, c.aborted)
				require.Equal(t, test.closed, c.closed)
				require.Equal(t, test.aborted, b.EndedDeliveries() > 0)
				held.Release()
				require.Zero(t, b.deliveries.count())
			})
		})
	}
}

// TestDeliveriesAreForgotten: a response that was sent is no longer in the list, whatever the
// order.
func TestDeliveriesAreForgotten(t *testing.T) {
	b := NewBudget(0)
	var all []*Reservation
	for range 5 {
		s, err := b.Grow(nil, 10<<10)
		require.NoError(t, err)
		s.Deliver(&slowClient{})
		s.Deliver(&slowClient{})
		all = append(all, s)
	}
	for i, at := range []int{1, 4, 0, 3, 2} {
		all[at].Release()
		all[at].Release()
		require.Equal(t, len(all)-i-1, b.deliveries.count())
		for place, d := range b.deliveries.mu.list {
			require.EqualValues(t, place+1, d.deliveryPosition.Load())
		}
	}
}

func TestIsOpen(t *testing.T) {
	for end, open := range map[string]bool{"": false, "\x00": true, "\x00\x00": false, "0": false, "a": false} {
		require.Equal(t, open, IsOpenEnd([]byte(end)), "%q", end)
	}
}
