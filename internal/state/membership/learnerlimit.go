package membership

// All members must accept or reject a new learner alike, but they may have different values of
// --max-learners, as while an operator raises it. So the proposer checks the lowest value first,
// and writes it into the change (Change.MaxLearners). Members apply the change with that value.
// etcd and Dolmen up to 1.3 ignore it and use their own, which is at least as high.

// AdmissionError says why a new member was not proposed, and what the operator must change.
type AdmissionError string

// Error implements error.
func (e AdmissionError) Error() string { return string(e) }

// CountLearners returns how many of the members have no vote, read replicas included.
func CountLearners(members []Member) (n int) {
	for _, m := range members {
		if m.IsLearner {
			n++
		}
	}
	return n
}

// NeededLearnerLimit returns the lowest --max-learners with which the members admit a new learner.
// Read replicas leave one place free, so that a lost voter can always be replaced.
func NeededLearnerLimit(members []Member, learner Member) int {
	needed := CountLearners(members) + 1
	if learner.IsReplica() {
		needed++
	}
	return needed
}
