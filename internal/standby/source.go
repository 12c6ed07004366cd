package standby

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// Call answers a request of the other site or of the operator.
func (s *Site) Call(ctx context.Context, method protocol.SiteMethod, request []byte) ([]byte, error) {
	if err := s.Reader.ReadIndex(ctx); err != nil {
		return nil, err
	}

	switch method {
	case protocol.SitePosition:
		return serve(ctx, request, s.tellPosition)
	case protocol.SiteAttach:
		return serve(ctx, request, s.tellUsers)
	case protocol.SiteYield:
		return serve(ctx, request, s.yield)
	case protocol.SiteResume:
		return serve(ctx, request, s.resume)
	case protocol.SiteSupersede:
		return serve(ctx, request, s.supersede)
	case protocol.SiteTakeOver:
		return serve(ctx, request, s.takeOver)
	case protocol.SiteCancel:
		return serve(ctx, request, s.cancelSwitch)
	case protocol.SiteFollow:
		return serve(ctx, request, s.follow)
	case protocol.SiteFence:
		return serve(ctx, request, s.fence)
	case protocol.SiteForget:
		return serve(ctx, request, s.forget)
	}
	return nil, status.Errorf(codes.Unimplemented, "dolmen: unknown method %s", method)
}

func serve[Req, Resp any](
	ctx context.Context, request []byte, handle func(context.Context, Req) (Resp, error),
) ([]byte, error) {
	var req Req
	if err := json.Unmarshal(request, &req); err != nil {
		return nil, status.Errorf(codes.InvalidArgument, "dolmen: the request is not valid JSON: %v", err)
	}
	resp, err := handle(ctx, req)
	if err != nil {
		return nil, err
	}
	return json.Marshal(resp)
}

// refuse returns the error for a request that has changed nothing.
func refuse(format string, args ...any) error { return site.RoleError(fmt.Sprintf(format, args...)) }

// tellPosition answers a question.
func (s *Site) tellPosition(ctx context.Context, q question) (*position, error) {
	r := s.State.Site()
	if isThirdSite := r.Other.ID != q.From.ID; q.Report != nil && (r.IsWritable() || isThirdSite) {
		s.standbys.record(protocol.KnownStandby{
			Cluster: clusterName(q.From.Cluster), Endpoints: q.From.Endpoints, StandbyState: *q.Report,
		}, time.Now())

		// Reads at the standby of a standby depend on the writes of the primary.
		if r.Role == site.Standby && r.ID != q.From.ID {
			if err := s.AwaitSource(ctx); err != nil {
				return nil, err
			}
		}
	}

	v := s.State.AcquireView()
	defer v.Release()
	p := &position{
		Cluster: s.ClusterID, Term: v.Applied.Term, Revision: v.KV.CurrentRevision(), Record: *v.Site,
		Compacted: v.KV.CompactedRevision(), Auth: usersVersion{v.Auth.Revision(), v.Auth.Enabled()},
	}
	if q.WantsDetails {
		p.Index, p.Voters, p.Limits = v.Applied.Index, v.Applied.ConfState.GetVoters(), s.Limits()
		for _, a := range v.Alarms.Alarms {
			p.addFence(a.Member)
		}
		p.IsNew = !s.Founded.IsZero() && time.Since(s.Founded) < newClusterAge
	}
	if q.WantsStandbys {
		p.Standbys = s.standbys.addresses()
	}
	if q.WantsLeases {
		for _, l := range s.State.Leases().List() {
			p.Leases = site.AppendLease(p.Leases, l.ID, l.TTL)
		}
	}
	return p, nil
}

// tellUsers is tellPosition with all users, roles and hashes of passwords.
func (s *Site) tellUsers(ctx context.Context, q question) (*position, error) {
	p, err := s.tellPosition(ctx, q)
	if err != nil {
		return nil, err
	}

	v := s.State.AcquireView()
	defer v.Release()
	sn, err := v.EngineSnapshot()
	if err != nil {
		return nil, err
	}
	err = sn.Scan([]byte{engine.TableAuth}, []byte{engine.TableAuthRole + 1}, false, func(key, value []byte) bool {
		p.Users = site.AppendPair(p.Users, key, value)
		return true
	})
	return p, errors.Join(err, sn.Close())
}

