package consensus

import (
	"errors"
	"slices"
	"strconv"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"go.etcd.io/raft/v3/tracker"
	"go.uber.org/zap"
)

// A member whose disk has no room for more entries drops those that the leader sends, as if the
// network had lost them. For the cluster the member is then a slow one: it acknowledges nothing
// new, so the leader sends little more, and does not count it for a commit.
//
// It still writes records that need almost no room and never grow: terms, votes, and the first
// entry of a leader's term, which has no data. So a majority of full disks can elect a leader,
// which serves reads. If that leader has entries that the full disks lack, it can commit nothing,
// and makes way for a member with a shorter log; see loop.abdicateIfBlocked.

// ErrDiskFull means that the disk has no room for more entries. The caller may try another member.
var ErrDiskFull = errors.New("consensus: the disk has no room for more entries")

// SetDiskFull sets whether the disk has no room for more entries. While it is full, Propose
// refuses. From its next turn on, the node also drops the leader's entries and snapshots. Entries
// that it has already accepted are still written. Unless mayLead is set, the member does not
// campaign, because a leader has to write.
func (n *Node) SetDiskFull(full, mayLead bool) {
	n.yields.Store(full && !mayLead)
	n.diskFull.Store(full)
}

// SetFullMembers names the other members that are connected and have no room for more entries. The
// caller must not change ids afterwards.
func (n *Node) SetFullMembers(ids []uint64) { n.fullMembers.Store(&ids) }

func (n *Node) loadFullMembers() []uint64 {
	if ids := n.fullMembers.Load(); ids != nil {
		return *ids
	}
	return nil
}

// HandOver transfers leadership to one of the given voters: the active one with the highest match
// index. It waits up to an election timeout for such a voter, and does nothing if this member does
// not lead.
func (n *Node) HandOver(to []uint64) {
	_ = n.inbox.addCommand(command{kind: handOver, members: to}) // the caller sees that this member still leads
}

// diskState is core's view of the disk that holds the raft log.
type diskState struct {
	stalled bool // the disk hangs; the loop sets it, because core has no clock
	isStuck bool // the stall lasts, see stuckStalls
	full    bool // the disk has no room for entries; see Node.SetDiskFull
	yields  bool // the disk is full, and other members can lead

	// matchedTerm is the term of the last MsgApp that continued the log while the disk was full.
	// From the response, the leader of that term knows up to which index this log equals its own.
	// It is 0 if there was no such message since the disk became full. See core.trimAppend.
	matchedTerm uint64

	// blockedTicks is how long full disks have kept this leader from committing its first entry.
	blockedTicks uint64

	// abdicationTicks counts down the ticks of an abdication, and is 0 at other times. During an
	// abdication this member drops the responses of followers, so that raft steps down, and it does
	// not campaign.
	abdicationTicks uint64

	// successors are the voters of the last Node.HandOver. handOverTicks counts down the ticks at
	// which it is tried again, and is 0 once the transfer has begun.
	successors    []uint64
	handOverTicks int
}

// mayCampaign reports whether the disk would let this member lead, and no abdication is under way.
func (d *diskState) mayCampaign() bool { return !d.stalled && !d.yields && d.abdicationTicks == 0 }

// fitToDisk returns the part of a message that raft may see, or nil if the message is dropped. It
// returns the whole message unless this member's disk is full, or this leader abdicates because
// other voters have full disks (see loop.abdicateIfBlocked).
func (c *core) fitToDisk(m *raftpb.Message) *raftpb.Message {
	isAcknowledgement := m.GetType() == raftpb.MsgHeartbeatResp || m.GetType() == raftpb.MsgAppResp
	if c.disk.abdicationTicks > 0 && isAcknowledgement {
		// This leader abdicates. raft has no call to step down, but it steps down by itself when it
		// gets no responses from a quorum.
		return nil
	}
	if !c.disk.full {
		c.disk.matchedTerm = 0 // matchedTerm is valid only while the disk stays full
		return m
	}

	switch m.GetType() {
	case raftpb.MsgSnap:
		return nil // the full disk has no room for a snapshot
	case raftpb.MsgApp:
		return c.trimAppend(m)
	default:
		return m // the message adds no entries to the log
	}
}

