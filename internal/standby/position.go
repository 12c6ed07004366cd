package standby

import (
	"context"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// question asks the other site for its position.
type question struct {
	From site.Address `json:"from"`
	// Report is set if a standby asks its source.
	Report *protocol.StandbyState `json:"report,omitempty"`

	WantsDetails  bool `json:"details,omitempty"`
	WantsLeases   bool `json:"leases,omitempty"`   // only Dolmen sends them
	WantsStandbys bool `json:"standbys,omitempty"` // only Dolmen sends them
}

// position is the state of the other site after a linearizable read.
type position struct {
	Cluster  uint64      `json:"cluster,string"`
	Term     uint64      `json:"term"`
	Revision int64       `json:"revision"`
	Record   site.Record `json:"record"`

	// The details. Index is the commit index, and 0 without details.
	Index  uint64              `json:"index,omitempty"`
	Voters []uint64            `json:"voters,omitempty"`
	Limits protocol.SiteLimits `json:"limits,omitzero"`
	// HasEtcdFence is true after feed.SetFence. Members of Dolmen have it beside members of etcd.
	HasEtcdFence bool     `json:"alarm,omitempty"`
	Fences       []uint64 `json:"fences,omitempty"` // the member IDs of these alarms
	// IsNew is true if the member has founded its cluster within newClusterAge.
	IsNew bool `json:"new,omitempty"`

	// Only Dolmen sends the following. Leases is from site.AppendLease. Users is from
	// site.AppendPair, and only in the response to protocol.SiteAttach.
	Compacted int64          `json:"compacted"`
	Auth      usersVersion   `json:"auth"`
	Leases    []byte         `json:"leases,omitempty"`
	Users     []byte         `json:"users,omitempty"`
	Standbys  []site.Address `json:"standbys,omitempty"`

	isEtcd, isEtcdLeader bool
	etcdVersion          string     // a detail
	locks                site.Locks // see askForCopy
}

// usersVersion differs after each change of users, roles or authentication.
type usersVersion struct {
	Revision uint64 `json:"revision"`
	Enabled  bool   `json:"enabled"`
}

// readPosition asks a member of Dolmen or etcd. method is SitePosition or SiteAttach.
func (l *link) readPosition(ctx context.Context, method protocol.SiteMethod, q question) (*position, error) {
	timeout := requestTimeout
	if q.WantsLeases {
		timeout = listTimeout
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	if !l.isEtcd.Load() {
		p := &position{}
		if err := remote.CallSite(ctx, l, method, q, p); status.Code(err) != codes.Unimplemented {
			return p, err
		}
		l.isEtcd.Store(true)
	}
	return l.readEtcdPosition(ctx, q.WantsDetails)
}

// role returns the role of the other site. For etcd, it needs the details.
func (p *position) role() site.Role {
	switch {
	case p.HasEtcdFence:
		return site.Fenced
	case !p.Record.Exists():
		return site.Primary
	}
	return p.Record.Role
}

func (p *position) address(endpoints []string) site.Address {
	return site.Address{Endpoints: endpoints, Cluster: p.Cluster, ID: p.Record.ID, IsEtcd: p.isEtcd}
}

func (p *position) mark(now time.Time) site.Mark {
	return site.Mark{Time: now.UTC(), Term: p.Term, Index: p.Index, Revision: p.Revision, Voters: p.Voters}
}

// canceledError says that the source has canceled the switch with the epoch, so that this standby
// may resume.
type canceledError struct{ epoch uint64 }

func (*canceledError) Error() string { return "the other site has canceled the switch" }

// divergedError says that the source does not continue the history of the standby.
type divergedError struct {
	reason string
	fork   int64 // the last common revision, 0 if it is unknown
	// isForeign is true for another cluster, which a single outdated address may lead to.
	isForeign bool
}

func (e *divergedError) Error() string { return e.reason }

func divergence(format string, args ...any) error {
	return &divergedError{reason: fmt.Sprintf(format, args...)}
}

// revisionTolerance covers the writes between the two requests that read etcd's revision and index.
const revisionTolerance = 100_000

// checkSource returns a divergedError unless a position continues the data of the standby own.
// revision is one that the standby had before it asked. A restored etcd can have its old ID, so its
// raft log has to betray it.
func checkSource(own *site.Record, revision int64, p *position) error {
	mark, other := &own.Following.Mark, &p.Record
	switch {
	case other.Role == site.Fenced:
		return divergence("the source is fenced, because %v has taken over", other.Other)
	case other.Role == site.Drill:
		return divergence("the source is in a drill")
	case other.Following.NeedsCopy:
		return fmt.Errorf("the source is itself fetching a copy of %v", other.Other)
	case own.Following.IsEmpty:
		return nil

	case p.Cluster != own.Other.Cluster:
		return &divergedError{
			reason:    fmt.Sprintf("the source is now cluster %x instead of %x", p.Cluster, own.Other.Cluster),
			isForeign: true,
		}
	case own.Following.NeedsCopy, hasYielded(own, other):
		return nil
	case hasCanceled(other, own):
		return &canceledError{own.Epoch}
	// The source may never have got the request for an epoch that this site has canceled.
	case own.Other.ID != "" && other.ID != own.Other.ID, other.Epoch < own.Epoch && own.Epoch != own.Canceled:
		return divergence("the source was restored or founded anew")
	case other.JumpedTo > revision:
		return &divergedError{reason: "the source has taken over after a disaster", fork: other.Fork}
	case p.Revision < revision:
		return divergence("the source went back from revision %d to %d, as after a restore", revision, p.Revision)
	case p.Term < mark.Term, p.Index != 0 && p.Index < mark.Index:
		return divergence("the raft log of the source went back, as after a restore")

	case p.Index == 0 || mark.Index == 0: // the other checks need details
		return nil
	case p.Revision-mark.Revision > int64(p.Index-mark.Index)+revisionTolerance: // an entry makes at most one
		return divergence("the revisions of the source jumped to %d, as after a restore", p.Revision)
	case p.Term > mark.Term && hasLostMajority(mark.Voters, p.Voters):
		return divergence("the source lost most of its members at once, as after --force-new-cluster")
	}
	return nil
}

// hasLostMajority reports whether at most one of three or more voters is left. Regular removals go
// one by one.
func hasLostMajority(before, now []uint64) bool {
	left := slices.DeleteFunc(slices.Clone(before), func(id uint64) bool { return !slices.Contains(now, id) })
	return len(before) >= 3 && len(left) <= 1
}

// askSource returns the position of the source, provided that it continues this standby's data.
func (s *Site) askSource(ctx context.Context, l *link, method protocol.SiteMethod, q question) (*position, error) {
	v := s.State.AcquireView()
	record, revision := v.Site, v.KV.CurrentRevision()
	v.Release()
	if record.Role != site.Standby {
		return nil, site.ErrOutdated
	}

	q.From = s.address()
	p, err := l.readPosition(ctx, method, q)
	if err != nil {
		return nil, err
	}
	return p, checkSource(record, revision, p)
}
