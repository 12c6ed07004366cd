package commandtest

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/storage"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/memory"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/state"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// Truth is the state of the member after an entry.
type Truth struct {
	archive.Position
	// Hash covers all buckets of the file that would be made then: keys with their history, leases,
	// users, roles, members and alarms.
	Hash uint32
	// HashKV covers the keys with their history.
	HashKV uint32
}

// Recorder is a member that archives what it applies.
type Recorder struct {
	Target archive.Target
	// Entries and Truths are those of the member. Truths[i] is the state after entry i, and the
	// first one is empty.
	Entries []archive.Entry
	Truths  []Truth
	// Fulls, Segments and Checks are those in the target.
	Fulls    []archive.Full
	Segments []archive.Segment
	Checks   []archive.Check
	// Unarchived is the index of the first entry that is in no segment yet.
	Unarchived uint64
	// Timeline is the timeline that the member writes. Tests may change it before anything is
	// archived.
	Timeline string
	// Origin says which cluster that timeline is of. It is only written if a test sets it.
	Origin archive.Origin
	// Member is the writer in the names of objects.
	Member uint64

	t     testing.TB
	rng   *rand.Rand
	eng   engine.Engine
	state *state.State
	cfg   state.Config
}

// Timeline is the timeline that a Recorder writes, if a test does not change it.
const Timeline = "20240506t143000z-9f3a1c02"

// began is when the recorder applied entry 0; each entry comes a second later.
var began = time.Date(2024, 5, 6, 14, 30, 0, 0, time.UTC)

// NewRecorder returns a member without data.
func NewRecorder(t testing.TB, target archive.Target, seed uint64) *Recorder {
	eng, err := memory.Open(t.TempDir(), memory.Options{})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, eng.Close()) })
	r := &Recorder{t: t, rng: rand.New(rand.NewPCG(seed, 1)), eng: eng, cfg: state.Config{MinTTL: 2, MaxLearners: 1},
		Target: target, Truths: make([]Truth, 1), Unarchived: 1, Timeline: Timeline, Member: 1}
	r.state, err = state.Open(eng, r.cfg)
	require.NoError(t, err)
	return r
}

// ApplyEntry applies one entry and records it with the state after it.
func (r *Recorder) ApplyEntry(kind raftpb.EntryType, data []byte) {
	index := uint64(len(r.Truths))
	e := state.Entry{Index: index, Term: 1 + index/50, Data: data}
	if kind == raftpb.EntryConfChange {
		e.Data, e.ConfChange = nil, &raftpb.ConfChange{}
		require.NoError(r.t, proto.Unmarshal(data, e.ConfChange))
	}
	_, err := r.state.Apply([]state.Entry{e})
	require.NoError(r.t, err)
	for r.state.RemovalDue() {
		_, err := r.state.RemoveCompacted(100, true)
		require.NoError(r.t, err)
	}
	now := archive.Position{Index: index, Term: e.Term, Time: began.Add(time.Duration(index) * time.Second)}
	now.Revision, _ = r.state.Revisions()
	r.Entries = append(r.Entries, archive.Entry{
		Index:    index,
		Term:     e.Term,
		Type:     kind,
		Data:     archive.Scrub(data),
		Revision: now.Revision,
		Time:     now.Time,
	})
	r.Truths = append(r.Truths, Truth{Position: now, Hash: hashAll(r.t, r.eng), HashKV: r.checksum()})
}

// NewDirRecorder returns a member without data whose archive is in a directory.
func NewDirRecorder(t testing.TB, dir string, seed uint64) *Recorder {
	to, err := storage.Open(dir, storage.Options{})
	require.NoError(t, err)
	return NewRecorder(t, to, seed)
}

func (r *Recorder) checksum() uint32 {
	v := r.state.AcquireView()
	defer v.Release()
	sum, err := v.KV.HashByRev(0)
	require.NoError(r.t, err)
	return sum.Sum
}

func hashAll(t testing.TB, eng engine.Engine) uint32 {
	sn, err := eng.Snapshot()
	require.NoError(t, err)
	defer func() { require.NoError(t, sn.Close()) }()
	sum, err := etcdfile.Hash(t.Context(), sn)
	require.NoError(t, err)
	return sum
}

// Now returns the present state.
func (r *Recorder) Now() Truth { return r.Truths[len(r.Truths)-1] }

// Snapshot returns a snapshot file of the present state.
func (r *Recorder) Snapshot() []byte {
	path := filepath.Join(r.t.TempDir(), "full.db")
	sn, err := r.eng.Snapshot()
	require.NoError(r.t, err)
	_, err = etcdfile.Export(r.t.Context(), sn, path)
	require.NoError(r.t, err)
	require.NoError(r.t, sn.Close())
	db, err := os.ReadFile(path)
	require.NoError(r.t, err)
	sum := sha256.Sum256(db)
	return append(db, sum[:]...)
}

