package backend

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/server/host"
	"github.com/dolmen-io/dolmen/internal/tools/console"
)

// readStatus asks the members for their status, and returns the table and the problems of "dolmen
// status", adapted to the console and its user. flags are as in remote.Survey.Report.
func readStatus(
	ctx context.Context, members *remote.Client, known *knownMembers, flags string, o remote.SurveyOptions,
) *console.Status {
	o.Timeout, o.ComparesRevisions, o.Known = remote.QuickTimeout, true, known.list()
	r := members.Survey(ctx, o).Report(flags)
	known.remember(r.Cluster)
	if members.Access.Browser != nil {
		r.AdaptToMember(isUntrusted)
	}
	r.AdaptToTenant()

	summary := r.Summarize()
	return &console.Status{
		Cluster: r.Cluster, Rows: diagnosis.Tabulate(r.Cluster.Members), Unchecked: r.Unchecked,
		IsTenant: r.IsTenant, Prefixes: r.Prefixes, Command: members.Access.CommandLine("status", flags),
		Problems: convertProblems(r.Problems), Findings: convertProblems(summary.Problems),
		Tolerance: summary.Tolerance, Unlisted: summary.Unlisted, Troubled: summary.Troubled,
	}
}

// lastingHarm has the notes that pages show as warnings. "dolmen status" does not fail for them,
// because they are over. But the disk may still be bad, and the states stay lost.
var lastingHarm = []string{"repaired", "recent-gap"}

func convertProblems(reported []diagnosis.Reported) (all []console.Problem) {
	for _, p := range reported {
		if slices.Contains(lastingHarm, p.Problem) {
			p.Severity = diagnosis.Warning
		}
		all = append(all, console.Problem{
			Key: p.Problem, Severity: p.Severity, Member: p.Member,
			Sentence: p.Headline(), Advice: p.Advice, Command: p.Command,
			IfLostAdvice: p.IfLostAdvice, IfLost: p.IfLost,
		})
	}
	return all
}

// isUntrusted reports whether the console of a member has reached m, but has no trusted connection
// to it.
func isUntrusted(m *diagnosis.Member) bool {
	return m.Error == host.ErrUnverified.Error() || m.Error == host.ErrRefused.Error()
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
