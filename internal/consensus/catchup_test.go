package consensus

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
)

// oldEntries stands for the files of all logs, and for a network that loses some of their entries.
type oldEntries struct {
	mu        sync.Mutex
	entries   map[uint64]*raftpb.Entry
	openErr   error
	lose      uint64 // the next message with this entry is lost
	snapshots int    // they are lost too
	opened    int
	isForeign bool // the entries do not continue the member's log
}

func (o *oldEntries) record(entries []*raftpb.Entry, _ uint64) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, e := range entries {
		o.entries[e.GetIndex()] = e
	}
}

func (o *oldEntries) open(_ context.Context, gap Gap) (GapReader, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.opened++
	return &oldEntriesReader{o, gap.After}, o.openErr
}

// change runs fn under the lock.
func (o *oldEntries) change(fn func()) {
	o.mu.Lock()
	defer o.mu.Unlock()
	fn()
}

type oldEntriesReader struct {
	*oldEntries
	after uint64
}

func (r *oldEntriesReader) Read(int64) (uint64, []*raftpb.Entry, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.after++
	previousTerm := r.entries[r.after-1].GetTerm()
	if r.isForeign {
		previousTerm += 100
	}
	return previousTerm, []*raftpb.Entry{r.entries[r.after]}, nil
}

type losingTransport struct {
	Transport
	*oldEntries
}

func (t losingTransport) Send(msgs []*raftpb.Message) {
	t.Transport.Send(slices.DeleteFunc(slices.Clone(msgs), func(m *raftpb.Message) bool {
		t.mu.Lock()
		defer t.mu.Unlock()
		if m.GetType() == raftpb.MsgSnap {
			t.snapshots++
			return true
		}
		isLost := len(m.GetEntries()) > 0 && m.GetEntries()[0].GetIndex() == t.lose
		if isLost {
			t.lose = 0
		}
		return isLost
	}))
}

// missed is the number of entries that the member of an absence lacks.
const missed = 20

// absence is a cluster in a bubble. One member is cut off, and lacks entries that have left the
// leader's memory.
type absence struct {
	*oldEntries
	network    *network
	lead, away *runningNode
}

func startAbsence(t *testing.T) absence {
	t.Helper()
	return startAbsenceWith(t, func(*Config) {}, func(absence) {})
}

// startAbsenceWith is startAbsence with other settings. It calls onCut before the missed writes.
func startAbsenceWith(t *testing.T, change func(*Config), onCut func(absence)) absence {
	t.Helper()
	old := &oldEntries{entries: map[uint64]*raftpb.Entry{}}
	w, nodes := startThreeAs(t, func(cfg *Config) {
		cfg.OnLeaderAppend, cfg.OpenGap = old.record, old.open
		cfg.Transport = losingTransport{cfg.Transport, old}
		change(cfg)
	})
	id := leader(t, nodes, 0)
	lead, away := nodes[id], nodes[id%3+1]
	time.Sleep(time.Second)

	w.cut(away.cfg.ID, true)
	onCut(absence{old, w, lead, away})
	for range missed {
		require.NoError(t, lead.Propose(Proposal{Data: []byte("x")}))
	}
	time.Sleep(3 * time.Second)
	last := lead.Status()
	require.Equal(t, away.Status().Applied+missed, last.Applied)
	lead.Checkpoint(last.Applied, last.Term, &raftpb.ConfState{Voters: last.Voters}, 0)
	time.Sleep(time.Second)
	return absence{old, w, lead, away}
}

// catchesUp connects the member, and reports whether it has all entries after some time.
func (a absence) catchesUp(within time.Duration) bool {
	a.network.cut(a.away.cfg.ID, false)
	time.Sleep(within)
	synctest.Wait()
	return a.away.Status().Applied == a.lead.Status().Applied
}

// TestCatchUp: a member that has missed entries gets them, or a snapshot, well before any timeout.
func TestCatchUp(t *testing.T) {
	for name, test := range map[string]struct {
		lost              uint64 // counted among the missed entries, from 1
		openErr           error
		isForeign         bool
		opened, snapshots int
	}{
		"no loss":        {opened: 1},
		"the first lost": {lost: 1, opened: 2},
		"one lost":       {lost: 7, opened: 2},
		"the last lost":  {lost: missed, opened: 2},
		"no files":       {openErr: errors.New("purged"), opened: 1, snapshots: 1},
		"all rejected":   {isForeign: true, opened: 2, snapshots: 1},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				a := startAbsence(t)
				a.change(func() {
					a.lose, a.openErr, a.isForeign = a.away.Status().Applied+test.lost, test.openErr, test.isForeign
				})
				require.Equal(t, test.snapshots == 0, a.catchesUp(2*time.Second))
				require.Equal(t, test.snapshots, a.snapshots)
				require.Equal(t, test.opened, a.opened)
			})
		})
	}
}

