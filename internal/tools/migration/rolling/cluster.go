package rolling

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// Cluster is the state of a cluster at one moment. It exists only if a majority has answered.
type Cluster struct {
	ID      uint64
	Leader  uint64 // 0 if no member knows a leader
	Alarms  []string
	Auth    bool
	Members remote.Members

	// Replicas are the read replicas. Members lacks them, because no step asks or changes them.
	Replicas []membership.Member

	// StrayServers are names from the plan that are not members of the cluster, although a server
	// listens at their peer URLs.
	StrayServers []string
}

// noteAlarms records the alarms among the errors in a member's status. Every member knows all
// alarms. A separate request for them would add an entry to the raft log each time.
func (c *Cluster) noteAlarms(errors []string) {
	for _, text := range errors {
		text = strings.Join(strings.Fields(text), " ") // the spaces in protobuf's text differ between programs
		if strings.Contains(text, "alarm:") && !slices.Contains(c.Alarms, text) {
			c.Alarms = append(c.Alarms, text)
		}
	}
}

// findMember returns the cluster's entry for a member of the plan, or nil. It compares peer URLs,
// because a member has no name before its first start.
func (c *Cluster) findMember(m *PlannedMember) *remote.Member {
	for i := range c.Members {
		if m.isAt(c.Members[i].PeerURLs) {
			return &c.Members[i]
		}
	}
	return nil
}

// describeSilence describes how a member fails to answer.
func describeSilence(m *remote.Member) string {
	text := "does not answer at " + strings.Join(m.ClientURLs, " ")
	if m.StatusError != "" {
		text += ": " + m.StatusError
	}
	return text
}

// faultsOf returns the faults that a member states, and those that its status shows.
func (c *Cluster) faultsOf(m *remote.Member) membership.Faults {
	lags := m.Leader == 0 || !membership.KeepsUp(c.Members.Lag(m))
	return m.Faults | membership.Silent.If(!m.Answers) | membership.NoLeader.If(m.Leader == 0) |
		(membership.Lags | membership.Behind).If(lags)
}

// describeLag describes why a member that answers does not keep the data.
func (c *Cluster) describeLag(m *remote.Member) string {
	if lag := c.Members.Lag(m); m.Leader != 0 && !membership.KeepsUp(lag) {
		return fmt.Sprintf("answers but is %d entries behind", lag)
	}
	return "answers but " + c.faultsOf(m).Obstacle(membership.KeepsData|membership.CountsForQuorum)
}

// describeStall describes the state of a member that was started and has made no progress for the
// time lasts.
func describeStall(m *remote.Member, lasts time.Duration) string {
	peers := strings.Join(m.PeerURLs, " ")
	switch {
	case m.Listens && m.Answers:
		return fmt.Sprintf("it runs, but has received no new data for %v", lasts)
	case m.Listens:
		return fmt.Sprintf("it runs, but has received no new data for %v, and %s", lasts, describeSilence(m))
	case m.ConnRefused:
		return "nothing listens at " + peers
	}
	return "no answer from " + peers + ", which this machine must reach to see the member start"
}

// countVoters returns the number of voters, whether they answer or not.
func (c *Cluster) countVoters() (n int) {
	for i := range c.Members {
		if !c.Members[i].IsLearner {
			n++
		}
	}
	return n
}

// leaderSize returns the size of the leader's data, which is about the amount that a joining member
// receives.
func (c *Cluster) leaderSize() int64 {
	for i := range c.Members {
		if c.Members[i].ID == c.Leader {
			return c.Members[i].Size
		}
	}
	return 0
}

// findPatchRelease returns the release that a member needs to check permissions as Dolmen does, or
// "" if no member needs one.
func (c *Cluster) findPatchRelease() (release string) {
	for i := range c.Members {
		release = cmp.Or(release, membership.ReleaseWithSamePermissions(c.Members[i].Version))
	}
	return release
}

// SpareVoters returns how many voters may still fail before the cluster loses its majority. It is
// negative if the majority is lost already.
func (c *Cluster) SpareVoters() int {
	following := 0
	for i := range c.Members {
		if m := &c.Members[i]; !m.IsLearner && c.faultsOf(m).Allow(membership.CountsForQuorum) {
			following++
		}
	}
	return following - membership.Quorum(c.countVoters())
}

