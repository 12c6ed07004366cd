package request

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// claimOf claims a request whose client must not be aborted.
func claimOf(t *testing.T, in *Intake, connection string, bytes int64) *Claim {
	c, _ := in.Claim(Upload{
		Connection: connection, Bytes: bytes, Window: LargeRequest, Abort: func() { t.Error("aborted:", connection) },
	})
	t.Cleanup(c.Release)
	return c
}

func TestIntakeTurns(t *testing.T) {
	in := NewIntake(8 * mib)
	var greedy []*Claim
	for range 10 {
		greedy = append(greedy, claimOf(t, in, "greedy", mib))
	}
	require.EqualValues(t, 2*mib, in.Reserved(), "a connection gets a quarter")

	huge := claimOf(t, in, "huge", 100*mib)
	require.NoError(t, huge.Wait(t.Context()), "one request may have any size")
	other := claimOf(t, in, "other", mib)
	require.EqualValues(t, 9, in.Waiting())

	greedy[0].Release()
	require.NoError(t, other.Wait(t.Context()), "it does not wait for all requests of another connection")

	for _, c := range append(greedy, huge, other) {
		c.Release()
	}
	require.Zero(t, in.reserved+in.buffered+in.Waiting()+in.Refused())
	require.Empty(t, in.senders)
}

func TestIntakeRefusals(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		in := NewIntake(mib)
		claimOf(t, in, "a", mib)
		first := claimOf(t, in, "a", mib)
		for in.Refused() == 0 {
			claimOf(t, in, "a", mib)
		}
		require.EqualValues(t, 7*mib/LargeRequest, in.Waiting())
		require.Nil(t, in.TrySetAside(1))

		// Requests that cannot wait have the rest of the buffers, until they are complete.
		var last *Claim
		for range mib / LargeRequest {
			last = claimOf(t, in, "b", LargeRequest)
			require.NoError(t, last.Wait(t.Context()))
			defer last.Release()
		}
		tooMany := rpctypes.ErrGRPCRequestTooManyRequests
		require.ErrorIs(t, claimOf(t, in, "b", LargeRequest).Wait(t.Context()), tooMany)
		last.Complete()
		require.NoError(t, claimOf(t, in, "b", LargeRequest).Wait(t.Context()))

		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		require.ErrorIs(t, first.Wait(ctx), context.Canceled)
		in.Stop()
		require.ErrorIs(t, first.Wait(t.Context()), rpctypes.ErrGRPCStopped)
		require.ErrorIs(t, claimOf(t, in, "a", mib).Wait(t.Context()), rpctypes.ErrGRPCStopped)
	})
}

func TestIntakeOverTime(t *testing.T) {
	tooMany := rpctypes.ErrGRPCRequestTooManyRequests
	for name, test := range map[string]func(*testing.T, *Intake){
		"a stalled request loses its memory only if another connection needs it": func(t *testing.T, in *Intake) {
			aborted := make(chan struct{})
			in.Claim(Upload{Connection: "stalled", Bytes: mib, Abort: func() { close(aborted) }})
			time.Sleep(time.Hour)
			require.Zero(t, in.Refused())
			require.NoError(t, claimOf(t, in, "other", mib).Wait(t.Context()))
			<-aborted
		},
		"a slow request keeps it": func(t *testing.T, in *Intake) {
			slow := claimOf(t, in, "slow", mib)
			go func() {
				for range MaxMemoryWait / time.Second {
					slow.AddReceived(10_000)
					time.Sleep(time.Second)
				}
			}()
			require.ErrorIs(t, claimOf(t, in, "other", mib).Wait(t.Context()), tooMany)
			time.Sleep(time.Second)
		},
		"a call that is never answered stops counting": func(t *testing.T, in *Intake) {
			claimOf(t, in, "campaign", mib).Complete()
			require.NoError(t, claimOf(t, in, "other", mib).Wait(t.Context()))
		},
	} {
		t.Run(name, func(t *testing.T) { synctest.Test(t, func(t *testing.T) { test(t, NewIntake(mib)) }) })
	}
}

func TestSetAside(t *testing.T) {
	in := NewIntake(mib)
	release := in.TrySetAside(2 * mib)
	require.Nil(t, in.TrySetAside(1))
	release()
	require.NotNil(t, in.TrySetAside(1))
}
