package consensus

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/cockroachdb/datadriven"
	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/state/confchange"
)

// simulated is a member of a cluster in memory: a core, its disk, and what is on its way between
// its parts. A crash forgets all but disk and engine.
type simulated struct {
	*core
	disk struct {
		hs   *raftpb.HardState
		ents []*raftpb.Entry
	}
	engine struct {
		applied uint64
		conf    *raftpb.ConfState
	}
	writes []*raftpb.Message
	down   bool
}

// cluster runs the commands of the scenarios in testdata/step.
type cluster struct {
	t       *testing.T
	members map[uint64]*simulated
	network []*raftpb.Message
	cut     map[uint64]bool // members whose messages are lost
	reject  map[uint64]bool // member ids whose conf changes the appliers reject
	out     strings.Builder
}

func TestStep(t *testing.T) {
	datadriven.Walk(t, "testdata/step", func(t *testing.T, path string) {
		c := &cluster{t: t, members: map[uint64]*simulated{}, cut: map[uint64]bool{}, reject: map[uint64]bool{}}
		datadriven.RunTest(t, path, func(t *testing.T, d *datadriven.TestData) string {
			c.t = t
			c.out.Reset()
			c.run(d)
			if c.out.Len() == 0 {
				return "ok"
			}
			return c.out.String()
		})
	})
}

func (c *cluster) run(d *datadriven.TestData) {
	var id uint64
	d.MaybeScanArgs(c.t, "id", &id)
	m := c.members[id]
	switch d.Cmd {
	case "open":
		c.open(d, id)
	case "campaign":
		require.NoError(c.t, m.rn.Campaign())
	case "forget-leader":
		require.NoError(c.t, m.rn.ForgetLeader())
	case "tick":
		n := 1
		d.MaybeScanArgs(c.t, "n", &n)
		for range n {
			m.tick()
		}
	case "propose":
		c.propose(m, strings.Fields(d.Input))
	case "read":
		var round uint64
		d.ScanArgs(c.t, "round", &round)
		if !m.canRead() {
			c.printf("cannot read yet\n")
			return
		}
		m.readIndex(round)
	case "transfer":
		var to uint64
		d.ScanArgs(c.t, "to", &to)
		command{kind: transferLeader, member: to}.run(m.core)
	case "unreachable":
		var to uint64
		d.ScanArgs(c.t, "to", &to)
		m.rn.ReportUnreachable(to)
	case "cut":
		c.cut[id] = true
	case "heal":
		c.cut[id] = false
	case "reject":
		c.reject[id] = true
	case "ready":
		c.ready(id, true)
	case "write":
		c.write(id, true)
	case "apply":
		c.apply(id, true)
	case "deliver":
		c.deliver()
	case "stabilize":
		c.stabilize()
	case "drop-common":
		m.dropCommonEntries()
		c.printf("in memory: after %d, up to %d\n", m.storage.prev.index, m.storage.lastIndex())
	case "crash":
		m.down = true
	case "status":
		c.status()
	case "log":
		for _, e := range m.disk.ents {
			c.printf("%s\n", describe(e))
		}
	default:
		c.t.Fatalf("unknown command %s", d.Cmd)
	}
}

func (c *cluster) printf(format string, v ...any) { fmt.Fprintf(&c.out, format, v...) }

// open starts a member: with peers= a new one of a new cluster, else from its disk and engine.
func (c *cluster) open(d *datadriven.TestData, id uint64) {
	var peers []uint64
	d.MaybeScanArgs(c.t, "peers", &peers)
	old := c.members[id]
	m := &simulated{}
	if old != nil {
		m.disk, m.engine = old.disk, old.engine
	}
	cfg := Config{
		ID:             id,
		Log:            &fakeLog{},
		Logger:         zap.NewNop(),
		TickInterval:   1,
		ElectionTicks:  10,
		HeartbeatTicks: 1,
		PreVote:        true,
		Restored:       Restored{HardState: m.disk.hs, Entries: m.disk.ents, Applied: m.engine.applied},
	}
	hs, err := cfg.validate()
	if err != nil {
		c.printf("%v\n", err)
		return
	}
	for _, p := range peers {
		cfg.Bootstrap = append(cfg.Bootstrap, raft.Peer{ID: p})
	}
	m.core, err = newCore(cfg, newRaftStorage(hs, confchange.CloneConfState(m.engine.conf), position{}, m.disk.ents))
	require.NoError(c.t, err)
	if !d.HasArg("at-once") {
		m.campaignAt = hasCampaigned
	}
	c.members[id] = m
}

