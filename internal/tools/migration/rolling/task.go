package rolling

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// Action is the kind of a step.
type Action string

// The actions, in the order in which a member is replaced. Done says that no step is left.
const (
	Add      Action = "add"       // move the member's data directory away, and add it as a learner
	Start    Action = "start"     // run the member's start command
	Await    Action = "await"     // wait until the member has caught up
	Promote  Action = "promote"   // make the learner a voter
	HandOver Action = "hand over" // make the member the leader
	Remove   Action = "remove"    // remove the member from the cluster
	Stop     Action = "stop"      // run the member's stop command
	Done     Action = "done"
)

// Step is the next action, and the member of the plan that it is for.
type Step struct {
	Action Action
	Member PlannedMember
	ID     uint64 // the member's ID, if it is in the cluster
}

// String describes the step in one line.
func (s Step) String() string {
	name := s.Member.Name
	switch s.Action {
	case Add:
		return fmt.Sprintf("add %s as a learner, at %s", name, strings.Join(s.Member.PeerURLs, " "))
	case Await:
		return fmt.Sprintf("wait until %s has all data", name)
	case Promote:
		return fmt.Sprintf("promote %s to a voter", name)
	case HandOver:
		return fmt.Sprintf("hand leadership over to %s", name)
	case Remove:
		return fmt.Sprintf("remove %s from the cluster", name)
	case Start, Stop:
		return fmt.Sprintf("%s %s", s.Action, name)
	}
	return "done"
}

// BlockedError is an error that says why a task cannot continue. The cluster stays as the last step
// left it.
type BlockedError struct {
	Problem, Remedy string
	final           bool // whether a retry cannot help
}

func (e *BlockedError) Error() string { return e.Problem + "; " + e.Remedy }

func blockedf(remedy, format string, args ...any) error {
	return &BlockedError{Problem: fmt.Sprintf(format, args...), Remedy: remedy}
}

// Task replaces members. Only RecordStep changes it.
//
// For each member, the number of voters goes from N to N+1 and back, and never below N. So a
// healthy cluster of three can lose one member at any time. A member that is lost is removed first.
// This does not weaken the majority, which becomes smaller, and many clusters refuse new members
// while one is down.
type Task struct {
	Moves []Move

	// Command is the command line that continues the task. Errors suggest it to the operator.
	Command string

	// WantedKind is the program that the joining members must run. "" accepts any program.
	WantedKind remote.Kind

	// Lost has the names of members that will not come back.
	Lost []string

	// started has the names of the members that this run has started, and not removed since.
	// stopped has those that need no Stop step: this run has stopped them, or removed them as lost.
	started, stopped map[string]bool
}

// RecordStep records that a step was executed. It keeps what NextStep cannot see in the cluster:
// which members this run has started or stopped, and which lost members it has removed.
func (t *Task) RecordStep(s Step) {
	if t.started == nil {
		t.started, t.stopped = map[string]bool{}, map[string]bool{}
	}
	switch s.Action {
	case Start:
		t.started[s.Member.Name] = true
	case Stop:
		t.stopped[s.Member.Name] = true
	case Remove:
		delete(t.started, s.Member.Name) // if the member joins again, it needs another start
		if slices.Contains(t.Lost, s.Member.Name) {
			t.stopped[s.Member.Name] = true // so that no Stop step follows for a lost member

			// The name leaves Lost, or the member would be removed again if it joins anew. The
			// slice is cloned because Forecast's copy of the task shares it.
			t.Lost = slices.DeleteFunc(slices.Clone(t.Lost), func(name string) bool { return name == s.Member.Name })
		}
	}
}

// Forecast returns the remaining steps if nothing fails. If a problem prevents one of them, it
// returns the steps before it and the problem.
func (t *Task) Forecast(c *Cluster) ([]Step, error) {
	ahead := *t
	ahead.started, ahead.stopped = maps.Clone(t.started), maps.Clone(t.stopped)
	var steps []Step
	for {
		s, err := ahead.NextStep(c)
		if err != nil || s.Action == Done {
			return steps, err
		}
		steps = append(steps, s)
		c = c.afterStep(s)
		ahead.RecordStep(s)
	}
}

