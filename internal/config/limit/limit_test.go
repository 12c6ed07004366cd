package limit

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

var now = time.Unix(1000, 0)

func TestRates(t *testing.T) {
	var r RateLimiter
	served := func(client string, at time.Time, n, perSecond int) (count int) {
		for range n {
			if r.Allow(client, at, perSecond) {
				count++
			}
		}
		return count
	}
	require.Equal(t, 10, served("a", now, 50, 10), "a second's worth at once")
	require.Equal(t, 10, served("b", now, 50, 10), "others do not suffer")
	require.Equal(t, 5, served("a", now.Add(500*time.Millisecond), 50, 10))
	require.Equal(t, 10, served("a", now.Add(time.Hour), 50, 10), "no more is saved up")
	require.Equal(t, 50, served("a", now.Add(time.Hour), 50, 0))
	require.Equal(t, 1, served("c", now, 5, 1))
	require.Equal(t, 20, served("a", now.Add(2*time.Hour), 50, 20), "the rate may change")

	at, waited := now, time.Duration(0)
	for range 30 {
		for wait := r.AllowOrDelay("d", at, 10); wait > 0; wait = r.AllowOrDelay("d", at, 10) {
			at, waited = at.Add(wait), waited+wait
		}
	}
	require.Equal(t, 2*time.Second, waited, "who waits as told is served at the rate")
}

// TestRatesAreBounded: beyond maxClients, new clients share one bucket until others are idle.
func TestRatesAreBounded(t *testing.T) {
	var r RateLimiter
	for i := range maxClients + 100 {
		r.Allow(fmt.Sprint(i), now, 10)
	}
	require.LessOrEqual(t, r.clientCount(), maxClients+1)
	require.False(t, r.Allow("new", now, 10))
	require.True(t, r.Allow("new", now.Add(time.Minute), 10))
	require.Equal(t, 1, r.clientCount())
}

func TestAcquire(t *testing.T) {
	var c Clients
	most := Limits{Watches: {Default: 3}, ClientWatches: {Default: 2}}
	take := func(client string, most Limits) string {
		if by, granted := c.Acquire(&c.Watches, client, &most, Watches, ClientWatches); !granted {
			return by.String()
		}
		return ""
	}
	require.Empty(t, take("a", most))
	require.Empty(t, take("a", most))
	require.Equal(t, "client_watches", take("a", most))
	require.Empty(t, take("b", most))
	require.Equal(t, "watches", take("b", most))
	c.Watches.Release("a")
	require.Empty(t, take("a", most))
	require.Empty(t, take("a", Limits{}))
	for range 3 {
		c.Watches.Release("a")
	}
	c.Watches.Release("b")
	clients, slots := c.Watches.inUse()
	require.Zero(t, clients)
	require.Zero(t, slots)
	require.Equal(t, []int64{1, 1, 0},
		[]int64{c.RefusalCount(Watches), c.RefusalCount(ClientWatches), c.RefusalCount(Leases)})
}

func BenchmarkAllow(b *testing.B) {
	var r RateLimiter
	for b.Loop() {
		r.Allow("10.0.0.1", now, 1000)
	}
}
