package consensus

import (
	"context"
	"errors"
	"slices"

	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"go.etcd.io/raft/v3/tracker"
	"go.uber.org/zap"
)

// raft asks for a snapshot if a member needs entries that have left the leader's memory. The leader
// holds that MsgSnap back, and tries a catch-up first: it sends the entries from the files of its
// log, as ordinary MsgApp. raft sends the member nothing meanwhile, but counts its responses, and
// takes over when they reach the entries in memory.
//
//	phase     event                                       next
//	probing   the member answers with its commit index    reading, once its disk has room
//	probing   it is new, or the log has just failed there the snapshot is sent
//	reading   the reader returns entries                  reading, or waiting if the window is full
//	waiting   the member has applied entries              reading
//	any       a failure after progress, or a full disk    raft asks anew, from where the member is
//	any       the first lost message or connection        the same
//	any       any other failure without progress          the snapshot is sent
//	any       raft takes over, or the term ends           done
//
// If the snapshot fails too, raft asks anew, and the log gets its next turn after retryPause. So
// neither way is the last one: after one has failed without progress, the other is tried.
//
// The member's commit index matches the leader's log, unless the others were restored without it.
// So a catch-up needs no search for a common entry. Each tick sends an empty MsgApp, which the
// member rejects if it lacks an earlier one.
//
// The member keeps entries in memory until it has applied them, and it writes its log faster than
// it applies. So a follower sends its applied index as the Index of its MsgHeartbeatResp, which
// raft does not use. For a member that sends none, the acknowledged index counts.

// catchUpWindow is the size of the entries that a member may have unapplied. Heartbeats move the
// window, so by default it allows 160 MB a second.
const catchUpWindow = 16 << 20

// readingPatience is how many times longer than for the member a catch-up waits for the disk. Its
// first read covers the whole log.
const readingPatience = 10

// retryPause is the number of request timeouts for which the log is not read again after it has
// failed, because snapshots can fail once a second.
const retryPause = 10

// bootstrapTerm is the term of the entries with which each initial member begins its own log.
const bootstrapTerm = 1

// Gap is the part of the leader's log that a member lacks, and that is only in the files.
type Gap struct {
	After, UpTo uint64

	// Last is a durable entry at or above UpTo, of the term in which this member leads.
	Last PrevEntry
}

// GapReader reads the entries of a Gap in order.
type GapReader interface {
	// Read returns at least one entry and about maxBytes, and the term of the entry before them.
	Read(maxBytes int64) (previousTerm uint64, entries []*raftpb.Entry, err error)
}

// OpenGap returns a reader of a gap, or an error if the member should get a snapshot. It must
// return exactly the entries that precede Gap.Last in the log. It may block.
type OpenGap func(context.Context, Gap) (GapReader, error)

var (
	errEmptyLog    = errors.New("the member is new")
	errFailedThere = errors.New("an earlier attempt has failed at the same entry")
	errNoProgress  = errors.New("the member or this disk has made no progress for too long")
	errLost        = errors.New("a message was lost or rejected, or the connection was lost")
	errMemberFull  = errors.New("the disk of the member is full")
	errStillBehind = errors.New("the leader has dropped further entries from its memory meanwhile")
)

// catchUp is the state of one member that gets entries from the files. The loop owns it.
type catchUp struct {
	snapshot *raftpb.Message // held back; it names the member and the term

	// hasAnswered is false while probing. acked and applied are what the member has reported.
	hasAnswered    bool
	acked, applied uint64

	gap       Gap       // zero before the first read
	reader    GapReader // nil until the first read has ended
	isReading bool

	// isLost is true once the member may have missed a message.
	isLost bool

	// sent is the last entry that was sent. unapplied has the messages in the window.
	sent      position
	unapplied []entryRun

	// lastProgress is the tick of the last step forward.
	lastProgress uint64
}

func (c *catchUp) member() uint64 { return c.snapshot.GetTo() }

// hasRoom reports whether the window allows a further message. A member must first apply the
// entries that it has already, because their size is unknown.
func (c *catchUp) hasRoom() bool {
	var bytes uint64
	for _, m := range c.unapplied {
		bytes += m.bytes
	}
	return c.applied >= c.gap.After && bytes < catchUpWindow
}

// fromFiles is the Vote of the messages of a catch-up. raft does not use this field of a MsgApp.
const fromFiles = 1

// newAppend returns a MsgApp for the member, with the entries after a position.
func (c *catchUp) newAppend(after position, entries []*raftpb.Entry, commit uint64) *raftpb.Message {
	m := &raftpb.Message{
		Type: raftpb.MsgApp.Enum(), From: c.snapshot.From, To: c.snapshot.To, Term: c.snapshot.Term,
		Index: &after.index, LogTerm: &after.term, Entries: entries, Commit: &commit,
		Vote: new(uint64(fromFiles)),
	}
	markAsBinding(m)
	return m
}

// newProbe returns an empty message after those that were sent. Before the first one, any member
// answers it with its commit index.
func (c *catchUp) newProbe() *raftpb.Message { return c.newAppend(c.sent, nil, 0) }

