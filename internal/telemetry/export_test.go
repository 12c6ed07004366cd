package telemetry

import "time"

// prefixCount returns the number of prefixes in the slice of a time.
func (t *TopTable) prefixCount(at time.Time) int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.mu.slices[at.Unix()/10%sliceCount].prefixes)
}
