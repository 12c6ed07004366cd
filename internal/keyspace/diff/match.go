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

// findHunks returns the parts in which two sequences differ. If the search is too expensive, one
// hunk reaches from the first difference to the last.
func (m *matcher) findHunks(a, b []string) []hunk {
	// Skip the common prefix and cut off the common suffix. If both sequences have items left,
	// search for common ones among them.
	start := 0
	for start < len(a) && start < len(b) && a[start] == b[start] {
		start++
	}
	for len(a) > start && len(b) > start && a[len(a)-1] == b[len(b)-1] {
		a, b = a[:len(a)-1], b[:len(b)-1]
	}

	if start < len(a) && start < len(b) {
		if rounds := m.search(a[start:], b[start:]); rounds != nil {
			return traceBack(rounds, len(a)-start, len(b)-start, start)
		}
	}
	return []hunk{{start, len(a), start, len(b)}}
}

// search finds the fewest edits that turn a into b, with the greedy algorithm of Myers (An O(ND)
// Difference Algorithm and Its Variations, 1986). An edit removes an item of a or adds one of b.
// rounds[d][n] is the furthest position in a that a path reaches with d edits, of which n are
// removals. search returns nil if it needs more than maxEdits edits, or has used up m.steps.
func (m *matcher) search(a, b []string) (rounds [][]int) {
	for d := 0; d <= maxEdits; d++ {
		round := make([]int, d+1)
		rounds = append(rounds, round)
		for n := range round {
			// x is the path's position in a, and y its position in b. The path has removed n of the
			// first x items of a, so the other x-n are in b too. It has also added d-n items of b.
			x := 0
			if d > 0 {
				x, _ = extend(rounds[d-1], n)
			}
			y := x - n + (d - n)
			m.steps--

			// Follow the common items, which need no edits.
			for ; x < len(a) && y < len(b); x, y = x+1, y+1 {
				m.steps -= 1 + min(len(a[x]), len(b[y]))/stepBytes
				if a[x] != b[y] {
					break
				}
			}

			round[n] = x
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
	// As in search, a path has d edits, of which n are removals. For the whole path, n follows from
	// removals+additions = edits and removals-additions = lengthA-lengthB.
	edits := len(rounds) - 1
	n := (lengthA - lengthB + edits) / 2
	for d := edits; d > 0; d-- {
		// x and y are the positions in a and b directly after edit d. The path has removed n of the
		// first x items of a. The other x-n, which include the common prefix, are in b too. The
		// path has also added d-n items of b.
		x, isRemoval := extend(rounds[d-1], n)
		x += start
		y := x - n + (d - n)
		edit := hunk{x, x, y - 1, y} // an addition
		if isRemoval {
			edit = hunk{x - 1, x, y, y}
			n--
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
