package request

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/zap"
)

const mib = 1 << 20

// wait is a call of Waiter.Wait in a bubble of synctest. Both results are nil while it lasts.
type wait struct {
	granted *Reservation
	err     error
}

func beginWait(ctx context.Context, b *Budget, client string, n int64) *wait {
	w := &wait{}
	go func() { w.granted, w.err = b.NewWaiter(client, 0).Wait(ctx, n) }()
	synctest.Wait()
	return w
}

func release(r *Reservation) {
	r.Release()
	synctest.Wait()
}

// fullBudget returns a budget of 16 MiB, and the reservations of 1 MiB that fill it.
func fullBudget() (b *Budget, held []*Reservation) {
	b = NewBudget(16 * mib)
	for range 16 {
		held = append(held, b.Resize(nil, mib))
	}
	return b, held
}

func TestClientsTakeTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b, held := fullBudget()
		var greedy []*wait
		for range 10 {
			greedy = append(greedy, beginWait(t.Context(), b, "greedy", mib))
		}
		late := beginWait(t.Context(), b, "late", mib)

		for i, next := range append([]*wait{greedy[0], late}, greedy[1:]...) {
			require.Nil(t, next.granted, i)
			release(held[i])
			require.NotNil(t, next.granted, i)
		}
		require.Empty(t, b.queue.clients)
	})
}

// TestLargeRequestIsNotStarved: smaller requests of ever new clients overtake a large one only for
// a while.
func TestLargeRequestIsNotStarved(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b, held := fullBudget()
		large := beginWait(t.Context(), b, "large", 4*mib)
		for i := 0; large.granted == nil; i++ {
			require.Less(t, i, len(held))
			beginWait(t.Context(), b, fmt.Sprint(i), mib)
			release(held[i])
			_, err := b.Grow(nil, mib)
			require.ErrorAs(t, err, &NoRoomError{}, "a new request has passed the queue")
		}
	})
}

func TestOthersPassWhileTheLargestIsSent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := NewBudget(16 * mib)
		first := b.Resize(nil, 100*mib)
		second := beginWait(t.Context(), b, "second", 20*mib)
		for range 100 {
			page := beginWait(t.Context(), b, "pages", 2*mib)
			require.NotNil(t, page.granted)
			release(page.granted)
		}
		require.Nil(t, second.granted)
		release(first)
		require.NotNil(t, second.granted)
	})
}

func TestModestResponsesPass(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b, _ := fullBudget()
		beginWait(t.Context(), b, "list", mib)
		var modest *Reservation
		for range 16 {
			stream, err := b.Grow(nil, 32<<10)
			require.NoError(t, err)
			b.ResizeLasting(stream, MinStreamChunk)
			modest, err = b.Grow(nil, 64<<10)
			require.NoError(t, err)
		}
		_, err := b.Grow(nil, 64<<10)
		require.ErrorAs(t, err, &NoRoomError{}, "their share is bounded too")

		get := beginWait(t.Context(), b, "list", 64<<10)
		release(modest)
		require.NotNil(t, get.granted, "it waits for the list of its client")
	})
}

// TestFreeMemoryIsUsed: others overtake a request that waits for slow responses, but not for ever.
func TestFreeMemoryIsUsed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := NewBudget(16 * mib)
		go b.Run(t.Context(), zap.NewNop())
		slow := b.Resize(nil, 3*mib)
		b.Resize(nil, 3*mib)
		large, page := beginWait(t.Context(), b, "a", 20*mib), beginWait(t.Context(), b, "a", 2*mib)
		time.Sleep(2 * deliveryCheckInterval)
		synctest.Wait()
		require.NotNil(t, page.granted)

		beginWait(t.Context(), b, "a", 2*mib)
		time.Sleep(time.Minute)
		release(slow)
		release(page.granted)
		require.NotNil(t, large.granted)
	})
}

// unread is a response that its client never reads.
type unread struct{ *Reservation }

func (u unread) Progress() Progress { return Progress{Unsent: u.Bytes()} }
func (u unread) Abort(bool)         { u.Release() }

