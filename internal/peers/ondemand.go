package peers

import (
	"context"
	"maps"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.etcd.io/etcd/server/v3/etcdserver/api/rafthttp"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
)

// Two learners have nothing to say to each other, and connections between all of them would make a
// learner's cost grow with their number. But a learner may have missed a promotion, so it connects
// to the other learners on demand. Each of them is in one of three states:
//
//	state      connected   begins when
//	resting    no          neither of the others holds
//	calling    yes         raft has a message for the peer, or this member searches for a leader
//	answering  yes         the peer opens a stream without answerHeader
//
// The streams of an answering member have answerHeader, so two members never keep each other
// connected. Learners of etcd and of older versions never send it, and stay connected as they
// expect.
const (
	answerHeader = "X-Dolmen-Answering"

	// demandInterval is the length of a round. Times are in rounds, so that they stop with the
	// process.
	demandInterval = time.Second

	// callRounds is for how long a call outlasts its reason.
	callRounds = 5

	// searchRounds is the pause after which a member without a leader calls the next peer. If all
	// learners called each other at once, the handshakes would starve the election. The search is
	// only a fallback, because a leader calls every member itself.
	searchRounds = 15
)

type contactState int32

const (
	resting contactState = iota
	calling
	answering
)

// onDemandPeer is a peer to which the transport connects only on demand.
type onDemandPeer struct {
	state      atomic.Int32 // a contactState; changed under Transport.mu
	hasMessage atomic.Bool  // raft has had a message for the peer since the last round

	// callLeft is the number of rounds for which the peer is still called. Transport.mu guards it.
	callLeft int
}

// newOnDemandPeer returns a peer that rests, unless it is in contact already. It then stays
// connected for a while, because it may be the leader of a member that replays an old log.
func newOnDemandPeer(isInContact bool) *onDemandPeer {
	p := &onDemandPeer{}
	if isInContact {
		p.state.Store(int32(calling))
		p.callLeft = callRounds
	}
	return p
}

func (p *onDemandPeer) is(s contactState) bool { return contactState(p.state.Load()) == s }

// nextState returns the state of a peer that is in state s. openCalls is the number of its streams
// without answerHeader.
//
// A call that ends always disconnects, because its streams lack answerHeader. If the peer calls
// too, its next request is answered.
func nextState(s contactState, callLeft, openCalls int) contactState {
	switch {
	case callLeft > 0:
		return calling
	case s == answering && openCalls > 0:
		return answering
	}
	return resting
}

// leaderSearch chooses the peers that a member calls while it hears no leader.
type leaderSearch struct {
	silentRounds int
	last         types.ID // the peer that was called last
}

// advance records a round, and returns the peer to call now, or 0. All candidates get their turn.
func (s *leaderSearch) advance(hearsLeader bool, candidates func() []types.ID) types.ID {
	if hearsLeader {
		s.silentRounds = 0
		return 0
	}
	s.silentRounds++
	if s.silentRounds%searchRounds != 0 {
		return 0
	}

	sorted := candidates()
	if len(sorted) == 0 {
		return 0
	}
	slices.Sort(sorted)
	next, _ := slices.BinarySearch(sorted, s.last+1)
	s.last = sorted[next%len(sorted)]
	return s.last
}

// RunOnDemand connects and disconnects the on-demand peers of SetPeers until ctx ends.
func (t *Transport) RunOnDemand(ctx context.Context, hearsLeader func() bool) error {
	ticker := deadline.NewTicker(demandInterval)
	defer ticker.Stop()

	// Members begin at different peers, so that the calls of a search are spread.
	search := leaderSearch{last: types.ID(t.cfg.MemberID)}
	candidates := func() []types.ID { return slices.Collect(maps.Keys(t.onDemandPeers())) }
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-t.demandChanged:
			t.meetDemand(0, 0)
		case <-ticker.C:
			t.meetDemand(1, search.advance(hearsLeader(), candidates))
		}
	}
}

// meetDemand brings each on-demand peer into its next state. rounds is the number of rounds since
// the last call, and searched is the peer that a search calls, or 0.
func (t *Transport) meetDemand(rounds int, searched types.ID) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.mu.stopped {
		return
	}

	for id, p := range t.onDemandPeers() {
		p.callLeft = max(p.callLeft-rounds, 0)
		if p.hasMessage.Swap(false) || id == searched {
			p.callLeft = callRounds
		}
		t.enterStateLocked(id, p, nextState(contactState(p.state.Load()), p.callLeft, t.mu.openCalls[id]))
	}
}

// enterStateLocked connects or disconnects a peer as its new state demands. The caller holds t.mu.
func (t *Transport) enterStateLocked(id types.ID, p *onDemandPeer, next contactState) {
	wasResting := contactState(p.state.Swap(int32(next))) == resting
	switch {
	case wasResting && next != resting:
		t.connect(id, t.mu.peers[id])
	case !wasResting && next == resting:
		t.disconnect(id)
	}
}

// onDemandPeers returns the on-demand peers. The map must not be changed.
func (t *Transport) onDemandPeers() map[types.ID]*onDemandPeer { return *t.onDemand.Load() }

// isIn reports whether a member is an on-demand peer in a state.
func (t *Transport) isIn(s contactState, id types.ID) bool {
	p := t.onDemandPeers()[id]
	return p != nil && p.is(s)
}

// IsInContact reports whether the transport is connected to a member, or tries to be.
func (t *Transport) IsInContact(id uint64) bool { return t.links.hasPeer(id) }

// recordDemand records the messages for on-demand peers. A message for a resting peer may be lost,
// which raft tolerates.
func (t *Transport) recordDemand(msgs []*raftpb.Message) {
	onDemand := t.onDemandPeers()
	if len(onDemand) == 0 {
		return
	}
	for _, m := range msgs {
		if p := onDemand[types.ID(m.GetTo())]; p != nil && !p.hasMessage.Swap(true) && !p.is(calling) {
			chans.Wake(t.demandChanged)
		}
	}
}

// admitStream connects to a resting peer that requests a stream, because rafthttp accepts only the
// streams of its peers. It returns false if the stream answers a call that has ended. It ignores
// other requests.
func (t *Transport) admitStream(r *http.Request) bool {
	id, err := types.IDFromString(r.Header.Get(fromHeader))
	if err != nil || !strings.HasPrefix(r.URL.Path, rafthttp.RaftStreamPrefix) {
		return true
	}
	if r.Header.Get(answerHeader) != "" {
		return !t.isIn(resting, id)
	}

	t.mu.Lock()
	defer t.mu.Unlock()
	if p := t.onDemandPeers()[id]; p != nil && p.is(resting) && !t.mu.stopped {
		t.enterStateLocked(id, p, answering)
	}

	// Count the streams of all members, because SetPeers may make any of them an on-demand peer.
	t.mu.openCalls[id]++
	context.AfterFunc(r.Context(), func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		if t.mu.openCalls[id]--; t.mu.openCalls[id] == 0 {
			delete(t.mu.openCalls, id)
			chans.Wake(t.demandChanged)
		}
	})
	return true
}
