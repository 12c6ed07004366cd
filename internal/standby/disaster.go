package standby

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/backup/reader"
	"github.com/dolmen-io/dolmen/internal/base/units"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// takeOverAlone takes over after a disaster.
func (s *Site) takeOverAlone(ctx context.Context, r *site.Record, o protocol.SiteOrder) (*protocol.SiteAnswer, error) {
	revision := s.revision()
	rewinds := o.DiscardsDrill && (r.BeforeDrill != nil || r.Role == site.Drill)
	switch {
	case rewinds && r.BeforeDrill == nil:
		return nil, refuse("this drill began without saving the data; to take back its writes, first run "+
			"`dolmen undo --prefix '' --to %d`, and then use --drill-writes=keep", r.DrillStart())
	case rewinds && r.BeforeDrill.Member != s.MemberID:
		redirect := s.plan("The data from before the drill is in %s.", r.BeforeDrill.Place)
		redirect.Member = r.BeforeDrill.Member
		return redirect, nil
	}

	if err := s.checkSourceIsGone(ctx, r); err != nil {
		return nil, err
	}
	successor, silent := s.findSuccessor(ctx, r)
	if successor != nil {
		return nil, refuse("%v has taken over already; to follow it, run `dolmen cluster follow %s`", successor,
			strings.Join(successor.Endpoints, ","))
	}
	if !o.IsConfirmed {
		return s.planLoss(r, rewinds, silent), nil
	}

	kept := ""
	switch {
	case rewinds:
		return s.rewindAndPromote(ctx, r)
	case r.Role == site.Drill:
		revision = anyRevision // its own clients may be writing
		kept = s.keepHistory(ctx, r)
	case r.BeforeDrill != nil:
		kept = s.keepHistory(ctx, r)
	}
	return s.promoteAlone(ctx, r, revision, kept)
}

// rewindAndPromote takes over with the data from before a drill. Like a restore, it keeps the
// revocations of certificates since then, and names the other credentials that come back.
func (s *Site) rewindAndPromote(ctx context.Context, r *site.Record) (*protocol.SiteAnswer, error) {
	drillUsers := s.State.Users()
	if err := s.rewindDrill(ctx, r); err != nil {
		return nil, err
	}
	withdrawn := reader.FindWithdrawn(s.State.Users(), []*auth.View{drillUsers})
	answer, err := s.promoteAlone(ctx, s.State.Site(), s.revision(), strings.TrimSpace(withdrawn.Describe()))
	if err != nil {
		return nil, err
	}

	// Only a primary accepts these requests. They must not depend on the operator's connection.
	ctx = context.WithoutCancel(ctx)
	for _, revocation := range withdrawn.Revocations {
		add := &pb.InternalRaftRequest{AuthRoleAdd: &pb.AuthRoleAddRequest{Name: revocation.Role()}}
		if err := s.Proposer.ChangeUsers(ctx, add); err != nil {
			answer.Say("Warning: the certificates for %q are valid again, so revoke them now: %v.", revocation.Name, err)
		}
	}
	return answer, nil
}

// chooseJump returns the revision at which a site goes on without its source. last is its own.
func chooseJump(r *site.Record, last int64) int64 {
	known := max(r.Following.Mark.Revision, r.OtherRevision)
	return last + reader.ChooseFileBump(last, known, time.Now())
}

// promoteAlone makes this site the primary, provided that it is at the revision. kept is a line for
// the answer, or empty.
func (s *Site) promoteAlone(
	ctx context.Context, r *site.Record, revision int64, kept string,
) (*protocol.SiteAnswer, error) {
	last := s.revision()
	first := chooseJump(r, last)
	err := s.update(ctx, tenure{number: r.Tenure}, revision, forcePromote(last, first))
	if errors.Is(err, site.ErrOutdated) {
		return nil, refuse("this site has just received changes, so the source may still run; run the command again")
	}
	if err != nil {
		return nil, err
	}

	answer := s.done("This site is now the primary. Its revisions have jumped from %d to %d, so watchers list again.",
		last, first)
	if kept != "" {
		answer.Say("%s", kept)
	}
	answer.Say("Point the clients to %s.", strings.Join(s.address().Endpoints, ","))
	if r.Other.IsEtcd {
		answer.Say("Keep clients away from the old etcd. If it returns, fence it with `dolmen cluster fence`.")
	} else {
		answer.Say("Keep clients away from the old site. It accepts writes until this site reaches and fences it.")
	}
	return answer, nil
}

// checkSourceIsGone refuses a take-over while the other site answers and accepts writes, or is
// about to.
func (s *Site) checkSourceIsGone(ctx context.Context, r *site.Record) error {
	l, p, err := s.connect(ctx, r.Other.Endpoints, func(ctx context.Context, l *link) (*position, error) {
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
	case err == nil && p.Record.Following.Stopped != "":
		return refuse("the source at %s is a standby that has stopped following, and keeps its data; if no site "+
			"accepts writes, run this command there", l.endpoint)
	case err == nil && r.Follows():
		return refuse("the source still works at %s; to switch without loss, leave out --accept-data-loss", l.endpoint)
	case err == nil:
		return refuse("the other site still works at %s; stop its members first", l.endpoint)
	case needsOperator(err):
		return refuse("the other site still answers; stop its members first, or let this site log in: %s",
			describe(err))
	}
	return nil
}

// planLoss says what a take-over without the source may lose. rewinds is true if it discards the
// writes of a drill. silent has the other standbys that do not answer.
func (s *Site) planLoss(r *site.Record, rewinds bool, silent []site.Address) *protocol.SiteAnswer {
	plan, page := s.plan("This site takes over without the help of %v.", r.Other), s.Page()
	if r.Other.IsEtcd {
		plan.Say(noWayBackNote)
	}
	silence := time.Duration(page.Other.SilentSeconds * float64(time.Second))
	heard := time.Now().Add(-silence).UTC().Format(time.RFC3339)

	switch {
	case r.Follows():
		plan.Caution("The source was last heard at %s, %s ago. Its changes after revision %d are lost: %d that are "+
			"known, and all since then.", heard, units.FormatAge(silence), s.revision(), page.Standby.Behind)
	case r.BeforeDrill != nil:
		describeDrillLoss(plan, r.BeforeDrill, rewinds)
	default:
		plan.Caution("This site has not followed it since %s or earlier. All its changes since then are lost, and "+
			"this site's own changes stay.", r.Since.Format(time.RFC3339))
		plan.HasDrill = r.Role == site.Drill // it began without saving the data
	}
	if page.Other.Error != "" {
		plan.Say("The last error was: %s.", page.Other.Error)
	}

	for _, sibling := range silent {
		plan.Caution("Warning: the other standby, %v, does not answer. Make sure that it has not taken over.", sibling)
	}
	if r.Following.IsSourceFenced {
		plan.Caution("Warning: another site has fenced the source, and has probably taken over.")
	}

	longest := ""
	if ttl := s.longestTTL(); ttl > 0 {
		longest = fmt.Sprintf(" The longest TTL that is known here is %d s.", ttl)
	}
	plan.Say("A lock that was granted in the lost time is unknown here. Its holder may act for the TTL of its lease "+
		"after the old site has stopped, and for as long as that site still runs.%s", longest)

	if r.Following.IsRootOnly {
		plan.Say("Warning: the last changes of users and roles are lost too. Repeat them here.")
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
