package datacheck

import (
	"context"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// reconnectionInterval is how often a learner looks at its connections.
const reconnectionInterval = time.Second

// WatchReconnections makes a learner compare its data whenever a majority of the voters has
// connected anew. They may have gone back to copies of their directories meanwhile, and raft does
// not always notice that. It returns when ctx ends, or the member has a vote.
//
// The caller starts it after CheckInitially. activeSince is member.Peers.ActiveSince.
func (c *Checks) WatchReconnections(ctx context.Context, activeSince func(id uint64) time.Time) error {
	if !c.Flags.FeatureGates.Enabled(config.GateInitialCorruptCheck) {
		return nil
	}
	hasMajoritySince := func(at time.Time) bool {
		voters, connected := c.Roster.OtherVoters(), 0
		for _, m := range voters {
			if activeSince(m.ID).After(at) {
				connected++
			}
		}
		return connected >= membership.Quorum(len(voters))
	}

	checked, pause := time.Now(), reconnectionInterval
	for c.Roster.Role() != membership.Voter {
		if now := time.Now(); hasMajoritySince(checked) {
			switch verdict, _ := c.compare(ctx, AtCurrentRevision); verdict { // an error decides nothing
			case Differs:
				return c.leave(ctx)
			case Agrees, TooFewVoters:
				checked, pause = now, reconnectionInterval
			case Abstains, Disputed:
				pause = min(2*pause, maxRecheckPause)
			}
		}
		if !deadline.Sleep(ctx, pause) {
			break
		}
	}
	return nil
}
