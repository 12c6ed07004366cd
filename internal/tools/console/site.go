package console

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// siteCard has the role of the site, and what it knows about the other one.
type siteCard struct {
	Level, Role string
	Details     []string
}

// describeSite returns nil if the cluster has no second site.
func (l language) describeSite(p *protocol.SitePage, problems []Problem) *siteCard {
	if p == nil {
		return nil
	}

	card := &siteCard{Level: levelGood, Role: map[site.Role]string{
		site.Primary: l.say("Primary"), site.Standby: l.say("Standby"),
		site.Fenced: l.say("Fenced"), site.Drill: l.say("In a drill"),
	}[p.Role]}
	for _, problem := range problems {
		switch {
		case !diagnosis.IsSiteProblem(problem.Key):
		case problem.Severity == diagnosis.Critical:
			card.Level = levelCritical
		case card.Level == levelGood:
			card.Level = levelWarning
		}
	}

	add := func(details ...string) { card.Details = append(card.Details, details...) }
	contact := func(seconds float64) string { return l.say("Last contact: %s ago", l.formatSeconds(seconds)) }
	switch other := p.Other; {
	case other == nil:
	case p.Standby != nil:
		add(l.say("Source: %s", cmp.Or(other.Cluster, strings.Join(other.Endpoints, ", "))),
			l.describeProgress(p.Standby))
		if other.Cluster != "" { // otherwise it may never have answered
			add(contact(other.SilentSeconds))
		}
	case p.Role != site.Primary:
		add(l.say("Other site: %s", other.Cluster))
	case p.OldSite() != nil:
		add(l.say("Old site: %s", other.Cluster), contact(other.SilentSeconds))
	}
	for _, s := range p.Standbys {
		add(l.say("Standby: %s", s.Cluster), l.describeProgress(&s.StandbyState), contact(s.SilentSeconds))
	}
	return card
}

func (l language) describeProgress(s *protocol.StandbyState) string {
	switch {
	case s.Stopped != "":
		return l.say("Has stopped following")
	case s.NeedsCopy:
		return l.say("Waits for a copy")
	}
	return l.say("Lag: %s (revisions: %d)", l.formatSeconds(s.LagSeconds), s.Behind)
}

// formatSeconds is formatAge with milliseconds as the smallest unit.
func (l language) formatSeconds(seconds float64) string {
	if seconds < 2 {
		return l.say("%d ms", int(1000*seconds))
	}
	return l.formatAge(time.Duration(seconds) * time.Second)
}

// readPageOfSite is readPage for a site with a role. At a site that accepts no writes, pages say so
// and offer none.
func (r *reader) readPageOfSite(ctx context.Context, name string) (page, error) {
	if !needsConnection(name) { // the page is not about keys
		return r.readPage(ctx, name)
	}

	notice := map[site.Role]string{
		site.Standby: r.say("This site is a read-only standby. Change keys at its source."),
		site.Fenced:  r.say("This site is fenced and read-only. Change keys at the site that has taken over."),
		site.Drill:   r.say("This site is in a drill. Its changes do not reach its source."),
	}[r.role]
	if !(&site.Record{Role: r.role}).IsWritable() {
		if changesKeys(http.MethodGet, name) {
			return page{}, requestError{http.StatusConflict, errors.New(notice)}
		}
		r.isReadOnly = true
	}

	p, err := r.readPage(ctx, name)
	p.SiteNotice = notice
	return p, err
}

// findSiteRefusal returns the sentence with which a standby or a fenced site has refused a request,
// or "" for any other error.
func findSiteRefusal(err error) string {
	var remote interface{ GRPCStatus() *status.Status }
	if !errors.As(err, &remote) || remote.GRPCStatus().Code() != codes.FailedPrecondition {
		return ""
	}
	if sentence, isOwn := strings.CutPrefix(remote.GRPCStatus().Message(), site.RoleError("").Error()); isOwn {
		return sentence
	}
	return ""
}
