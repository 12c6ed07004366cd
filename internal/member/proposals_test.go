package member

import (
	"context"
	"errors"
	"math"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/pkg/v3/idutil"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest/observer"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/engine/memory"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// TestNextLeaseID: lease IDs are positive and ascending, regardless of the member's ID.
func TestNextLeaseID(t *testing.T) {
	for _, member := range []uint16{0, 1, 0xffff} {
		proposer := &Proposer{ids: idutil.NewGenerator(member, time.Now())}
		last := int64(0)
		for range 1000 {
			id := proposer.nextLeaseID()
			require.Greater(t, id, last)
			last = id
		}
	}
}

// TestPending ends calls in all possible ways at once: each call gets exactly one answer.
func TestPending(t *testing.T) {
	p := newPendingCalls(func(*pb.InternalRaftRequest, bool, time.Duration) {})
	const n = 1000
	answers := make([]resultChan, n)
	begun := time.Now()
	newCall := func(i int) *call {
		answers[i] = make(resultChan, 2)
		return &call{begun: begun, proposer: answers[i], inApplier: true}
	}
	for i := range n {
		addCall(t, p, uint64(i), newCall(i))
	}
	require.Equal(t, n, p.size())
	errDropped, errLate, errStopped := errors.New("dropped"), errors.New("late"), errors.New("stopped")
	require.Empty(t, p.removeTimedOut(begun, 1))
	var sides sync.WaitGroup
	sides.Go(func() {
		for i := range n / 2 {
			p.answerApplied([]state.Outcome{
				{ID: uint64(i), Result: request.Result{Revision: int64(i) + 1}},
				{ID: n + 1},
			}, nil)
		}
	})
	sides.Go(func() {
		for i := n - 1; i >= 0; i-- {
			if c := p.remove(uint64(i)); c != nil {
				c.proposer.Done(request.Result{}, errDropped, nil)
			}
		}
	})
	sides.Go(func() {
		for _, c := range p.removeTimedOut(begun, 0) {
			c.proposer.Done(request.Result{}, errLate, nil)
		}
	})
	sides.Go(func() { p.stop(errStopped) })
	sides.Wait()
	require.Zero(t, p.size())
	_, err := p.add(1, &call{})
	require.ErrorIs(t, err, errStopped)
	for i, got := range answers {
		require.Len(t, got, 1)
		if a := <-got; a.err == nil {
			require.Equal(t, int64(i)+1, a.result.Revision)
		}
	}
}

// canceledReceiver is the receiver of a call whose client has given up.
type canceledReceiver struct{ resultChan }

func (canceledReceiver) IsCanceled() bool { return true }

func TestSettleLost(t *testing.T) {
	now, signals := time.Now(), 0
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	withSignal := consensus.WithLostSignal(t.Context(), func() { signals++ })
	failure := request.ErrTimeoutLeaderFail

	for name, tc := range map[string]struct {
		call             *call
		outcome          consensus.Outcome
		age              time.Duration
		handedOver       bool
		refusal, want    error
		repeats, signals int
	}{
		"pending":             {call: &call{ctx: t.Context()}, outcome: consensus.Pending},
		"in the applier":      {call: &call{inApplier: true}, outcome: consensus.Lost},
		"lost":                {call: &call{ctx: withSignal}, outcome: consensus.Lost, repeats: 1},
		"lost, not blocking":  {call: &call{proposer: resultChan(nil)}, outcome: consensus.Lost, repeats: 1},
		"its context is over": {call: &call{ctx: ended}, outcome: consensus.Lost, want: failure},
		"its deadline is over": {
			call: &call{proposer: resultChan(nil), deadline: now}, outcome: consensus.Lost, want: failure,
		},
		"it is canceled": {call: &call{proposer: canceledReceiver{}}, outcome: consensus.Lost, want: failure},
		"this member has led while it was away": {
			call: &call{ctx: t.Context(), isFromLeader: true}, outcome: consensus.Lost, age: time.Second, want: failure,
		},
		"this leader has just thawed": {
			call: &call{ctx: t.Context(), isFromLeader: true}, outcome: consensus.Lost, repeats: 1,
		},
		"this member was away": {
			call: &call{ctx: t.Context()}, outcome: consensus.Lost, age: 3 * time.Second, want: failure,
		},
		"a membership change after a crash": {
			call: &call{ctx: t.Context(), entryType: raftpb.EntryConfChange}, outcome: consensus.Lost, want: failure,
		},
		"a membership change after a transfer": {
			call: &call{ctx: t.Context(), entryType: raftpb.EntryConfChange}, outcome: consensus.Lost,
			handedOver: true, repeats: 1,
		},
		"the repetition is refused": {
			call: &call{ctx: t.Context()}, outcome: consensus.Lost, repeats: 1,
			refusal: consensus.ErrBusy, want: consensus.ErrBusy,
		},
		"in doubt":                {call: &call{ctx: t.Context()}, outcome: consensus.InDoubt, want: failure},
		"in doubt, not blocking":  {call: &call{}, outcome: consensus.InDoubt, want: failure},
		"in doubt, with a signal": {call: &call{ctx: withSignal}, outcome: consensus.InDoubt, signals: 1},
	} {
		t.Run(name, func(t *testing.T) {
			p := newPendingCalls(func(*pb.InternalRaftRequest, bool, time.Duration) {})
			addCall(t, p, 1, tc.call)
			repeats := 0
			signals = 0
			tc.call.begun = now.Add(-tc.age)
			failed := p.settleLost(repeatRule{now: now, electionTimeout: time.Second, handedOver: tc.handedOver},
				func(*consensus.ProposalState) consensus.Outcome { return tc.outcome },
				func(uint64, *call) error {
					repeats++
					return tc.refusal
				})

			require.Equal(t, tc.repeats, repeats)
			require.Equal(t, tc.signals, signals)
			require.Equal(t, 1, p.size()+len(failed))
			if tc.want != nil {
				require.Equal(t, []failedCall{{tc.call, tc.want}}, failed)
			} else {
				require.Empty(t, failed)
			}
		})
	}
}

// TestEntryID reads the request ID of an entry, and 0 if the entry has none.
func TestEntryID(t *testing.T) {
	for _, req := range []*pb.InternalRaftRequest{
		{
			Header: &pb.RequestHeader{ID: 7, Username: "u", AuthRevision: 3},
			Put:    &pb.PutRequest{Key: []byte("k"), Value: make([]byte, 300)},
		},
		{Header: &pb.RequestHeader{ID: math.MaxUint64}, AuthUserAdd: &pb.AuthUserAddRequest{Name: "after the header"}},
		{Header: &pb.RequestHeader{Username: "u"}, ID: 5},
		{ID: 5},
		{},
	} {
		b, err := proto.Marshal(req)
		require.NoError(t, err)
		require.Equal(t, req.GetHeader().GetID(), state.EntryID(b))
		for cut := range b {
			require.Contains(t, []uint64{0, req.GetHeader().GetID()}, state.EntryID(b[:cut]))
		}
	}
}

// TestFillRequests: requests that this member has proposed are not decoded again, and those of
// other members are.
func TestFillRequests(t *testing.T) {
	p := newPendingCalls(func(*pb.InternalRaftRequest, bool, time.Duration) {})
	req := &pb.InternalRaftRequest{Header: &pb.RequestHeader{ID: 7}, Put: &pb.PutRequest{Key: []byte("k")}}
	own, err := proto.Marshal(req)
	require.NoError(t, err)
	foreign, err := proto.Marshal(&pb.InternalRaftRequest{Header: &pb.RequestHeader{ID: 8}})
	require.NoError(t, err)
	sameID, err := proto.Marshal(&pb.InternalRaftRequest{
		Header: &pb.RequestHeader{ID: 7},
		Put:    &pb.PutRequest{Key: []byte("other")},
	})
	require.NoError(t, err)
	ended := make(resultChan, 2)
	addCall(t, p, 7, &call{data: own, request: req, proposer: ended})
	entries := []state.Entry{{Data: foreign}, {}, {Data: sameID}, {Data: own, ConfChange: &raftpb.ConfChange{}}}
	p.fillRequests(entries)
	for _, e := range entries {
		require.Nil(t, e.Request)
	}
	other := state.Outcome{ID: 7, Request: &pb.InternalRaftRequest{}}
	p.answerApplied([]state.Outcome{other}, nil)
	require.Empty(t, ended, "that was another member's")

	entries = []state.Entry{{Data: sameID}, {Data: own}, {Data: own}}
	p.fillRequests(entries)
	require.Nil(t, entries[0].Request)
	require.Same(t, req, entries[1].Request)
	require.Nil(t, entries[2].Request, "the proposer may use the memory again before this entry is applied")
	p.answerApplied([]state.Outcome{other}, nil)
	require.Empty(t, ended, "the next turn of the applier still reads the request")
	p.answerApplied([]state.Outcome{{ID: 7, Request: req}}, nil)
	require.Len(t, ended, 1)

	conf := &raftpb.ConfChange{Id: new(uint64(9))}
	change, err := proto.Marshal(conf)
	require.NoError(t, err)
	addCall(t, p, 9, &call{data: change, proposer: ended})
	p.fillRequests([]state.Entry{{Data: change, ConfChange: conf}})
	p.answerApplied([]state.Outcome{{ID: 9}}, nil)
	require.Len(t, ended, 2, "a membership change")
}

// unwrittenLog is a raft log that forgets everything.
type unwrittenLog struct{ consensus.Log }

// Append implements consensus.Log.
func (unwrittenLog) Append(*raftpb.HardState, []*raftpb.Entry) error { return nil }

// sentMessages has the types of the messages to other members.
type sentMessages []raftpb.MessageType

// Send implements consensus.Transport.
func (s *sentMessages) Send(msgs []*raftpb.Message) {
	for _, m := range msgs {
		*s = append(*s, m.GetType())
	}
}

// newNode returns a node of a cluster with two others. It does not run.
func newNode(t *testing.T, sent *sentMessages) *consensus.Node {
	t.Helper()
	node, err := consensus.Open(consensus.Config{
		ID:             1,
		Log:            unwrittenLog{},
		Transport:      sent,
		Logger:         zap.NewNop(),
		TickInterval:   time.Second,
		ElectionTicks:  10,
		HeartbeatTicks: 1,
		Restored: consensus.Restored{
			HardState: &raftpb.HardState{Term: new(uint64(5)), Commit: new(uint64(0))},
			Entries:   []*raftpb.Entry{{Term: new(uint64(5)), Index: new(uint64(1))}},
			ConfState: &raftpb.ConfState{Voters: []uint64{1, 2, 3}},
		},
	})
	require.NoError(t, err)
	return node
}

// TestHaltWithdrawsProposals halts a member while a write waits for a leader. Its client sends the
// write to another member then, so the next leader must not get it from this one.
func TestHaltWithdrawsProposals(t *testing.T) {
	var sent sentMessages
	node := newNode(t, &sent)
	steps, err := node.NewStepper()
	require.NoError(t, err)
	runTurns := func() {
		for steps.TurnPending() {
			_, err := steps.RunTurn()
			require.NoError(t, err)
		}
	}
	proposer := &Proposer{
		cfg:     Config{Consensus: node},
		role:    NewRole(Config{Consensus: node}),
		pending: newPendingCalls(func(*pb.InternalRaftRequest, bool, time.Duration) {}),
	}
	ended := make(resultChan, 1)
	require.NoError(t, proposer.submitEntry(7, &call{proposer: ended}, consensus.Proposal{Data: []byte("x")}))
	runTurns()
	proposer.Stop()
	require.ErrorIs(t, (<-ended).err, consensus.ErrStopped)

	require.NoError(t, node.Step(t.Context(), &raftpb.Message{
		Type: raftpb.MsgHeartbeat.Enum(), From: new(uint64(2)), To: new(uint64(1)), Term: new(uint64(5)),
	}))
	runTurns()
	require.Equal(t, uint64(2), node.Status().Lead)
	require.Equal(t, sentMessages{raftpb.MsgHeartbeatResp}, sent)
}

func TestTimeoutCause(t *testing.T) {
	begun := time.Now()
	at := func(s time.Duration) time.Time { return begun.Add(s * time.Second) }
	members := []membership.Member{{ID: 1}, {ID: 2}, {ID: 3}, {ID: 4}}
	for name, tc := range map[string]struct {
		elected time.Time
		lead    uint64
		active  map[uint64]time.Time
		want    error
	}{
		"as follower, all well": {at(-9), 2, map[uint64]time.Time{2: at(-5)}, request.ErrTimeout},
		"the leader is away": {at(-9), 2, map[uint64]time.Time{3: at(-5)},
			request.ErrTimeoutConnectionLost},
		"the leader was away": {at(-9), 2, map[uint64]time.Time{2: at(1)},
			request.ErrTimeoutConnectionLost},
		"the next leader was elected": {at(1), 2, nil, request.ErrTimeoutLeaderFail},
		"and long after":              {at(3), 2, map[uint64]time.Time{2: at(-5)}, request.ErrTimeout},
		"there is no leader":          {at(-9), 0, nil, request.ErrTimeout},
		"there is none since":         {at(1), 0, nil, request.ErrTimeoutLeaderFail},
		"as leader, all well": {at(-9), 1, map[uint64]time.Time{2: at(-5), 3: at(-5)},
			request.ErrTimeout},
		"half of all are no quorum": {at(-9), 1, map[uint64]time.Time{2: at(-5)},
			request.ErrTimeoutConnectionLost},
		"neither are some that come back late": {at(-9), 1, map[uint64]time.Time{2: at(-5), 3: at(1)},
			request.ErrTimeoutConnectionLost},
	} {
		t.Run(name, func(t *testing.T) {
			st := consensus.Status{ID: 1, Lead: tc.lead, LeaderSince: tc.elected}
			got := timeoutCause(begun, &st, time.Second, members, func(id uint64) time.Time { return tc.active[id] })
			require.Equal(t, tc.want, got)
		})
	}
}

// TestQuotaLines checks the log lines about the quota at the start of a member.
func TestQuotaLines(t *testing.T) {
	for limit, want := range map[int64][]string{
		-1:      {"disabled backend quota"},
		2 << 30: {"enabled backend quota"},
		9 << 30: {"quota exceeds the maximum value", "enabled backend quota"},
	} {
		core, lines := observer.New(zapcore.InfoLevel)
		(&Quota{Config: Config{Logger: zap.New(core), Live: live.New(live.Settings{QuotaBytes: limit})}}).logStart()
		var got []string
		for _, e := range lines.All() {
			got = append(got, e.Message)
		}
		require.Equal(t, want, got)
	}
}

// TestRaiseAlarmInVain: if the proposal of the alarm fails, no request keeps waiting, and the next
// one tries again.
func TestRaiseAlarmInVain(t *testing.T) {
	core, lines := observer.New(zapcore.WarnLevel)
	eng, err := memory.Open(t.TempDir(), memory.Options{})
	require.NoError(t, err)
	defer func() { require.NoError(t, eng.Close()) }()
	st, err := state.Open(eng, state.Config{})
	require.NoError(t, err)
	tries := 0
	q := &Quota{
		Config: Config{
			Logger: zap.New(core), State: st, Live: live.New(live.Settings{QuotaBytes: 1}),
			Consensus: newIdleProposer(t).cfg.Consensus,
		},
		marker: newMarker(t),
		propose: func(context.Context, *pb.InternalRaftRequest) error {
			tries++
			return consensus.ErrLeaderChanged
		},
	}
	q.raiseAlarm(t.Context(), 1, q.ownAlarmRaised)
	q.raiseAlarm(t.Context(), 1, q.anyAlarmRaised)
	require.Equal(t, 2, tries)
	require.Len(t, lines.FilterMessageSnippet("could not raise the NOSPACE alarm").All(), 2)

	q.mu.raising = make(chan struct{}) // another's proposal that does not end
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	q.raiseAlarm(ctx, 1, q.ownAlarmRaised)
	require.Equal(t, 2, tries)
}

// TestLazyTimeout: withLazyTimeout behaves like context.WithTimeout.
func TestLazyTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, end := withLazyTimeout(t.Context(), time.Minute)
		defer end()
		at, ok := p.Deadline()
		require.True(t, ok)
		require.Equal(t, time.Minute, time.Until(at))
		require.NoError(t, p.Err())
		child, cancel := context.WithCancel(p)
		defer cancel()
		<-child.Done()
		require.Equal(t, time.Now(), at)
		require.ErrorIs(t, p.Err(), context.DeadlineExceeded)

		parent, stop := context.WithTimeout(t.Context(), time.Second)
		defer stop()
		p, end = withLazyTimeout(parent, time.Minute)
		at, _ = p.Deadline()
		require.Equal(t, time.Second, time.Until(at))
		<-p.Done()
		require.Equal(t, time.Now(), at)
		end()

		p, end = withLazyTimeout(t.Context(), time.Minute)
		end()
		<-p.Done()
		require.ErrorIs(t, p.Err(), context.Canceled)
	})
}

