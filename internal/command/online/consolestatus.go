package online

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"

	"github.com/dolmen-io/dolmen/internal/console"
	"github.com/dolmen-io/dolmen/internal/console/host"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/telemetry"
	"github.com/dolmen-io/dolmen/internal/units"
)

// surveyForConsole asks the members for their status, and returns the table and the problems of
// "dolmen status", adapted to the console and its user. With withSamples, it also requests the
// samples for the console's charts.
func (c *statusCall) surveyForConsole(ctx context.Context, withSamples bool) *console.Status {
	if withSamples {
		c.query = "?" + diagnosis.SamplesParameter
	}
	cluster := c.survey(ctx)

	found := &console.Status{
		Cluster: cluster, Prefixes: cluster.Prefixes(), Command: c.access.commandLine("status", c.flags),
	}
	for _, p := range c.report(cluster) {
		found.Problems = append(found.Problems, console.Problem{
			Key: p.Problem, Severity: p.Severity, Member: p.Member,
			Sentence: p.begin(), Advice: p.Advice, Command: p.Command,
		})
	}
	if c.access.browser != nil {
		adaptToMember(found)
	}
	adaptToTenant(found)
	found.Rows = tabulate(cluster.Members)
	return found
}

// isUntrusted reports whether the console of a member has reached m, but has no trusted connection
// to it.
func isUntrusted(m *diagnosis.Member) bool {
	return m.Error == host.ErrUnverified.Error() || m.Error == host.ErrRefused.Error()
}

// adaptToMember adapts a status to the console of a member, which has no flags for endpoints and
// certificates. A member that it cannot ask has no problem for that reason, as long as the cluster
// is connected to it. A note names such members.
func adaptToMember(s *console.Status) {
	var names []string
	byReason := map[string][]*diagnosis.Member{}
	for _, m := range s.Cluster.Members {
		switch {
		case isUntrusted(m) && m.IsConnected():
			byReason[m.Error] = append(byReason[m.Error], m)
		case m.Error == "" && m.Unread != "" && m.Unread != noResponse:
			const reason = "the client URL serves no HTTP pages"
			byReason[reason] = append(byReason[reason], m)
		default:
			continue
		}
		s.Unchecked, names = append(s.Unchecked, m), append(names, cmp.Or(m.Name, m.ID))
		m.Role = cmp.Or(m.Role, findRole(s.Cluster, m))
	}

	s.Problems = slices.DeleteFunc(s.Problems, func(p console.Problem) bool {
		return (p.Key == "unreachable" || p.Key == diagnosis.NoMetrics) && slices.Contains(names, p.Member)
	})
	for i, p := range s.Problems {
		s.Problems[i].Advice = cmp.Or(adviceAtMember[p.Key], p.Advice)
	}

	for _, reason := range slices.Sorted(maps.Keys(byReason)) {
		s.Problems = append(s.Problems, console.Problem{
			Key: "not-checked", Severity: diagnosis.Note,
			Sentence: "This console does not check " + telemetry.ReplaceUnprintable(nameMembers(byReason[reason])) +
				": " + reason,
			Advice: "A member that stops is still reported. To check its disk, lag and certificates too, " +
				"open its own console, or run dolmen console",
		})
	}
}

// adviceAtMember replaces the advice that names flags of "dolmen status", by the keys of problems.
var adviceAtMember = map[string]string{
	"other-cluster": "If the machine should be in this cluster, stop its member, move its data directory away " +
		"and keep it, and start the member as a new one",
	"unreachable": "Check the firewall between the members. If clients cannot reach it either, correct its " +
		"--listen-client-urls or --advertise-client-urls",
	"unchecked":         "Sign in",
	"no-list":           "Sign in",
	"settings-hidden":   "Sign in as an administrator",
	diagnosis.NoMetrics: "The member may be slow. Open its own console",
}

// findRole returns the role of a voter as another member knows it, "" if none knows a leader.
func findRole(c *diagnosis.Cluster, m *diagnosis.Member) string {
	for _, other := range c.Members {
		if other.IsForeign || other.Page == nil || other.Page.Leader == "" || m.Listed == nil {
			continue
		}
		if other.Page.Leader == types.ID(m.Listed.GetID()).String() {
			return "leader"
		}
		return "follower"
	}
	return ""
}

// adaptToTenant limits a status to what concerns the user, if that is no administrator. Such a user
// learns what is wrong with the cluster and with its own prefixes. It gets no findings about other
// prefixes, no notes, and no commands that it may not run.
func adaptToTenant(s *console.Status) {
	hasOwn := func(m *diagnosis.Member) bool { return !m.IsForeign && m.Page != nil && m.Page.OwnPrefixes != nil }
	teller := diagnosis.ChooseContact(slices.DeleteFunc(slices.Clone(s.Cluster.Members),
		func(m *diagnosis.Member) bool { return !hasOwn(m) }))
	if teller == nil || s.Prefixes != nil {
		return
	}
	s.IsTenant, s.Prefixes = true, teller.Page.OwnPrefixes

	s.Problems = slices.DeleteFunc(s.Problems, func(p console.Problem) bool {
		return p.Severity == diagnosis.Note || strings.HasPrefix(p.Key, "prefix-")
	})
	for i := range s.Problems {
		s.Problems[i].Advice, s.Problems[i].Command = "Tell an administrator of the cluster", ""
	}
	for _, u := range s.Prefixes.Prefixes {
		if u.Full || u.Share() >= diagnosis.PrefixWarningShare {
			s.Problems = append(s.Problems, describeOwnPrefix(u))
		}
	}
}

// describeOwnPrefix returns the problem of a tenant's prefix that is near its limit.
func describeOwnPrefix(u diagnosis.PrefixUsage) console.Problem {
	p := console.Problem{
		Key: "prefix-fills", Severity: diagnosis.Warning,
		Sentence: fmt.Sprintf("Your prefix %s has used %d%% of its limit", u.Prefix, int(100*u.Share())),
		Advice:   "Delete keys that you do not need, or ask an administrator for a higher limit",
	}
	if u.Full {
		p.Key, p.Sentence = "prefix-full", "Your prefix "+u.Prefix+" is at its limit, so new keys there are refused"
	}
	if u.Limit.Bytes > 0 {
		p.Advice += ". Old and deleted values count until the cluster is compacted, and now take " +
			units.FormatBytes(u.OldBytes)
	}
	return p
}

// untrustedPeriod is how long a session does not ask a member again with which it has no trusted
// connection. That member logs a warning for each attempt, and the overview renews itself every few
// seconds.
const untrustedPeriod = 5 * time.Minute

// untrustedMembers has the client URLs of such members. The zero value has none, and is safe for
// concurrent use.
type untrustedMembers struct {
	mu      sync.Mutex
	since   time.Time
	reasons map[string]string // by URL
}

// list returns the URLs that need not be asked at the time now, each with its error.
func (u *untrustedMembers) list(now time.Time) map[string]string {
	u.mu.Lock()
	defer u.mu.Unlock()
	if now.Sub(u.since) > untrustedPeriod {
		u.since, u.reasons = now, nil
	}
	return maps.Clone(u.reasons)
}

// remember records the result of a survey. A member that has lost its connection to the cluster is
// asked again, so that the page has the real cause.
func (u *untrustedMembers) remember(c *diagnosis.Cluster) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.reasons = map[string]string{}
	for _, m := range c.Members {
		if isUntrusted(m) && m.IsConnected() {
			u.reasons[m.Address] = m.Error
		}
	}
}