// claim asks the cluster To to give up its writes for the site From, or to take them back.
type claim struct {
	From site.Address `json:"from"`
	To   uint64       `json:"to,string"`
	// Epoch is the one that From has or gets. It keeps a delayed claim from undoing a later switch.
	Epoch uint64 `json:"epoch"`
	Fork  int64  `json:"fork,omitempty"`
	// Revision is the current one of From.
	Revision int64 `json:"revision,omitempty"`
	// IsTrial asks only whether the site could do that. For a yield, it must be able to follow too.
	IsTrial bool `json:"trial,omitempty"`
}

// yield makes this primary the standby of its standby. After a trial, obstacle says why it could not
// follow.
func (s *Site) yield(ctx context.Context, c claim) (obstacle string, err error) {
	r := s.State.Site()
	switch {
	case c.To != s.ClusterID || c.From.ID == "":
		return "", refuse("the request is not for cluster %x", s.ClusterID)
	case isStandbyOf(r, c.From.ID) && r.Epoch == c.Epoch: // a repeated request
		return "", nil
	case r.Exists() && r.Role != site.Primary:
		return "", refuse("its role is %s", r.Role)
	case r.Epoch >= c.Epoch:
		return "", refuse("the sites have switched meanwhile")
	case r.SharesLeases() && !s.isOldSiteStandby():
		return "", refuse("clients of %v may still hold its locks; move them, stop that etcd, and run "+
			"`dolmen cluster forget %x` at the source", r.Other, r.Other.Cluster)
	case r.Other.Cluster != c.From.Cluster && s.isGuarding():
		return "", refuse("it still has to fence %v; if that is gone for good, run `dolmen cluster forget %x` at the source",
			r.Other, r.Other.Cluster)
	}

	if c.IsTrial {
		if err := s.CheckMembers(ctx); err != nil {
			return "", err
		}
		endpoints := reachable(r, c.From, s.Flags.Standby.Login()).Endpoints
		l, _, err := s.connect(ctx, endpoints, func(ctx context.Context, l *link) (*position, error) {
			p, err := s.askDetails(ctx, l)
			if err == nil && p.Record.ID != c.From.ID {
				err = errors.New("the address leads to another cluster")
			}
			return p, err
		})
		l.close()
		return describe(err), nil
	}

	to := reachable(r, c.From, s.Flags.Standby.Login())
	return "", s.update(ctx, tenure{number: r.Tenure}, anyRevision, yield(to, c.Epoch))
}

func (s *Site) isOldSiteStandby() bool {
	page := s.Page()
	return page != nil && page.Other != nil && page.Other.Role == site.Standby
}

// isGuarding reports whether the site that this one has replaced may still accept writes.
func (s *Site) isGuarding() bool {
	page := s.Page()
	return page != nil && page.Other != nil && page.Other.Role != site.Standby && page.Other.Role != site.Fenced
}

// reachable returns the address of the other site. The operator's endpoints win over those that the
// site advertises, which may be private. This site sends its login to all endpoints, so it uses
// only those with TLS if the other site advertises any.
func reachable(r *site.Record, other site.Address, login string) site.Address {
	secure := slices.DeleteFunc(slices.Clone(other.Endpoints), func(url string) bool {
		return !strings.HasPrefix(url, "https:")
	})
	switch {
	case r.Other.Cluster == other.Cluster && len(r.Other.Endpoints) > 0:
		other.Endpoints = r.Other.Endpoints
	case login != "" && len(secure) > 0:
		other.Endpoints = secure
	}
	return other
}

// supersede fences this site if it accepts writes although the other one has taken over. It returns
// the record afterwards.
func (s *Site) supersede(ctx context.Context, c claim) (*site.Record, error) {
	r := s.State.Site()
	switch {
	case c.To != s.ClusterID || c.From.ID == r.ID:
		return nil, refuse("the request is not for cluster %x", s.ClusterID)
	case r.Exists() && r.Role != site.Primary:
		return r, nil
	case r.Epoch >= c.Epoch:
		return nil, refuse("cluster %x has not been replaced by an earlier take-over", s.ClusterID)
	}

	by := reachable(r, c.From, s.Flags.Standby.Login())
	err := s.update(ctx, tenure{number: r.Tenure}, anyRevision, fenceSite(by, c))
	if r = s.State.Site(); !r.IsWritable() { // each member of the other site sends the request
		return r, nil
	}
	return r, err
}
