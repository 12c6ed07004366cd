package server

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/snapshots"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

func (f *fleet) compact(i int, revision int64) {
	f.t.Helper()
	res, err := f.members[i].requests.proposer.Propose(f.t.Context(),
		&pb.InternalRaftRequest{Compaction: &pb.CompactionRequest{Revision: revision}})
	require.NoError(f.t, err)
	require.NoError(f.t, res.Err)
}

// TestReadsWhileASnapshotTakesThePlace reads in every way that takes long, on a member in the
// middle of a compaction whose state a snapshot replaces. Every answer is of the state before or of
// the one after.
func TestReadsWhileASnapshotTakesThePlace(t *testing.T) {
	slowtest.Skip(t)
	f := newFleetWith(t, config.EngineMemory, 3, func(cfg *config.Config) {
		cfg.CompactionBatchLimit, cfg.CompactionSleepInterval = 1, 30*time.Millisecond // it is under way for long
	})
	at := (f.leader() + 1) % 3
	for i := range 60 {
		f.put(at, "again", fmt.Sprint(i))
	}
	f.requireEqual()
	f.compact(at, 50)
	require.NoError(t, f.members[at].Stop(context.Background()))
	f.members[at] = nil
	other := (at + 1) % 3
	for i := range 100 {
		f.put(other, fmt.Sprintf("k%02d", i%40), fmt.Sprint(i))
	}
	f.compact(other, 120)
	lead := f.leader()
	f.awaitReplay(lead) // the member that answered may have been faster
	leader := f.members[lead]
	snapshot, file := contentOf(t, leader)
	after := hashes(t, leader)
	message := &raftpb.Message{
		Type:     raftpb.MsgSnap.Enum(),
		From:     &leader.id.Member,
		Term:     new(leader.cons.Status().Term),
		Snapshot: snapshot,
	}
	for i, other := range f.members {
		if other != nil {
			f.crash(i)
		}
	}
	f.open(at)
	f.awaitReplay(at)
	l := &lagging{fleet: f, m: f.members[at], message: message, file: file}
	message.To = &l.m.id.Member
	require.Eventually(t, func() bool { return f.lines[at].FilterMessage("resume scheduled compaction").Len() == 1 },
		fleetPatience, time.Millisecond)
	before := hashes(t, l.m)
	require.NotEqual(t, before, after)

	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	r := &readers{t: t, m: l.m, before: before, after: after}
	wait := r.start(ctx)
	require.NoError(t, l.receive(message, file))
	require.Eventually(t, func() bool { return l.m.storage.state.AppliedIndex() == snapshot.GetMetadata().GetIndex() },
		fleetPatience, time.Millisecond)
	require.Eventually(t, func() bool { return r.all(after) }, fleetPatience, time.Millisecond)
	cancel()
	wait()
	require.Equal(t, after, hashes(t, l.m))

	// The compaction of the state before is forgotten, that of the new one is taken up.
	removed, stop := context.WithTimeout(t.Context(), fleetPatience)
	defer stop()
	require.NoError(t, l.m.requests.reader.AwaitCompaction(removed, 120))
	require.Equal(t, after.kv, hashes(t, l.m).kv)
}

// sums are checksums of a state.
type sums struct{ kv mvcc.Hash }

func hashes(t *testing.T, m *Member) sums {
	t.Helper()
	v := m.storage.state.AcquireView()
	defer v.Release()
	h, err := v.HashKV(t.Context(), 0)
	require.NoError(t, err)
	return sums{h}
}

// readers read a member over and over.
type readers struct {
	t             *testing.T
	m             *Member
	before, after sums

	mu   sync.Mutex
	seen map[string]sums // the newest answer by kind
}

func (r *readers) note(kind string, got sums) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if got != r.before && got != r.after {
		r.t.Errorf("%s: %+v is neither of the state before (%+v) nor of the one after (%+v)", kind, got,
			r.before, r.after)
	}
	r.seen[kind] = got
}

func (r *readers) all(want sums) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, got := range r.seen {
		if got != want {
			return false
		}
	}
	return len(r.seen) == 3
}

// start begins to read until ctx ends.
func (r *readers) start(ctx context.Context) (wait func()) {
	r.seen = map[string]sums{}
	var all sync.WaitGroup
	for kind, read := range map[string]func() (sums, error){
		"hash of keys": r.hashKV, "history": r.history, "backup": r.backup,
	} {
		all.Go(func() {
			for ctx.Err() == nil {
				got, err := read()
				switch {
				case err == nil:
					r.note(kind, got)
				case !errors.Is(err, mvcc.ErrCompacted):
					r.t.Errorf("%s: %v", kind, err)
				}
			}
		})
	}
	all.Go(func() {
		for ctx.Err() == nil {
			if _, _, err := snapshots.NewBackup(r.m.snapshotSource(),
				r.m.life.stopping).Hash(context.Background()); err != nil {
				r.t.Errorf("hash: %v", err)
			}
		}
	})
	return all.Wait
}