// afterStep returns the expected state of the cluster after a step. Task.Forecast uses it to find
// the steps that follow.
func (c *Cluster) afterStep(s Step) *Cluster {
	next := *c
	next.Members = slices.Clone(c.Members)
	m := next.findMember(&s.Member) // nil only for Add and Stop, whose member is not in the cluster
	switch s.Action {
	case Add:
		next.Members = append(next.Members, remote.Member{Member: membership.Member{
			ID: next.freeID(), PeerURLs: s.Member.PeerURLs, ClientURLs: s.Member.ClientURLs, IsLearner: true,
		}})
	case Start, Await: // the member runs and has caught up
		m.Name, m.Listens, m.Answers = s.Member.Name, true, true
		m.Leader, m.Applied = next.Leader, next.Members.HighestIndex()
	case Promote:
		m.IsLearner = false
	case HandOver:
		next.Leader = m.ID
	case Remove:
		removed := m.ID
		next.Members = slices.DeleteFunc(next.Members, func(o remote.Member) bool { return o.ID == removed })
	}
	return &next
}

// freeID returns an ID that no member has. The forecast needs it for members that have not joined
// yet.
func (c *Cluster) freeID() uint64 {
	id := uint64(1)
	for slices.ContainsFunc(c.Members, func(m remote.Member) bool { return m.ID == id }) {
		id++
	}
	return id
}

// Row describes the state of one member of the plan or of the cluster.
type Row struct {
	Name    string      `json:"name"`
	ID      string      `json:"id,omitempty"` // hexadecimal; "" if it is not in the cluster
	Kind    remote.Kind `json:"kind,omitempty"`
	Version string      `json:"version,omitempty"`
	Role    string      `json:"role,omitempty"` // "leader", "voter" or "learner"
	Answers bool        `json:"answers"`
	Size    int64       `json:"size"`   // size of its data in bytes
	Behind  uint64      `json:"behind"` // number of raft log entries that it has not applied yet
	State   string      `json:"state"`
}

// DescribeMembers describes the state of each member of the plan and of each other member of the
// cluster.
func DescribeMembers(p *Plan, c *Cluster) []Row {
	var rows []Row
	for i := range p.Members {
		r := &p.Members[i]
		old, successor := c.findMember(&r.PlannedMember), c.findMember(&r.Successor)
		rows = append(rows, c.newRow(r.Name, old, oldState(old, successor, r.Successor.Name)),
			c.newRow(r.Successor.Name, successor, newState(successor, r.Name)))
	}
	task := Task{Moves: p.Moves(ToDolmen)}
	for _, m := range task.unplannedMembers(c) {
		rows = append(rows, c.newRow(m.Name, m, "stays"))
	}
	return rows
}

// newRow returns the table row for the named member. m is nil if that member is not in the cluster.
// state says what the plan does with the member.
func (c *Cluster) newRow(name string, m *remote.Member, state string) Row {
	if m == nil {
		return Row{Name: name, State: state}
	}
	r := Row{
		Name:    name,
		ID:      strconv.FormatUint(m.ID, 16),
		Kind:    m.Kind,
		Version: m.Version,
		Role:    "voter",
		Answers: m.Answers,
		Size:    m.Size,
		State:   state,
	}

	switch {
	case m.IsLearner:
		r.Role = "learner"
	case m.ID == c.Leader:
		r.Role = "leader"
	}
	if m.Answers {
		r.Behind = c.Members.Lag(m)
	}

	// A member that does not answer reports no size. If it is still joining, the bytes that it has
	// received so far take the place of the size.
	if !m.Answers {
		r.State += "; does not answer"
		r.Size = m.Received
	}
	return r
}

// oldState describes what happens to a member that the plan replaces by successor, whose name is
// by. Either member is nil if it is not in the cluster.
func oldState(old, successor *remote.Member, by string) string {
	switch {
	case old == nil && successor == nil:
		return "removed; " + by + " is to take its place"
	case old == nil:
		return "replaced by " + by
	case old.IsLearner:
		return "comes back"
	case successor != nil && !successor.IsLearner:
		return "to be removed: " + by + " has its vote"
	}
	return "to be replaced by " + by
}

// newState describes what happens to successor, the member that replaces the member with the name
// old. successor is nil if it is not in the cluster.
func newState(successor *remote.Member, old string) string {
	switch {
	case successor == nil:
		return "is to replace " + old
	case successor.IsLearner:
		return "gets its data"
	}
	return "in place"
}
