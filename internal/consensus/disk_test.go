package consensus

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest/observer"
	"google.golang.org/protobuf/proto"
)

const steppedElectionTicks = 10

// steppedCluster is a cluster of nodes that Steppers drive. Messages arrive at once, and disks hang
// on request.
type steppedCluster struct {
	t        *testing.T
	nodes    map[uint64]*Node
	steppers map[uint64]*Stepper
	lines    map[uint64]*observer.ObservedLogs
	hangs    map[uint64]bool
	stuck    map[uint64]bool // the applier takes no batch
	cut      map[uint64]bool
	deaf     bool // no member receives the request to take over leadership
	sent     []*raftpb.Message
}

// Send implements Transport.
func (c *steppedCluster) Send(msgs []*raftpb.Message) { c.sent = append(c.sent, msgs...) }

func newSteppedCluster(t *testing.T, members int, change func(*Config)) *steppedCluster {
	h := &steppedCluster{
		t:        t,
		nodes:    map[uint64]*Node{},
		steppers: map[uint64]*Stepper{},
		lines:    map[uint64]*observer.ObservedLogs{},
		hangs:    map[uint64]bool{},
		stuck:    map[uint64]bool{},
		cut:      map[uint64]bool{},
	}
	var peers []Peer
	for id := range uint64(members) {
		peers = append(peers, Peer{ID: id + 1})
	}
	for _, p := range peers {
		watched, lines := observer.New(zapcore.InfoLevel)
		cfg := Config{
			ID:             p.ID,
			Log:            &fakeLog{},
			Bootstrap:      peers,
			TickInterval:   time.Second,
			ElectionTicks:  steppedElectionTicks,
			HeartbeatTicks: 1,
			PreVote:        true,
			Transport:      h,
			Logger:         zap.New(watched),
		}
		if change != nil {
			change(&cfg)
		}
		n, err := Open(cfg)
		require.NoError(t, err)
		hand, err := n.NewStepper()
		require.NoError(t, err)
		h.nodes[p.ID], h.steppers[p.ID], h.lines[p.ID] = n, hand, lines
	}
	h.pump()
	return h
}

// pump processes everything that does not depend on time.
func (c *steppedCluster) pump() {
	c.t.Helper()
	for busy := true; busy; {
		busy = false
		for _, m := range c.sent {
			if !c.cut[m.GetFrom()] && !c.cut[m.GetTo()] && (!c.deaf || m.GetType() != raftpb.MsgTimeoutNow) {
				require.NoError(c.t, c.nodes[m.GetTo()].Step(c.t.Context(), m))
			}
		}
		c.sent = nil
		for id, hand := range c.steppers {
			took, err := hand.RunTurn()
			require.NoError(c.t, err)
			busy = busy || took
			if !c.hangs[id] && hand.LogWritePending() {
				require.NoError(c.t, hand.WriteLog())
				busy = true
			}
			busy = !c.stuck[id] && c.apply(c.nodes[id]) || busy
		}
		busy = busy || len(c.sent) > 0
	}
}

func (c *steppedCluster) apply(n *Node) bool {
	select {
	case b := <-n.Committed():
		n.BatchApplied(b, changesIn(c.t, b))
		return true
	default:
		return false
	}
}

func (c *steppedCluster) tick(times int) {
	c.t.Helper()
	for range times {
		for _, hand := range c.steppers {
			require.NoError(c.t, hand.Tick())
		}
		c.pump()
	}
}

// leader waits until all members that are not cut off agree on a leader.
func (c *steppedCluster) leader() uint64 {
	c.t.Helper()
	for range 100 * steppedElectionTicks {
		var lead []uint64
		for id, n := range c.nodes {
			if !c.cut[id] {
				lead = append(lead, n.Status().Lead)
			}
		}
		if slices.Max(lead) == slices.Min(lead) && lead[0] != raft.None && !c.cut[lead[0]] {
			return lead[0]
		}
		c.tick(1)
	}
	require.FailNow(c.t, "no leader")
	return 0
}

func (c *steppedCluster) propose(id uint64) {
	c.t.Helper()
	require.NoError(c.t, c.nodes[id].Propose(Proposal{Data: []byte("x")}))
	c.pump()
}

func others(id uint64, members int) (ids []uint64) {
	for i := range uint64(members) {
		if i+1 != id {
			ids = append(ids, i+1)
		}
	}
	return ids
}

func (c *steppedCluster) said(id uint64, text string) int {
	return c.lines[id].FilterMessageSnippet(text).Len()
}