func (r *readers) hashKV() (sums, error) {
	h, err := r.m.hashKV(context.Background(), 0)
	return sums{h.Hash}, err
}

// history reads what was, revision by revision: each is of its revision, or compacted.
func (r *readers) history() (sums, error) {
	v := r.m.storage.state.AcquireView()
	defer v.Release()
	for revision := v.KV.CompactedRevision() + 1; revision <= v.KV.CurrentRevision(); revision++ {
		res, err := v.KV.Range(mvcc.RangeOptions{Key: []byte("again"), Revision: revision})
		if err != nil {
			return sums{}, err
		}
		if len(res.KVs) == 0 {
			continue
		}
		kv, err := mvcc.DecodeKeyValue(res.KVs[0])
		if err != nil {
			return sums{}, err
		}
		if kv.ModRevision > revision || string(kv.Value) != fmt.Sprint(kv.Version-1) {
			r.t.Errorf("at revision %d: %q of version %d, modified at %d", revision, kv.Value, kv.Version,
				kv.ModRevision)
		}
	}
	if v.KV.CurrentRevision() == r.before.kv.Revision {
		return r.before, nil
	}
	return r.after, nil
}

// backup makes a file and reads it.
func (r *readers) backup() (sums, error) {
	s, err := snapshots.NewBackup(r.m.snapshotSource(), r.m.life.stopping).Snapshot(context.Background())
	if err != nil {
		return sums{}, err
	}
	name := filepath.Join(r.t.TempDir(), "db")
	data, err := io.ReadAll(s)
	if err := errors.Join(err, s.Close(), os.WriteFile(name, data, 0o600)); err != nil {
		return sums{}, err
	}
	file, err := etcdfile.Open(context.Background(), name)
	if err != nil {
		return sums{}, err
	}
	c, err := file.Scan(context.Background(), nil, nil)
	if err := errors.Join(err, file.Close(), os.Remove(name)); err != nil {
		return sums{}, err
	}
	if c.Revision == r.before.kv.Revision {
		return r.before, nil
	}
	if c.Revision == r.after.kv.Revision {
		return r.after, nil
	}
	return sums{mvcc.Hash{Revision: c.Revision}}, nil
}

// TestSnapshotOfAnOlderTerm: raft asked for a snapshot in a term that this member does not lead in
// any more.
func TestSnapshotOfAnOlderTerm(t *testing.T) {
	f := newFleet(t, config.EnginePebble, 1)
	m := f.members[f.leader()]
	term := m.requests.role.LeadingTerm()
	require.NotZero(t, term)
	m.network.SendSnapshot(
		&raftpb.Message{Type: raftpb.MsgSnap.Enum(), To: new(uint64(7)), Term: new(term - 1)})
	require.Eventually(t, func() bool {
		said := f.lines[0].FilterMessageSnippet("could not make a snapshot for another member").All()
		return len(said) > 0 && strings.Contains(said[0].ContextMap()["error"].(string), "does not lead in term")
	}, fleetPatience, time.Millisecond)
}

// TestSilentMember: snapshots for other members wait for the answer of one that hangs. Its other
// URLs are asked soon.
func TestSilentMember(t *testing.T) {
	slowtest.Skip(t)
	asked, end := make(chan struct{}, 1), make(chan struct{})
	silent := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
		asked <- struct{}{}
		<-end
	}))
	defer silent.Close()
	defer close(end)
	answering := httptest.NewServer(http.NotFoundHandler())
	defer answering.Close()
	n := &network{Client: peers.NewClient(zap.NewNop(), time.Hour, nil)}
	_, err := n.askProgramQuickly(t.Context(), membership.Member{PeerURLs: []string{silent.URL, answering.URL}})
	require.NoError(t, err)
	<-asked
	_, err = n.askProgramQuickly(t.Context(), membership.Member{PeerURLs: []string{silent.URL}})
	require.ErrorIs(t, err, context.DeadlineExceeded)
}

// spaceDisk is a disk of which only the free space is known.
type spaceDisk struct {
	disk
	space files.Space
}

func (d spaceDisk) Space() (files.Space, error) { return d.space, nil }

// TestSnapshotsWithAFullLog: a snapshot takes no room from a raft log that has its own volume, and
// goes on when that is full.
func TestSnapshotsWithAFullLog(t *testing.T) {
	full := files.Space{Free: 1, Reserve: 100}
	require.True(t, full.IsLow())
	m := &localCopy{
		lg:      zap.NewNop(),
		cfg:     quietConfig(t, config.EnginePebble),
		disk:    spaceDisk{space: full},
		storage: &storageParts{},
	}
	require.NoError(t, m.snapshotSource().CheckSpace())
	full.DataLow = true
	m.disk = spaceDisk{space: full}
	require.ErrorContains(t, m.snapshotSource().CheckSpace(), "nearly full")
}
