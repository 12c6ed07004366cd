package standby

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/api/etcdapi"
	"github.com/dolmen-io/dolmen/internal/backup/reader"
	"github.com/dolmen-io/dolmen/internal/mirror/feed"
	"github.com/dolmen-io/dolmen/internal/state/site"
	"github.com/dolmen-io/dolmen/internal/units"
)

// switchTimeout is how long the command waits for a planned switch, which goes on without it.
const switchTimeout = time.Minute

// OrderTimeout is longer than a member works on an Order.
const OrderTimeout = 2 * switchTimeout

// etcdFenceNote describes the only fence that etcd has.
const etcdFenceNote = "etcd can only be fenced with the alarm NOSPACE. It then refuses puts and new leases, and its " +
	"/health fails. It still accepts deletions and renewals and serves watches, so move its clients at once. " +
	"`etcdctl alarm disarm` opens it again."

// takeOver makes this site accept writes.
func (s *Site) takeOver(ctx context.Context, o Order) (*Answer, error) {
	r := s.State.Site()
	switch {
	case !r.Exists():
		return nil, refuse("this cluster is no standby; run the command at the site that is to take over")
	case r.Role == site.Primary:
		return s.done("This site is the primary already."), nil
	case o.IsDrill:
		return s.beginDrill(ctx, r, o)
	case o.AcceptsLoss:
		return s.takeOverAlone(ctx, r, o)
	case r.Following.NeedsCopy && r.Following.Stopped == "":
		return nil, refuse("this standby is still fetching a copy of %v; `dolmen status` shows the progress", r.Other)
	case !r.Follows():
		return nil, refuse("this site does not follow %v; first run `dolmen cluster follow`, "+
			"or add --accept-data-loss if that site is lost", r.Other)
	}
	return s.switchOver(ctx, r, o)
}

// addRisks adds the reasons for which clients would fail here.
func (s *Site) addRisks(plan *Answer) {
	if standby := s.Page().Standby; standby != nil {
		for _, risk := range standby.Risks {
			plan.caution("Warning: %s.", risk)
		}
	}
	for _, a := range s.State.Alarms().Alarms {
		plan.caution("Warning: this site has the alarm %v, which refuses writes.", a.Type)
	}
}

// switchOver stops the writes of the source, and waits until the leader has completed the switch.
func (s *Site) switchOver(ctx context.Context, r *site.Record, o Order) (*Answer, error) {
	l, p, err := s.connect(ctx, r.Other.Endpoints, func(ctx context.Context, l *link) (*position, error) {
		return s.askSource(ctx, l, etcdapi.SitePosition, question{WantsDetails: true})
	})
	defer l.close()
	switch {
	case s.State.Site().Role == site.Primary: // an earlier command has had its effect just now
		return s.done("This site is the primary already."), nil
	case err != nil:
		return nil, refuse("a switch without loss needs the source: %s; if it is lost, add --accept-data-loss",
			describe(err))
	case hasYielded(r, &p.Record):
		return nil, refuse("a switch to %v is under way; `dolmen cluster take-over` there finishes it", r.Other)
	}

	if !o.IsConfirmed {
		return s.planSwitch(ctx, l, r, p)
	}
	if !hasYielded(&p.Record, r) && !p.HasEtcdFence {
		if err := s.stopSource(ctx, l, p); err != nil {
			return nil, err
		}
	}

	ctx, cancel := context.WithTimeout(ctx, switchTimeout)
	defer cancel()
	err = s.update(ctx, tenure{number: r.Tenure}, anyRevision, func(r *site.Record) { r.Following.IsSwitching = true })
	if err == nil {
		err = s.Reader.AwaitState(ctx, func() bool { return !s.State.Site().Following.IsSwitching })
	}
	if s.State.Site().Role != site.Primary {
		return nil, errors.New(strings.TrimSuffix("the switch is not complete, so perhaps no site accepts writes; "+
			"look at `dolmen status`, and run the command again: "+describe(err), ": "))
	}

	answer := s.done("This site is now the primary, and has all changes up to the switch.")
	answer.say("Point the clients to %s.", strings.Join(s.address().Endpoints, ","))
	if !p.isEtcd {
		answer.say("Cluster %x is its standby; check that with `dolmen status`. The same command there switches back.", p.Cluster)
	}
	return answer, nil
}

