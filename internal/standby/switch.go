package standby

import (
	"context"
	"errors"
	"strings"
	"time"

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

const (
	// probeTimeout allows for a leader of an earlier release, which answers only with its next
	// mark.
	probeTimeout = markInterval + requestTimeout
	// maxFinalRounds ends a switch from an etcd that keeps deleting keys behind its fence.
	maxFinalRounds = 3
	// drainTime is how long a standby follows a fenced etcd, so that a load balancer takes the
	// clients away first. etcd still deletes keys, and a watch that has seen a revision after the
	// fork would resume here behind other changes. The HAProxy of the manual needs about a second.
	drainTime = 3 * time.Second
)

const (
	// etcdFenceNote describes the only fence that etcd has.
	etcdFenceNote = "etcd can only be fenced with the alarm NOSPACE. It then refuses puts and new leases, and its " +
		"/health fails. It still accepts deletions and renewals and serves watches, so move its clients at once."
	// noWayBackNote concerns each take-over from etcd.
	noWayBackNote = "This cluster is sealed, so `dolmen migrate back` cannot return it to etcd. After its first " +
		"write, the way back is to restore its snapshot with etcdutl, which needs an outage."
)

// takeOver makes this site accept writes.
func (s *Site) takeOver(ctx context.Context, o protocol.SiteOrder) (*protocol.SiteAnswer, error) {
	r := s.State.Site()
	switch at := phaseOf(r); {
	case at == none:
		return nil, refuse("this cluster is no standby; run the command at the site that is to take over")
	case at == primary:
		return s.done("This site is the primary already."), nil
	case o.IsDrill:
		return s.beginDrill(ctx, r, o)
	case o.AcceptsLoss || o.DiscardsDrill:
		return s.takeOverAlone(ctx, r, o)
	case at == empty || at == copying:
		return nil, refuse("this standby is still fetching a copy of %v; `dolmen status` shows the progress", r.Other)
	case !r.Follows():
		return nil, refuse("this site does not follow %v; first run `dolmen cluster follow`, "+
			"or add --accept-data-loss if that site is lost", r.Other)
	}
	return s.switchOver(ctx, r, o)
}

// addRisks adds the reasons for which clients would fail here.
func (s *Site) addRisks(plan *protocol.SiteAnswer) {
	const fresh = 0
	for _, risk := range s.checkLockOuts(s.State.Site(), fresh) {
		plan.Caution("Warning: %s.", risk)
		plan.IsDangerous = true // no client may be able to write afterwards
	}
	if standby := s.Page().Standby; standby != nil {
		for _, risk := range standby.Risks {
			plan.Caution("Warning: %s.", risk)
		}
	}
	for _, a := range s.State.Alarms().Alarms {
		plan.Caution("Warning: this site has the alarm %v, which refuses writes.", a.Type)
	}
}

// switchOver stops the writes of the source, and waits until the leader has completed the switch.
func (s *Site) switchOver(ctx context.Context, r *site.Record, o protocol.SiteOrder) (*protocol.SiteAnswer, error) {
	l, p, err := s.connect(ctx, r.Other.Endpoints, func(ctx context.Context, l *link) (*position, error) {
		return s.askSource(ctx, l, protocol.SitePosition, question{WantsDetails: true})
	})
	defer l.close()
	switch {
	case s.State.Site().Role == site.Primary: // an earlier command has had its effect just now
		return s.done("This site is the primary already."), nil
	case err != nil:
		return nil, refuse("a switch without loss needs the source: %s; if it is lost, add --accept-data-loss",
			describe(err))
	case hasYielded(r, &p.Record):
		return nil, refuse("a switch to %v is under way; `dolmen cluster take-over` there finishes it, "+
			"and with --cancel hands the role back", r.Other)
	case r.Following.IsPaused || r.Following.IsCanceled && p.role() != site.Primary:
		return nil, refuse("this site has given up its last switch; first run `dolmen cluster take-over --cancel`")
	case p.isFencedByOther(r) && o.WasPlanSafe:
		return nil, refuse("another site has fenced the source meanwhile, and has probably taken over")
	}

	if !o.IsConfirmed {
		return s.planSwitch(ctx, l, r, p)
	}
	t := tenure{number: r.Tenure}
	if !hasYielded(&p.Record, r) && (!p.HasEtcdFence || !r.Following.IsSwitching) {
		if err := s.stopSource(ctx, t, l, p); err != nil {
			return nil, err
		}
	}
	if err := s.awaitPromotion(ctx, t); err != nil {
		return nil, err
	}

	answer := s.done("This site is now the primary, and has all changes up to the switch.")
	answer.Say("Point the clients to %s.", strings.Join(s.address().Endpoints, ","))
	if p.isEtcd {
		answer.Say("Until they have moved, their leases stay alive at both sites. Keys that they delete at etcd stay " +
			"here, and `dolmen status` reports them. Then remove etcd from the load balancer, because " +
			"`alarm disarm` would make it writable again, and stop it.")
		s.adviseOnWatches(ctx, l, answer)
	} else {
		answer.Say("Cluster %x is its standby; check that with `dolmen status`. The same command there switches back.",
			p.Cluster)
	}
	return answer, nil
}

// adviseOnWatches tells the operator if the fenced etcd has passed the fork, or how to check later.
func (s *Site) adviseOnWatches(ctx context.Context, etcd *link, answer *protocol.SiteAnswer) {
	const restart = "restart all clients that watch, such as kube-apiserver, once they have moved."
	switch p, err := s.askOldEtcd(ctx, etcd); {
	case err != nil:
		answer.Say("Warning: etcd does not answer, and may have changed keys after the switch. So %s", restart)
	case p.Revision > s.State.Site().Fork:
		answer.Say("Warning: etcd has changed keys after the switch, and watches can miss events. So %s", restart)
	default:
		answer.Say("Once the clients have moved, run `dolmen status`. It says whether watching clients must restart.")
	}
}

func (s *Site) planSwitch(ctx context.Context, l *link, r *site.Record, p *position) (*protocol.SiteAnswer, error) {
	plan := s.plan("This site takes over from %v. Neither accepts writes in between.", r.Other)
	switch {
	case p.isEtcd:
		plan.Caution("%s Before that write, `dolmen cluster take-over --cancel` returns to etcd.", noWayBackNote)
	case !p.Record.Exists():
		plan.Caution("The switch seals the source, as this site is sealed. `dolmen migrate back` can then return " +
			"neither to etcd. The way back is to restore a snapshot with etcdutl, which needs an outage.")
	}
	s.recordContact(ctx, p, time.Now(), nil) // for the current settings
	s.addRisks(plan)

	switch {
	case hasYielded(&p.Record, r):
	case p.HasEtcdFence:
		plan.Caution("The source is fenced already. Make sure that no other copy has taken over from it.")
		plan.IsDangerous = plan.IsDangerous || p.isFencedByOther(r)
	case p.isEtcd:
		plan.Caution(etcdFenceNote)
	default:
		trial := s.claimFor(p)
		trial.IsTrial = true
		obstacle, err := l.sendClaim(ctx, protocol.SiteYield, trial)
		if err != nil {
			return nil, refuse("the source cannot hand over its role: %s", describe(err))
		}
		if obstacle != "" {
			plan.Caution("Warning: the source will not be able to follow this site, which then has no standby: %s.",
				obstacle)
			plan.IsDangerous = true
		}
	}
	if r.Following.IsRootOnly && p.isEtcd {
		plan.Caution("Warning: the users of etcd have changed, so the switch waits for a snapshot of it.")
	}
	return plan, nil
}

// claimFor returns the claim for the next switch from the source at p.
func (s *Site) claimFor(p *position) claim {
	return claim{From: s.address(), To: p.Cluster, Epoch: max(p.Record.Epoch, s.State.Site().Epoch) + 1}
}

// sendClaim calls protocol.SiteYield or protocol.SiteResume.
func (l *link) sendClaim(ctx context.Context, method protocol.SiteMethod, c claim) (obstacle string, err error) {
	ctx, cancel := context.WithTimeout(ctx, 2*requestTimeout)
	defer cancel()
	return obstacle, remote.CallSite(ctx, l, method, c, &obstacle)
}

// stopSource makes the source refuse writes, once this standby has shown that it can finish the
// switch quickly.
func (s *Site) stopSource(ctx context.Context, t tenure, l *link, p *position) error {
	c := s.claimFor(p)
	usesFence := p.isEtcd || p.HasEtcdFence
	canCancel := usesFence || l.checkResume(ctx, c) == nil

	if err := s.probeLeader(ctx, t); err != nil {
		return err
	}
	now, err := s.askSource(ctx, l, protocol.SitePosition, question{})
	if err != nil {
		return refuse("the switch has not begun: %s", describe(err))
	}
	waiting, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	if s.awaitRevision(waiting, now.Revision) != nil {
		return refuse("this standby is %d revisions behind; run the command again when it has caught up",
			now.Revision-s.revision())
	}

	if canCancel {
		if err := s.update(ctx, t, anyRevision, claimEpoch(c.Epoch)); err != nil {
			return refuse("the switch has not begun: %s", describe(err))
		}
	}
	if usesFence {
		return s.fenceEtcd(ctx, t, l, p, c.Epoch)
	}
	_, err = l.sendClaim(ctx, protocol.SiteYield, c)
	return explainUncertainStop(err)
}

// probeLeader returns nil when the leader has asked the source after the call, and has its users.
// Only the leader can finish a switch, and the order may have reached another member.
func (s *Site) probeLeader(ctx context.Context, t tenure) error {
	if err := s.update(ctx, t, anyRevision, note(func(r *site.Record) { r.Following.IsProbed = true })); err != nil {
		return refuse("the switch has not begun: %s", describe(err))
	}

	timeout := probeTimeout
	if r := s.State.Site(); r.Following.IsRootOnly && r.Other.IsEtcd { // the leader first fetches a snapshot
		timeout = protocol.SwitchTimeout
	}
	waiting, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	if s.Reader.AwaitState(waiting, func() bool { return !s.State.Site().Following.IsProbed }) != nil {
		// The next probe must differ from this one. If that fails, it only waits longer for the
		// users.
		_ = s.update(ctx, t, anyRevision, note(func(r *site.Record) { r.Following.IsProbed = false }))
		return refuse("the switch has not begun, because the leader of this standby does not keep up with the " +
			"source; `dolmen status` says why. Mend that, or move the leadership with `dolmen ctl move-leader`")
	}
	return nil
}

// awaitPromotion tells the leader that the source has stopped, and waits until it has finished the
// switch.
func (s *Site) awaitPromotion(ctx context.Context, t tenure) error {
	ctx, cancel := context.WithTimeout(ctx, protocol.SwitchTimeout)
	defer cancel()

	err := s.update(ctx, t, anyRevision, beginSwitch())
	if err == nil {
		err = s.Reader.AwaitState(ctx, func() bool { return !s.State.Site().Following.IsSwitching })
	}
	switch r := s.State.Site(); {
	case r.Role == site.Primary:
		return nil
	case r.Following.IsCanceled:
		return errors.New("the switch was canceled")
	}
	return errors.New(strings.TrimSuffix("the switch is not complete, so perhaps no site accepts writes; look at "+
		"`dolmen status`, and run the command again, or add --cancel to hand the role back: "+describe(err), ": "))
}

// switchover follows the rounds of a leader through a planned switch. The zero value is for a
// source that accepts writes.
type switchover struct {
	stoppedAt   int64 // the first revision seen of the stopped source, or 0
	finalRounds int
}

// roundResult is what a round has found.
type roundResult int

const (
	sourceRuns roundResult = iota
	catchingUp
	caughtUp
)

// hasStopped reports whether an earlier round has seen the source stopped.
func (sw *switchover) hasStopped() bool { return sw.stoppedAt != 0 }

// observe takes the result of a round. isFinal is true if the round has copied all leases and
// users, and own is the standby's revision before it. The last round must begin after the source
// has stopped, and after its last revision.
func (sw *switchover) observe(isStopped, isFinal bool, source, own int64) roundResult {
	if !isStopped {
		*sw = switchover{}
		return sourceRuns
	}
	if !sw.hasStopped() {
		sw.stoppedAt = source
	}
	if !isFinal || own < sw.stoppedAt {
		return catchingUp
	}

	sw.finalRounds++
	if own == source || sw.finalRounds >= maxFinalRounds {
		return caughtUp
	}
	return catchingUp
}