// ArchiveFull stores a full snapshot of the present state, and a checksum of it.
func (r *Recorder) ArchiveFull() {
	_, compacted := r.state.Revisions()
	full := archive.Full{
		Timeline: r.Timeline, Position: r.Now().Position, Compacted: max(0, compacted), Member: r.Member,
	}
	if n := len(r.Entries); n > 0 {
		full.Checksum = archive.EntryChecksum(&r.Entries[n-1])
	}
	var compressed bytes.Buffer
	require.NoError(r.t, archive.WriteFull(&compressed, full.Name(), bytes.NewReader(r.Snapshot())))
	full.Size = int64(compressed.Len())
	require.NoError(r.t, r.Target.Create(r.t.Context(), full.Name(), &compressed))
	r.Fulls = append(r.Fulls, full)
	check := archive.Check{
		Timeline:  r.Timeline,
		Index:     full.Index,
		Revision:  full.Revision,
		Compacted: full.Compacted,
		Hash:      r.Now().HashKV,
		Member:    r.Member,
	}
	require.NoError(r.t, r.Target.Create(r.t.Context(), check.Name(), bytes.NewReader(nil)))
	r.Checks = append(r.Checks, check)
}

// ArchiveSegment stores the entries that are in no segment yet.
func (r *Recorder) ArchiveSegment() {
	entries := r.Entries[r.Unarchived-1:]
	if len(entries) == 0 {
		return
	}
	s := r.WriteSegment(entries)
	r.Segments = append(r.Segments, s)
	r.Unarchived = s.Index + 1
}

// WriteSegment stores a segment.
func (r *Recorder) WriteSegment(entries []archive.Entry) archive.Segment {
	last := entries[len(entries)-1]
	h := archive.SegmentHeader{
		Timeline:    r.Timeline,
		First:       entries[0].Index,
		Last:        last.Index,
		MinTTL:      r.cfg.MinTTL,
		MaxLearners: r.cfg.MaxLearners,
	}
	if n := len(r.Segments); n > 0 {
		h.Previous = r.Segments[n-1].Name()
	}
	if r.Origin.Cluster != "" {
		h.Origin = r.Origin.String()
	}
	var compressed bytes.Buffer
	require.NoError(r.t, (&archive.SegmentWriter{}).Write(&compressed, h, archive.AppendRecords(nil, entries)))
	s := archive.Segment{
		Timeline: r.Timeline,
		First:    h.First,
		Checksum: archive.EntryChecksum(&last),
		Member:   r.Member,
		Size:     int64(compressed.Len()),
		Position: last.Position(),
	}
	require.NoError(r.t, r.Target.Create(r.t.Context(), s.Name(), &compressed))
	return s
}

// Reopen restarts the member with another least time to live of leases.
func (r *Recorder) Reopen(minTTL int64) {
	r.ArchiveSegment()
	r.state.Close()
	r.cfg.MinTTL = minTTL
	var err error
	r.state, err = state.Open(r.eng, r.cfg)
	require.NoError(r.t, err)
}

// Apply applies a request that is given as text.
func (r *Recorder) Apply(text string) {
	index := len(r.Truths)
	if id, isChange := strings.CutPrefix(text, "member "); isChange {
		kind, member, _ := strings.Cut(id, " ")
		node := uint64(member[0] - '0')
		data, err := proto.Marshal(&raftpb.ConfChange{
			Id:     new(uint64(index)),
			NodeId: &node,
			Type: map[string]raftpb.ConfChangeType{
				"add":    raftpb.ConfChangeAddNode,
				"remove": raftpb.ConfChangeRemoveNode,
			}[kind].Enum(),
			Context: fmt.Appendf(nil, `{"id":%d,"peerURLs":["http://%d"]}`, node, node),
		})
		require.NoError(r.t, err)
		r.ApplyEntry(raftpb.EntryConfChange, data)
		return
	}
	request := &pb.InternalRaftRequest{}
	require.NoError(r.t, prototext.Unmarshal([]byte(text), request), text)
	if request.Header == nil {
		request.Header = &pb.RequestHeader{}
	}
	request.Header.ID = uint64(index)
	data, err := proto.Marshal(request)
	require.NoError(r.t, err)
	r.ApplyEntry(raftpb.EntryNormal, data)
}

