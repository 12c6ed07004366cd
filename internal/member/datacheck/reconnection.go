package datacheck

import (
	"context"
	"errors"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// reconnectionInterval is how often a learner looks at its connections.
const reconnectionInterval = time.Second

// WatchReconnections makes a learner compare its data if the voters may have gone back to copies
// of their directories, because raft does not always notice that. It returns when ctx ends, or the
// member has a vote.
//
// A comparison makes voters scan their data. So it takes place only if a majority has connected
// anew, and the leader has restarted too. After a cut line, the leader is still the same process.
// In a rolling restart, an older leader vouches for each voter that returns.
//
// The caller starts it after CheckInitially. activeSince is member.Peers.ActiveSince.
func (c *Checks) WatchReconnections(ctx context.Context, activeSince func(id uint64) time.Time) error {
	if !c.Flags.FeatureGates.Enabled(config.GateInitialCorruptCheck) {
		return nil
	}
	countConnectedSince := func(at time.Time) (connected int) {
		for _, m := range c.Roster.OtherVoters() {
			if activeSince(m.ID).After(at) {
				connected++
			}
		}
		return connected
	}

	// At the time trusted, this member had the voters' history. Connections up to the time handled
	// need no further look.
	trusted, pause := time.Now(), reconnectionInterval
	handled := trusted
	for c.Roster.Role() != membership.Voter && deadline.Sleep(ctx, pause) {
		now := time.Now()
		if countConnectedSince(handled) == 0 {
			continue
		}

		verdict := Agrees
		switch started, err := c.askLeaderStart(ctx); {
		case err == nil && started.Before(trusted):
		case countConnectedSince(trusted) >= membership.Quorum(len(c.Roster.OtherVoters())):
			verdict, _ = c.compare(ctx, AtCurrentRevision) // an error decides nothing
		case err == nil:
			handled = now
			continue
		default:
			continue
		}

		switch verdict {
		case Differs:
			return c.leave(ctx)
		case Agrees, TooFewVoters:
			trusted, handled, pause = now, now, reconnectionInterval
		case Abstains, Disputed:
			pause = min(2*pause, maxRecheckPause)
		}
	}
	return nil
}

var errNoLeader = errors.New("the member knows no leader")

// askLeaderStart returns the latest time at which the present leader may have started.
func (c *Checks) askLeaderStart(ctx context.Context) (time.Time, error) {
	// A learner holds no elections, so it would trust a deposed leader for ever.
	if err := c.ReadIndex(ctx); err != nil {
		return time.Time{}, err
	}
	leader, isKnown := c.Leader()
	if !isKnown {
		return time.Time{}, errNoLeader
	}

	uptime, err := c.Peers.Uptime(ctx, leader)
	return time.Now().Add(-uptime), err
}
