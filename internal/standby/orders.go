package standby

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

func (s *Site) plan(format string, args ...any) *protocol.SiteAnswer {
	a := &protocol.SiteAnswer{Role: cmp.Or(s.State.Site().Role, site.Primary), Revision: s.revision()}
	a.Say(format, args...)
	return a
}

func (s *Site) done(format string, args ...any) *protocol.SiteAnswer {
	a := s.plan(format, args...)
	a.IsDone = true
	return a
}

// follow makes this site a standby. It keeps the data if the source continues it.
func (s *Site) follow(ctx context.Context, o protocol.SiteOrder) (*protocol.SiteAnswer, error) {
	r, revision := s.State.Site(), s.revision()
	endpoints := o.Source
	if len(endpoints) == 0 {
		endpoints = r.Other.Endpoints
	}
	if len(endpoints) == 0 {
		return nil, refuse("this cluster has followed no other site; run the command at the site that is to become " +
			"the standby, or name the source, as in `dolmen cluster follow a1,a2,a3`")
	}

	p, err := s.askAll(ctx, endpoints, askForCopy(s.askOtherCluster))
	if err != nil {
		return nil, refuse("cannot follow: %s", describe(err))
	}
	source, t := p.address(endpoints), tenure{number: r.Tenure}

	if r.Role == site.Standby && r.Following.Stopped == "" && checkSource(r, revision, p) == nil {
		if slices.Equal(endpoints, r.Other.Endpoints) {
			return s.done("This site is the standby of %v already.", source), nil
		}
		if !o.IsConfirmed {
			return s.plan("This standby keeps its data, and uses other addresses of its source."), nil
		}
		err := s.update(ctx, t, anyRevision, moveOther(endpoints, r.Flag))
		return s.done("This site is now the standby of %v.", source), err
	}

	if defersToThirdSite(&p.Record, r.ID) {
		return nil, refuse("another site has taken over from %v; run `dolmen cluster follow %s`", source,
			strings.Join(p.Record.Other.Endpoints, ","))
	}
	if p.role() != site.Primary && !hasYielded(&p.Record, r) {
		return nil, refuse("the role of %v is %s; run the command at the site that is to become the standby. "+
			"If neither site accepts writes, first take over at the one with the data", source, p.role())
	}
	if opening := describeOpening(s.Flags, p.locks, p.Auth.Enabled); opening != "" {
		return nil, refuse("%v", openError(opening))
	}
	if !o.IsConfirmed {
		plan := s.planFollow(r, source, p)
		if p.isEtcd {
			if err := s.checkHeadroom(ctx, endpoints); err != nil {
				plan.Say("Warning: this site serves no keys until it has the copy, which would not begin now: %v.", err)
			}
		}
		return plan, nil
	}
	if err := s.update(ctx, t, anyRevision, follow(source, p)); err != nil {
		return nil, err
	}
	answer := s.done("This site is now the standby of %v, and fetches a copy. `dolmen status` shows the progress, "+
		"and the file with the old data.", source)
	if r.Role == site.Drill {
		answer.Say("Now restart the drill's clients. Otherwise they may keep its writes, and miss the source's events.")
	}
	return answer, nil
}

// askOtherCluster is askDetails, but fails for this cluster itself. Two clusters can have the same
// ID, so without a record only the position in the log tells.
func (s *Site) askOtherCluster(ctx context.Context, l *link) (*position, error) {
	before := s.State.AppliedIndex()
	p, err := s.askDetails(ctx, l)
	if err != nil || p.Cluster != s.ClusterID || p.Record.ID != s.State.Site().ID {
		return p, err
	}
	if err := s.Reader.ReadIndex(ctx); err != nil {
		return nil, err
	}
	if p.Record.Exists() || before <= p.Index && p.Index <= s.State.AppliedIndex() {
		return nil, errors.New("the address leads to this cluster itself")
	}
	return p, nil
}

