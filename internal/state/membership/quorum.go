package membership

import (
	"errors"
	"maps"
	"slices"
)

var (
	// ErrNotEnoughStarted says that a change would leave fewer started members than the quorum
	// after it.
	ErrNotEnoughStarted = errors.New("membership: not enough started members")

	// ErrUnhealthy says that too few voters are connected to this member to risk a change.
	ErrUnhealthy = errors.New("membership: too few voters are connected")

	// ErrLastVoter says that a removal would leave a cluster without a voter.
	ErrLastVoter = errors.New("membership: the only voter cannot be removed")

	// ErrOvertaken says that the voters have changed since a change was checked. The caller must
	// check it again.
	ErrOvertaken = errors.New("membership: another change of the voters came first")
)

// ConnectionState is the state of the connection from this member to another one.
type ConnectionState struct {
	// Connected says that there is a connection, even if it was just established.
	Connected bool

	// Stable says that the connection has held long enough to count for a quorum.
	Stable bool
}

// exceptNone is the argument of countVoters that excludes no voter.
const exceptNone = 0

// countVoters counts the voters other than the one with the ID except, and how many of them have
// started.
func (v *View) countVoters(except uint64) (all, started int) {
	for _, m := range v.members {
		if m.IsLearner || m.ID == except {
			continue
		}
		all++
		if m.Started() {
			started++
		}
	}
	return all, started
}

// countConnected counts the voters to which the member self has a stable connection. It includes
// self if that is a voter.
func (v *View) countConnected(self uint64, connection func(id uint64) ConnectionState) (n int) {
	for _, m := range v.members {
		if !m.IsLearner && (m.ID == self || connection(m.ID).Stable) {
			n++
		}
	}
	return n
}

// VoterIDs returns the IDs of the voters among members, in their order.
func VoterIDs(members []Member) (ids []uint64) {
	for _, m := range members {
		if !m.IsLearner {
			ids = append(ids, m.ID)
		}
	}
	return ids
}

// Quorum returns the size of a majority of the voters.
func Quorum(voters int) int { return voters/2 + 1 }

// The checks below are made before a change of the members is proposed, so that the change does not
// cost the cluster its quorum. They depend on the connections of the member that proposes the
// change, so they are not repeated when the change is applied. Their limits are those of etcd.

// CheckAdd returns an error if adding a member could cost the cluster its quorum. The new member
// might never start, so there must be a quorum without it. But a single voter that has started may
// always add a member, as after a restore. isLearner says that the new member is a learner. self is
// this member, and connection returns the state of its connection to another one. A voter counts as
// connected if it is self, or if its connection is Stable.
//
// During a Replacement, the rule for a learner is weaker: it is enough if a majority of the present
// voters is connected, or all voters but one. This is safe because the learner gets no vote before
// the lost member is removed. etcd has no such exception, and refuses the learner if one of three
// voters is down.
//
// Errors: ErrNotEnoughStarted, only for a new voter; ErrUnhealthy.
func (v *View) CheckAdd(isLearner bool, self uint64, connection func(id uint64) ConnectionState) error {
	voters, started := v.countVoters(exceptNone)

	// The learner of a replacement needs a connected majority. With two voters, one of which is
	// lost, there can be no majority, so all voters but one are enough.
	isForReplacement := isLearner && slices.ContainsFunc(v.members, Member.IsBeingReplaced)
	enoughForReplacement := min(voters-1, Quorum(voters))
	if isForReplacement && v.countConnected(self, connection) >= enoughForReplacement {
		return nil
	}

	// The present voters alone must reach the quorum of a cluster with one more voter. That many
	// voters must be connected, even if the new member is a learner. For a new voter, that many
	// must also have started. A single voter can never reach that quorum, but its cluster must be
	// able to grow. So it need not be connected, and one started voter is enough.
	newQuorum := Quorum(voters + 1)
	hasSingleVoter := voters == 1
	enoughStarted := started >= newQuorum || (hasSingleVoter && started == 1)
	if !isLearner && !enoughStarted {
		return ErrNotEnoughStarted
	}
	if !hasSingleVoter && v.countConnected(self, connection) < newQuorum {
		return ErrUnhealthy
	}
	return nil
}

