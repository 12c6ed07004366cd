package state

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
	"github.com/dolmen-io/dolmen/internal/watch"
)

// smallBatchEngine is an engine that refuses batches above a size, as every engine does.
type smallBatchEngine struct {
	engine.Engine
	most int
}

func (e *smallBatchEngine) Commit(b *engine.Batch) error {
	if b.ByteSize() > e.most {
		return fmt.Errorf("a batch of %d bytes", b.ByteSize())
	}
	return e.Engine.Commit(b)
}

// TestLargeTurns: entries that are small and store much are applied, however many come at once, and
// however much one of them changes.
func TestLargeTurns(t *testing.T) {
	const size, most = 10_000, 100_000
	cfg := testConfig
	cfg.BatchBytes = most
	s, err := Open(&smallBatchEngine{openEngine(t), 2*most + 3*size}, cfg)
	require.NoError(t, err)
	value := strings.Repeat("v", size)
	lines := []string{fmt.Sprintf(`put:{key:"k" value:%q}`, value)}
	for range 50 {
		lines = append(lines, `put:{key:"k" ignore_value:true}`)
	}
	var ops strings.Builder
	for i := range 40 {
		lines = append(lines, fmt.Sprintf(`put:{key:"k%02d%s" value:%q}`, i, value, value))
		fmt.Fprintf(&ops, `success:{request_put:{key:"k%02d%s" ignore_value:true}}`, i, value)
	}
	lines = append(lines, `txn:{`+ops.String()+`}`, `delete_range:{key:"k" range_end:"l"}`, `put:{key:"a"}`)
	all := entries(t, s.Applied(), lines)
	turns := 0
	for rest := all; len(rest) > 0; turns++ {
		turn, err := s.Apply(rest)
		require.NoError(t, err)
		rest = all[turn.View.Applied.Index:]
	}
	require.Greater(t, turns, 5)
	current, _ := s.Revisions()
	require.EqualValues(t, len(lines)+1, current)
	v := s.AcquireView()
	defer v.Release()
	require.EqualValues(t, 1, v.KV.KeyCount())
}

// TestPartsLeaveMemory: the values of a part that the engine holds do not stay in memory until the
// entry ends.
func TestPartsLeaveMemory(t *testing.T) {
	const size, batch, most = 10_000, 50_000, 20_000
	cfg := testConfig
	cfg.BatchBytes, cfg.LoadOptions.MaxValueBytes = batch, most
	eng := &crashingEngine{Engine: openEngine(t), left: 1000}
	s, err := Open(eng, cfg)
	require.NoError(t, err)
	var lines []string
	var ops strings.Builder
	for i := range 60 {
		lines = append(lines, fmt.Sprintf(`put:{key:"k%02d" value:%q}`, i, strings.Repeat("v", size)))
		fmt.Fprintf(&ops, `success:{request_put:{key:"k%02d" ignore_value:true}}`, i)
	}
	for all := entries(t, s.Applied(), lines); len(all) > 0; {
		turn, err := s.Apply(all)
		require.NoError(t, err)
		all = all[turn.AppliedEntries:]
	}
	v := s.AcquireView()
	defer v.Release()
	var held int64
	eng.committed = func() {
		bytes, _ := v.KV.ResidentBytes()
		held = max(held, bytes)
	}
	_, err = s.Apply(entries(t, s.Applied(), []string{`txn:{` + ops.String() + `}`}))
	require.NoError(t, err)
	require.Less(t, held, int64(most+batch+2*size))
}

var errCrash = errors.New("the power is gone")

// crashingEngine is an engine that keeps what is committed before a crash. It calls committed after
// each commit.
type crashingEngine struct {
	engine.Engine
	left      int // commits until the crash
	committed func()
}

func (c *crashingEngine) Commit(b *engine.Batch) error {
	if c.left == 0 {
		return errCrash
	}
	c.left--
	err := c.Engine.Commit(b)
	if c.committed != nil {
		c.committed()
	}
	return err
}

