package lease

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/config/limit"
)

// keeper is the server's side of a stream of keep-alives, with a clock of its own.
type keeper struct {
	KeepAlives
	now       time.Time
	rate      limit.RateLimiter
	perSecond int
}

func (k *keeper) add(ids ...int64) {
	for _, id := range ids {
		k.Add(id, k.now)
	}
}

// renew renews what is due, after waiting until something is, and returns it.
func (k *keeper) renew(ttl func(id int64) int64) []KeepAlive {
	return k.renewUntil(k.now.Add(time.Hour), ttl)
}

// renewUntil is renew, but waits at most until a time.
func (k *keeper) renewUntil(end time.Time, ttl func(id int64) int64) []KeepAlive {
	for {
		due, wait := k.Take(k.now, func() time.Duration { return k.rate.AllowOrDelay("", k.now, k.perSecond) })
		for _, l := range due {
			k.Renewed(l.ID, time.Duration(ttl(l.ID))*time.Second, k.now, k.perSecond > 0)
		}
		next := k.now.Add(wait)
		if len(due) > 0 {
			return due
		}
		if wait == NothingWaits || next.After(end) {
			k.now = end
			return nil
		}
		k.now = next
	}
}

func sameID(id int64) int64 { return id }

// TestKeepAlivesAreMerged: all that wait are renewed together, each lease once, in the order in
// which they arrived.
func TestKeepAlivesAreMerged(t *testing.T) {
	k := &keeper{now: time.Unix(1000, 0)}
	k.add(3, 1, 2, 1, 3, 1)
	require.Equal(t, []KeepAlive{{3, 2}, {1, 3}, {2, 1}}, k.renew(sameID))
	for id := range int64(1000) {
		k.add(id)
	}
	require.Len(t, k.renew(sameID), 1000)
	require.LessOrEqual(t, len(k.leases), keptLeases, "an idle stream takes little memory")
	_, wait := k.Take(k.now, nil)
	require.Equal(t, NothingWaits, wait)
}

// TestKeepAlivesThatMustWait: a lease that cannot be renewed yet does not hold up the others, and
// none of its requests is forgotten.
func TestKeepAlivesThatMustWait(t *testing.T) {
	k := &keeper{now: time.Unix(1000, 0)}
	k.add(1, 1, 2)
	due, _ := k.Take(k.now, nil)
	require.Equal(t, []KeepAlive{{1, 2}, {2, 1}}, due)
	k.add(2)
	for _, l := range due {
		k.Retry(l, k.now.Add(50*time.Millisecond), k.now)
	}
	k.add(1, 3)
	require.Equal(t, []KeepAlive{{3, 1}}, k.renew(sameID))
	require.Equal(t, []KeepAlive{{2, 2}, {1, 3}}, k.renew(sameID))
	require.Equal(t, time.Unix(1000, 0).Add(50*time.Millisecond), k.now)
	k.add(1)
	due, _ = k.Take(k.now, nil)
	require.Equal(t, []KeepAlive{{1, 1}}, due, "the next one need not wait")
	k.add(1)
	k.Renewed(1, time.Minute, k.now, false)
	k.add(2)
	due, _ = k.Take(k.now, nil)
	require.Equal(t, []KeepAlive{{1, 1}, {2, 1}}, due, "without a limit there is no rate to wait for")
}

// TestKeepAlivesWaitForTheirRate: keep-alives wait for the client's rate, but at most for half of
// the time that their lease has left.
func TestKeepAlivesWaitForTheirRate(t *testing.T) {
	begun := time.Unix(1000, 0)
	k := &keeper{now: begun, perSecond: 1}
	k.add(3600, 60, 0)
	require.Len(t, k.renew(sameID), 3)
	require.Equal(t, begun, k.now, "their ends are not known")
	k.now = k.now.Add(20 * time.Second)
	for range 100 {
		k.add(3600, 60)
	}
	require.Equal(t, []KeepAlive{{60, 100}}, k.renew(sameID))
	require.Equal(t, []KeepAlive{{3600, 100}}, k.renew(sameID))
	require.Equal(t, 21*time.Second, k.now.Sub(begun), "at the client's rate")
	k.perSecond = 0
	k.add(3600, 60)
	require.Len(t, k.renew(sameID), 2)
	require.Equal(t, 21*time.Second, k.now.Sub(begun), "the limit is gone")
}

