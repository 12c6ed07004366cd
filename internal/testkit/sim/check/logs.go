// Package check compares the behaviour of the members of a simulated cluster with the rules of a
// correct cluster. Each checker follows one rule over the whole life of all members, crashes
// included. The simulation reports events to the checker, which changes nothing and returns
// violations. internal/testkit/clientcheck checks the responses to clients.
package check

import (
	"maps"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/testkit/clientcheck"
)

// CommittedLog checks that there is one log: all members apply the same entry at an index, a term
// has one leader, and a member votes once in a term. It also checks that after a crash a member
// still has everything that was durable and everything that it has acknowledged.
type CommittedLog struct {
	report  Report
	entries []logEntry // by index
	leaders map[uint64]uint64
	members map[uint64]*durable
	// applied is when a member first applied a request, removals the members whose removal was
	// applied.
	applied  map[uint64]time.Duration
	removals map[uint64]bool
	proposed map[uint64]proposal // that are bound to a term, by request
	failed   map[uint64]bool     // requests whose failure was reported as certain
	forced   map[uint64]bool     // terms in which a member has made itself the only one
}

// logEntry describes an entry at the time when it was first applied.
type logEntry struct{ term, sum uint64 }

// durable is the state that a member must still have after a crash.
type durable struct {
	term, flushed uint64
	vote          uint64 // in term
}

// proposal is a request that may enter the log only in the term of the leader that proposed it.
type proposal struct {
	leader string
	term   uint64
}

// NewCommittedLog returns a checker of an empty log.
func NewCommittedLog(report Report) *CommittedLog {
	return &CommittedLog{
		report:   report,
		leaders:  map[uint64]uint64{},
		members:  map[uint64]*durable{},
		applied:  map[uint64]time.Duration{},
		removals: map[uint64]bool{},
		proposed: map[uint64]proposal{},
		failed:   map[uint64]bool{},
		forced:   map[uint64]bool{},
	}
}

func (c *CommittedLog) durable(m *membership.Member) *durable {
	if c.members[m.ID] == nil {
		c.members[m.ID] = &durable{}
	}
	return c.members[m.ID]
}

// ForgetMember forgets what a member has done, because it has lost its data.
func (c *CommittedLog) ForgetMember(id uint64) { delete(c.members, id) }

// CheckStart checks what a member has read from its disk: the index up to which it has applied the
// log, and its term.
func (c *CommittedLog) CheckStart(m *membership.Member, applied, term uint64) {
	d := c.durable(m)
	if applied < d.flushed {
		c.report("durability", "%s comes back at index %d, it was durable up to %d", m.Name, applied, d.flushed)
	}
	if term < d.term {
		c.report("durability", "%s comes back in term %d, it was in %d", m.Name, term, d.term)
	}
}

// CheckSent checks a message: answers need the member's disk.
func (c *CommittedLog) CheckSent(m *membership.Member, msg *raftpb.Message) {
	d := c.durable(m)
	switch msg.GetType() {
	case raftpb.MsgAppResp:
	case raftpb.MsgVoteResp:
		if msg.GetReject() {
			break
		}
		if msg.GetTerm() == d.term && d.vote != 0 && d.vote != msg.GetTo() {
			c.report("leader", "%s votes for %x in term %d, it has voted for %x", m.Name, msg.GetTo(), d.term, d.vote)
		}
		d.term, d.vote = msg.GetTerm(), msg.GetTo()
	default:
		return
	}
	if msg.GetTerm() > d.term {
		d.term, d.vote = msg.GetTerm(), 0
	}
}

// RecordFlush records that the engine of a member is durable up to an index.
func (c *CommittedLog) RecordFlush(m *membership.Member, index uint64) {
	d := c.durable(m)
	d.flushed = max(d.flushed, index)
}

// CheckLeader checks a leader, and reports whether the term had none before.
func (c *CommittedLog) CheckLeader(m *membership.Member, term uint64) (first bool) {
	id, known := c.leaders[term]
	if !known {
		c.leaders[term] = m.ID
	} else if id != m.ID {
		c.report("leader", "term %d is led by %s and by member %x", term, m.Name, id)
	}
	return !known
}

