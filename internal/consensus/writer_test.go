package consensus

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// writeTimes are the durations of a write on a slow disk and on a fast one.
var writeTimes = []time.Duration{20 * time.Millisecond, 200 * time.Microsecond}

// writeLimit is how many writes of one entry each fit into a measurement.
const writeLimit = 1000

// measureWrites returns how many writes of the log a member that leads makes in the time of
// writeLimit writes, and how many entries it applies. load is called once at the beginning, applied
// for each entry.
func measureWrites(
	m *runningNode, writeTime time.Duration, load func(propose func()), applied func(propose func()),
) (writes, entries float64) {
	time.Sleep(3 * time.Second) // the election
	synctest.Wait()
	propose := func() { _ = m.Propose(Proposal{Data: []byte("x")}) } // the last ones come after the end
	m.applier.applied = func() { entries++; applied(propose) }
	before := m.Counters().Appends.Load()
	go load(propose)
	time.Sleep(writeLimit * writeTime)
	synctest.Wait()
	return float64(m.Counters().Appends.Load() - before), entries
}

func startSlow(t *testing.T, writeTime time.Duration) *runningNode {
	return start(t, func(cfg *Config) { cfg.Log, cfg.Logger = slowLog{&fakeLog{}, writeTime}, zap.NewNop() })
}

// testWrites runs a test with a member on a slow disk, and with one on a fast disk.
func testWrites(t *testing.T, test func(t *testing.T, m *runningNode, writeTime time.Duration)) {
	for _, writeTime := range writeTimes {
		t.Run(writeTime.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				test(t, startSlow(t, writeTime), writeTime)
			})
		})
	}
}

const clients = 10

// startClients lets clients send their first requests at different times.
func startClients(writeTime time.Duration) func(propose func()) {
	return func(propose func()) {
		for range clients {
			propose()
			time.Sleep(writeTime / 7)
		}
	}
}

// sendNext lets a client send its next request soon after the answer.
func sendNext(writeTime time.Duration) func(propose func()) {
	return func(propose func()) { time.AfterFunc(writeTime/20, propose) }
}

// TestGroupCommit: the requests of clients that are answered together are written together.
func TestGroupCommit(t *testing.T) {
	testWrites(t, func(t *testing.T, m *runningNode, writeTime time.Duration) {
		writes, entries := measureWrites(m, writeTime, startClients(writeTime), sendNext(writeTime))
		require.Greater(t, entries/writes, 0.95*clients)
		require.Greater(t, writes, 0.9*writeLimit)
	})
}

// TestSlowWritesAreCounted: the writes of commit indexes between those of entries do not count.
func TestSlowWritesAreCounted(t *testing.T) {
	for writeTime, wantSlow := range map[time.Duration]uint64{slowWriteTime / 2: 0, 2 * slowWriteTime: 3} {
		synctest.Test(t, func(t *testing.T) {
			m := startSlow(t, writeTime)
			time.Sleep(3 * time.Second) // the election
			c := m.Counters()
			timed, slow := c.TimedWrites.Load(), c.SlowWrites.Load()
			for range 3 {
				require.NoError(t, m.Propose(Proposal{Data: []byte("x")}))
				time.Sleep(time.Second)
			}
			require.EqualValues(t, 3, c.TimedWrites.Load()-timed)
			require.Equal(t, wantSlow, c.SlowWrites.Load()-slow)
		})
	}
}

// TestGroupCommitOfThree: the followers write them together too, also a follower that is slower
// than the others. An answer would otherwise wait for two writes of a follower.
func TestGroupCommitOfThree(t *testing.T) {
	slowtest.Skip(t)
	for _, writeTime := range writeTimes {
		t.Run(writeTime.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				_, nodes := startThreeAs(t, func(cfg *Config) {
					cfg.Log, cfg.Logger = slowLog{&fakeLog{}, writeTime + writeTime/20*time.Duration(cfg.ID)},
						zap.NewNop()
				})
				_, entries := measureWrites(nodes[leader(t, nodes, 0)], writeTime, startClients(writeTime),
					sendNext(writeTime))
				require.Greater(t, entries, 0.8*clients*writeLimit)
			})
		})
	}
}

