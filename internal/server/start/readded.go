package start

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// ErrReadded says that the member was removed, and that the cluster expects a new member at its
// peer URLs. The caller moves the data aside and starts again.
var ErrReadded = errors.New("this member was removed from its cluster and added again")

// CheckReadded returns ErrReadded if a member with data and --initial-cluster-state=existing has to
// join as a new member. Start scripts for etcd remove and add a member whenever they find no
// member/snap/db, which a Dolmen member never has.
func (s Starter) CheckReadded(ctx context.Context, eng engine.Engine, from Result) error {
	joins := s.Config.InitialClusterState == config.ClusterExisting && len(s.Config.Join) == 0
	if !from.Reopened || !joins || s.Config.ForceNewCluster {
		return nil
	}
	flags, err := config.ReadInitialCluster(s.Config)
	if err != nil {
		return nil //nolint:nilerr // a member with data may have outdated flags
	}
	own, err := loadCommitted(eng, s.Config.MaxLearners, from.Member, from.Consensus)
	if err != nil {
		return err
	}

	// The first member list of this cluster decides, so that members which are down cost no time.
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var asking sync.WaitGroup
	var first sync.Once
	var listed []membership.Member
	for _, url := range otherURLs(flags) {
		asking.Go(func() {
			running, err := s.askCluster(ctx, url, newClusterTimeout)
			if err == nil && running.id == from.Cluster && running.listComplete {
				first.Do(func() { listed = running.members })
				cancel()
			}
		})
	}
	asking.Wait()

	if successor, found := findSuccessor(listed, own.table.CurrentView(), from.Member, flags.Self.PeerURLs); found {
		return fmt.Errorf("%w, as %s", ErrReadded, describeMember(successor))
	}
	return nil
}

// findSuccessor returns the member that was added at this member's peer URLs and has not started.
// listed is the list of another member, and own is this member's last view.
func findSuccessor(
	listed []membership.Member, own *membership.View, self uint64, peerURLs []string,
) (successor membership.Member, found bool) {
	for _, m := range listed {
		_, isKnown := own.Member(m.ID)
		switch {
		case m.ID == self:
			return membership.Member{}, false
		case own.Removed(m.ID): // the list is older than this member's data
		case !m.Started() && slices.Equal(sortedURLs(m.PeerURLs), peerURLs) && (!isKnown || own.Removed(self)):
			successor, found = m, true
		}
	}
	return successor, found
}