// setback describes a catch-up that has failed without progress.
type setback struct {
	begin   position // the member's commit index, and the leader's term
	retryAt uint64   // the tick before which no catch-up begins there again
}

// catchUps are the catch-ups of a leader.
type catchUps struct {
	active []*catchUp

	// setbacks has the last catch-up of each member that has failed without progress.
	setbacks map[uint64]setback

	// outbox has the messages that the turn will send.
	outbox []*raftpb.Message
}

// announceApplied adds the applied index to m, if m answers a heartbeat.
func (c *core) announceApplied(m *raftpb.Message) {
	if m.GetType() == raftpb.MsgHeartbeatResp {
		m.Index = new(max(c.applyQueue.applied, 1)) // etcd sends 0
	}
}

// recordCatchUp takes a member's progress from one of its messages.
func (l *loop) recordCatchUp(m *raftpb.Message) {
	for _, c := range l.catchUps.active {
		if c.member() != m.GetFrom() || m.GetTerm() != c.snapshot.GetTerm() {
			continue
		}

		acked, applied := c.acked, c.applied
		switch {
		case m.GetType() == raftpb.MsgAppResp && m.GetReject():
			c.isLost = c.isLost || acked < m.GetIndex() && m.GetIndex() <= c.sent.index
		case m.GetType() == raftpb.MsgAppResp:
			c.hasAnswered, acked = true, max(acked, m.GetIndex())
		case m.GetType() == raftpb.MsgHeartbeatResp && m.GetIndex() > 0:
			applied = max(applied, m.GetIndex())
		case m.GetType() == raftpb.MsgHeartbeatResp:
			applied = acked
		}

		// A member that still applies what it had, such as a large snapshot, needs no further one.
		isBusy := m.GetType() == raftpb.MsgHeartbeatResp && applied < c.gap.After
		if acked > c.acked || applied > c.applied || isBusy {
			c.acked, c.applied, c.lastProgress = acked, applied, l.now
		}
		c.unapplied = slices.DeleteFunc(c.unapplied, func(r entryRun) bool { return r.last <= applied })
	}
}

// loseContact records that the transport could not reach a member.
func (cs *catchUps) loseContact(member uint64) {
	for _, c := range cs.active {
		c.isLost = c.isLost || c.member() == member
	}
}

// holdSnapshots begins a catch-up for each MsgSnap among raft's messages. It returns the messages
// to send, which include those of all catch-ups.
func (l *loop) holdSnapshots(msgs []*raftpb.Message) []*raftpb.Message {
	if l.node.cfg.OpenGap == nil || (l.node.cfg.PrefersSnapshots && !l.core.storage.hasOverflowed) {
		return msgs
	}

	for i, m := range msgs {
		if m.GetType() != raftpb.MsgSnap {
			continue
		}
		isForMember := func(c *catchUp) bool { return c.member() == m.GetTo() }
		if at := slices.IndexFunc(l.catchUps.active, isForMember); at >= 0 {
			l.endCatchUp(l.catchUps.active[at])
		}
		c := &catchUp{snapshot: m, lastProgress: l.now}
		l.catchUps.active = append(l.catchUps.active, c)
		msgs[i] = c.newProbe()
	}

	msgs = append(msgs, l.catchUps.outbox...)
	l.catchUps.outbox = nil
	return msgs
}

// repeatProbes is called at each tick.
func (l *loop) repeatProbes() {
	for _, c := range l.catchUps.active {
		if !c.hasAnswered || c.acked < c.sent.index {
			l.catchUps.outbox = append(l.catchUps.outbox, c.newProbe())
		}
	}
}

// advanceCatchUps sends the entries that the reader has returned, and asks it for further ones. raft
// must have got the turn's messages.
func (l *loop) advanceCatchUps(reads []gapRead) {
	for _, c := range slices.Clone(l.catchUps.active) {
		if !l.core.awaitsSnapshot(c.member(), c.snapshot.GetTerm()) {
			l.endCatchUp(c)
			continue
		}

		var err error
		if at := slices.IndexFunc(reads, func(r gapRead) bool { return r.of == c }); at >= 0 {
			err = l.sendRead(c, reads[at])
		}
		if err == nil {
			err = l.advanceCatchUp(c)
		}
		if err != nil {
			l.failCatchUp(c, err)
		}
	}
}

// awaitsSnapshot reports whether this member leads in a term, and raft waits for a member to
// install a snapshot.
func (c *core) awaitsSnapshot(member, term uint64) (awaits bool) {
	c.rn.WithProgress(func(id uint64, _ raft.ProgressType, p tracker.Progress) {
		awaits = awaits || id == member && p.State == tracker.StateSnapshot
	})
	return awaits && c.leadsIn(term)
}