// trimAppend filters a MsgApp while the disk is full. It returns a shallow copy of m that has no
// entries with data, or nil if the message is dropped.
//
// Dropping every MsgApp would be simpler, but would waste bandwidth. A leader first probes for the
// index up to which this log matches its own. Until this member accepts a probe, the leader resends
// the same batch of entries with each heartbeat and each read. Afterwards it sends each entry only
// once. So raft must see the probes, and answer them.
func (c *core) trimAppend(m *raftpb.Message) *raftpb.Message {
	continuesLog := c.hasEntry(m.GetIndex(), m.GetLogTerm()) // the log has the entry before those of m
	leaderKnowsMatch := c.disk.matchedTerm == m.GetTerm()
	if !continuesLog && leaderKnowsMatch {
		// m follows entries that an earlier call has cut off or dropped. raft would reject m, and
		// the leader would then send those entries again.
		return nil
	}

	// If m does not continue the log, the leader is still searching for the index up to which the
	// logs are equal. fitting then stays empty, and raft's rejection of m makes the leader try an
	// earlier index.
	var fitting []*raftpb.Entry
	if continuesLog {
		c.disk.matchedTerm = m.GetTerm() // raft will accept the message and answer this leader

		// Keep the entries before the first one with data. This lets through the empty entry with
		// which a leader begins its term, and which may replace entries of an earlier leader.
		fitting = m.GetEntries()
		if at := slices.IndexFunc(fitting, func(e *raftpb.Entry) bool { return len(e.GetData()) > 0 }); at >= 0 {
			fitting = fitting[:at:at]
		}
	}

	return &raftpb.Message{
		Type: m.Type, To: m.To, From: m.From, Term: m.Term, LogTerm: m.LogTerm, Index: m.Index, Commit: m.Commit,
		Entries: fitting,
	}
}

const (
	// blockedElections is the number of election timeouts after which a blocked leader abdicates.
	// Followers with its whole log have acknowledged its first entry long before.
	blockedElections = 2

	// abdicationElections is the number of election timeouts for which it then does not campaign:
	// up to two until raft steps down, and the rest for the others to elect a leader.
	abdicationElections = 10
)

// abdicateIfBlocked makes a leader step down once full disks have kept it from committing the first
// entry of its term for blockedElections election timeouts. Such a leader serves no reads.
//
// abdicateIfBlocked runs at each tick. It sets abdicationTicks, and counts it down in later calls.
// Meanwhile core.fitToDisk drops the followers' responses, which makes raft step down.
//
// The members with full disks then elect the one among them with the longest log. The first entry
// of that new leader replaces the entries that exist only on members with room. The replaced
// entries were never committed, because the new leader has the votes of a majority.
func (l *loop) abdicateIfBlocked() {
	d := &l.core.disk
	if d.abdicationTicks > 0 { // an abdication is in progress
		d.abdicationTicks--
		return
	}

	if !l.core.isBlockedBy(l.node.loadFullMembers()) {
		d.blockedTicks = 0
		return
	}

	electionTicks := uint64(l.node.cfg.ElectionTicks)
	d.blockedTicks++
	if d.blockedTicks >= blockedElections*electionTicks {
		d.blockedTicks = 0
		d.abdicationTicks = abdicationElections * electionTicks
		l.node.cfg.Logger.Warn("giving up leadership, because a majority has no room for the entries of this member; " +
			"free some space on their disks")
	}
}

