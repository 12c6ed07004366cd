package membership

import "slices"

// Role is the place of a member in its cluster. roleTable alone decides what follows from it.
type Role uint8

// The roles. The comment in replica.go describes a read replica.
const (
	Voter Role = iota
	Learner
	Replica
)

// RoleOf returns the role of a member. A member that joins has no vote until it has applied its
// addition. If --force-new-cluster gives a read replica a vote, it is a voter like any other.
func RoleOf(id uint64, lacksVote bool) Role {
	switch {
	case !lacksVote:
		return Voter
	case HasReplicaMark(id):
		return Replica
	}
	return Learner
}

// RoleAmong is RoleOf for a caller that knows the IDs of the voters.
func RoleAmong(id uint64, voters []uint64) Role { return RoleOf(id, !slices.Contains(voters, id)) }

// Role returns the role of the member.
func (m Member) Role() Role { return RoleOf(m.ID, m.IsLearner) }

// Duty is something that members do only in some roles.
type Duty uint8

const (
	// MayVote means that it has a vote, or may get one.
	MayVote Duty = 1 << iota

	// ServesAll means that it serves the requests that etcd's learners refuse.
	ServesAll

	// IsAwaited means that others may wait for its answers, slow down for it, and obey it.
	IsAwaited

	// BacksUp means that it takes part in the continuous backup.
	BacksUp
)

var roleTable = [...]Duty{
	Voter:   MayVote | ServesAll | IsAwaited | BacksUp,
	Learner: MayVote | IsAwaited | BacksUp,
	Replica: ServesAll,
}

// Can reports whether members in this role have a duty.
func (r Role) Can(d Duty) bool { return roleTable[r]&d != 0 }