func (s *Site) planFollow(r *site.Record, source site.Address, p *position) *protocol.SiteAnswer {
	plan := s.plan("This site becomes the standby of %v, which is at revision %d.", source, p.Revision)
	plan.Caution("A copy of that site replaces all keys, leases and users here, at revision %d. The leader first "+
		"saves them as a snapshot in its data directory.", s.revision())
	if p.Record.JumpedTo <= s.revision() {
		plan.Say(
			"Restart the clients of this site afterwards, because the revisions that they have seen are then void.")
	}
	if plan.Role == site.Primary {
		plan.IsDangerous = true
		plan.Say("Warning: this cluster accepts writes now. Its clients will fail.")
	} else if r.Fork != 0 && r.Fork < s.revision() {
		plan.Say("Until then, `dolmen cluster lost-writes` lists the changes that only this site has.")
	}
	return plan
}

// fence fences the former source of this primary. The guard does that by itself only for the same
// cluster of Dolmen.
func (s *Site) fence(ctx context.Context, o protocol.SiteOrder) (*protocol.SiteAnswer, error) {
	r := s.State.Site()
	if r.Role != site.Primary || len(r.Other.Endpoints) == 0 {
		return nil, refuse("this cluster has not taken over from another one; run the command at the new site")
	}
	l, p, err := s.connect(ctx, r.Other.Endpoints, askOldSite(r, s.askOtherCluster))
	if err != nil {
		return nil, refuse("cannot fence the old site: %s", describe(err))
	}
	defer l.close()

	old := p.address(r.Other.Endpoints)
	if role := p.role(); role != site.Primary {
		return s.done("The role of %v is %s.", old, role), nil
	}
	if !o.IsConfirmed {
		plan := s.plan("This site fences %v, which accepts writes too.", old)
		plan.HasWarnings = true
		if p.isEtcd {
			plan.Say(etcdFenceNote)
		}
		if p.Cluster != r.Other.Cluster {
			plan.Say("Warning: the old site was cluster %[1]x. If this cluster is unrelated, do not fence it, but run "+
				"`dolmen cluster forget %[1]x`.", r.Other.Cluster)
		}
		return plan, nil
	}

	if p.isEtcd {
		err = l.setFences(ctx, pb.AlarmRequest_ACTIVATE, site.SignedFenceID(r.ID, r.Epoch), site.FenceID)
	} else if err = s.update(ctx, tenure{number: r.Tenure}, anyRevision, adoptOldSite(p)); err == nil {
		err = s.settleConflict(ctx, l, s.State.Site(), p)
	}
	if err != nil {
		return nil, fmt.Errorf("fence %v: %s", old, describe(err))
	}
	return s.done("The old site is fenced."), nil
}

// forget makes this member forget a standby, and a writable site its former source. It needs no plan.
// The answer has no lines if the cluster was not known.
func (s *Site) forget(ctx context.Context, o protocol.SiteOrder) (*protocol.SiteAnswer, error) {
	r := s.State.Site()
	cluster := strings.TrimLeft(strings.TrimPrefix(strings.ToLower(strings.TrimSpace(o.Cluster)), "0x"), "0")
	isOther := cluster != "" && cluster == clusterName(r.Other.Cluster)
	if isOther && !r.IsWritable() {
		return nil, refuse("this site depends on cluster %s; first run `dolmen cluster take-over`", cluster)
	}
	missed := s.describeDeletions(r)
	if isOther {
		if err := s.update(ctx, tenure{number: r.Tenure}, anyRevision, forget()); err != nil {
			return nil, err
		}
	}

	answer := s.done("This site has forgotten cluster %s, and will neither report nor fence it.", cluster)
	if isOther && missed != nil {
		answer.Say("Warning: keys that were deleted there since the switch stay here: %v.", missed)
	}
	if !s.standbys.forget(cluster) && !isOther {
		answer.Lines = nil
	}
	return answer, nil
}