func TestLeaderWhoseDiskStallsHandsOver(t *testing.T) {
	h := newSteppedCluster(t, 3, nil)
	lead := h.leader()
	n := h.nodes[lead]
	h.hangs[lead] = true
	h.tick(3 * steppedElectionTicks)
	require.Equal(t, lead, h.leader(), "nothing waits for the disk")
	require.False(t, n.Status().DiskStalled)

	term := n.Status().Term
	h.propose(lead)
	h.tick(steppedElectionTicks - 1)
	require.Equal(t, lead, h.leader(), "it may still come back")
	h.tick(2)
	next := h.leader()
	require.NotEqual(t, lead, next)
	require.Equal(t, term+1, n.Status().Term, "nobody had to miss it")
	require.True(t, n.Status().DiskStalled)
	require.Equal(t, uint64(1), n.Counters().StallTransfers.Load())
	require.Equal(t, uint64(1), n.Counters().DiskStalls.Load())
	require.Equal(t, 1, h.said(lead, "transferring leadership because the disk stalls"))

	// It does not campaign when another member is unreachable, and does not accept leadership.
	h.cut[next] = true
	h.tick(5 * steppedElectionTicks)
	require.Equal(t, term+1, n.Status().Term)
	delete(h.cut, next)
	h.tick(5 * steppedElectionTicks)
	again := h.leader()
	require.NotEqual(t, lead, again)
	h.nodes[again].TransferLeader(lead)
	h.tick(3 * steppedElectionTicks)
	require.Equal(t, again, h.leader())

	h.hangs[lead] = false
	h.propose(again)
	require.False(t, n.Status().DiskStalled)
	require.Equal(t, 1, h.said(lead, "writes again"))
	require.Equal(t, h.nodes[again].Status().Applied, n.Status().Applied)
	h.nodes[again].TransferLeader(lead)
	h.tick(2)
	require.Equal(t, lead, h.leader(), "it is as good as any")
}

// TestHandsOverOnlyWhereItHelps checks that a leader keeps its office if the other members that can
// write are no quorum. None of them could take over, and this leader at least answers reads.
func TestHandsOverOnlyWhereItHelps(t *testing.T) {
	for name, also := range map[string]func(h *steppedCluster, other uint64){
		"another disk hangs":  func(h *steppedCluster, other uint64) { h.hangs[other] = true },
		"another one is away": func(h *steppedCluster, other uint64) { h.cut[other] = true },
		"nothing is committed": func(h *steppedCluster, other uint64) {
			h.hangs[other], h.hangs[6-other-h.leader()] = true, true
		},
	} {
		t.Run(name, func(t *testing.T) {
			h := newSteppedCluster(t, 3, nil)
			lead := h.leader()
			also(h, others(lead, 3)[0])
			h.hangs[lead] = true
			h.propose(lead)
			h.tick(5 * steppedElectionTicks)
			require.Equal(t, lead, h.leader())
			require.True(t, h.nodes[lead].Status().DiskStalled)
			require.Zero(t, h.nodes[lead].Counters().StallTransfers.Load())
			require.Equal(t, 1, h.said(lead, "does not complete a write"), "once a stall")
		})
	}
}

// TestHandOversAreBounded covers a transfer that the other member does not accept.
func TestHandOversAreBounded(t *testing.T) {
	h := newSteppedCluster(t, 3, func(cfg *Config) {
		cfg.ElectionTicks, cfg.StallTicks = steppedElectionTicks, 2*steppedElectionTicks
	})
	lead := h.leader()
	h.hangs[lead] = true
	h.propose(lead)
	h.deaf = true
	h.tick(2*steppedElectionTicks + stallTransferPause*steppedElectionTicks + 2)
	require.Equal(t, lead, h.leader())
	require.Equal(t, uint64(2), h.nodes[lead].Counters().StallTransfers.Load())
}

func TestSuccessorIsTheFurthest(t *testing.T) {
	h := newSteppedCluster(t, 5, nil)
	lead := h.leader()
	h.propose(lead)
	o := others(lead, 5)
	h.hangs[lead] = true
	h.cut[o[0]], h.hangs[o[1]] = true, true
	h.propose(lead)
	require.Equal(t, raft.None, h.nodes[lead].loop.core.pickTransferee(), "two of five have it")
	delete(h.cut, o[0])
	h.tick(2)
	require.Equal(t, o[0], h.nodes[lead].loop.core.pickTransferee())
	h.cut[o[0]] = true
	h.hangs[o[1]] = false
	h.propose(lead)
	require.Equal(t, o[1], h.nodes[lead].loop.core.pickTransferee())
	require.Equal(t, raft.None, h.nodes[o[1]].loop.core.pickTransferee(), "a follower has none")
}

