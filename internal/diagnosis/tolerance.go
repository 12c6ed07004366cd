package diagnosis

import (
	"slices"
	"strconv"
	"strings"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// Tolerance says whether a cluster survives the next failure. A member or a link whose state is
// unknown counts as failed.
type Tolerance struct {
	// Failures is how many voters may fail, whichever they are, while writes go on.
	Failures int `json:"failures"`
	// Possible is the value of Failures for a healthy cluster of as many Voters.
	Possible int `json:"possible"`
	Voters   int `json:"voters"`
	// IsCertain is false if Failures or MayStop may be too small, because something is unknown.
	IsCertain bool `json:"certain"`
	// IfLinked is the value of Failures if the unknown links work, as between followers of etcd.
	IfLinked int `json:"-"`
	// MayStop has the names of the running members of which any one may be stopped now.
	MayStop []string `json:"may_stop"`
	// StoppableLearners and StoppableReplicas count the learners and the read replicas that may be
	// stopped, and that MayStop leaves out. They are 0, except in a Summary.
	StoppableLearners int `json:"-"`
	StoppableReplicas int `json:"-"`
	// Limits describes the voters and links that do not count.
	Limits []string `json:"limits"`
}

// String returns the tolerance as one line.
func (t *Tolerance) String() string {
	if t.Voters == 0 {
		return "Failure tolerance: unknown, because no member has listed the voters."
	}

	text := "Failure tolerance: "
	switch {
	case t.IsCertain || t.Failures == t.Possible:
		text += strconv.Itoa(t.Failures)
	case t.IfLinked > t.Failures:
		text += strconv.Itoa(t.IfLinked) + " if the followers reach each other"
	case t.Failures > 0:
		text += "at least " + strconv.Itoa(t.Failures)
	default:
		text += "unknown"
	}
	if len(t.Limits) > 0 {
		text += " (" + strings.Join(t.Limits, "; ") + ")"
	}

	names := slices.Clone(t.MayStop)
	if t.StoppableLearners > 0 {
		names = append(names, strconv.Itoa(t.StoppableLearners)+" learners")
	}
	if t.StoppableReplicas > 0 {
		names = append(names, strconv.Itoa(t.StoppableReplicas)+" read replicas")
	}
	stoppable := "Safe to stop: none"
	if len(names) > 0 {
		stoppable = "Safe to stop, one at a time: " + strings.Join(names, ", ")
	}
	return display.ReplaceUnprintable(text + ". " + stoppable + ".")
}

// Tolerance returns the failure tolerance of the cluster.
func (c *Cluster) Tolerance() *Tolerance {
	voters, limits, isCertain := c.judgeVoters()
	t := &Tolerance{
		Failures: voters.Tolerance(), Possible: voters.Possible(), Voters: voters.Count, IsCertain: isCertain,
		MayStop: []string{}, Limits: limits,
	}
	byID := map[string]*Member{}
	for _, m := range c.own() {
		byID[m.ID] = m
		if m.Listed != nil && m.runs() && voters.TakesWritesWithout(m.ID) && !c.MustKeepRunning(m) {
			t.MayStop = append(t.MayStop, m.Label())
		}
	}

	voters.AreLinked = func(a, b string) bool { return !isRefused(byID[a], byID[b]) && !isCut(byID[a], byID[b]) }
	t.IfLinked = voters.Tolerance()
	return t
}

// MayStop reports whether writes are known to go on without a member.
func (c *Cluster) MayStop(m *Member) bool {
	voters, _, _ := c.judgeVoters()
	return voters.TakesWritesWithout(m.ID)
}

// judgeVoters returns the voters and links that are known to work. limits describes the others, and
// isCertain says that all of those are known to be faulty.
func (c *Cluster) judgeVoters() (v membership.Voters, limits []string, isCertain bool) {
	all := c.Voters()
	limits, isCertain = []string{}, len(all) > 0

	var sound []*Member
	for _, m := range all {
		if faults := m.Faults(); !faults.Allow(membership.CountsForQuorum) {
			limits = append(limits, m.Label()+" "+faults.Obstacle(membership.CountsForQuorum))
			isCertain = isCertain && !(faults &^ membership.Unchecked).Allow(membership.CountsForQuorum)
			continue
		}
		sound, v.Sound = append(sound, m), append(v.Sound, m.ID)
		if m.Role == LeaderRole {
			v.Leader = m.ID
		}
	}

	linked := map[[2]string]bool{}
	for i, a := range sound {
		for _, b := range sound[i+1:] {
			switch {
			case isRefused(a, b):
				limits = append(limits, "TLS refuses new connections between "+a.Label()+" and "+b.Label())
			case isCut(a, b):
				limits = append(limits, a.Label()+" and "+b.Label()+" are not connected")
			case isLinked(a, b):
				linked[[2]string{a.ID, b.ID}], linked[[2]string{b.ID, a.ID}] = true, true
			default:
				limits, isCertain = append(limits, "the link between "+a.Label()+" and "+b.Label()+" is unknown"), false
			}
		}
	}
	v.Count, v.AreLinked = len(all), func(a, b string) bool { return linked[[2]string{a, b}] }
	return v, limits, isCertain
}

// isLinked reports whether two members that serve reads are known to be connected. Members without
// a status page can count a connection that has ended, so two of them prove nothing, unless one is
// the leader, which has confirmed the other's read.
func isLinked(a, b *Member) bool {
	isProved := a.Page != nil || b.Page != nil || a.Role == LeaderRole || b.Role == LeaderRole
	return isProved && a.connectionsTo(b) > 0 && b.connectionsTo(a) > 0
}

// describeCuts names the pairs of voters that serve, but are not connected, or returns "". The
// other members have problems of their own, and so have those that have moved or whose
// certificates are refused.
func (c *Cluster) describeCuts() string {
	serving := slices.DeleteFunc(c.Voters(), func(m *Member) bool {
		return !m.Serves || c.hasMoved(m) || m.isBeingReplaced()
	})

	var pairs []string
	for i, a := range serving {
		for _, b := range serving[i+1:] {
			if isCut(a, b) && !isRefused(a, b) {
				pairs = append(pairs, a.Label()+" and "+b.Label())
			}
		}
	}
	return strings.Join(pairs, "; ")
}