// propose takes words; +n, -n and ~n are conf changes that add a voter, remove it, or add a
// learner.
func (c *cluster) propose(m *simulated, words []string) {
	var ents []*raftpb.Entry
	for _, w := range words {
		e := &raftpb.Entry{Data: []byte(w)}
		if typ, ok := map[byte]raftpb.ConfChangeType{'+': raftpb.ConfChangeAddNode, '-': raftpb.ConfChangeRemoveNode,
			'~': raftpb.ConfChangeAddLearnerNode}[w[0]]; ok {
			id, err := strconv.ParseUint(w[1:], 10, 64)
			require.NoError(c.t, err)
			data, err := proto.Marshal(&raftpb.ConfChange{Type: &typ, NodeId: &id})
			require.NoError(c.t, err)
			e = &raftpb.Entry{Type: raftpb.EntryConfChange.Enum(), Data: data}
		}
		ents = append(ents, e)
	}
	v, replaced := m.proposeEntries(ents)
	c.printf("%s", map[verdict]string{accepted: "accepted", retry: "retry", refused: "refused"}[v])
	if len(replaced) > 0 {
		c.printf(", but not %v", replaced)
	}
	c.printf("\n")
}

// ready takes a member's effects, after its campaign if that is due.
func (c *cluster) ready(id uint64, print bool) bool {
	m := c.members[id]
	require.NoError(c.t, m.maybeCampaign())
	eff := m.ready()
	for _, s := range eff.send {
		if print {
			c.printf("send %v to %d\n", s.GetType(), s.GetTo())
		}
		c.network = append(c.network, s)
	}
	for _, w := range eff.write {
		if print && isSyncRequest(w) {
			c.printf("sync the commit index\n")
		} else if print {
			c.printf("write %d entries, %d responses\n", len(w.GetEntries()), len(w.GetResponses()))
		}
		m.writes = append(m.writes, w)
	}
	for _, rs := range eff.reads {
		round, ok := roundOf(rs)
		require.True(c.t, ok)
		c.printf("%d: read round %d may answer from index %d\n", id, round, rs.Index)
	}
	if print && eff.leaderChanged {
		c.printf("leader is %d\n", m.soft.Lead)
	}
	return len(eff.send)+len(eff.write) > 0
}

// write makes all durable that a member has to write, as the log writer does.
func (c *cluster) write(id uint64, print bool) bool {
	m := c.members[id]
	writes := m.writes
	m.writes = nil
	for _, w := range writes {
		if w.GetTerm() != 0 {
			m.disk.hs = &raftpb.HardState{Term: w.Term, Vote: w.Vote, Commit: w.Commit}
		}
		if ents := w.GetEntries(); len(ents) > 0 {
			m.disk.ents = append(slices.Clip(m.disk.ents[:ents[0].GetIndex()-1]), ents...)
		}
		if print {
			c.printf("durable: %d entries\n", len(m.disk.ents))
		}
		require.NoError(c.t, m.finishAppend(w))
		for _, resp := range w.GetResponses() {
			if resp.GetTo() != id {
				c.network = append(c.network, resp)
			}
		}
	}
	return len(writes) > 0
}

// apply hands out a batch and applies it, as the applier does.
func (c *cluster) apply(id uint64, print bool) bool {
	m := c.members[id]
	b, ok := m.applyQueue.nextBatch()
	if !ok {
		if print {
			c.printf("nothing to apply\n")
		}
		return false
	}
	conf := b.ConfState
	var changes []confchange.Change
	for _, e := range b.Entries {
		if print {
			c.printf("%s\n", describe(e))
		}
		if e.GetType() == raftpb.EntryConfChange {
			cc := confchange.Change{ConfChange: &raftpb.ConfChange{}}
			require.NoError(c.t, proto.Unmarshal(e.GetData(), cc.ConfChange))
			cc.Rejected = c.reject[cc.GetNodeId()]
			next, err := confchange.NextConfState(conf, cc)
			require.NoError(c.t, err)
			conf = next
			changes = append(changes, cc)
		}
	}
	if print {
		c.printf("voters %v -> %v, learners %v\n", b.ConfState.GetVoters(), conf.GetVoters(), conf.GetLearners())
	}
	_, early := m.applyQueue.nextBatch()
	require.False(c.t, early && b.endsWithConfChange(),
		"a batch was handed out before the conf change ahead of it was taken")
	m.engine.applied, m.engine.conf = b.lastIndex(), conf
	require.NoError(c.t, m.finishApply(b, changes))
	return true
}