func TestStallCountsWhatTheWriterWrites(t *testing.T) {
	hs := func(term, vote uint64) *raftpb.Message {
		return &raftpb.Message{Term: &term, Vote: &vote, Commit: proto.Uint64(1)}
	}
	s := stallDetector{bound: 10}
	commit := hs(1, 1)
	s.addWrites(1, []*raftpb.Message{hs(1, 1), commit})
	require.Len(t, s.waiting, 1)
	require.False(t, s.isStalled(10))
	require.True(t, s.isStalled(11))
	voted, entries := hs(1, 2), &raftpb.Message{Entries: newEntries(1, 1, 1)}
	s.addWrites(5, []*raftpb.Message{voted, entries})
	require.True(t, s.isStalled(11), "the oldest counts")
	s.completeWrites(11, []*raftpb.Message{s.waiting[0], commit})
	require.Len(t, s.waiting, 2)
	require.False(t, s.isStalled(20), "it makes progress")
	require.True(t, s.isStalled(21))
	s.completeWrites(21, []*raftpb.Message{voted, entries})
	require.Empty(t, s.waiting)
	require.False(t, s.isStalled(99))
	s.addWrites(99, []*raftpb.Message{hs(1, 2)})
	require.False(t, s.isStalled(200), "what moves the commit index wakes no writer")
}

// TestCommitIndexAfterAStart checks that a write that only moves the commit index does not count as
// waiting, from the start on.
func TestCommitIndexAfterAStart(t *testing.T) {
	hs := &raftpb.HardState{Term: new(uint64(5)), Vote: new(uint64(2)), Commit: new(uint64(1))}
	n := open(t, Config{
		Restored: Restored{
			HardState: hs,
			Entries:   newEntries(5, 1, 1),
			ConfState: &raftpb.ConfState{Voters: []uint64{1, 2, 3}},
		},
	})
	s := &n.loop.diskStall
	moved := &raftpb.Message{Term: hs.Term, Vote: hs.Vote, Commit: new(uint64(2))}
	s.addWrites(1, []*raftpb.Message{moved})
	require.Empty(t, s.waiting)

	// One that took the place of another before it was written stands for it.
	first, second := &raftpb.Message{Term: new(uint64(6))}, &raftpb.Message{Term: new(uint64(7))}
	s.addWrites(2, []*raftpb.Message{first})
	s.addWrites(3, []*raftpb.Message{second})
	require.Len(t, s.waiting, 2)
	s.completeWrites(4, []*raftpb.Message{second})
	require.Empty(t, s.waiting)
}

// TestFullDiskOfAFollower: the member acknowledges nothing, does not hold up the others, does not
// campaign, and catches up.
func TestFullDiskOfAFollower(t *testing.T) {
	h := newSteppedCluster(t, 3, nil)
	lead := h.leader()
	full, other := others(lead, 3)[0], others(lead, 3)[1]
	h.propose(lead)
	h.tick(1)
	n := h.nodes[full]
	before := n.Status().Applied
	require.Equal(t, h.nodes[lead].Status().Applied, before)

	n.SetDiskFull(true, false)
	require.ErrorIs(t, n.Propose(Proposal{Data: []byte("x")}), ErrDiskFull)
	h.tick(1)
	for range 50 {
		h.propose(lead)
	}
	h.tick(3 * steppedElectionTicks)
	require.Equal(t, before, n.Status().Applied)
	require.Equal(t, before+50, h.nodes[other].Status().Applied)
	require.Equal(t, lead, h.leader(), "it hears the leader's heartbeats and answers them")
	matches := map[uint64]uint64{}
	h.nodes[lead].Matches(func(all map[uint64]uint64, err error) { matches = all })
	h.pump()
	require.Equal(t, before, matches[full])

	h.nodes[lead].TransferLeader(full)
	h.tick(3 * steppedElectionTicks)
	require.Equal(t, lead, h.leader(), "it does not take over")
	h.cut[lead] = true
	h.tick(5 * steppedElectionTicks)
	require.Equal(t, other, n.Status().Lead, "it votes for the one that has all entries, and does not campaign")
	delete(h.cut, lead)

	n.SetDiskFull(false, true)
	h.tick(5 * steppedElectionTicks)
	h.propose(h.leader())
	h.tick(1)
	require.Equal(t, h.nodes[h.leader()].Status().Applied, n.Status().Applied)
	require.GreaterOrEqual(t, n.Status().Applied, before+51)
}

