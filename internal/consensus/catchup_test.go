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
}

func (o *oldEntries) record(entries []*raftpb.Entry, _ uint64) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, e := range entries {
		o.entries[e.GetIndex()] = e
	}
}

func (o *oldEntries) open(_ context.Context, gap Gap) (GapReader, error) {
	return &oldEntriesReader{o, gap.After}, o.openErr
}

type oldEntriesReader struct {
	*oldEntries
	after uint64
}

func (r *oldEntriesReader) Read(int64) (uint64, []*raftpb.Entry, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.after++
	return r.entries[r.after-1].GetTerm(), []*raftpb.Entry{r.entries[r.after]}, nil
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

// TestCatchUp: a member that has missed entries gets them well before any timeout.
func TestCatchUp(t *testing.T) {
	const missed = 20
	for name, test := range map[string]struct {
		lost      uint64 // counted among the missed entries, from 1
		openErr   error
		snapshots int
	}{
		"no loss":        {},
		"the first lost": {lost: 1},
		"one lost":       {lost: 7},
		"the last lost":  {lost: missed},
		"no files":       {openErr: errors.New("purged"), snapshots: 1},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				old := &oldEntries{entries: map[uint64]*raftpb.Entry{}, openErr: test.openErr}
				w, nodes := startThreeAs(t, func(cfg *Config) {
					cfg.OnLeaderAppend, cfg.OpenGap = old.record, old.open
					cfg.Transport = losingTransport{cfg.Transport, old}
				})
				id := leader(t, nodes, 0)
				lead, away := nodes[id], nodes[id%3+1]
				time.Sleep(time.Second)
				before := away.Status().Applied

				w.cut(away.cfg.ID, true)
				for range missed {
					require.NoError(t, lead.Propose(Proposal{Data: []byte("x")}))
				}
				time.Sleep(3 * time.Second)
				last := lead.Status()
				require.Equal(t, before+missed, last.Applied)
				lead.Checkpoint(last.Applied, last.Term, &raftpb.ConfState{Voters: last.Voters}, 0)
				time.Sleep(time.Second)

				old.mu.Lock()
				old.lose = before + test.lost
				old.mu.Unlock()
				w.cut(away.cfg.ID, false)
				time.Sleep(2 * time.Second)
				synctest.Wait()
				require.Equal(t, test.snapshots == 0, away.Status().Applied == last.Applied)
				require.Equal(t, test.snapshots, old.snapshots)
			})
		})
	}
}
