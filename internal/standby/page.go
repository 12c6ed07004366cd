package standby

import (
	"cmp"
	"errors"
	"strconv"
	"time"

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// work is what the leader of a standby reports about its session.
type work struct {
	copying  string
	err      error
	usersErr error // why the last snapshot for the users has failed
	compared time.Time
	// gatewayErr is that of the route to etcd.
	gatewayErr error
	// successor is the sibling that has taken over from a silent source, or nil.
	successor *site.Address
}

func (s *Site) reportWork(change func(*work)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	change(&s.mu.work)
}

// clusterName returns a cluster's ID as people see it, or "" for 0.
func clusterName(id uint64) string {
	if id == 0 {
		return ""
	}
	return strconv.FormatUint(id, 16)
}

// Page describes both sites. It returns nil if the cluster is no site and has no standby.
func (s *Site) Page() *protocol.SitePage {
	r, now := s.State.Site(), time.Now()
	page := &protocol.SitePage{
		Role: cmp.Or(r.Role, site.Primary), Since: r.Since, Fork: r.Fork, Aside: r.Aside,
		Standbys: s.standbys.list(now), Missed: s.describeDeletions(r),
		EtcdPassedFork: r.Role == site.Primary && r.Deleted.Through > r.Fork,
		Opening:        s.opening(r),
		IsClosed:       r.Following.IsClosed,
	}
	if r.Role == site.Drill && r.BeforeDrill != nil && r.BeforeDrill.Stopped == "" {
		page.Fork = r.DrillStart() // it has the same keys, and is not compacted
	}
	if !r.Exists() && len(page.Standbys) == 0 {
		return nil
	}
	if len(r.Other.Endpoints) == 0 {
		return page
	}

	for _, sibling := range r.Siblings {
		page.Siblings = append(page.Siblings, clusterName(sibling.Cluster))
	}

	limits := s.Limits()
	var lockOuts []string
	if r.Role == site.Standby {
		lockOuts = s.checkLockOuts(r, detailsInterval)
	}
	s.mu.Lock()
	defer s.mu.Unlock()

	c := &s.mu.contact
	silence := max(now.Sub(cmp.Or(c.heard, r.Following.Mark.Time, r.Since)), 0)
	page.Other = &protocol.OtherSite{
		Cluster: clusterName(r.Other.Cluster), Endpoints: r.Other.Endpoints, IsEtcd: r.Other.IsEtcd,
		Role: c.role, SilentSeconds: silence.Seconds(), Error: describe(c.err),
		RefusesLogin: remote.NeedsOtherLogin(c.err),
	}
	if r.Role != site.Standby {
		return page
	}

	behind, lag := c.lag.Behind(s.revision(), now)
	if c.role == "" || silence > requestTimeout { // the source may have changed since
		lag = max(lag, silence)
	}
	f := &r.Following
	page.Standby = &protocol.StandbyState{
		Behind: max(behind, f.Mark.Revision-s.revision()), LagSeconds: lag.Seconds(),
		NeedsCopy: f.NeedsCopy, Stopped: f.Stopped, IsRootOnly: f.IsRootOnly,
		IsEmpty: f.IsEmpty, HasYielded: f.HasYielded,
		IsSwitching: isUnfinished(r, c.role), IsCanceled: f.IsCanceled,
		Copying: s.mu.work.copying, Compared: s.mu.work.compared,
		Error:        describe(cmp.Or(s.mu.work.err, s.mu.work.usersErr)),
		GatewayError: describe(s.mu.work.gatewayErr),
		Risks:        protocol.TakeOverRisks(limits, *cmp.Or(c.limits, &limits), s.State.QuotaBytes()),
		LockOuts:     lockOuts,
	}
	if errors.Is(c.err, errFencedByOther) {
		page.Standby.Error = c.err.Error()
	}
	if successor := s.mu.work.successor; successor != nil && c.role == "" {
		page.Successor = &protocol.OtherSite{Cluster: clusterName(successor.Cluster), Endpoints: successor.Endpoints}
	} else if f.IsSourceFenced {
		page.Successor = &protocol.OtherSite{}
	}
	return page
}

// isUnfinished reports whether a switch may keep both sites from accepting writes. other is the
// role of the standby's source, or empty if that does not answer.
func isUnfinished(r *site.Record, other site.Role) bool {
	f := &r.Following
	return f.IsSwitching || f.HasYielded && other == site.Standby || hasBegunSwitch(r) && other != site.Primary
}
