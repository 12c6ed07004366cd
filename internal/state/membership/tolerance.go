package membership

import "slices"

// Voters describes which voters of a cluster can do their part, and which are connected. Members
// and "dolmen status" fill it from different sources, and draw the same conclusions from it.
type Voters struct {
	// Count is the number of all voters.
	Count int
	// Sound has the IDs of the voters that follow a leader and can store new data.
	Sound []string
	// Leader is the ID of the sound voter that leads, or "" if that is unknown.
	Leader string
	// AreLinked reports whether two different sound voters are connected in both directions.
	AreLinked func(a, b string) bool
}

func (v Voters) majority() int { return Quorum(v.Count) }

// Possible returns the failure tolerance that the number of voters permits.
func (v Voters) Possible() int { return max(v.Count-v.majority(), 0) }

// TakesWritesWithout reports whether the cluster takes writes after some voters have failed.
//
// A leader that stays needs only its own links to a majority. An election needs a majority of sound
// voters that are all linked to each other, because any of them may have the longest log.
func (v Voters) TakesWritesWithout(failed ...string) bool {
	rest := slices.DeleteFunc(slices.Clone(v.Sound), func(id string) bool { return slices.Contains(failed, id) })
	if slices.Contains(rest, v.Leader) {
		reached := slices.DeleteFunc(slices.Clone(rest), func(id string) bool {
			return id != v.Leader && !v.AreLinked(v.Leader, id)
		})
		if len(reached) >= v.majority() {
			return true
		}
	}
	return v.countSpare(rest) >= 0
}

// Tolerance returns how many voters may fail, whichever they are, before writes stop. It is 0 if
// they have stopped already.
//
// Only the size of the largest linked group matters. If that is a majority, all groups of this size
// have a voter in common (Hajnal's lemma), so each failure can cost all of them a vote.
func (v Voters) Tolerance() int { return max(v.countSpare(v.Sound), 0) }

// maxLeftOut bounds the search for a linked group, whose cost doubles with each voter that it
// leaves out. The result is exact for up to 18 voters, and never too high for more.
const maxLeftOut = 8

// countSpare returns by how many voters the largest group among some, in which all are linked to
// each other, exceeds a majority. It returns -1 if no group is a majority.
func (v Voters) countSpare(among []string) int {
	spare := len(among) - v.majority()
	for n := 0; n <= min(spare, maxLeftOut); n++ {
		if v.areLinkedExcept(n, among) {
			return spare - n
		}
	}
	return -1
}

// areLinkedExcept reports whether some voters are all linked to each other without n of them.
func (v Voters) areLinkedExcept(n int, among []string) bool {
	without := func(i int) []string { return slices.Delete(slices.Clone(among), i, i+1) }
	for i, a := range among {
		for j, b := range among[:i] {
			if !v.AreLinked(a, b) {
				return n > 0 && (v.areLinkedExcept(n-1, without(i)) || v.areLinkedExcept(n-1, without(j)))
			}
		}
	}
	return true
}