// withoutEtcd36 is the version that a cluster gets when its last member of etcd 3.6 has left. From
// then on etcd 3.6 cannot join it.
const withoutEtcd36 = "3.7.0"

// LastOfEtcd36 returns the name of the member whose removal, in the steps of a forecast, leaves the
// cluster without etcd 3.6. After that step etcd 3.6 cannot join again. The result is "" if the
// cluster has no member of etcd 3.6, if it keeps one, or if the joining members do not run Dolmen.
func (t *Task) LastOfEtcd36(c *Cluster, steps []Step) (last string) {
	if t.WantedKind != remote.Dolmen {
		return ""
	}

	// remaining has the members of etcd 3.6 that no step has removed yet.
	remaining := map[uint64]bool{}
	for i := range c.Members {
		if m := &c.Members[i]; isOlderThan(m, withoutEtcd36) {
			remaining[m.ID] = true
		}
	}

	for _, s := range steps {
		if m := c.findMember(&s.Member); s.Action == Remove && m != nil && remaining[m.ID] {
			last = s.Member.Name
			delete(remaining, m.ID)
		}
	}

	if len(remaining) > 0 {
		return ""
	}
	return last
}

// Warnings returns the risks of the task that the operator can remove before it begins. c.Auth must
// be known.
func (t *Task) Warnings(c *Cluster) (warnings []string) {
	if release := c.findPatchRelease(); release != "" && c.Auth && t.WantedKind == remote.Dolmen {
		warnings = append(warnings, "Authentication is on, and the etcd members acknowledge some writes that Dolmen "+
			"would reject. First install etcd "+release+" or a later patch release on them.")
	}

	if n := len(c.Replicas); n > 0 && t.WantedKind == remote.Etcd {
		warnings = append(warnings, fmt.Sprintf("The cluster has read replicas, which etcd takes for learners that it "+
			"may promote. Remove them first, or start the etcd members with the --max-learners of the present voters, "+
			"which must be at least %d.", n+1))
	}

	// A page of etcd's file can be half empty.
	largestFile := 2 * c.leaderSize()
	exceedsQuota := func(m remote.Member) bool { return m.Quota > 0 && largestFile > m.Quota }
	if t.WantedKind == remote.Etcd && slices.ContainsFunc(c.Members, exceedsQuota) {
		warnings = append(warnings, fmt.Sprintf("etcd counts its whole file against the quota, and that can be twice as "+
			"large as the data. Start the etcd members with --quota-backend-bytes=%d, or they may raise NOSPACE for "+
			"the whole cluster.", etcdfile.QuotaFor(largestFile)))
	}
	return warnings
}

// isOlderThan reports whether the member has reported a version, and that version is too old for a
// cluster with the given version.
func isOlderThan(m *remote.Member, version string) bool {
	return m.Version != "" && !membership.VersionsCompatible(m.Version, version)
}

// NextStep returns the next step for a cluster in this state. Its error is a *BlockedError. The
// order of the checks decides the order of the steps: a move that has begun is completed before the
// next one begins.
func (t *Task) NextStep(c *Cluster) (Step, error) {
	// Lost members are removed first. s.Action is "" if the cluster has no lost member.
	if s, err := t.removeLost(c); err != nil || s.Action != "" {
		return s, err
	}
	if err := t.checkCluster(c); err != nil {
		return Step{}, err
	}

	// The cluster has an extra voter if a replacement was promoted and the member that it replaces
	// is still there. That member has to leave before another learner is promoted.
	hasExtraVoter := c.countVoters() > t.wantedVoters(c)

	// Look for a move that has begun. leaves is the old member and joins its replacement. Each is
	// nil if it is not in the cluster.
	for _, m := range t.Moves {
		leaves, joins := c.findMember(&m.Leaves), c.findMember(&m.Joins)
		if leaves == nil && !t.needsNoStop(m.Leaves.Name) { // the member was removed, but may still run
			return Step{Action: Stop, Member: m.Leaves}, nil
		}
		if leaves != nil && leaves.IsLearner {
			// An unfinished run in the opposite direction has added this learner. Undo that.
			return Step{Action: Remove, Member: m.Leaves, ID: leaves.ID}, nil
		}
		if joins == nil { // the replacement has not been added yet
			continue
		}

		// Bring the replacement into service. A learner has to wait until an extra voter has left.
		// A voter that does not answer may have to be started again.
		isDueForVote := joins.IsLearner && !hasExtraVoter
		isSilentVoter := !joins.IsLearner && !joins.Answers
		if isDueForVote || isSilentVoter {
			return t.promotionStep(c, &m.Joins, joins)
		}
	}

	if hasExtraVoter {
		return t.removalStep(c)
	}
	if m := t.nextToJoin(c); m != nil {
		return t.addStep(c, m)
	}
	return Step{Action: Done}, nil
}