// newIdleProposer returns a proposer with an empty state, whose node does not run.
func newIdleProposer(t *testing.T) *Proposer {
	t.Helper()
	st, err := state.Open(emptyEngine(t), state.Config{})
	require.NoError(t, err)
	c := Config{
		Logger:    zap.NewNop(),
		Live:      live.New(live.Settings{MaxRequestBytes: 1 << 20}),
		State:     st,
		Consensus: newNode(t, &sentMessages{}),
	}
	proposer, _ := NewProposer(c, NewRole(c), newMarker(t), func(*pb.InternalRaftRequest, bool, time.Duration) {})
	return proposer
}

// TestAlarmOutlivesItsClient: other requests share the proposal of the alarm, so it is repeated if
// the client of the first one gives up.
func TestAlarmOutlivesItsClient(t *testing.T) {
	t.Parallel()
	q := newIdleProposer(t).quota
	q.Live = live.New(live.Settings{QuotaBytes: 1})
	ctx, cancel := context.WithCancel(t.Context())
	q.propose = func(context.Context, *pb.InternalRaftRequest) error {
		cancel()
		return ctx.Err()
	}
	q.raiseAlarm(ctx, 1, q.ownAlarmRaised)
	require.Len(t, q.wake, 1)
}

// TestAlarmFromThePresent: the store is full, and the entries that the member lacks may make room.
func TestAlarmFromThePresent(t *testing.T) {
	t.Parallel()
	const get, activate = pb.AlarmRequest_GET, pb.AlarmRequest_ACTIVATE
	for name, test := range map[string]struct {
		missed []*pb.InternalRaftRequest
		want   []pb.AlarmRequest_AlarmAction
	}{
		"still full": {nil, []pb.AlarmRequest_AlarmAction{get, activate}},
		"compacted":  {[]*pb.InternalRaftRequest{put("a", ""), compaction(3)}, []pb.AlarmRequest_AlarmAction{get}},
	} {
		t.Run(name, func(t *testing.T) {
			q := newIdleProposer(t).quota
			q.Live = live.New(live.Settings{QuotaBytes: 8000})
			applyTo(t, q.State, put("a", string(make([]byte, 9000))))

			var proposed []pb.AlarmRequest_AlarmAction
			q.propose = func(_ context.Context, req *pb.InternalRaftRequest) error {
				proposed = append(proposed, req.GetAlarm().GetAction())
				applyTo(t, q.State, test.missed...)
				return nil
			}
			q.raiseAlarm(t.Context(), 1, q.anyAlarmRaised)
			require.Equal(t, test.want, proposed)
		})
	}
}

// TestProposeAsFormerLeader: a member that has lost its leadership proposes nothing as leader.
func TestProposeAsFormerLeader(t *testing.T) {
	t.Parallel()
	proposer, dropped := newIdleProposer(t), false
	req := &pb.InternalRaftRequest{LeaseCheckpoint: checkpointRequest(nil)}
	proposer.ProposeAsLeader(req, proposer.role.LeadingTerm(), func() { dropped = true })
	require.True(t, dropped)
}

func addCall(t *testing.T, p *pendingCalls, id uint64, c *call) {
	t.Helper()
	count, err := p.add(id, c)
	require.NoError(t, err)
	require.Positive(t, count)
}
