package consensus

import (
	"math"
	"slices"
	"time"

	"go.etcd.io/raft/v3/raftpb"
)

// Clients that are answered together send their next requests at nearly the same time. If the log
// writer wrote the first of these at once, the others would wait for its sync and then for their
// own. It therefore waits briefly until all these requests have come, and writes them with one
// sync. On a slow disk this saves time, and on a fast one the CPU time of writes.
//
// Leader and followers do the same. The leader sends entries before they are durable, so all
// members wait at the same time, and their waits do not add up.

const (
	// A write waits for a group only if the previous write took between minGroupWrite and
	// hungWrite. A longer write means that the disk was held up.
	minGroupWrite, hungWrite = 50 * time.Microsecond, 100 * time.Millisecond

	// A write waits at most as long as the last one took, but not longer than fullGroupWait, within
	// which clients on the same network send their next requests. After a slow write, it waits up
	// to 1/groupWaitShare of the time of that write, if this is longer.
	fullGroupWait  = 500 * time.Microsecond
	groupWaitShare = 4

	// maxGroupBytes is the size from which the data, not the sync, dominates the time of a write.
	// The next write then does not wait.
	maxGroupBytes = 1 << 20

	// maxSkippedWaits bounds the backoff: the number of waits that are skipped after a wait has
	// timed out.
	maxSkippedWaits = 64
)

// groupCommit describes the last write with entries. The log writer owns it, and decides from it
// whether the next write waits for more entries.
type groupCommit struct {
	began    time.Time     // start of the current write; zero with a Stepper, which reads no clock
	took     time.Duration // duration of the last write with entries; 0 if that reached maxGroupBytes
	expected int           // the number of entries that the next write waits for

	// backoff is the number of waits to skip after the last timeout. It doubles with each timeout,
	// and a successful wait resets it. skipsLeft is how many of them are not skipped yet.
	backoff, skipsLeft int
}

// maxGroupWait returns how long a write waits at most if the last one took this long.
func maxGroupWait(took time.Duration) time.Duration {
	return max(took/groupWaitShare, min(took, fullGroupWait))
}

// awaitGroup delays the next write until the expected entries are queued, so that one sync covers
// them all. It waits at most for maxGroupWait. After a timeout it backs off and skips some of the
// following waits. An urgent message or a stop ends the wait too, because countQueuedEntries then
// returns MaxInt.
func (w *logWriter) awaitGroup() {
	g := &w.group

	// A wait does not pay if the last write was very fast, or if the disk held it up. It does not
	// pay after a large write either, for which recordWrite has set took to 0.
	if g.took < minGroupWrite || g.took > hungWrite {
		return
	}
	if queued := w.countQueuedEntries(); queued == 0 || queued >= g.expected {
		return // there are no entries to write, or enough
	}
	if g.skipsLeft > 0 {
		g.skipsLeft--
		return // the writer is backing off, because a recent wait has timed out
	}

	// From here on, addMessages wakes the writer only for a complete group or an urgent message.
	// takeQueued resets awaited at the next write.
	w.mu.Lock()
	w.mu.awaited = g.expected
	w.mu.Unlock()

	began, limit := time.Now(), maxGroupWait(g.took)
	if w.timer == nil {
		w.timer = w.newTimer(w.wakeWriter)
	}
	w.timer.Set(limit)
	defer w.timer.Set(0) // stops the timer

	for w.countQueuedEntries() < g.expected {
		if time.Since(began) >= limit {
			// The wait has timed out. Skip twice as many waits as after the last timeout.
			g.backoff = min(max(2*g.backoff, 1), maxSkippedWaits)
			g.skipsLeft = g.backoff
			return
		}
		<-w.wake // signaled when the group is complete, and by the timer at the limit
	}
	g.backoff = 0 // the wait has ended in time
}

// recordWrite records how long the write of ents took, and computes how many entries the next write
// waits for. It expects one new entry for each of ents, because the clients that sent ents will get
// their responses and send their next requests. It adds the entries that other clients have queued
// during the write.
//
// The caller must call recordWrite before raft or another member learns of the write. Afterwards,
// the queue could have the next requests of the same clients, which would be counted twice.
func (w *logWriter) recordWrite(ents []*raftpb.Entry) {
	g := &w.group
	if len(ents) == 0 || g.began.IsZero() { // began is zero with a Stepper, which reads no clock
		return
	}

	g.took = time.Since(g.began)
	if g.took < minGroupWrite {
		return // after a fast write the next one does not wait, so expected is not needed
	}
	if payloadSize(ents) >= maxGroupBytes {
		g.took = 0 // the data took the time, not the sync: the next write does not wait
		return
	}

	g.expected = len(ents)

	// Add the entries of other clients, which have been queued during the write.
	w.mu.Lock()
	defer w.mu.Unlock()
	lastWritten := ents[len(ents)-1].GetIndex()
	for _, m := range w.mu.msgs {
		if m.GetCommit() >= lastWritten {
			// m carries a commit index that covers ents: other members were faster, and have
			// committed ents without this write. So the clients of ents may have their responses
			// already. The entries in m and in later messages are assumed to be the next requests
			// of these clients, which len(ents) has counted above.
			return
		}
		g.expected += len(m.GetEntries())
	}
}

// countQueuedEntries returns the number of queued entries, or math.MaxInt if the writer must not
// wait: an urgent message is queued, or stop was called.
func (w *logWriter) countQueuedEntries() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.countEntriesLocked()
}

// countEntriesLocked is countQueuedEntries, called with w.mu held.
func (w *logWriter) countEntriesLocked() (count int) {
	if w.mu.stopped || slices.ContainsFunc(w.mu.msgs, isUrgent) {
		return math.MaxInt
	}
	for _, m := range w.mu.msgs {
		count += len(m.GetEntries())
	}
	return count
}

// isUrgent reports whether a MsgStorageAppend has more than entries of clients: a snapshot, the
// empty entry with which a leader begins its term, a vote, a request for votes, or the rejection of
// entries.
func isUrgent(m *raftpb.Message) bool {
	if ents := m.GetEntries(); m.GetSnapshot() != nil || len(ents) > 0 && len(ents[0].GetData()) == 0 {
		return true
	}
	return slices.ContainsFunc(m.GetResponses(), func(response *raftpb.Message) bool {
		switch response.GetType() {
		case raftpb.MsgStorageAppendResp:
			return false
		case raftpb.MsgAppResp:
			return response.GetReject()
		}
		return true
	})
}