func TestSlowClientCannotRefillTheBudget(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := NewBudget(16 * mib)
		go b.Run(t.Context(), zap.NewNop())
		for range 100 {
			go func() {
				r, _ := b.NewWaiter("slow", 0).Wait(t.Context(), mib)
				r.Deliver(unread{r})
			}()
		}
		time.Sleep((slowChecks + 2) * deliveryCheckInterval)
		require.NotNil(t, beginWait(t.Context(), b, "other", 4*mib).granted)
	})
}

func TestWaitsEnd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b, held := fullBudget()
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		hasty := beginWait(ctx, b, "a", 2*mib)
		behind, patient := beginWait(t.Context(), b, "a", mib), beginWait(t.Context(), b, "a", mib)
		release(held[0])
		require.EqualValues(t, 3, b.Waiting())

		time.Sleep(time.Second)
		synctest.Wait()
		require.ErrorIs(t, hasty.err, context.DeadlineExceeded)
		require.NotNil(t, behind.granted)

		time.Sleep(MaxMemoryWait - time.Second)
		synctest.Wait()
		require.ErrorIs(t, patient.err, rpctypes.ErrGRPCRequestTooManyRequests)
		require.EqualValues(t, 1, b.Refused())

		last := beginWait(t.Context(), b, "a", mib)
		b.Stop()
		synctest.Wait()
		require.ErrorIs(t, last.err, rpctypes.ErrGRPCStopped)
		require.Zero(t, b.Waiting())
	})
}

func TestFullQueueRefusesTheGreediest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b, _ := fullBudget()
		var last *wait
		for range b.Limit() / waiterBytes {
			last = beginWait(t.Context(), b, "greedy", mib)
		}
		require.Zero(t, b.Refused())

		require.ErrorIs(t, beginWait(t.Context(), b, "greedy", mib).err, rpctypes.ErrGRPCRequestTooManyRequests)
		require.NoError(t, beginWait(t.Context(), b, "other", mib).err)
		require.ErrorIs(t, last.err, rpctypes.ErrGRPCRequestTooManyRequests)
	})
}

// TestGrowingResponses: requests that learn their sizes step by step all get their memory, within
// the budget, while others give up.
func TestGrowingResponses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := NewBudget(16 * mib)
		respond := func(ctx context.Context, w *Waiter, size int64) (err error) {
			var r *Reservation
			for n := int64(0); n < size; n += 100 << 10 {
				if r, err = b.Grow(r, n); err != nil {
					r.Release()
					if r, err = w.Wait(ctx, n); err != nil {
						return err
					}
					n = 0
				}
				assert.LessOrEqual(t, b.Used(), b.Limit()+2*b.Limit()/allModestShare)
				time.Sleep(time.Microsecond)
			}
			time.Sleep(10 * time.Millisecond)
			r.Release()
			return nil
		}

		random := rand.New(rand.NewPCG(1, 2))
		var all sync.WaitGroup
		for i := range 300 {
			size, isHasty, patience := random.Int64N(6*mib), i%3 == 0, time.Hour
			if isHasty {
				patience = time.Duration(random.IntN(300)) * time.Millisecond
			}
			all.Go(func() {
				ctx, cancel := context.WithTimeout(t.Context(), patience)
				defer cancel()
				err := respond(ctx, b.NewWaiter(fmt.Sprint(i%40), 0), size)
				assert.True(t, err == nil || isHasty && errors.Is(err, context.DeadlineExceeded), err)
			})
		}
		all.Wait()
		require.Zero(t, b.Used())
		require.Zero(t, b.modestBytes.Load())
		require.Zero(t, b.queue.weight)
	})
}

func TestRelay(t *testing.T) {
	b := NewBudget(16 * mib)
	relay := b.OpenRelay()
	require.Same(t, relay, b.FindRelay(relay.ID()))

	relay.Keep(b.Resize(nil, 5*mib), mib).Release()
	require.EqualValues(t, RelayFactor*mib, b.Used(), "the memory outlasts the gRPC response")
	relay.Deliver(mib, &slowClient{})
	require.EqualValues(t, RelayFactor*mib, b.Used())
	relay.Close()
	require.Zero(t, b.Used())
	require.Nil(t, b.FindRelay(relay.ID()))

	relay.Keep(b.Resize(nil, 5*mib), mib).Release()
	require.Zero(t, b.Used(), "the client has left before the service was ready")
}