// CheckRemove returns an error if removing the member id could cost the cluster its quorum. A
// learner may always be removed. An unknown ID is not an error in itself: the change is rejected
// when it is applied. self is this member, and connection returns the state of its connection to
// another one.
//
// Errors: ErrNotEnoughStarted if too few of the remaining voters have started; ErrUnhealthy if too
// few of them have a Stable connection. self counts as having one.
func (v *View) CheckRemove(id, self uint64, connection func(id uint64) ConnectionState) error {
	if m, found := v.Member(id); found && m.IsLearner {
		return nil
	}
	if remaining, started := v.countVoters(id); started < Quorum(remaining) {
		return ErrNotEnoughStarted
	}

	// Another member without any connection is down, so its removal costs no working voter.
	if id != self && !connection(id).Connected {
		return nil
	}

	// countConnected counts only self and Stable connections. One is subtracted for id even if its
	// connection is not Stable yet. Then stableAfter is one too low, and the check is stricter.
	voters, _ := v.countVoters(exceptNone)
	votersAfter, stableAfter := voters-1, v.countConnected(self, connection)-1
	if stableAfter < Quorum(votersAfter) {
		return ErrUnhealthy
	}
	return nil
}

// CheckPromote returns ErrNotEnoughStarted if promoting a learner to a voter could cost the cluster
// its quorum. The learner counts as started.
func (v *View) CheckPromote() error {
	all, started := v.countVoters(exceptNone)
	if started+1 < Quorum(all+1) {
		return ErrNotEnoughStarted
	}
	return nil
}

// isLastVoter reports whether no member other than id is a voter.
func (v *View) isLastVoter(id uint64) bool {
	all, _ := v.countVoters(id)
	return all == 0
}

// Confirmations records which members have confirmed that this member never ran before. A member
// that starts without data needs these confirmations, because it may have lost its data. It would
// then vote a second time, or lack writes that it has acknowledged. The zero value has no
// confirmations. It is not safe for concurrent use.
type Confirmations struct {
	confirmedBy map[uint64]bool // the IDs of the members that have confirmed it
	ran         []Member        // the members that have run before, as reported by the others
}

// Add records that the member with the ID from has confirmed that this member never ran. members is
// the member list in its answer. Once enough members have confirmed, Add returns the IDs of all
// that have. This member may then exchange raft messages with them. Until then, Add returns nil.
//
// If no member has run before, the cluster is new, and one confirmation is enough. Otherwise this
// member may have run as a part of any majority, acknowledged writes, and lost its data since.
// Members outside that majority may not know of this run, and would confirm wrongly. So at least
// one member of each possible majority must have confirmed.
func (c *Confirmations) Add(from uint64, members []Member) (confirmed []uint64) {
	if c.confirmedBy == nil {
		c.confirmedBy = map[uint64]bool{}
	}
	c.confirmedBy[from] = true
	for _, m := range members {
		if m.HasRun() && !slices.ContainsFunc(c.ran, m.hasSameID) {
			c.ran = append(c.ran, m)
		}
	}

	clusterHasRun := len(c.ran) > 0
	if clusterHasRun && !c.overlapMajorities(members) {
		return nil
	}

	return slices.Sorted(maps.Keys(c.confirmedBy))
}

// Ran returns the members that have run before, as reported by the others.
func (c *Confirmations) Ran() []Member { return slices.Clone(c.ran) }

// CompleteRuns returns a copy of members in which those without client URLs have the names and
// client URLs from ran. A member without data applies the log from its beginning, so its state at
// first shows the others as members that have not run. It must not report that to other members.
func CompleteRuns(members, ran []Member) []Member {
	members = slices.Clone(members)
	for i, m := range members {
		if at := slices.IndexFunc(ran, m.hasSameID); at >= 0 && !m.HasRun() {
			members[i].Name, members[i].ClientURLs = ran[at].Name, ran[at].ClientURLs
		}
	}
	return members
}

func (m Member) hasSameID(other Member) bool { return m.ID == other.ID }

// overlapMajorities reports whether each possible majority of the voters has a member that has
// confirmed.
func (c *Confirmations) overlapMajorities(members []Member) bool {
	voters, confirmed := 0, 0
	for _, m := range members {
		if m.IsLearner {
			continue
		}
		voters++
		if c.confirmedBy[m.ID] {
			confirmed++
		}
	}
	return confirmed > voters-Quorum(voters) // so many that the others are fewer than a majority
}
