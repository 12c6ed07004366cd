package start

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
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
	ask := func(ctx context.Context, url string) (runningCluster, error) {
		return s.askCluster(ctx, url, newClusterTimeout)
	}
	var listed []membership.Member
	for running, err := range chans.AskEach(ctx, otherURLs(flags), ask) {
		if err == nil && running.id == from.Cluster && running.listComplete {
			listed = running.members
			break
		}
	}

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

// removeRedundantCopies deletes the data of this member's earlier memberships, if one of the
// members has committed the entry with which that data ends. A member that joins needs the space. A
// copy stays if no member can tell, and "dolmen status" then names it.
func (s Starter) removeRedundantCopies(ctx context.Context, self uint64, members []membership.Member) {
	fsys, client := s.Disk.FileSystem(), s.Client.WithTimeout(joinTimeout)
	urls := otherURLs(config.InitialCluster{
		Self: membership.Member{ID: self}, Members: membership.WithoutReplicas(members),
	})

	remove := func(dir string) error {
		last, err := datadir.ReadLastEntry(fsys, dir)
		if err != nil {
			return err
		}
		ask := func(ctx context.Context, url string) (bool, error) { return client.HasCommitted(ctx, url, last) }
		reasons := fmt.Errorf("no member has confirmed its last entry %d of term %d",
			last.GetIndex(), last.GetTerm())
		for hasIt, err := range chans.AskEach(ctx, urls, ask) {
			if hasIt {
				return datadir.RemoveAside(fsys, dir)
			}
			reasons = errors.Join(reasons, err)
		}
		return reasons
	}

	for _, dir := range datadir.FindAside(fsys, s.Config.DataDir) {
		if err := remove(dir); err != nil {
			s.Logger.Warn("keeping the data from before this member's removal, because the cluster may lack some of "+
				"its writes", zap.String("path", dir), zap.Error(err))
			continue
		}
		s.Logger.Info("deleted the data from before this member's removal, because the cluster has all its writes",
			zap.String("path", dir))
	}
}