// RandomRequest returns a request of any kind.
func (r *Recorder) RandomRequest() string {
	key := func() string { return string(rune('a' + r.rng.IntN(9))) }
	n := r.rng.IntN
	requests := []string{
		fmt.Sprintf(`put:{key:%q value:"%d" lease:%d}`, key(), n(9), n(3)),
		fmt.Sprintf(`put:{key:%q value:"%d"}`, key(), n(99)),
		fmt.Sprintf(`put:{key:%q value:"%d"}`, key(), n(99)),
		fmt.Sprintf(`put:{key:%q ignore_value:true}`, key()),
		fmt.Sprintf(`delete_range:{key:%q range_end:%q}`, key(), key()),
		fmt.Sprintf(
			`txn:{compare:{key:%q target:VALUE value:"%d" result:GREATER} success:{request_put:{key:%q value:"t"}} `+
				`success:{request_delete_range:{key:"x"}} success:{request_put:{key:"x" value:"s"}} failure:{request_delete_range:{key:%q}}}`, key(), n(9), key(), key()),
		fmt.Sprintf(`lease_grant:{ID:%d TTL:%d}`, 1+n(2), 1+n(9)),
		fmt.Sprintf(`lease_revoke:{ID:%d}`, 1+n(2)),
		fmt.Sprintf(`lease_checkpoint:{checkpoints:{ID:%d remaining_TTL:%d}}`, 1+n(2), n(60)),
		fmt.Sprintf(`compaction:{revision:%d}`, max(0, int(r.Now().Revision)-n(20))),
		fmt.Sprintf(`auth_user_add:{name:"u%d" hashedPassword:"cA=="}`, n(3)),
		fmt.Sprintf(`auth_user_delete:{name:"u%d"}`, n(3)),
		fmt.Sprintf(`auth_role_add:{name:"r%d"}`, n(2)),
		fmt.Sprintf(`auth_user_grant_role:{user:"u%d" role:"r%d"}`, n(3), n(2)),
		fmt.Sprintf(`auth_role_grant_permission:{name:"r%d" perm:{permType:READWRITE key:%q}}`, n(2), key()),
		fmt.Sprintf(`header:{username:"u%d" auth_revision:%d} put:{key:%q value:"as"}`, n(3), n(30), key()),
		`authenticate:{name:"u1" simple_token:"secret"}`,
		fmt.Sprintf(`alarm:{action:%s memberID:1 alarm:NOSPACE}`,
			[]string{"ACTIVATE", "DEACTIVATE", "DEACTIVATE", "DEACTIVATE"}[n(4)]),
		`alarm:{action:DEACTIVATE memberID:1 alarm:NOSPACE}`,
		`cluster_version_set:{ver:"3.7.0"}`,
		fmt.Sprintf("member add %d", 2+n(3)), fmt.Sprintf("member remove %d", 2+n(3)),
	}
	return requests[n(len(requests))]
}

// Record applies n random entries, and archives them in segments and full snapshots of random
// lengths.
func (r *Recorder) Record(n int) {
	r.Apply("member add 1")
	r.ArchiveFull()
	for range n {
		if r.rng.IntN(30) == 0 {
			r.ApplyEntry(raftpb.EntryNormal, nil) // that of a new leader
		}
		r.Apply(r.RandomRequest())
		if r.rng.IntN(15) == 0 {
			r.ArchiveSegment()
		}
		if r.rng.IntN(60) == 0 {
			r.ArchiveFull()
		}
	}
	r.ArchiveSegment()
}

// Memory is a target that keeps its objects in memory. Tests may change Objects while no method
// runs.
type Memory struct {
	mu      sync.Mutex
	Objects map[string][]byte
}

// NewMemory returns an empty target.
func NewMemory() *Memory { return &Memory{Objects: map[string][]byte{}} }

// Create implements archive.Target.
func (m *Memory) Create(_ context.Context, name string, r io.Reader) error {
	b, err := io.ReadAll(r)
	if err != nil {
		return err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if _, exists := m.Objects[name]; exists {
		return fmt.Errorf("create %s: %w", name, archive.ErrExists)
	}
	m.Objects[name] = b
	return nil
}

// Open implements archive.Target.
func (m *Memory) Open(_ context.Context, name string) (io.ReadCloser, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	b, exists := m.Objects[name]
	if !exists {
		return nil, fmt.Errorf("open %s: %w", name, archive.ErrNotFound)
	}
	return io.NopCloser(bytes.NewReader(b)), nil
}

// List implements archive.Target.
func (m *Memory) List(_ context.Context, prefix, after string, fn func(archive.Object) error) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	var names []string
	for name := range m.Objects {
		if strings.HasPrefix(name, prefix) && name > after {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	for _, name := range names {
		if err := fn(archive.Object{Name: name, Size: int64(len(m.Objects[name]))}); err != nil {
			return err
		}
	}
	return nil
}

// Remove implements archive.Target.
func (m *Memory) Remove(_ context.Context, name string) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.Objects, name)
	return nil
}

// String implements archive.Target.
func (m *Memory) String() string { return "memory" }

// Clock implements archive.Target.
func (m *Memory) Clock(context.Context) (time.Time, error) { return time.Time{}, errors.ErrUnsupported }