// wantedVoters returns the number of voters that the cluster has when the task is done.
func (t *Task) wantedVoters(c *Cluster) int { return len(t.Moves) + len(t.unplannedMembers(c)) }

// plannedMembers returns the members that the task replaces, and those that replace them.
func (t *Task) plannedMembers() (all []*PlannedMember) {
	for i := range t.Moves {
		all = append(all, &t.Moves[i].Leaves, &t.Moves[i].Joins)
	}
	return all
}

// unplannedMembers returns the members that the plan does not name.
func (t *Task) unplannedMembers(c *Cluster) (all []*remote.Member) {
	for i := range c.Members {
		if findMemberAt(t.plannedMembers(), c.Members[i].PeerURLs) == nil {
			all = append(all, &c.Members[i])
		}
	}
	return all
}

// removeLost returns the step that removes a member which the operator has declared lost. The step
// is zero if no such member is in the cluster. It is an error if the plan lacks the name, or if the
// member answers.
func (t *Task) removeLost(c *Cluster) (Step, error) {
	for _, name := range t.Lost {
		planned := t.plannedMembers()
		i := slices.IndexFunc(planned, func(m *PlannedMember) bool { return m.Name == name })
		if i < 0 {
			return Step{}, blockedf("use a name from the plan", "--lost %s names no member of the plan", name)
		}
		switch m := c.findMember(planned[i]); {
		case m == nil: // it is removed already
		case m.Answers:
			return Step{}, blockedf("leave out --lost "+name, "%s answers and is not lost", name)
		default:
			return Step{Action: Remove, Member: *planned[i], ID: m.ID}, nil
		}
	}
	return Step{}, nil
}

// oldestVersion is the oldest version of etcd with which Dolmen can share a cluster.
const oldestVersion = "3.6.0"

// checkCluster returns an error if the state of the cluster does not allow a change, or if the plan
// does not fit the cluster. A joining member that does not answer is no error, because it still has
// to be started.
func (t *Task) checkCluster(c *Cluster) error {
	if c.Leader == 0 {
		return blockedf("check its members' logs", "the cluster has no leader")
	}
	if len(c.Alarms) > 0 {
		return blockedf("fix its cause, then run `dolmen ctl alarm disarm`", "the cluster has an alarm: %s",
			strings.Join(c.Alarms, ", "))
	}

	for i := range c.Members {
		if err := t.checkMember(c, &c.Members[i]); err != nil {
			return err
		}
	}
	return t.checkPlan(c)
}