// isBlockedBy reports whether full disks keep this leader from committing the first entry of its
// term: a majority of the voters have full disks and lack that entry. full lists the other members
// with full disks. isBlockedBy returns false if this member does not lead.
func (c *core) isBlockedBy(full []uint64) bool {
	isFirstEntryCommitted := c.applyQueue.committedTerm == c.term
	if len(full) == 0 || !c.leadsIn(c.term) || isFirstEntryCommitted {
		return false
	}

	// Count the full voters that lack the first entry of this term. A voter has that entry if its
	// last known entry, at p.Match, is of this term.
	lacking := 0
	c.rn.WithProgress(func(id uint64, kind raft.ProgressType, p tracker.Progress) {
		term, err := c.storage.Term(p.Match)
		hasFirstEntry := err == nil && term == c.term
		if kind == raft.ProgressTypePeer && slices.Contains(full, id) && !hasFirstEntry {
			lacking++
		}
	})
	return lacking > len(c.conf.GetVoters())/2
}

// hasEntry reports whether the log has the entry with an index and a term. A committed index always
// counts, because committed entries are equal on all members, and the storage may have dropped the
// entry.
func (c *core) hasEntry(index, term uint64) bool {
	got, err := c.storage.Term(index)
	return index <= c.commit || err == nil && got == term
}

// handOver implements Node.HandOver. Once in each election timeout, raft forgets which voters are
// active. A caller with a ticker can hit that moment each time, so one attempt is not enough.
func (l *loop) handOver(to []uint64) {
	if l.core.leadsIn(l.core.term) {
		l.core.disk.successors, l.core.disk.handOverTicks = to, l.node.cfg.ElectionTicks
		l.core.continueHandOver()
	}
}

// continueHandOver begins the transfer of a handover, if a successor can take over. A voter that is
// not in StateReplicate cannot: it lags behind, or its position in the log is unknown.
func (c *core) continueHandOver() {
	if c.disk.handOverTicks == 0 {
		return
	}
	c.disk.handOverTicks--
	next := c.mostCurrentVoter(func(id uint64, p tracker.Progress) bool {
		return slices.Contains(c.disk.successors, id) && p.State == tracker.StateReplicate
	})
	if next != raft.None {
		c.disk.handOverTicks = 0
		c.rn.TransferLeader(next)
	}
}

// mostCurrentVoter returns the voter with the highest match index among the other active voters
// that eligible accepts. It returns None if there is none, if this member does not lead, or if a
// leader transfer is already in progress.
func (c *core) mostCurrentVoter(eligible func(id uint64, p tracker.Progress) bool) uint64 {
	st := c.rn.BasicStatus()
	if st.RaftState != raft.StateLeader || st.LeadTransferee != raft.None {
		return raft.None
	}

	best, bestMatch := raft.None, uint64(0)
	c.rn.WithProgress(func(id uint64, kind raft.ProgressType, p tracker.Progress) {
		isOtherVoter := id != c.id && kind == raft.ProgressTypePeer
		if !isOtherVoter || !p.RecentActive || !eligible(id, p) {
			return
		}

		// Among equal match indexes, the lowest ID wins.
		winsTie := p.Match == bestMatch && id < best
		if best == raft.None || p.Match > bestMatch || winsTie {
			best, bestMatch = id, p.Match
		}
	})
	return best
}

// Ticks and other members do not wait for this member's disk: a leader whose disk hangs continues
// to send entries and heartbeats, and the other members commit without it. Only the clients of this
// member and lease work wait, and the whole cluster does once one more member fails.
//
// A leader whose log writer has been silent for an election timeout therefore transfers leadership
// to a member that has proved that it can write. Members tolerate a silent leader for the same
// time. A member whose disk hangs does not campaign, because a candidate must make its term and
// vote durable (see delayVoteRequests).

// stallTransferPause is the number of election timeouts between two transfers of leadership because
// of a stalled disk or applier. It bounds how often leadership moves when all disks are bad. It
// also bounds the time in which proposals are refused if the other member does not take over: raft
// aborts a transfer after one election timeout.
const stallTransferPause = 10

// stallDetector measures how long the log writer has been silent while messages wait for it. It
// does no I/O and reads no clock; time is in ticks.
type stallDetector struct {
	bound    uint64            // the ticks of silence after which the disk counts as stalled
	waiting  []*raftpb.Message // queued for the log writer and not durable yet, in order
	since    uint64            // when the writer last was idle or returned a message
	recorded termVote          // the newest term and vote that were queued for the log writer
}

