package diagnosis

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/internal/base/display"
)

const (
	// fewLearners is the most learners that a Summary describes one by one. With five voters, both
	// tables then fit on a screen. In this file, read replicas count as learners.
	fewLearners = 5
	// maxNamed is the most members that a Summary names in one sentence.
	maxNamed = 10
)

// Summary is a Report as people read it. It has the same content, unless the cluster has more than
// fewLearners learners. Its length then hardly depends on their number. A member that is known to
// vote is never left out.
type Summary struct {
	// Listed has the members that get a row, and Unlisted the others.
	Listed, Unlisted []*Member
	// Troubled is how many of Unlisted lag, or have a problem other than a note.
	Troubled int

	Tolerance *Tolerance
	// Problems has a problem of many learners only for the first. Its sentence names others.
	Problems []Reported
}

// Summarize returns the report for people. Scripts and exit statuses must use the report itself.
func (r *Report) Summarize() *Summary {
	c := r.Cluster
	omissible := slices.DeleteFunc(c.own(), func(m *Member) bool { return !c.mayOmit(m) })
	if len(omissible) <= fewLearners {
		return &Summary{Listed: c.Members, Tolerance: r.Tolerance, Problems: r.Problems}
	}
	s := &Summary{Tolerance: r.Tolerance.shorten(omissible), Problems: c.mergeProblems(r.Problems)}

	// A learner gets a row if the summary has a problem of its own for it.
	isTroubled, isListed := findTroubled(r.Problems), findTroubled(s.Problems)

	// Without a quorum, a read replica serves no reads, but has no problem of its own.
	for _, m := range omissible {
		isTroubled[m] = isTroubled[m] || m.IsReplica() && m.ReadError != ""
	}

	// Lag alone is no problem, so only the table shows it.
	lagging := slices.DeleteFunc(omissible, func(m *Member) bool {
		return isTroubled[m] || !m.Lag.IsKnown() || m.keepsUp()
	})
	for i, m := range lagging {
		isTroubled[m], isListed[m] = true, i < fewLearners
	}

	for _, m := range c.Members {
		if !c.mayOmit(m) || isListed[m] {
			s.Listed = append(s.Listed, m)
			continue
		}
		s.Unlisted = append(s.Unlisted, m)
		if isTroubled[m] {
			s.Troubled++
		}
	}
	return s
}

// mayOmit reports whether a summary may leave out m, which may be nil. That is true of learners. If
// the list of a large cluster is hidden, it is also true of members whose role is unknown.
func (c *Cluster) mayOmit(m *Member) bool {
	if m == nil || m.IsForeign {
		return false
	}
	return m.LacksVote() || m.Role == "" && m.Listed != nil && c.isListHidden && len(c.Members) > maxNamed
}

// findTroubled returns the members that have one of some problems, other than a note.
func findTroubled(problems []Reported) map[*Member]bool {
	isTroubled := map[*Member]bool{}
	for _, p := range problems {
		if p.Severity != Note {
			isTroubled[p.subject] = true
		}
	}
	return isTroubled
}

// mergeProblems keeps only the first report of a problem that more than fewLearners learners have.
// It also shortens the reasons that have a part for each member.
func (c *Cluster) mergeProblems(all []Reported) (merged []Reported) {
	type kind struct{ problem, severity, noun string } // the advice for read replicas differs
	kindOf := func(p Reported) kind { return kind{p.Problem, p.Severity, cmp.Or(p.subject, &Member{}).noun()} }
	sharersOf := map[kind][]*Member{}
	for _, p := range all {
		if k := kindOf(p); c.mayOmit(p.subject) {
			sharersOf[k] = append(sharersOf[k], p.subject)
		}
	}

	for _, p := range all {
		switch sharers := sharersOf[kindOf(p)]; {
		case p.subject == nil && p.reason != "":
			p.Sentence = withReason(p.claim, strings.Join(shortenList(strings.Split(p.reason, "; ")), "; "))
		case !c.mayOmit(p.subject), len(sharers) <= fewLearners:
		case p.subject == sharers[0]:
			others := sharers[1:]
			p.Sentence = fmt.Sprintf("%s. The same is true of %d more %ss: %s", withReason(p.claim, p.reason),
				len(others), p.subject.noun(), nameFirst(others))
		default:
			continue
		}
		merged = append(merged, p)
	}
	return merged
}

// shortenList replaces the end of a long list by the number of its parts.
func shortenList(parts []string) []string {
	if len(parts) <= maxNamed {
		return parts
	}
	return append(slices.Clone(parts[:fewLearners]), fmt.Sprintf("and %d more", len(parts)-fewLearners))
}

// nameFirst returns the names of up to maxNamed members, for a sentence.
func nameFirst(members []*Member) string {
	var names []string
	for _, m := range members[:min(len(members), maxNamed)] {
		names = append(names, display.ReplaceUnprintable(m.Label()))
	}
	if len(members) > maxNamed {
		return strings.Join(names, ", ") + " and others"
	}
	return strings.Join(names, ", ")
}

// shorten returns a copy of t with few limits. If many learners among some members may stop, the
// copy counts them and does not name them.
func (t *Tolerance) shorten(members []*Member) *Tolerance {
	roleOf := map[string]Role{}
	for _, m := range members {
		roleOf[m.Label()] = m.Role
	}

	short := *t
	short.Limits = shortenList(t.Limits)
	counts := map[Role]*int{LearnerRole: &short.StoppableLearners, ReplicaRole: &short.StoppableReplicas}
	for role, count := range counts {
		others := slices.DeleteFunc(slices.Clone(short.MayStop), func(name string) bool { return roleOf[name] == role })
		if n := len(short.MayStop) - len(others); n > fewLearners {
			short.MayStop, *count = others, n
		}
	}
	return &short
}

// DescribeUnlisted returns a sentence about the members without a row, or "" if there are none.
func (s *Summary) DescribeUnlisted() string {
	if len(s.Unlisted) == 0 {
		return ""
	}
	unlisted := "Members"
	if AreReplicas(s.Unlisted) {
		unlisted = "Read replicas"
	}
	return fmt.Sprintf("%s without a row: %d healthy, %d with a problem or lag. --json lists all.",
		unlisted, len(s.Unlisted)-s.Troubled, s.Troubled)
}