// TestFullDiskOfTheLeader: it hands over. Its own proposals are refused, and those of other members
// are repeated for the next leader.
func TestFullDiskOfTheLeader(t *testing.T) {
	h := newSteppedCluster(t, 3, nil)
	lead := h.leader()
	next, other := others(lead, 3)[0], others(lead, 3)[1]
	n := h.nodes[lead]
	var dropped []error
	require.NoError(t, n.Propose(Proposal{
		Data:    []byte("late"),
		Dropped: func(_ uint64, err error) { dropped = append(dropped, err) },
	}))
	n.SetDiskFull(true, false)
	h.pump()
	require.Equal(t, []error{ErrDiskFull}, dropped)

	applied := n.Status().Applied
	forwarded := Proposal{Data: []byte("x"), State: &ProposalState{}}
	require.NoError(t, h.nodes[other].Propose(forwarded))
	h.pump()
	require.Equal(t, applied, h.nodes[other].Status().Applied)
	n.HandOver([]uint64{next})
	h.tick(1)
	require.Equal(t, next, h.leader())
	require.Equal(t, Lost, h.nodes[other].Outcome(forwarded.State))
	require.NoError(t, h.nodes[other].ProposeAgain(forwarded))
	h.pump()
	require.Equal(t, applied+2, h.nodes[other].Status().Applied,
		"the first entry of the term, and the proposal that was forwarded")
	require.Equal(t, applied+1, n.Status().Applied, "the first entry of the term, which has no data")
}

// sentData is a Transport that counts the data in the entries for a member.
type sentData struct {
	Transport
	to, bytes uint64
}

func (s *sentData) Send(msgs []*raftpb.Message) {
	for _, m := range msgs {
		if m.GetTo() == s.to {
			s.bytes += payloadSize(m.GetEntries())
		}
	}
	s.Transport.Send(msgs)
}

// TestFullDiskIsSentNoDataAgain: a new leader does not send what the member drops again with each
// heartbeat and each read.
func TestFullDiskIsSentNoDataAgain(t *testing.T) {
	sent := &sentData{}
	h := newSteppedCluster(t, 3, func(c *Config) {
		sent.Transport, c.Transport = c.Transport, sent
	})
	lead := h.leader()
	full, next := others(lead, 3)[0], others(lead, 3)[1]
	h.nodes[full].SetDiskFull(true, false)
	h.tick(1)
	h.propose(lead)
	h.nodes[lead].TransferLeader(next)
	h.tick(1)
	require.Equal(t, next, h.leader())
	sent.to = full
	for range 50 {
		h.propose(next)
	}
	h.tick(2)
	require.LessOrEqual(t, sent.bytes, uint64(100), "each entry once or twice")
	before := sent.bytes
	h.tick(10)
	answered := 0
	for range 10 {
		h.nodes[next].ReadIndex(func(uint64, error) { answered++ })
		h.pump()
	}
	require.Equal(t, 10, answered)
	require.Equal(t, before, sent.bytes)

	h.nodes[full].SetDiskFull(false, true)
	h.tick(2)
	require.Equal(t, h.nodes[next].Status().Applied, h.nodes[full].Status().Applied)
}

func TestHandOver(t *testing.T) {
	h := newSteppedCluster(t, 3, nil)
	lead := h.leader()
	next, other := others(lead, 3)[0], others(lead, 3)[1]
	h.nodes[next].HandOver([]uint64{other}) // it does not lead
	h.nodes[lead].HandOver(nil)
	h.nodes[lead].HandOver([]uint64{lead, 9})
	h.tick(1)
	require.Equal(t, lead, h.leader())
	h.cut[next] = true
	h.tick(3 * steppedElectionTicks)
	h.nodes[lead].HandOver([]uint64{next})
	h.tick(1)
	require.Equal(t, raft.StateLeader, h.nodes[lead].Status().RaftState, "the other one is not active")
	h.nodes[lead].HandOver([]uint64{next, other})
	h.tick(1)
	require.Equal(t, other, h.leader())
}