// contentOf is all that a view of an engine holds of the applied entries.
func contentOf(t *testing.T, eng engine.Engine) []string {
	sn, err := eng.Snapshot()
	require.NoError(t, err)
	defer func() { require.NoError(t, sn.Close()) }()
	at, err := SnapshotApplied(sn)
	require.NoError(t, err)
	at.PartialRevision = 0
	end, err := AppliedRevisionsEnd(sn)
	require.NoError(t, err)
	list := []string{formatApplied(at)}
	note := func(k, v []byte) bool {
		if string(k) != string(appliedKey) {
			list = append(list, fmt.Sprintf("%x = %x", k, v))
		}
		return true
	}
	require.NoError(t, sn.Scan(nil, end, false, note))
	require.NoError(t, sn.Scan(engine.RevisionsEnd, nil, false, note))
	return list
}

// observation is what there is to see of a state after an entry.
type observation struct{ said, view, content string }

func observe(t *testing.T, s *State, eng engine.Engine) (m observation) {
	v := s.AcquireView()
	defer v.Release()
	h, err := v.KV.HashByRev(0)
	require.NoError(t, err)
	m.view = fmt.Sprintf("%shash %+v", dumpView(t, s), h)
	m.content = strings.Join(contentOf(t, eng), "\n")
	return m
}

// withoutLeases leaves out what is read from the lease table, which shows half a turn.
func withoutLeases(view string) string {
	var kept strings.Builder
	for line := range strings.Lines(view) {
		if !strings.HasPrefix(line, "held") {
			kept.WriteString(line)
		}
	}
	return kept.String()
}

// formatResults is all that became of one entry, with its events from wherever they are.
func formatResults(t *testing.T, s *State, turn *ApplyResult, before int64) string {
	var out strings.Builder
	for _, o := range turn.Outcomes {
		fmt.Fprintf(&out, "#%d %s\n", o.ID, formatResult(o.Result))
	}
	if current := turn.View.KV.CurrentRevision(); len(turn.Events) == 0 && current > before {
		require.NoError(t, s.ReadEvents(current, current, []byte{0}, []byte{0}, func(e watch.Event) bool {
			turn.Events = append(turn.Events, e)
			return true
		}))
	}
	for i, e := range turn.Events {
		if e.PrevRef != (watch.KVRef{}) {
			var err error
			turn.Events[i].Prev, err = s.ReadKV(e.PrevRef)
			require.NoError(t, err)
		}
	}
	recordOutcomes(&out, turn)
	return out.String()
}

// TestCrashBetweenParts applies logs in parts of any size, with a crash after every commit in turn.
// After each, the state is that of the last whole entry, and it goes on to the same end. Readers
// see whole entries between parts too.
func TestCrashBetweenParts(t *testing.T) {
	slowtest.Skip(t)
	// Random logs seldom revoke a lease with keys.
	leased := []string{
		`lease_grant:{ID:1 TTL:60}`, `put:{key:"a" lease:1}`, `put:{key:"b" lease:1}`, `put:{key:"c" lease:1}`,
		`lease_revoke:{ID:1}`,
	}
	const length = 60
	between := 0
	for seed := range uint64(40) {
		rng := rand.New(rand.NewPCG(seed, 1))
		log := append(leased, randomLog(rng, length)...)[:length]
		eng := openEngine(t)
		s := open(t, eng)
		want := []observation{observe(t, s, eng)}
		for _, line := range log {
			before, _ := s.Revisions()
			turn := mustApply(t, s, line)
			m := observe(t, s, eng)
			m.said = formatResults(t, s, turn, before)
			want = append(want, m)
		}
		cfg := testConfig
		cfg.BatchBytes = []int{1, 90, 150, 300}[seed%4]
		c := &crashingEngine{Engine: openEngine(t)}
		for crashes := 0; ; crashes++ {
			c.left = crashes % 20
			c.committed = nil
			s, err := Open(c, cfg)
			require.NoError(t, err)
			s.LoadedLeases()
			at := s.Applied().Index
			got := observe(t, s, c)
			require.Equal(t, want[at].view, got.view, "seed %d, entry %d", seed, at)
			require.Equal(t, want[at].content, got.content, "seed %d, entry %d", seed, at)
			c.committed = func() {
				sn, err := c.Snapshot()
				require.NoError(t, err)
				defer func() { require.NoError(t, sn.Close()) }()
				if now, err := SnapshotApplied(sn); err == nil && now.PartialRevision != 0 {
					between++
					require.Equal(t, at, now.Index)
					m := observe(t, s, c)
					require.Equal(t, withoutLeases(want[at].view), withoutLeases(m.view))
					require.Equal(t, want[at].content, m.content)
				}
			}
			for err == nil && at < length {
				var turn *ApplyResult
				before, _ := s.Revisions()
				if turn, err = s.Apply(entries(t, s.Applied(), log[at:at+1])); err == nil {
					at++
					require.Equal(t, want[at].said, formatResults(t, s, turn, before), "seed %d, entry %d", seed, at)
				}
			}
			if err == nil {
				got := observe(t, s, c)
				require.Equal(t, want[at].view, got.view)
				require.Equal(t, want[at].content, got.content)
				break
			}
			require.ErrorIs(t, err, errCrash)
		}
	}
	require.Greater(t, between, 100, "little was committed in parts")
}