func (s *Site) planSwitch(ctx context.Context, l *link, r *site.Record, p *position) (*Answer, error) {
	plan := s.plan("This site takes over from %v. Neither accepts writes in between.", r.Other)
	s.recordContact(ctx, p, time.Now(), nil) // for the current settings
	s.addRisks(plan)

	switch {
	case hasYielded(&p.Record, r):
	case p.HasEtcdFence:
		plan.caution("The source is fenced already. Make sure that no other copy has taken over from it.")
		plan.IsDangerous = !r.Following.IsSwitching
	case p.isEtcd:
		plan.caution(etcdFenceNote)
	default:
		ctx, cancel := context.WithTimeout(ctx, 2*requestTimeout)
		defer cancel()
		var obstacle string
		c := claim{From: s.address(), To: p.Cluster, Epoch: p.Record.Epoch + 1, IsTrial: true}
		if err := Call(ctx, l, etcdapi.SiteYield, c, &obstacle); err != nil {
			return nil, refuse("the source cannot hand over its role: %s", describe(err))
		}
		if obstacle != "" {
			plan.caution("Warning: the source will not be able to follow this site, which then has no standby: %s.", obstacle)
			plan.IsDangerous = true
		}
	}
	if r.Following.IsRootOnly && p.isEtcd {
		plan.caution("Warning: the users of etcd have changed, so the switch waits for a snapshot of it.")
	}
	return plan, nil
}

// stopSource makes the source refuse writes, once this standby is close enough for a short switch.
func (s *Site) stopSource(ctx context.Context, l *link, p *position) error {
	waiting, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	if s.awaitRevision(waiting, p.Revision) != nil {
		return refuse("this standby is %d revisions behind; run the command again when it has caught up",
			p.Revision-s.revision())
	}

	ctx, cancel = context.WithTimeout(ctx, 2*requestTimeout)
	defer cancel()
	var err error
	if p.isEtcd {
		err = feed.SetFence(ctx, l, pb.AlarmRequest_ACTIVATE)
	} else {
		c := claim{From: s.address(), To: p.Cluster, Epoch: p.Record.Epoch + 1}
		err = Call(ctx, l, etcdapi.SiteYield, c, new(string))
	}
	if err != nil {
		return fmt.Errorf("the source may have stopped its writes; run the command again: %s", describe(err))
	}
	return nil
}

// takeOverAlone takes over after a disaster.
func (s *Site) takeOverAlone(ctx context.Context, r *site.Record, o Order) (*Answer, error) {
	revision := s.revision()
	if err := s.checkSourceIsGone(ctx, r); err != nil {
		return nil, err
	}
	if !o.IsConfirmed {
		return s.planLoss(r), nil
	}

	if r.Role == site.Drill { // its own clients may be writing
		revision = anyRevision
	}
	last := s.revision()
	first := last + reader.ChooseFileBump(last, max(r.Following.Mark.Revision, r.OtherRevision), false, time.Now())
	err := s.update(ctx, tenure{number: r.Tenure}, revision, func(r *site.Record) {
		if r.Follows() {
			r.Fork = last
		}
		setRole(r, site.Primary)
		r.Epoch, r.JumpedTo = r.Epoch+1, first
	})
	if errors.Is(err, site.ErrOutdated) {
		return nil, refuse("this site has just received changes, so the source may still run; run the command again")
	}
	if err != nil {
		return nil, err
	}

	answer := s.done("This site is now the primary. Its revisions have jumped from %d to %d, so watchers list again.",
		last, first)
	answer.say("Point the clients to %s.", strings.Join(s.address().Endpoints, ","))
	if r.Other.IsEtcd {
		answer.say("Keep clients away from the old etcd. If it returns, fence it with `dolmen cluster fence`.")
	} else {
		answer.say("Keep clients away from the old site. It accepts writes until this site reaches and fences it.")
	}
	return answer, nil
}