// TestHandOverAtAnyTick: at one tick of each election timeout, raft knows no active voter.
func TestHandOverAtAnyTick(t *testing.T) {
	for phase := range steppedElectionTicks {
		h := newSteppedCluster(t, 3, nil)
		lead := h.leader()
		next := others(lead, 3)[0]
		h.tick(phase)

		h.cut[next] = true // the answer to this tick's heartbeat has not arrived yet
		h.tick(1)
		delete(h.cut, next)
		h.nodes[lead].HandOver([]uint64{next})
		h.tick(3)
		require.Equal(t, next, h.leader(), "after %d ticks", phase)
	}
}

// TestFullDisksOfAMajority: the members can still elect a leader, with which reads go on, and
// nothing else is written.
func TestFullDisksOfAMajority(t *testing.T) {
	h := newSteppedCluster(t, 3, nil)
	lead := h.leader()
	full, room := others(lead, 3)[0], others(lead, 3)[1]
	for _, id := range []uint64{lead, full} {
		h.nodes[id].SetDiskFull(true, true)
	}
	h.tick(1)
	h.cut[lead] = true
	h.tick(5 * steppedElectionTicks)
	next := h.leader()
	before := h.nodes[next].Status().Applied
	require.Equal(t, raft.StateLeader, h.nodes[next].Status().RaftState)
	var got []error
	h.nodes[next].ReadIndex(func(_ uint64, err error) { got = append(got, err) })
	h.tick(1)
	require.Equal(t, []error{nil}, got)
	_ = h.nodes[room].Propose(Proposal{Data: []byte("x")})
	h.tick(steppedElectionTicks)
	require.Equal(t, before, h.nodes[full].Status().Applied)
}

// TestFullDiskVotes: a member that leaves leadership to the others does not stand in their way when
// the leader is gone.
func TestFullDiskVotes(t *testing.T) {
	h := newSteppedCluster(t, 3, nil)
	lead := h.leader()
	full, other := others(lead, 3)[0], others(lead, 3)[1]
	h.nodes[full].SetDiskFull(true, false)
	h.tick(1)
	h.cut[lead] = true
	h.tick(5 * steppedElectionTicks)
	require.Equal(t, other, h.leader())
	require.Equal(t, other, h.nodes[full].Status().Lead)
}

// TestLeaderMakesWayForFullDisks: a new leader with entries that no full disk has cannot commit, so
// it leaves leadership to a member with a shorter log. That also helps if its own disk is full.
func TestLeaderMakesWayForFullDisks(t *testing.T) {
	for name, allFull := range map[string]bool{"two are full": false, "all are full": true} {
		t.Run(name, func(t *testing.T) {
			h := newSteppedCluster(t, 3, nil)
			a := h.leader()
			b, c := others(a, 3)[0], others(a, 3)[1]
			for _, id := range []uint64{c, b} {
				h.nodes[id].SetDiskFull(true, true)
				h.tick(1)
				h.propose(a)
			}
			h.nodes[a].SetDiskFull(allFull, true)
			committed := h.nodes[a].Status().Commit

			// Without c, only a can win the next election.
			term := h.nodes[a].Status().Term
			h.cut[b], h.cut[c] = true, true
			h.tick(3 * steppedElectionTicks)
			delete(h.cut, b)
			h.tick(5 * steppedElectionTicks)
			require.Equal(t, a, h.leader())
			require.Greater(t, h.nodes[a].Status().Term, term)

			delete(h.cut, c)
			h.nodes[a].SetFullMembers([]uint64{b, c})
			h.tick(30 * steppedElectionTicks)
			var got []error
			h.nodes[a].ReadIndex(func(_ uint64, err error) { got = append(got, err) })
			h.tick(1)
			require.Equal(t, []error{nil}, got)
			require.Equal(t, b, h.leader())
			require.Equal(t, committed+1, h.nodes[a].Status().Applied, "the first entry of b's term")
		})
	}
}

// TestLeaderThatHasCommittedStays: it serves reads, although the full disks lack its last entries.
func TestLeaderThatHasCommittedStays(t *testing.T) {
	h := newSteppedCluster(t, 3, nil)
	lead := h.leader()
	for _, id := range others(lead, 3) {
		h.nodes[id].SetDiskFull(true, true)
	}
	h.nodes[lead].SetFullMembers(others(lead, 3))
	h.tick(1)
	h.propose(lead)
	term := h.nodes[lead].Status().Term
	h.tick(10 * steppedElectionTicks)
	require.Equal(t, term, h.nodes[lead].Status().Term)
}