// TestCatchUpAfterFailedSnapshots: the log gets a further turn, but is not read for each snapshot.
func TestCatchUpAfterFailedSnapshots(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := startAbsence(t)
		a.change(func() { a.openErr = errors.New("unreadable") })
		failSnapshot := func(pause time.Duration) bool {
			a.lead.ReportSnapshot(a.away.cfg.ID, true)
			return a.catchesUp(pause)
		}
		require.False(t, a.catchesUp(time.Second))
		a.change(func() { a.openErr = nil })

		require.False(t, failSnapshot(2*time.Minute))
		require.Equal(t, 2, a.snapshots)
		require.True(t, failSnapshot(time.Second))
	})
}

// TestCatchUpAwaitsRoom: the first room on a full disk goes to the entries, and not to a snapshot.
func TestCatchUpAwaitsRoom(t *testing.T) {
	for name, untilKnown := range map[string]time.Duration{
		"known before": 0, "known during the attempt": 2 * time.Second, "known after it": 30 * time.Second,
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				a := startAbsence(t)
				a.away.SetDiskFull(true, false)
				if untilKnown > 0 {
					require.False(t, a.catchesUp(untilKnown))
				}
				a.lead.SetFullMembers([]uint64{a.away.cfg.ID})
				if a.snapshots > 0 {
					a.lead.ReportSnapshot(a.away.cfg.ID, true)
				}

				tried := a.opened + a.snapshots
				require.False(t, a.catchesUp(15*time.Second))
				a.away.SetDiskFull(false, true)
				a.lead.SetFullMembers(nil)
				require.True(t, a.catchesUp(time.Second))
				require.Equal(t, tried+1, a.opened+a.snapshots)
			})
		})
	}
}

// TestGapAwaitsOwnTerm: only a durable entry of the leader's term proves which records of its files
// were overwritten.
func TestGapAwaitsOwnTerm(t *testing.T) {
	t.Parallel()
	const term = 3
	storage := newRaftStorage(&raftpb.HardState{}, &raftpb.ConfState{}, position{10, term - 1}, nil)
	l := &loop{core: &core{storage: storage}}
	c := &catchUp{snapshot: &raftpb.Message{To: new(uint64(2)), Term: new(uint64(term))}, hasAnswered: true, acked: 5}
	isKnown, err := l.findGap(c)
	require.NoError(t, err)
	require.False(t, isKnown)

	require.NoError(t, storage.append([]*raftpb.Entry{{Index: new(uint64(11)), Term: new(uint64(term))}}))
	isKnown, err = l.findGap(c)
	require.NoError(t, err)
	require.True(t, isKnown)
	require.Equal(t, Gap{After: 5, UpTo: 10, Last: PrevEntry{Index: 11, Term: term}}, c.gap)
}

// TestCatchUpAwaitsABusyMember: a member that takes minutes to apply what it has, as for a large
// snapshot, gets the entries afterwards, and no further snapshot.
func TestCatchUpAwaitsABusyMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := startAbsence(t)
		done := make(chan struct{})
		a.away.applier.applied = func() { <-done }
		a.change(func() { a.lose = a.away.Status().Applied + 7 }) // the second catch-up finds it busy

		isCurrent := a.catchesUp(2 * time.Minute)
		close(done)
		require.False(t, isCurrent)
		require.True(t, a.catchesUp(2*time.Second))
		require.Zero(t, a.snapshots)
	})
}

func TestPrefersSnapshots(t *testing.T) {
	prefer := func(cfg *Config) { cfg.PrefersSnapshots, cfg.MaxRetainedBytes = true, 1 }

	t.Run("after an absence", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			a := startAbsenceWith(t, prefer, func(absence) {})
			a.catchesUp(5 * time.Second)
			require.NotZero(t, a.snapshots)
		})
	})

	t.Run("unless the entries after a snapshot outgrow the memory", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			a := startAbsenceWith(t, prefer, func(a absence) {
				a.lead.RetainEntries(a.away.cfg.ID, a.away.Status().Applied)
			})
			require.True(t, a.catchesUp(5*time.Second))
			require.Zero(t, a.snapshots)
		})
	})
}

func TestKeepFilesAfter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := startAbsence(t)
		checkpoint := func() (applied, released uint64) {
			require.NoError(t, a.lead.Propose(Proposal{Data: []byte("x")}))
			time.Sleep(time.Second)
			last := a.lead.Status()
			a.lead.Checkpoint(last.Applied, last.Term, &raftpb.ConfState{Voters: last.Voters}, 0)
			time.Sleep(time.Second)

			a.lead.log.mu.Lock()
			defer a.lead.log.mu.Unlock()
			return last.Applied, a.lead.log.mu.release
		}

		a.lead.KeepFilesAfter(10)
		_, released := checkpoint()
		require.EqualValues(t, 10, released)

		a.lead.KeepFilesAfter(0)
		applied, released := checkpoint()
		require.Equal(t, applied, released)
	})
}
