package datacheck

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// voters is what a learner can see of the voters 2, 3 and 4.
type voters struct {
	sync.Mutex
	leader             uint64
	started, connected [5]time.Time
}

// reconnect connects voters anew, and gives the learner time to notice it.
func (v *voters) reconnect(leader uint64, haveRestarted bool, ids ...uint64) {
	time.Sleep(reconnectionInterval / 7) // between two looks of the learner
	v.Lock()
	v.leader = leader
	for _, id := range ids {
		if v.connected[id] = time.Now(); haveRestarted {
			v.started[id] = time.Now()
		}
	}
	v.Unlock()
	time.Sleep(10 * time.Second)
}

// TestReconnections: voters scan their data only if they may have gone back to copies.
func TestReconnections(t *testing.T) {
	const restart, cutLine = true, false
	for name, test := range map[string]struct {
		happen func(*voters)
		scans  int64
	}{
		"a cut line": {happen: func(v *voters) { v.reconnect(2, cutLine, 2, 3, 4) }},
		"a rolling restart": {happen: func(v *voters) {
			v.reconnect(3, restart, 2)
			v.reconnect(2, restart, 3)
			v.reconnect(2, restart, 4)
		}},
		"all voters restart": {scans: 2, happen: func(v *voters) { v.reconnect(2, restart, 2, 3, 4) }},
		"all voters restart, and connect one by one": {scans: 2, happen: func(v *voters) {
			v.reconnect(2, restart, 2)
			v.reconnect(2, restart, 3)
		}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, v := newTestChecks(t), &voters{leader: 2}
				c.members = []membership.Member{{ID: 1, IsLearner: true}, {ID: 2}, {ID: 3}, {ID: 4}}
				c.Leader = func() (membership.Member, bool) {
					v.Lock()
					defer v.Unlock()
					return membership.Member{ID: v.leader}, true
				}
				c.uptime = func(id uint64) time.Duration {
					v.Lock()
					defer v.Unlock()
					return time.Since(v.started[id])
				}
				activeSince := func(id uint64) time.Time {
					v.Lock()
					defer v.Unlock()
					return v.connected[id]
				}

				ctx, cancel := context.WithCancel(t.Context())
				ended := make(chan error)
				go func() { ended <- c.WatchReconnections(ctx, activeSince) }()
				test.happen(v)
				cancel()

				require.NoError(t, <-ended)
				require.Equal(t, test.scans, c.scans.Load())
			})
		})
	}
}