// TestKeepAlivesInTime: no lease expires because its client is limited, whatever else the client
// has sent before.
func TestKeepAlivesInTime(t *testing.T) {
	const leases = 20
	ttl := func(id int64) int64 { return 2 + id%4*10 }
	begun := time.Unix(1000, 0)
	k := &keeper{now: begun, perSecond: 1}
	ends := map[int64]time.Time{}
	renewed := 0
	for sent := begun; k.now.Sub(begun) < time.Minute; {
		// clientv3's interval, and a flood for one lease
		for ; !sent.After(k.now); sent = sent.Add(500 * time.Millisecond) {
			k.add(3, 3, 3, 3, 3)
			for id := range int64(leases) {
				k.add(id)
			}
		}
		for _, l := range k.renewUntil(sent, ttl) {
			if end, known := ends[l.ID]; known {
				require.True(t, k.now.Before(end), "lease %d", l.ID)
			}
			ends[l.ID] = k.now.Add(time.Duration(ttl(l.ID)) * time.Second)
			renewed++
		}
	}
	require.Len(t, ends, leases)
	require.Less(t, renewed, 600, "most wait")
}

// TestKeepAlivesAfterAnOutage: all leases of a client are due at once. None of them expires, and a
// new lease does not queue behind them.
func TestKeepAlivesAfterAnOutage(t *testing.T) {
	const ttl, leases = 60, 1000
	begun := time.Unix(1000, 0)
	k := &keeper{now: begun, perSecond: 100}
	all := func(int64) int64 { return ttl }
	for id := range int64(leases) {
		k.add(id)
	}
	require.Len(t, k.renew(all), leases)
	k.now = k.now.Add(ttl / 2 * time.Second)
	for id := range int64(leases) {
		k.add(id)
	}
	require.Len(t, k.renew(all), 100, "a second's worth")
	k.add(leases)
	require.Equal(t, []KeepAlive{{leases, 1}}, k.renew(all)[:1])
	for renewed := 100; renewed < leases; {
		renewed += len(k.renew(all))
		require.Less(t, k.now.Sub(begun), ttl*time.Second)
	}
	require.Greater(t, k.now.Sub(begun), (ttl/2+8)*time.Second, "at the client's rate")
}

// TestKeepAlivesAreBounded: the queue asks its caller to add no more, and then does not make the
// caller wait for long.
func TestKeepAlivesAreBounded(t *testing.T) {
	for name, lease := range map[string]func(i int64) int64{
		"of one lease":   func(int64) int64 { return 0 },
		"of many leases": func(i int64) int64 { return i },
	} {
		t.Run(name, func(t *testing.T) {
			k := &keeper{now: time.Unix(1000, 0), perSecond: 5}
			for i := range int64(maxWaitingKeepAlives) {
				k.Renewed(lease(i), time.Hour, k.now, true)
			}
			for i := range int64(maxWaitingKeepAlives) {
				require.Equal(t, i == maxWaitingKeepAlives-1, k.Add(lease(i), k.now))
			}
			begun := k.now
			require.NotEmpty(t, k.renew(func(int64) int64 { return 3600 }))
			require.Equal(t, begun, k.now)
			require.False(t, k.Add(0, k.now))
		})
	}
	k := &keeper{now: time.Unix(1000, 0)}
	for id := range int64(10 * maxWaitingKeepAlives) {
		k.now = k.now.Add(time.Millisecond)
		k.Renewed(id, time.Second, k.now, true)
	}
	require.LessOrEqual(t, len(k.leases), maxWaitingKeepAlives, "expired leases are removed")
}