// checkMember returns an error if the state of one member does not allow a change of the cluster.
func (t *Task) checkMember(c *Cluster, m *remote.Member) error {
	planned := findMemberAt(t.plannedMembers(), m.PeerURLs) // nil if the plan does not name m
	isJoining := planned != nil && !t.isLeaving(planned.Name)
	isLaggingVoter := m.Answers && !m.IsLearner && !c.faultsOf(m).Allow(membership.KeepsData)
	switch {
	case planned == nil && m.IsLearner:
		return blockedf("promote it or remove it with `dolmen ctl member`",
			"member %x %s is a learner that the plan does not name, and most clusters allow one", m.ID, m.Name)
	case m.OtherMemberAnswers && isJoining:
		// The joining member answers with another ID, so it runs on an old data directory.
		return blockedf(fmt.Sprintf("stop it, move its data directory away, and run `%s --lost %s`", t.Command,
			planned.Name),
			"%s has started on the data of a member that was removed", planned.Name)
	case m.OtherMemberAnswers:
		return blockedf("give each member its own client URLs with --advertise-client-urls",
			"at the client URLs of member %x %s, %s, another member answers", m.ID, m.Name,
			strings.Join(m.ClientURLs, " "))
	case m.Sealed && t.WantedKind == remote.Etcd:
		return blockedf("restore a snapshot with `etcdutl snapshot restore` instead",
			"the cluster is sealed, and sends its data to no etcd member")
	case m.Answers && t.WantedKind == remote.Dolmen && isOlderThan(m, oldestVersion):
		return blockedf("bring all members to etcd 3.6 first, or copy the data with `dolmen mirror`",
			"%s runs etcd %s", m.Name, m.Version)
	case isLaggingVoter:
		return t.lagError(c, m, planned)
	case !m.Answers:
		return t.checkSilentMember(m, planned)
	}
	return nil
}

// checkSilentMember returns an error if a member that does not answer blocks the task. planned is
// nil if the plan does not name the member. A joining member does not block the task, because a
// later step starts it. Nor does a leaving learner, because a later step removes it.
func (t *Task) checkSilentMember(m *remote.Member, planned *PlannedMember) error {
	switch {
	case planned == nil:
		return blockedf("start it, or remove it with `dolmen ctl member remove`", "member %x %s %s", m.ID, m.Name,
			describeSilence(m))
	case !m.IsLearner && t.isLeaving(planned.Name):
		return blockedf(
			fmt.Sprintf("start it again; if it is lost for good, run `%s --lost %s`, which replaces it first",
				t.Command, planned.Name),
			"%s %s", planned.Name, describeSilence(m))
	}
	return nil
}

// lagError returns the error for a voter that answers but does not follow the others. planned is
// nil if the plan does not name it.
func (t *Task) lagError(c *Cluster, m *remote.Member, planned *PlannedMember) error {
	const remedy = "check its log, its disk and its network connection to the others"
	if planned == nil {
		return blockedf(remedy+", or remove it with `dolmen ctl member remove`", "member %x %s %s", m.ID, m.Name,
			c.describeLag(m))
	}
	return blockedf(fmt.Sprintf("%s; if it is lost for good, stop it and run `%s --lost %s`", remedy, t.Command,
		planned.Name),
		"%s %s", planned.Name, c.describeLag(m))
}

// checkPlan returns an error if the plan seems to have wrong peer URLs, or to be meant for another
// cluster.
//
// Both mistakes show as a member to be replaced that is missing: neither it nor its replacement is
// in the cluster. An earlier run may simply have removed it. So this is an error only if the
// cluster has a member that the plan does not name, or if all members to be replaced are missing.
// A member that this run has stopped, or that the operator has declared lost, is never missing.
func (t *Task) checkPlan(c *Cluster) error {
	unplanned := t.unplannedMembers(c)
	missing := 0
	for _, m := range t.Moves {
		if c.findMember(&m.Leaves) != nil || c.findMember(&m.Joins) != nil {
			continue
		}
		if t.needsNoStop(m.Leaves.Name) {
			continue // stopped by this run, or declared lost
		}
		missing++

		mayHaveOtherURLs := len(unplanned) > 0 // an unplanned member may be the missing one
		isForOtherCluster := missing == len(t.Moves)
		if mayHaveOtherURLs || isForOtherCluster {
			return blockedf(fmt.Sprintf("correct its peer-urls in the plan, or, if it was removed, run `%s --lost %s`",
				t.Command, m.Leaves.Name),
				"neither %s nor %s is a member of the cluster", m.Leaves.Name, m.Joins.Name)
		}
	}
	return nil
}