// checkSourceIsGone refuses a take-over while the other site answers and accepts writes, or is about to.
func (s *Site) checkSourceIsGone(ctx context.Context, r *site.Record) error {
	l, _, err := s.connect(ctx, r.Other.Endpoints, func(ctx context.Context, l *link) (*position, error) {
		p, err := s.askDetails(ctx, l)
		if err != nil || p.role() == site.Primary {
			return p, err
		}
		isSwitching := hasYielded(r, &p.Record) && p.Record.Follows()
		if !defersToThirdSite(&p.Record, r.ID) && !isSwitching {
			return nil, errors.New("it accepts no writes")
		}
		return p, nil
	})
	defer l.close()

	switch {
	case err == nil && r.Follows():
		return refuse("the source still works at %s; to switch without loss, leave out --accept-data-loss", l.endpoint)
	case err == nil:
		return refuse("the other site still works at %s; stop its members first", l.endpoint)
	case needsOperator(err):
		return refuse("the other site still answers; stop its members first, or let this site log in: %s", describe(err))
	}
	return nil
}

// planLoss says what a take-over without the source may lose.
func (s *Site) planLoss(r *site.Record) *Answer {
	plan, page := s.plan("This site takes over without the help of %v.", r.Other), s.Page()
	silence := time.Duration(page.Other.SilentSeconds * float64(time.Second))
	heard := time.Now().Add(-silence).UTC().Format(time.RFC3339)

	if r.Follows() {
		plan.caution("The source was last heard at %s, %s ago. Its changes after revision %d are lost: %d that are "+
			"known, and all since then.", heard, units.FormatAge(silence), s.revision(), page.Standby.Behind)
	} else {
		plan.caution("This site has not followed it since %s or earlier. All its changes since then are lost, and this "+
			"site's own changes stay.", r.Since.Format(time.RFC3339))
	}

	if page.Other.Error != "" {
		plan.say("The last error was: %s.", page.Other.Error)
	}

	longest := ""
	if ttl := s.longestTTL(); ttl > 0 {
		longest = fmt.Sprintf(" The longest TTL that is known here is %d s.", ttl)
	}
	plan.say("A lock that was granted in the lost time is unknown here. Its holder may act for the TTL of its lease "+
		"after the old site has stopped, and for as long as that site still runs.%s", longest)

	if r.Following.IsRootOnly {
		plan.say("Warning: the last changes of users and roles are lost too. Repeat them here.")
	}
	s.addRisks(plan)
	return plan
}

func (s *Site) longestTTL() (ttl int64) {
	for _, l := range s.State.Leases().List() {
		ttl = max(ttl, l.TTL)
	}
	return ttl
}

// beginDrill makes a standby writable, and sends nothing to its source.
func (s *Site) beginDrill(ctx context.Context, r *site.Record, o Order) (*Answer, error) {
	switch {
	case r.Role == site.Drill:
		return s.done("This site is in a drill already."), nil
	case r.Role != site.Standby || r.Following.NeedsCopy:
		return nil, refuse("only a standby with a whole copy can begin a drill")
	case r.Following.IsSwitching:
		return nil, refuse("a switch is under way; `dolmen cluster take-over` finishes it")
	case !o.IsConfirmed:
		plan := s.plan("This site stops following %v, and accepts writes of its own.", r.Other)
		plan.caution("The source goes on unchanged, but has no standby meanwhile. Keep its clients away from this site.")
		return plan, nil
	}

	// A revision may still arrive, so Fork is a lower bound.
	fork := s.revision()
	if err := s.update(ctx, tenure{number: r.Tenure}, anyRevision, func(r *site.Record) {
		if r.Follows() {
			r.Fork = fork
		}
		setRole(r, site.Drill)
	}); err != nil {
		return nil, err
	}
	return s.done("This site is now in a drill. `dolmen cluster follow` ends it, and drops its writes."), nil
}