// addWrites records the messages that the log writer is given. A message that only moves the commit
// index does not count, because it may wait for the next entries. A checkpoint does not count
// either, because nothing waits for it. Messages that wait behind a checkpoint that hangs count
// from when they were queued.
func (s *stallDetector) addWrites(now uint64, msgs []*raftpb.Message) {
	if len(s.waiting) == 0 {
		s.since = now
	}
	for _, m := range msgs {
		if !s.recorded.onlyMovesCommit(m) {
			s.waiting = append(s.waiting, m)
		}
	}
}

// completeWrites records the messages that have become durable, in the order in which they were
// queued.
func (s *stallDetector) completeWrites(now uint64, msgs []*raftpb.Message) {
	s.since = now
	for _, m := range msgs {
		if at := slices.Index(s.waiting, m); at >= 0 {
			clear(s.waiting[:at+1])
			s.waiting = s.waiting[at+1:]
		}
	}
}

func (s *stallDetector) isStalled(now uint64) bool {
	return len(s.waiting) > 0 && now-s.since >= s.bound
}

// stuckStalls is how many times its bound a stall must last before the member stops applying early.
// A very slow volume reaches the bound now and then, when a sync waits for a flush of the engine.
const stuckStalls = 3

func (s *stallDetector) isStuck(now uint64) bool {
	return len(s.waiting) > 0 && now-s.since >= stuckStalls*s.bound
}

// checkDiskStall updates core.disk.stalled and isStuck, and logs when a stall begins or ends.
func (l *loop) checkDiskStall() {
	l.core.disk.isStuck = l.diskStall.isStuck(l.now)
	stalled := l.diskStall.isStalled(l.now)
	if stalled == l.core.disk.stalled {
		return
	}

	l.core.disk.stalled = stalled
	if !stalled {
		l.node.cfg.Logger.Info("the disk of the raft log completes writes again",
			zap.Uint64("stalls", l.node.counters.DiskStalls.Load()))
		return
	}
	l.node.counters.DiskStalls.Add(1)
	l.node.cfg.Logger.Warn(
		"the disk of the raft log does not complete a write; until it does, this member transfers leadership and does not campaign",
		zap.Duration("since", l.durationOf(l.now-l.diskStall.since)),
		zap.Int("writes-waiting", len(l.diskStall.waiting)))
}

func (l *loop) durationOf(ticks uint64) time.Duration {
	return time.Duration(ticks) * l.node.cfg.TickInterval
}

// transferIfStalled starts a leader transfer if the disk stalls and another member can take over.
// Transfers are at least stallTransferPause election timeouts apart, so that leadership does not
// keep moving when all disks are bad.
func (l *loop) transferIfStalled() {
	if !l.core.disk.stalled || l.now < l.nextStallTransfer {
		return
	}
	to := l.core.pickTransferee()
	if to == raft.None {
		return
	}

	l.nextStallTransfer = l.now + stallTransferPause*uint64(l.node.cfg.ElectionTicks)
	l.node.counters.StallTransfers.Add(1)
	l.node.cfg.Logger.Warn("transferring leadership because the disk stalls",
		zap.Duration("since", l.durationOf(l.now-l.diskStall.since)),
		zap.String("transferee-member-id", strconv.FormatUint(to, 16)))
	l.core.rn.TransferLeader(to)
}

// pickTransferee returns the voter that should lead if this leader's disk hangs, or None if no
// other voter could do better. The other members must have committed entries that are not durable
// here: this proves that a quorum of them can write and elect a leader.
func (c *core) pickTransferee() uint64 {
	commit := c.rn.BasicStatus().GetCommit()
	if commit <= c.storage.lastIndex() {
		return raft.None
	}
	return c.mostCurrentVoter(func(_ uint64, p tracker.Progress) bool { return p.Match >= commit })
}