// sendRead sends the entries of a finished read.
func (l *loop) sendRead(c *catchUp, r gapRead) error {
	if r.err != nil {
		return r.err
	}
	if c.reader == nil && r.previousTerm <= bootstrapTerm {
		return errEmptyLog // a member that was founded anew beside restored ones has such entries too
	}
	if c.reader == nil {
		l.node.cfg.Logger.Info("sending a member the entries that it has missed from the files of the raft log",
			zap.Stringer("remote-peer-id", types.ID(c.member())), zap.Uint64("after-index", c.gap.After),
			zap.Uint64("entries", c.gap.UpTo-c.gap.After))
	}

	first, last := r.entries[0], r.entries[len(r.entries)-1]
	m := c.newAppend(position{first.GetIndex() - 1, r.previousTerm}, r.entries, l.core.commit)
	l.catchUps.outbox = append(l.catchUps.outbox, m)
	c.reader, c.isReading, c.lastProgress = r.reader, false, l.now
	c.sent = position{last.GetIndex(), last.GetTerm()}
	c.unapplied = append(c.unapplied, entryRun{c.sent.index, sizeOfEntries(r.entries)})
	return nil
}

// advanceCatchUp begins the next read, if one is due.
func (l *loop) advanceCatchUp(c *catchUp) error {
	// A full disk takes neither entries nor a snapshot. Its first room must go to the entries, which
	// need less.
	if slices.Contains(l.node.loadFullMembers(), c.member()) {
		delete(l.catchUps.setbacks, c.member())
		if c.gap.UpTo > 0 {
			return errMemberFull
		}
		c.lastProgress = l.now
		return nil
	}

	if c.isLost {
		return errLost
	}
	patience := l.requestTimeout
	if c.isReading {
		patience *= readingPatience
	}
	if l.now-c.lastProgress > patience {
		return errNoProgress
	}

	if c.gap.UpTo == 0 {
		if isKnown, err := l.findGap(c); !isKnown {
			return err
		}
	}
	if c.acked >= c.gap.UpTo {
		return errStillBehind
	}
	if c.isReading || c.sent.index >= c.gap.UpTo || !c.hasRoom() {
		return nil
	}
	c.isReading, c.lastProgress = true, l.now
	return l.node.gapReads.add(gapRead{of: c, gap: c.gap, reader: c.reader})
}

// findGap sets c.gap, once the member has answered and this leader's first entry is durable.
func (l *loop) findGap(c *catchUp) (isKnown bool, err error) {
	storage, begin := l.core.storage, position{c.acked, c.snapshot.GetTerm()}
	last, setback := storage.lastPosition(), l.catchUps.setbacks[c.member()]
	switch {
	case !c.hasAnswered || last.term != begin.term:
		return false, nil
	case c.acked == 0:
		// Only a snapshot has the data of a restore. And all members that join a forced cluster are new.
		return false, errEmptyLog
	case setback.begin == begin && l.now < setback.retryAt:
		return false, errFailedThere
	}

	c.gap = Gap{After: c.acked, UpTo: storage.prev.index, Last: PrevEntry{last.index, last.term}}
	storage.retainFor(c.member(), c.gap.UpTo)
	return true, nil
}

// failCatchUp ends a catch-up that cannot continue.
func (l *loop) failCatchUp(c *catchUp, reason error) {
	l.endCatchUp(c)
	fields := []zap.Field{zap.Stringer("remote-peer-id", types.ID(c.member())), zap.NamedError("reason", reason)}

	if l.recordFailure(c, reason) == retryLog {
		if c.gap.UpTo > 0 {
			l.node.cfg.Logger.Info("the catch-up of a member was interrupted, and will begin anew", fields...)
		}
		l.core.rn.ReportSnapshot(c.member(), raft.SnapshotFailure)
		return
	}
	if !errors.Is(reason, errEmptyLog) && !errors.Is(reason, errFailedThere) {
		l.node.cfg.Logger.Info("a member cannot catch up from the raft log's files, and needs a snapshot", fields...)
	}
	l.catchUps.outbox = append(l.catchUps.outbox, c.snapshot)
}

// nextWay says how a member gets its data after a catch-up has failed.
type nextWay uint8

const (
	retryLog nextWay = iota
	trySnapshot
)

// recordFailure records the setback of a failed catch-up, if it was one, and chooses the next way.
func (l *loop) recordFailure(c *catchUp, reason error) nextWay {
	hasBegun, isLost := c.gap.UpTo > 0, errors.Is(reason, errLost)
	switch {
	case hasBegun && c.acked > c.gap.After, !hasBegun && isLost, errors.Is(reason, errMemberFull):
		return retryLog
	case !hasBegun:
		return trySnapshot
	}

	// One loss may be chance. A second one at the same entry means that the member rejects it.
	begin := position{c.gap.After, c.snapshot.GetTerm()}
	if l.catchUps.setbacks == nil {
		l.catchUps.setbacks = map[uint64]setback{}
	}
	if isLost && l.catchUps.setbacks[c.member()].begin != begin {
		l.catchUps.setbacks[c.member()] = setback{begin: begin}
		return retryLog
	}
	l.catchUps.setbacks[c.member()] = setback{begin: begin, retryAt: l.now + retryPause*l.requestTimeout}
	return trySnapshot
}

func (l *loop) endCatchUp(c *catchUp) {
	l.catchUps.active = slices.DeleteFunc(l.catchUps.active, func(other *catchUp) bool { return other == c })
	if c.gap.UpTo > 0 {
		l.core.storage.releaseFor(c.member())
	}
}
