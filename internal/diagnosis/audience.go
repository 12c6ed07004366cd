package diagnosis

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"go.etcd.io/etcd/client/pkg/v3/types"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/base/units"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

// AdaptToMember adapts a report to the console of a member, which has no flags for endpoints and
// certificates. A member that it cannot ask has no problem for that reason, as long as the cluster
// is connected to it, or no answering member would be. A note names such members. isUntrusted
// reports whether the console has reached a member, but has no trusted connection to it.
func (r *Report) AdaptToMember(isUntrusted func(*Member) bool) {
	var names []string
	byReason := map[string][]*Member{}
	for _, m := range r.Cluster.Members {
		switch {
		case isUntrusted(m) && (m.connected || m.isUnobserved):
			byReason[m.Error] = append(byReason[m.Error], m)
		case m.Error == "" && m.Unread != "" && m.Unread != NoResponse:
			const reason = "the client URL serves no HTTP pages"
			byReason[reason] = append(byReason[reason], m)
		default:
			continue
		}
		r.Unchecked, names = append(r.Unchecked, m), append(names, cmp.Or(m.Name, m.ID))
		m.Role = cmp.Or(m.Role, findRole(r.Cluster, m))
	}

	r.Problems = slices.DeleteFunc(r.Problems, func(p Reported) bool {
		return p.problem != nil && p.problem.mayBeCallers && slices.Contains(names, p.Member)
	})
	for i, p := range r.Problems {
		r.Problems[i].Advice = cmp.Or(p.adviceAtMember, p.Advice)
	}

	for _, reason := range slices.Sorted(maps.Keys(byReason)) {
		r.Problems = append(r.Problems, Reported{
			Problem: "not-checked", Severity: Note,
			Sentence: "this console does not check " + display.ReplaceUnprintable(NameMembers(byReason[reason])) +
				": " + reason,
			Advice: "A member that stops is still reported. To check its disk, lag and certificates too, " +
				"open its own console, or run dolmen console",
		})
	}
}

// findRole returns the role of a voter as another member knows it, "" if none knows a leader.
func findRole(c *Cluster, m *Member) Role {
	for _, other := range c.Members {
		if other.IsForeign || other.page().Leader == "" || m.Listed == nil {
			continue
		}
		if other.Page.Leader == types.ID(m.Listed.GetID()).String() {
			return LeaderRole
		}
		return FollowerRole
	}
	return ""
}

// AdaptToTenant limits a report to what concerns the user, if that is no administrator. Such a user
// learns what is wrong with the cluster and with its own prefixes. It gets no findings about other
// prefixes, no notes, and no commands that it may not run.
func (r *Report) AdaptToTenant() {
	hasOwn := func(m *Member) bool { return !m.IsForeign && m.page().OwnPrefixes != nil }
	teller := ChooseContact(slices.DeleteFunc(slices.Clone(r.Cluster.Members),
		func(m *Member) bool { return !hasOwn(m) }))
	if teller == nil || r.Prefixes != nil {
		return
	}
	r.IsTenant, r.Prefixes = true, teller.Page.OwnPrefixes

	r.Problems = slices.DeleteFunc(r.Problems, func(p Reported) bool {
		return p.Severity == Note || p.problem != nil && p.problem.isPrivate
	})
	for i := range r.Problems {
		r.Problems[i].Advice, r.Problems[i].Command = "Tell an administrator of the cluster", ""
		r.Problems[i].IfLostAdvice, r.Problems[i].IfLost = "", ""
	}
	for _, u := range r.Prefixes.Prefixes {
		if u.Full || u.Share() >= protocol.PrefixWarningShare {
			r.Problems = append(r.Problems, describeOwnPrefix(u))
		}
	}
}

// describeOwnPrefix returns the problem of a tenant's prefix that is near its limit.
func describeOwnPrefix(u protocol.PrefixUsage) Reported {
	p := Reported{
		Problem: "prefix-fills", Severity: Warning,
		Sentence: fmt.Sprintf("your prefix %s has used %d%% of its limit", u.Prefix, int(100*u.Share())),
		Advice:   "Delete keys that you do not need, or ask an administrator for a higher limit",
	}
	if u.Full {
		p.Problem, p.Sentence = "prefix-full", "your prefix "+u.Prefix+" is at its limit, so new keys there are refused"
	}
	if u.Limit.Bytes > 0 {
		p.Advice += ". Old and deleted values count until the cluster is compacted, and now take " +
			units.FormatBytes(u.OldBytes)
	}
	return p
}