// RecordProposal records a request that a leader has bound to its term.
func (c *CommittedLog) RecordProposal(m *membership.Member, request, term uint64) {
	c.proposed[request] = proposal{m.Name, term}
}

// RecordFailed records that a member has reported a request as certainly not carried out.
func (c *CommittedLog) RecordFailed(request uint64) {
	if _, applied := c.applied[request]; applied {
		c.report("certain failure", "request %d is applied, and then reported as certainly failed", request)
	}
	c.failed[request] = true
}

// CheckApply checks an entry that a member is about to apply.
func (c *CommittedLog) CheckApply(m *membership.Member, e *raftpb.Entry, now time.Duration) {
	index := e.GetIndex()
	got := logEntry{term: e.GetTerm(), sum: PairSum([]byte(e.GetType().String()), e.GetData())}
	for uint64(len(c.entries)) <= index {
		c.entries = append(c.entries, logEntry{})
	}
	switch want := c.entries[index]; {
	case want == logEntry{}:
		c.entries[index] = got
		c.addRequest(e, now)
	case want != got:
		c.report("log", "%s applies at index %d an entry of term %d, another member has applied one of term %d there",
			m.Name, index, got.term, want.term)
	}
}

// addRequest records the request in an entry. No request is applied twice, or after its certain
// failure.
func (c *CommittedLog) addRequest(e *raftpb.Entry, now time.Duration) {
	if cc := (&raftpb.ConfChange{}); e.GetType() == raftpb.EntryConfChange && proto.Unmarshal(e.GetData(), cc) == nil {
		if cc.GetType() == raftpb.ConfChangeRemoveNode {
			c.removals[cc.GetNodeId()] = true
		}
		if cc.GetId() != 0 { // the changes of a bootstrap and of a forced start are no requests
			c.checkOnce(cc.GetId(), e, now)
		}
	}
	if e.GetType() != raftpb.EntryNormal || len(e.GetData()) == 0 {
		return
	}
	req := &pb.InternalRaftRequest{}
	if err := proto.Unmarshal(e.GetData(), req); err != nil {
		c.report("failure", "entry %d cannot be read: %v", e.GetIndex(), err)
	}
	id := state.RequestID(req)
	c.checkOnce(id, e, now)
	// A member that makes itself the only one may repeat entries in its new term.
	if p, bound := c.proposed[id]; bound && p.term != e.GetTerm() && !c.forced[e.GetTerm()] {
		c.report(clientcheck.RuleLeases, "what %s said about leases as leader of term %d is in the log in term %d",
			p.leader, p.term, e.GetTerm())
	}
}

func (c *CommittedLog) checkOnce(request uint64, e *raftpb.Entry, now time.Duration) {
	if _, again := c.applied[request]; again {
		c.report("twice", "request %d is in the log again at index %d", request, e.GetIndex())
	}
	if c.failed[request] {
		c.report("certain failure", "request %d has certainly failed, and is applied at index %d", request, e.GetIndex())
	}
	c.applied[request] = now
}

// RecordForced records that a member has made itself the only one in a new term. The leaders of
// this and later terms are gone, and their entries with them.
func (c *CommittedLog) RecordForced(term uint64) {
	c.forced[term] = true
	maps.DeleteFunc(c.leaders, func(t, _ uint64) bool { return t >= term })
}

// AppliedAt returns when a member first applied a request, and whether one has.
func (c *CommittedLog) AppliedAt(request uint64) (at time.Duration, applied bool) {
	at, applied = c.applied[request]
	return at, applied
}

// IsRemoved reports whether the removal of a member was applied.
func (c *CommittedLog) IsRemoved(id uint64) bool { return c.removals[id] }

// LastApplied returns the newest entry that a member has applied. Its index is 0 if there is none.
func (c *CommittedLog) LastApplied() (index, term uint64) {
	if len(c.entries) == 0 {
		return 0, 0
	}
	index = uint64(len(c.entries) - 1)
	return index, c.entries[index].term
}

// MemberLogs checks that a member starts with the log that it had: with all entries that were
// durable, and without those that others had replaced.
type MemberLogs struct {
	report Report
	logs   map[uint64]*memberLog
}

