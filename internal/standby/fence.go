package standby

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/client/feed"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// etcd cannot yield to one of several standbys. So a standby first raises an alarm with its
// signature, and then reads all alarms. It goes on only if it finds no other fence. Of two standbys
// that do this at once, at least one sees the other. site.FenceID follows, for earlier releases.

var errFencedByOther = errors.New("the source is fenced, so another site has probably taken over")

// alarmMember finds the member's ID in an alarm of etcd's status.
var alarmMember = regexp.MustCompile(`memberID: *(\d+)`)

func parseAlarmMember(alarm string) (id uint64) {
	if found := alarmMember.FindStringSubmatch(alarm); found != nil {
		id, _ = strconv.ParseUint(found[1], 10, 64) // any other number is no fence
	}
	return id
}

func (p *position) addFence(member uint64) {
	if site.IsFence(member) {
		p.HasEtcdFence, p.Fences = true, append(p.Fences, member)
	}
}

// hasFenceOf reports whether the site r has fenced the source for an epoch.
func (p *position) hasFenceOf(r *site.Record, epoch uint64) bool {
	return slices.Contains(p.Fences, site.SignedFenceID(r.ID, epoch))
}

// hasRivalFence reports whether a site other than r has signed a fence.
func (p *position) hasRivalFence(r *site.Record) bool {
	return slices.ContainsFunc(p.Fences, func(id uint64) bool {
		return id != site.FenceID && id>>8 != site.SignedFenceID(r.ID, 0)>>8
	})
}

// isFencedByOther reports whether the standby r must assume that another site has fenced its
// source.
func (p *position) isFencedByOther(r *site.Record) bool {
	isOwn := hasBegunSwitch(r) || p.hasFenceOf(r, r.Epoch+1) || p.hasFenceOf(r, r.Canceled)
	return !r.Following.IsSwitching && (p.hasRivalFence(r) || p.HasEtcdFence && !isOwn)
}

// setFences raises or clears alarms, in their order.
func (l *link) setFences(ctx context.Context, action pb.AlarmRequest_AlarmAction, ids ...uint64) error {
	ctx, cancel := context.WithTimeout(ctx, 2*requestTimeout)
	defer cancel()
	for _, id := range ids {
		if err := feed.SetFence(ctx, l, id, action); err != nil {
			return err
		}
	}
	return nil
}

// fenceEtcd stops the source for the switch with an epoch, which this site has claimed. before is
// the source's position before. If that has another site's fence, the operator has chosen to ignore
// it.
func (s *Site) fenceEtcd(ctx context.Context, t tenure, l *link, before *position, epoch uint64) error {
	r := s.State.Site()
	var p *position
	err := l.setFences(ctx, pb.AlarmRequest_ACTIVATE, site.SignedFenceID(r.ID, epoch))
	if err == nil {
		p, err = l.readPosition(ctx, protocol.SitePosition, question{From: s.address(), WantsDetails: true})
	}
	if err != nil {
		return explainUncertainStop(err)
	}

	isNew := func(id uint64) bool {
		return id != site.SignedFenceID(r.ID, epoch) && !slices.Contains(before.Fences, id)
	}
	if slices.ContainsFunc(p.Fences, isNew) && s.State.Site().Tenure == t.number {
		// The leader removes the alarm of a canceled switch.
		if err := s.update(ctx, t, anyRevision, cancel(epoch, false)); err != nil {
			return explainUncertainStop(err)
		}
		return errors.New("another site has begun to take over at the same time, so this one has given up; " +
			"look at `dolmen status` at both")
	}

	if s.State.Site().Tenure == t.number {
		err = l.setFences(ctx, pb.AlarmRequest_ACTIVATE, site.FenceID)
	}
	if s.State.Site().Canceled == epoch { // the alarms may have come after the order that was to clear them
		return errors.Join(errors.New("the switch was canceled"), s.handBack(ctx, l, epoch))
	}
	return explainUncertainStop(err)
}

func explainUncertainStop(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("the source may have stopped its writes; run the command again, or add --cancel: %s",
		describe(err))
}