// TestHashKV: the checksums of the last ten compactions are kept, and found before anything else is
// looked at.
func TestHashKV(t *testing.T) {
	s := open(t, openEngine(t))
	for range 20 {
		mustApply(t, s, `put:{key:"a"}`)
	}
	for revision := range int64(12) {
		s.AddCompactionHash(mvcc.Hash{Sum: uint32(100 + revision), Compacted: revision - 1, Revision: revision})
	}
	s.AddCompactionHash(mvcc.Hash{Sum: 1, Revision: 11}) // kept already
	mustApply(t, s, `compaction:{revision:15}`)
	v := s.AcquireView()
	defer v.Release()
	require.Len(t, v.CompactionHashes, 10)
	for revision := int64(2); revision < 12; revision++ {
		h, err := v.HashKV(t.Context(), revision)
		require.NoError(t, err)
		require.Equal(t, mvcc.Hash{Sum: uint32(100 + revision), Compacted: revision - 1, Revision: revision}, h)
	}
	_, err := v.HashKV(t.Context(), 1)
	require.ErrorIs(t, err, mvcc.ErrCompacted)
	_, err = v.HashKV(t.Context(), 99)
	require.ErrorIs(t, err, mvcc.ErrFuture)
	h, err := v.HashKV(t.Context(), 0)
	require.NoError(t, err)
	require.Equal(t, v.KV.CurrentRevision(), h.Revision)
}

// TestDropOldRoots: what is kept for reads at recent revisions goes after a minute, also without
// further turns.
func TestDropOldRoots(t *testing.T) {
	s := open(t, openEngine(t))
	for i := range 500 {
		mustApply(t, s, fmt.Sprintf(`put:{key:"%d"}`, i))
	}
	recent := func() (int, int64) {
		v := s.AcquireView()
		defer v.Release()
		return v.KV.RetainedRoots()
	}
	roots, bytes := recent()
	require.Greater(t, roots, 1)
	require.Positive(t, bytes)
	start := time.Unix(0, 0)
	s.DropOldRoots(start)
	s.DropOldRoots(start.Add(time.Minute))
	again, _ := recent()
	require.Equal(t, roots, again, "none is older than a minute")
	s.DropOldRoots(start.Add(time.Minute + time.Second))
	roots, bytes = recent()
	require.Equal(t, 1, roots)
	require.Zero(t, bytes)
}

// TestHashAfterCompactionAtZero: the checksum without a revision still follows the writes.
func TestHashAfterCompactionAtZero(t *testing.T) {
	s := open(t, openEngine(t))
	s.AddCompactionHash(mvcc.Hash{Sum: 1, Compacted: -1})
	mustApply(t, s, `put:{key:"a"}`)

	v := s.AcquireView()
	defer v.Release()
	h, err := v.HashKV(t.Context(), 0)
	require.NoError(t, err)
	require.Equal(t, v.KV.CurrentRevision(), h.Revision)
}