// TestNoGroup: on a slow disk, requests that come by themselves are written as soon as the disk is
// free.
func TestNoGroup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		writeTime := writeTimes[0]
		writes, _ := measureWrites(startSlow(t, writeTime), writeTime, func(propose func()) {
			for range writeLimit * 20 / 7 {
				propose()
				time.Sleep(writeTime * 7 / 20)
			}
		}, func(func()) {})
		require.Greater(t, writes, 0.97*writeLimit)
	})
}

// TestRareRequests: a request that came during the write of another client's is rarely delayed,
// although the log writer cannot know that no third one follows.
func TestRareRequests(t *testing.T) {
	testWrites(t, func(t *testing.T, m *runningNode, writeTime time.Duration) {
		sent := make(chan time.Time, writeLimit)
		var took time.Duration
		_, entries := measureWrites(m, writeTime, func(propose func()) {
			for range writeLimit / 5 {
				for _, pause := range []time.Duration{writeTime / 2, writeTime * 9 / 2} {
					sent <- time.Now()
					propose()
					time.Sleep(pause)
				}
			}
		}, func(func()) {
			took += time.Since(<-sent)
		})
		require.EqualValues(t, 2*writeLimit/5, entries)
		require.Less(t, took.Seconds()/entries, 1.3*writeTime.Seconds(),
			"one write, and for every second one half a write more")
	})
}

// TestWhatWaitsForAGroup writes two entries on a slow disk, queues less, and measures how long the
// next write waits.
func TestWhatWaitsForAGroup(t *testing.T) {
	const writeTime = 20 * time.Millisecond
	entry := func(index uint64, size int) *raftpb.Entry {
		return &raftpb.Entry{Index: &index, Data: make([]byte, size)}
	}
	written := []*raftpb.Entry{entry(1, 1), entry(2, 1)}
	one := []*raftpb.Entry{entry(3, 1)}
	with := func(kind raftpb.MessageType, reject bool) *raftpb.Message {
		return &raftpb.Message{Entries: one, Responses: []*raftpb.Message{{Type: &kind, Reject: &reject}}}
	}
	for name, c := range map[string]struct {
		written []*raftpb.Entry
		queued  *raftpb.Message
		waits   time.Duration
	}{
		"an entry":                    {written, with(raftpb.MsgStorageAppendResp, false), maxGroupWait(writeTime)},
		"an entry of the leader":      {written, with(raftpb.MsgAppResp, false), maxGroupWait(writeTime)},
		"a rejection":                 {written, with(raftpb.MsgAppResp, true), 0},
		"a vote":                      {written, with(raftpb.MsgVoteResp, false), 0},
		"a request for votes":         {written, with(raftpb.MsgVote, false), 0},
		"a snapshot":                  {written, &raftpb.Message{Snapshot: &raftpb.Snapshot{}}, 0},
		"the first entry of a leader": {written, &raftpb.Message{Entries: []*raftpb.Entry{entry(3, 0)}}, 0},
		"an answer without entries": {written,
			&raftpb.Message{Responses: with(raftpb.MsgAppResp, false).GetResponses()}, 0},
		"an entry after much data": {
			[]*raftpb.Entry{entry(1, 1), entry(2, maxGroupBytes)},
			&raftpb.Message{Entries: one},
			0,
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w := newLogWriter(&fakeLog{}, nil, 1, newInbox(1, 0), &Counters{}, nil)
				w.group.began = time.Now()
				time.Sleep(writeTime)
				w.recordWrite(c.written)
				w.addMessages([]*raftpb.Message{c.queued})
				began := time.Now()
				w.awaitGroup()
				require.Equal(t, c.waits, time.Since(began))
			})
		})
	}
}

func TestMaxGroupWait(t *testing.T) {
	const us = time.Microsecond
	for took, want := range map[time.Duration]time.Duration{
		50 * us:    50 * us,
		300 * us:   300 * us,
		1000 * us:  500 * us,
		2000 * us:  500 * us,
		20000 * us: 5000 * us,
	} {
		require.Equal(t, want, maxGroupWait(took), took)
	}
}

