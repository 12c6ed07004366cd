package request

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/dolmen-io/dolmen/internal/base/machine"
)

// intakeOf returns an intake in which requests may reserve limit bytes.
func intakeOf(limit int64) *Intake {
	return NewIntake(machine.DivideMemory(16*limit, machine.Memory{}))
}

// claimOf claims a request whose client must not be aborted.
func claimOf(t *testing.T, in *Intake, connection string, bytes int64) *Claim {
	c, _ := in.Claim(Upload{
		Connection: connection, Bytes: bytes, Window: LargeRequest, Abort: func() { t.Error("aborted:", connection) },
	})
	t.Cleanup(c.Release)
	return c
}

func TestIntakeTurns(t *testing.T) {
	in := intakeOf(8 * mib)
	var greedy []*Claim
	for range 10 {
		greedy = append(greedy, claimOf(t, in, "greedy", mib))
		greedy[len(greedy)-1].Complete()
	}
	require.EqualValues(t, 2*mib, in.Reserved(), "a connection gets a quarter")

	huge := claimOf(t, in, "huge", 100*mib)
	require.NoError(t, huge.Wait(t.Context()), "one request may have any size")
	huge.Complete()
	other := claimOf(t, in, "other", mib)
	require.EqualValues(t, 9, in.Waiting())

	greedy[0].Release()
	require.NoError(t, other.Wait(t.Context()), "it does not wait for all requests of another connection")

	for _, c := range append(greedy, huge, other) {
		c.Release()
	}
	require.Zero(t, in.reserved+in.arriving+in.buffered+in.Waiting()+in.Refused())
	require.Empty(t, in.senders)
}

func TestIntakeRefusals(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		in := intakeOf(mib)
		claimOf(t, in, "a", mib)
		first := claimOf(t, in, "a", mib)
		for in.Refused() == 0 {
			claimOf(t, in, "a", mib)
		}
		require.EqualValues(t, 7*mib/LargeRequest, in.Waiting())
		require.Nil(t, in.TrySetAside(1))

		// A connection that holds little may still wait.
		claimOf(t, in, "b", mib)
		require.EqualValues(t, 1, in.Refused())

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
			in.TrySetAside(2 * mib) // no room is left for slow uploads
			in.Claim(Upload{Connection: "stalled", Bytes: mib, Abort: func() { close(aborted) }})
			time.Sleep(time.Hour)
			require.Zero(t, in.Refused())
			require.NoError(t, claimOf(t, in, "other", mib).Wait(t.Context()))
			<-aborted
		},
		"a slow request keeps it": func(t *testing.T, in *Intake) {
			in.TrySetAside(2 * mib)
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
		t.Run(name, func(t *testing.T) { synctest.Test(t, func(t *testing.T) { test(t, intakeOf(mib)) }) })
	}
}

// TestSlowUploads: requests that are still arriving do not stop the others.
func TestSlowUploads(t *testing.T) {
	for name, test := range map[string]struct {
		uploads   int
		bytes     int64
		mustAwait time.Duration
	}{
		"a smaller request passes any number at once": {200, 100_000, 0},
		"an equal request passes a few":               {8, 1_000_000, slowPeriod},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				in, begun := intakeOf(8_000_000), time.Now()
				var claims []*Claim
				for i := range test.uploads {
					claims = append(claims, claimOf(t, in, fmt.Sprint(i), 1_000_000))
				}

				quiet := claimOf(t, in, "quiet", test.bytes)
				require.NoError(t, quiet.Wait(t.Context()))
				require.Equal(t, test.mustAwait, time.Since(begun))

				for _, c := range append(claims, quiet) {
					c.Complete()
					c.Release()
				}
				require.Zero(t, in.reserved+in.arriving+in.buffered+in.Refused())
				require.Empty(t, in.senders)
			})
		})
	}
}

// TestAccounts: when memory is short, only the connections that hold much are refused.
func TestAccounts(t *testing.T) {
	const limit, cost = 64 * mib, 32 << 10
	for name, senderOf := range map[string]func(write int) int{
		"one connection":    func(int) int { return 0 },
		"all at once":       func(write int) int { return write % 50 },
		"one after another": func(write int) int { return write / 200 },
	} {
		t.Run(name, func(t *testing.T) {
			in := NewIntake(machine.Budget{Writes: limit})
			var accounts []*Account
			for range 50 {
				accounts = append(accounts, in.OpenAccount())
			}

			charges := make([]Charge, 50*200)
			for i := range charges {
				charges[i].TrySet(accounts[senderOf(i)], cost)
			}
			require.InDelta(t, limit*15/16, in.Writes(), limit/16)
			require.Positive(t, in.Refused())

			var quiet Charge
			require.True(t, quiet.TrySet(in.OpenAccount(), cost))

			quiet.Release()
			for i := range charges {
				charges[i].Release()
			}
			require.Zero(t, in.Writes())
		})
	}
}

// TestChargeAboveTheLimit: one write at a time may have any size.
func TestChargeAboveTheLimit(t *testing.T) {
	in := NewIntake(machine.Budget{Writes: mib})
	var first, second, small Charge
	require.True(t, first.TrySet(in.OpenAccount(), 100*mib))
	require.False(t, second.TrySet(in.NewInner().OpenAccount(), 100*mib))
	require.True(t, small.TrySet(in.OpenAccount(), 1000))
}

func BenchmarkCharge(b *testing.B) {
	account := NewDefaultIntake().OpenAccount()
	for b.Loop() {
		var c Charge
		c.TrySet(account, 1000)
		c.Release()
	}
}

func TestSetAside(t *testing.T) {
	in := intakeOf(mib)
	release := in.TrySetAside(2 * mib)
	require.Nil(t, in.TrySetAside(1))
	release()
	require.NotNil(t, in.TrySetAside(1))
}
