package diff

import "slices"

const (
	// maxEdits bounds the memory of a search, which is quadratic in the number of edits: 4 MB.
	maxEdits = 1000
	// maxSteps bounds the time of all searches for one difference to about a tenth of a second.
	maxSteps = 20_000_000
	// stepBytes is how many bytes are compared in the time of a step.
	stepBytes = 64
)

// matcher finds the items that two sequences have in common.
type matcher struct {
	steps int // that are left for searches
}

// hunk says that the items a[fromA:toA] were replaced by b[fromB:toB].
type hunk struct{ fromA, toA, fromB, toB int }

// size returns the length of the longer side.
func (h hunk) size() int { return max(h.toA-h.fromA, h.toB-h.fromB) }

// align calls fn for the items that differ, in their order. i is an index of a, and j of b. Both
// are set if one item took the place of another. Otherwise one of them is -1.
func (m *matcher) align(a, b []string, fn func(i, j int)) {
	for _, h := range m.findHunks(a, b) {
		for i, j := h.fromA, h.fromB; i < h.toA || j < h.toB; i, j = i+1, j+1 {
			switch {
			case j >= h.toB:
				fn(i, -1)
			case i >= h.toA:
				fn(-1, j)
			case a[i] != b[j]:
				fn(i, j)
			}
		}
	}
}

// findHunks returns the parts in which two sequences differ, in order. If the search is too
// expensive, one hunk reaches from the first difference to the last. Equal sequences yield one
// empty hunk.
func (m *matcher) findHunks(a, b []string) []hunk {
	// Skip the common prefix and cut off the common suffix.
	start := 0
	for start < len(a) && start < len(b) && a[start] == b[start] {
		start++
	}
	for len(a) > start && len(b) > start && a[len(a)-1] == b[len(b)-1] {
		a, b = a[:len(a)-1], b[:len(b)-1]
	}

	// If both sequences have items left, search for common ones among them.
	if start < len(a) && start < len(b) {
		if rounds := m.search(a[start:], b[start:]); rounds != nil {
			return traceBack(rounds, len(a)-start, len(b)-start, start)
		}
	}
	return []hunk{{start, len(a), start, len(b)}}
}

// search finds the fewest edits that turn a into b, with the greedy algorithm of Myers (An O(ND)
// Difference Algorithm and Its Variations, 1986). An edit removes an item of a or adds one of b.
// rounds[edits][removals] is the furthest position in a that a path reaches with that many edits,
// of which that many are removals. search returns nil if it needs more than maxEdits edits, or has
// used up m.steps.
func (m *matcher) search(a, b []string) (rounds [][]int) {
	for edits := 0; edits <= maxEdits; edits++ {
		round := make([]int, edits+1)
		rounds = append(rounds, round)
		for removals := range round {
			// x is the path's position in a, and y its position in b. The items of a before x that
			// were not removed are common to both sequences.
			x := 0
			if edits > 0 {
				x, _ = extend(rounds[edits-1], removals)
			}
			common, additions := x-removals, edits-removals
			y := common + additions
			m.steps--

			// Follow the common items, which need no edits.
			for ; x < len(a) && y < len(b); x, y = x+1, y+1 {
				m.steps -= 1 + min(len(a[x]), len(b[y]))/stepBytes
				if a[x] != b[y] {
					break
				}
			}

			round[removals] = x
			if x >= len(a) && y >= len(b) { // the path has reached the end of both sequences
				return rounds
			}
			if m.steps < 0 {
				return nil
			}
		}
	}
	return nil
}

// extend chooses the edit that leads furthest to a path with n removals, from the paths of the
// previous round. x is the position in a after this edit.
func extend(previous []int, n int) (x int, isRemoval bool) {
	if n == 0 || n < len(previous) && previous[n-1] < previous[n] {
		return previous[n], false
	}
	return previous[n-1] + 1, true
}

// traceBack returns the hunks on the path that search has found. It follows the path backward, from
// the last edit to the first. lengthA and lengthB are the lengths of the sequences that search got.
// start is the length of the common prefix that the caller has cut off before the search. The
// positions in the hunks include this prefix.
func traceBack(rounds [][]int, lengthA, lengthB, start int) (hunks []hunk) {
	// removals counts the removals in the part of the path that is not traced back yet. Its first
	// value follows from removals+additions = allEdits and removals-additions = lengthA-lengthB.
	allEdits := len(rounds) - 1
	removals := (lengthA - lengthB + allEdits) / 2
	for edits := allEdits; edits > 0; edits-- {
		// Find the last edit that is not traced back yet. x and y are the positions in a and b
		// directly after it. The items of a before x that were not removed are common to both
		// sequences.
		x, isRemoval := extend(rounds[edits-1], removals)
		x += start
		common, additions := x-removals, edits-removals
		y := common + additions

		edit := hunk{fromA: x, toA: x, fromB: y - 1, toB: y} // the addition of b[y-1]
		if isRemoval {
			edit = hunk{fromA: x - 1, toA: x, fromB: y, toB: y} // the removal of a[x-1]
			removals--
		}

		// The hunks are collected from the end. An edit directly before a hunk extends that hunk.
		if at := len(hunks) - 1; at >= 0 && hunks[at].fromA == x && hunks[at].fromB == y {
			hunks[at].fromA, hunks[at].fromB = edit.fromA, edit.fromB
		} else {
			hunks = append(hunks, edit)
		}
	}
	slices.Reverse(hunks)
	return hunks
}