// NewMemberLogs returns a checker of members without a log.
func NewMemberLogs(report Report) *MemberLogs {
	return &MemberLogs{report: report, logs: map[uint64]*memberLog{}}
}

// memberLog is the logical log of a member, as consensus has written it.
type memberLog struct {
	terms []uint64 // by index; 0 where an installed snapshot stands for the entry
	// writing are entries that are being written, installing the index of a snapshot that is being
	// recorded.
	writing    []*raftpb.Entry
	installing uint64
}

// withEntries returns the log as it is with some entries appended.
func (l *memberLog) withEntries(ents []*raftpb.Entry) []uint64 {
	if len(ents) == 0 {
		return l.terms
	}
	at := min(ents[0].GetIndex(), uint64(len(l.terms)))
	terms := l.terms[:at:at]
	for _, e := range ents {
		terms = append(terms, e.GetTerm())
	}
	return terms
}

// possibleLogs returns what the log may be after a crash, which may have left a part of the last
// write.
func (l *memberLog) possibleLogs() [][]uint64 {
	all := [][]uint64{l.terms}
	for n := range l.writing {
		all = append(all, l.withEntries(l.writing[:n+1]))
	}
	if l.installing != 0 {
		all = append(all, make([]uint64, l.installing+1))
	}
	return all
}

func (ml *MemberLogs) get(id uint64) *memberLog {
	if ml.logs[id] == nil {
		ml.logs[id] = &memberLog{terms: make([]uint64, 1)}
	}
	return ml.logs[id]
}

// ForgetMember forgets the log of a member, because it has lost its data.
func (ml *MemberLogs) ForgetMember(id uint64) { delete(ml.logs, id) }

// HasEntry reports whether the log of a member has an entry, or an installed snapshot that stands
// for it.
func (ml *MemberLogs) HasEntry(id, index, term uint64) bool {
	terms := ml.get(id).terms
	return index < uint64(len(terms)) && (terms[index] == 0 || terms[index] == term)
}

// CheckStart checks that the log that a member has read at its start is one that it may have. It
// returns the member's log, wrapped so that the checker sees all writes.
func (ml *MemberLogs) CheckStart(m *membership.Member, cfg *consensus.Config) consensus.Log {
	l := ml.get(m.ID)
	possible := l.possibleLogs()
	at := slices.IndexFunc(possible, func(terms []uint64) bool { return isLog(terms, cfg) })
	if at < 0 {
		ml.report("entries", "%s comes back with a log up to index %d that is not the one it had, which was up to %d",
			m.Name,
			cfg.PrevEntry.Index+uint64(len(cfg.Entries)), len(l.terms)-1)
	} else {
		*l = memberLog{terms: possible[at]}
	}
	return recordingLog{cfg.Log, l}
}

// isLog reports whether what was read is a log with these terms.
func isLog(terms []uint64, cfg *consensus.Config) bool {
	if cfg.PrevEntry.Index+uint64(len(cfg.Entries))+1 != uint64(len(terms)) {
		return false
	}
	return !slices.ContainsFunc(cfg.Entries, func(e *raftpb.Entry) bool {
		want := terms[e.GetIndex()]
		return want != 0 && want != e.GetTerm()
	})
}

// recordingLog records what is written.
type recordingLog struct {
	consensus.Log
	*memberLog
}

// Append implements consensus.Log.
func (l recordingLog) Append(hs *raftpb.HardState, ents []*raftpb.Entry) error {
	l.writing = ents
	if err := l.Log.Append(hs, ents); err != nil {
		return err
	}
	l.writing = nil
	l.terms = l.withEntries(ents)
	return nil
}

// Install implements consensus.Log.
func (l recordingLog) Install(index, term uint64, cs *raftpb.ConfState) error {
	l.installing = index
	if err := l.Log.Install(index, term, cs); err != nil {
		return err
	}
	l.installing = 0
	l.terms = make([]uint64, index+1)
	return nil
}

// Report takes a violation: the name of the rule and what happened.
type Report func(rule, format string, args ...any)