// TestAwaitedEntries: while the log writer waits for entries, it sleeps until all are there, or
// something that must not wait.
func TestAwaitedEntries(t *testing.T) {
	w := newLogWriter(&fakeLog{}, nil, 1, newInbox(1, 0), &Counters{}, nil)
	w.mu.awaited = 3
	entries := []*raftpb.Message{{Entries: newEntries(1, 1, 2)}, {Entries: newEntries(1, 3, 3)}}
	w.addMessages(entries[:1])
	require.Empty(t, w.wake)
	w.addMessages(entries[1:])
	require.Len(t, w.wake, 1)

	<-w.wake
	w.takeQueued(nil)
	w.addMessages(entries[:1])
	require.Len(t, w.wake, 1, "it does not wait any more")

	<-w.wake
	w.takeQueued(nil)
	w.mu.awaited = 3
	w.addMessages([]*raftpb.Message{
		{Entries: newEntries(1, 1, 1), Responses: []*raftpb.Message{{Type: raftpb.MsgVoteResp.Enum()}}},
	})
	require.Len(t, w.wake, 1, "a vote")
}

// recordingLog writes down how it is called.
type recordingLog struct {
	fakeLog
	calls [][2]uint64 // index of the first and last entry
	terms []uint64
}

func (l *recordingLog) Append(hs *raftpb.HardState, ents []*raftpb.Entry) error {
	call := [2]uint64{}
	if len(ents) > 0 {
		call = [2]uint64{ents[0].GetIndex(), ents[len(ents)-1].GetIndex()}
	}
	l.calls = append(l.calls, call)
	l.terms = append(l.terms, hs.GetTerm())
	return nil
}

func TestLogWriterMergesWhatFollows(t *testing.T) {
	message := func(term uint64, ents []*raftpb.Entry, responses int) *raftpb.Message {
		m := &raftpb.Message{Type: raftpb.MsgStorageAppend.Enum(), Entries: ents}
		if term > 0 {
			m.Term, m.Vote, m.Commit = &term, proto.Uint64(1), proto.Uint64(0)
		}
		for range responses {
			m.Responses = append(m.Responses, &raftpb.Message{To: proto.Uint64(2)})
		}
		return m
	}
	log := &recordingLog{}
	sent := &sentMessages{}
	w := newLogWriter(log, sent, 1, newInbox(maxQueuedProposals, 0), &Counters{}, nil)
	w.addMessages([]*raftpb.Message{
		message(1, newEntries(1, 1, 3), 1), message(0, newEntries(1, 4, 4), 0), message(2, newEntries(2, 3, 5), 2),
		message(0, nil, 1),
	})
	w.stop()
	require.NoError(t, w.run())
	require.Equal(t, [][2]uint64{{1, 4}, {3, 5}}, log.calls, "a suffix that is overwritten is written first")
	require.Equal(t, []uint64{1, 2}, log.terms)
	require.Equal(t, 4, sent.n)
	require.Len(t, w.inbox.peek().written, 4)

	// Messages that only move the commit index do not wake the writer, and the last one replaces
	// those before it.
	<-drained(w.wake)
	w.addMessages([]*raftpb.Message{message(2, nil, 0)})
	w.addMessages([]*raftpb.Message{message(2, nil, 0)})
	require.Empty(t, w.wake)
	require.Equal(t, 1, w.queuedCount())
	w.addMessages([]*raftpb.Message{message(3, nil, 0)})
	require.Len(t, w.wake, 1, "a new term is written at once")
}

// drained empties a wake channel.
func drained(wake chan struct{}) <-chan struct{} {
	select {
	case <-wake:
	default:
	}
	done := make(chan struct{})
	close(done)
	return done
}

type sentMessages struct{ n int }

func (s *sentMessages) Send(msgs []*raftpb.Message) { s.n += len(msgs) }

// TestConfChangeAwaitsDurableCommit: the last voter must know after a crash that it is alone.
func TestConfChangeAwaitsDurableCommit(t *testing.T) {
	h := newSteppedCluster(t, 2, nil)
	n := h.nodes[1]
	h.hangs[2] = true
	removal := newConfChange(t, raftpb.ConfChangeRemoveNode, 2)
	require.NoError(t, n.Propose(Proposal{Type: raftpb.EntryConfChange, Data: removal}))
	h.pump()

	h.hangs[1], h.hangs[2] = true, false
	h.pump()
	require.Equal(t, n.Status().Applied+1, n.Status().Commit)

	h.hangs[1] = false
	h.pump()
	require.Equal(t, []uint64{1}, n.Status().Voters)
	require.Equal(t, n.Status().Applied, n.cfg.Log.(*fakeLog).mu.synced.GetCommit())
}