func (c *cluster) deliver() bool {
	msgs := c.network
	c.network = nil
	for _, msg := range msgs {
		to := c.members[msg.GetTo()]
		if to == nil || to.down || c.cut[msg.GetFrom()] || c.cut[msg.GetTo()] {
			continue
		}
		require.NoError(c.t, validateMessage(msg))
		if msg.GetType() != MsgBoundProp {
			to.step(msg)
		} else if to.leadsIn(msg.GetTerm()) {
			to.proposeEntries(msg.GetEntries())
		}
	}
	return len(msgs) > 0
}

func (c *cluster) ids() []uint64 {
	var ids []uint64
	for id, m := range c.members {
		if !m.down {
			ids = append(ids, id)
		}
	}
	slices.Sort(ids)
	return ids
}

func (c *cluster) stabilize() {
	for moved := true; moved; {
		moved = false
		for _, id := range c.ids() {
			moved = c.ready(id, false) || moved
			moved = c.write(id, false) || moved
			moved = c.apply(id, false) || moved
		}
		moved = c.deliver() || moved
	}
}

func (c *cluster) status() {
	for _, id := range c.ids() {
		m := c.members[id]
		c.printf("%d: %v lead=%d term=%d commit=%d applied=%d last=%d voters=%v sole=%v\n", id, m.soft.RaftState,
			m.soft.Lead, m.term,
			m.commit, m.applyQueue.applied, m.storage.lastIndex(), m.conf.GetVoters(), m.canReadLocally())
	}
}

func describe(e *raftpb.Entry) string {
	what := string(e.GetData())
	if e.GetType() == raftpb.EntryConfChange {
		var cc raftpb.ConfChange
		if err := proto.Unmarshal(e.GetData(), &cc); err != nil {
			return err.Error()
		}
		what = fmt.Sprintf("%v %d", cc.GetType(), cc.GetNodeId())
	}
	if what == "" {
		what = "(empty)"
	}
	return fmt.Sprintf("%d/%d %s", e.GetTerm(), e.GetIndex(), what)
}

// messageTypes keeps the types of the messages that were sent.
type messageTypes struct{ sent []raftpb.MessageType }

func (t *messageTypes) Send(msgs []*raftpb.Message) {
	for _, m := range msgs {
		t.sent = append(t.sent, m.GetType())
	}
}

// TestVotesAreAskedForInADurableTerm: a member that asked for votes in a term that a crash makes it
// forget could lead twice in that term, and write two entries of the same index and term.
func TestVotesAreAskedForInADurableTerm(t *testing.T) {
	log, out := &fakeLog{}, &messageTypes{}
	n, h := openStepped(t, Config{Log: log, Transport: out, Bootstrap: []Peer{{ID: 1}, {ID: 2}, {ID: 3}}})
	_, err := h.RunTurn()
	require.NoError(t, err)
	require.NoError(t, h.WriteLog())
	_, err = h.RunTurn()
	require.NoError(t, err)
	for range 3 { // members
		for len(n.Committed()) == 0 {
			_, err := h.RunTurn()
			require.NoError(t, err)
		}
		b := <-n.Committed()
		n.BatchApplied(b, changesIn(t, b))
	}

	for !h.AppendPending() { // without PreVote, the next one is that of a campaign
		require.NoError(t, h.Tick())
	}
	require.Empty(t, out.sent, "its term is not durable yet")
	require.NoError(t, h.WriteLog())
	require.EqualValues(t, 2, log.mu.hs.GetTerm())
	require.Equal(t, []raftpb.MessageType{raftpb.MsgVote, raftpb.MsgVote}, out.sent)
}

func TestApplyQueueRefusesWrongAnswers(t *testing.T) {
	conf := &raftpb.Entry{Type: raftpb.EntryConfChange.Enum(), Index: proto.Uint64(2), Term: proto.Uint64(1)}
	q := applyQueue{}
	q.addCommitted(&raftpb.Message{})
	_, ok := q.nextBatch()
	require.False(t, ok)
	q.addCommitted(&raftpb.Message{Entries: append(newEntries(1, 1, 1), conf), Responses: []*raftpb.Message{{}}})
	b, ok := q.nextBatch()
	require.True(t, ok)
	require.Len(t, q.responses, 1)
	require.ErrorContains(t, q.ackBatch(b, nil), "decided on 0 conf changes in the batch up to index 2, which has 1")
	all := confchange.Change{
		ConfChange: &raftpb.ConfChange{Type: raftpb.ConfChangeRemoveNode.Enum(), NodeId: proto.Uint64(1)},
	}
	require.ErrorContains(t, q.ackBatch(b, []confchange.Change{all}), "conf change at index 2: next configuration")
	all.Rejected = true
	require.NoError(t, q.ackBatch(b, []confchange.Change{all}))
	require.ErrorIs(t, q.ackBatch(b, nil), ErrImpossible)
}