// needsNoStop reports whether a leaving member does not have to be stopped any more.
func (t *Task) needsNoStop(name string) bool { return t.stopped[name] || slices.Contains(t.Lost, name) }

func (t *Task) isLeaving(name string) bool {
	return slices.ContainsFunc(t.Moves, func(m Move) bool { return m.Leaves.Name == name })
}

// promotionStep returns the next step that makes a joining member a working voter: Start, Await or
// Promote. m is the member in the plan, and seen is its state in the cluster: a learner, or a voter
// that does not answer. Such a voter gets only Start or Await.
//
// It is an error if the member reports another program than t.WantedKind, and the step then has no
// action. A member that does not report its program is accepted.
func (t *Task) promotionStep(c *Cluster, m *PlannedMember, seen *remote.Member) (Step, error) {
	s := Step{Member: *m, ID: seen.ID}
	isDown := !seen.Answers && !seen.Listens
	isKindKnown := seen.Kind == remote.Etcd || seen.Kind == remote.Dolmen
	switch {
	case isDown && !t.started[m.Name]: // this run has not started the member yet
		s.Action = Start
	case !seen.Answers: // the member is starting, or is still receiving its data
		s.Action = Await
	case isKindKnown && t.WantedKind != "" && seen.Kind != t.WantedKind: // the wrong program was started
		return s, blockedf(fmt.Sprintf(
			"correct its start command, stop it, move its data directory away, and run `%s --lost %s`",
			t.Command, m.Name),
			"%s runs %s instead of %s", m.Name, seen.Kind, t.WantedKind)
	case !membership.HasCaughtUp(seen.Applied, c.Members.HighestIndex()):
		s.Action = Await
	default:
		s.Action = Promote
	}
	return s, nil
}

// nextToJoin returns the next member to add, or nil if all have joined. A replacement comes first
// if the member that it replaces has already left the cluster, as a lost one has. The replacement
// of the leader comes last.
func (t *Task) nextToJoin(c *Cluster) (next *PlannedMember) {
	// The member with the lowest rank joins first.
	const (
		replacesLost = iota
		replacesFollower
		replacesLeader
		noRank
	)
	best := noRank
	for i, m := range t.Moves {
		if c.findMember(&m.Joins) != nil {
			continue
		}
		rank := replacesFollower
		switch leaves := c.findMember(&m.Leaves); {
		case leaves == nil:
			rank = replacesLost
		case leaves.ID == c.Leader:
			rank = replacesLeader
		}
		if rank < best {
			best, next = rank, &t.Moves[i].Joins
		}
	}
	return next
}

// addStep returns the step that adds a member. It returns an error if a server already listens at
// the member's peer URL: only the step after this one starts the member.
func (t *Task) addStep(c *Cluster, m *PlannedMember) (Step, error) {
	if slices.Contains(c.StrayServers, m.Name) {
		return Step{}, blockedf("stop that process; this command starts the member after adding it",
			"something listens at the peer URL of %s, which is not a member yet", m.Name)
	}
	return Step{Action: Add, Member: *m}, nil
}

// removalStep returns the step that removes a member whose replacement is in the cluster. The
// caller has found more voters than the cluster needs, so it is an error if there is no such
// member. If the only such member is the leader, the step hands the leadership to its replacement
// instead, and a later call removes the member.
func (t *Task) removalStep(c *Cluster) (Step, error) {
	var handOver Step
	for _, m := range t.Moves {
		leaves, joins := c.findMember(&m.Leaves), c.findMember(&m.Joins)
		if joins == nil || leaves == nil {
			continue
		}
		if leaves.ID != c.Leader {
			return Step{Action: Remove, Member: m.Leaves, ID: leaves.ID}, nil
		}
		handOver = Step{Action: HandOver, Member: m.Joins, ID: joins.ID}
	}

	if handOver.Action == "" {
		return Step{}, blockedf("check `dolmen ctl member list`",
			"the cluster has %d voters, which fits no step of the plan", c.countVoters())
	}
	return handOver, nil
}
