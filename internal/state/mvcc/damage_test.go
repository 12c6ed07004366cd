package mvcc

import (
	"bytes"
	"fmt"
	"io"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/pebble"
	"github.com/dolmen-io/dolmen/internal/watch"
)

// rottenEngine fails each read that touches some main revisions. With findsAnyway, their values are
// sound, and a block of deletion marks above them is damaged.
type rottenEngine struct {
	engine.Engine
	rotten      map[int64]bool
	findsAnyway bool
}

func (e *rottenEngine) isRotten(key []byte) bool {
	rev, _, err := ParseEngineKey(key)
	return err == nil && e.rotten[rev.Main]
}

func (e *rottenEngine) Get(key []byte) ([]byte, error) {
	if e.isRotten(key) {
		return nil, engine.ErrCorrupt
	}
	return e.Engine.Get(key)
}

func (e *rottenEngine) FindRevisions(keys [][]byte, found func(int, []byte) bool) {
	if value, err := e.Engine.Get(keys[0]); err == nil && e.findsAnyway {
		found(0, value)
	}
}

func (e *rottenEngine) Snapshot() (engine.Snapshot, error) {
	sn, err := e.Engine.Snapshot()
	return rottenSnapshot{sn, e}, err
}

type rottenSnapshot struct {
	engine.Snapshot
	e *rottenEngine
}

func (s rottenSnapshot) Get(key []byte) ([]byte, error) {
	if s.e.isRotten(key) {
		return nil, engine.ErrCorrupt
	}
	return s.Snapshot.Get(key)
}

func (s rottenSnapshot) Scan(lo, hi []byte, reverse bool, fn func(key, value []byte) bool) error {
	hasFailed := false
	err := s.Snapshot.Scan(lo, hi, reverse, func(key, value []byte) bool {
		hasFailed = s.e.isRotten(key)
		return !hasFailed && fn(key, value)
	})
	if hasFailed {
		return engine.ErrCorrupt
	}
	return err
}

// rottenStore has the keys k02 to k21, each from the revision in its name. No value is in memory.
type rottenStore struct {
	*Store
	t   *testing.T
	eng *rottenEngine
}

func newRottenStore(t *testing.T) *rottenStore {
	sound, err := pebble.Open(t.TempDir(), pebble.Options{})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, sound.Close()) })
	s := &rottenStore{t: t, eng: &rottenEngine{Engine: sound, rotten: map[int64]bool{}}}

	require.NoError(t, s.load(nil))
	for i := 2; i <= 21; i++ {
		s.put(fmt.Sprintf("k%02d", i))
	}
	require.NoError(t, s.load(nil))
	return s
}

func (s *rottenStore) load(index []byte) (err error) {
	var o LoadOptions
	if index != nil {
		o.IndexFile = io.NewSectionReader(bytes.NewReader(index), 0, int64(len(index)))
	}
	s.Store, err = Load(s.eng, o)
	return err
}

func (s *rottenStore) inTurn(change func()) {
	var b engine.Batch
	s.BeginTurn(&b, 0)
	change()
	require.NoError(s.t, s.eng.Commit(&b))
	s.Publish()
}

func (s *rottenStore) put(key string) {
	s.inTurn(func() {
		txn := s.BeginTxn()
		_, err := txn.Put([]byte(key), []byte("value"), 0)
		require.NoError(s.t, err)
		txn.End()
	})
}

// scanByIndex returns the main revisions that a snapshot by the index has.
func (s *rottenStore) scanByIndex() (mains []int64, err error) {
	sn, err := s.eng.Snapshot()
	require.NoError(s.t, err)
	indexed := s.Publish().ByIndex(sn)
	defer indexed.Close()
	if err := indexed.CheckValues(s.t.Context()); err != nil {
		return nil, err
	}

	err = indexed.Scan(nil, engine.RevisionsEnd, false, func(key, value []byte) bool {
		stored, err := s.eng.Engine.Get(key)
		require.NoError(s.t, err)
		require.Equal(s.t, stored, value)
		rev, _, _ := ParseEngineKey(key)
		mains = append(mains, rev.Main)
		return true
	})
	return mains, err
}

func TestReadsFailOnlyForLostValues(t *testing.T) {
	s := newRottenStore(t)
	s.put("k10")
	s.eng.rotten[10], s.eng.rotten[20] = true, true
	v := s.Publish()

	res, err := v.Range(RangeOptions{Key: []byte("k"), End: []byte("k20")})
	require.NoError(t, err, "an old version between the values is no obstacle")
	require.Len(t, res.KVs, 18)
	_, err = v.Range(RangeOptions{Key: []byte("k"), End: []byte("l")})
	require.ErrorIs(t, err, engine.ErrCorrupt)

	var mains []int64
	collect := func(e watch.Event) bool { mains = append(mains, e.Main); return true }
	require.NoError(t, v.ReadEvents(2, 22, []byte("k11"), []byte("k20"), collect))
	require.Equal(t, []int64{11, 12, 13, 14, 15, 16, 17, 18, 19}, mains)
	require.ErrorIs(t, v.ReadEvents(2, 22, []byte("k10"), nil, collect), engine.ErrCorrupt)

	s.eng.findsAnyway = true
	_, err = v.Range(RangeOptions{Key: []byte("k20")})
	require.NoError(t, err)
}

func TestSnapshotByIndex(t *testing.T) {
	s := newRottenStore(t)
	s.eng.rotten[5], s.eng.rotten[6], s.eng.rotten[23] = true, true, true
	s.put("k05")

	_, err := s.scanByIndex()
	require.Equal(t, &LostValues{Keys: 1, Names: []string{"k06"}, OldVersions: 1}, err, "k05 has a sound value")

	// The record of the deletion is damaged too, but the index has all of it.
	s.inTurn(func() {
		txn := s.BeginTxn()
		require.NoError(t, txn.DeleteRange([]byte("k06"), []byte("k21"), nil))
		require.NoError(t, s.Compact(txn.End()))
	})
	for isDone := false; !isDone; {
		mains, err := s.scanByIndex()
		require.NoError(t, err)
		require.Equal(t, append([]int64{2, 3, 4, 21, 22}, slices.Repeat([]int64{23}, 15)...), mains,
			"at each step of the removal")
		s.inTurn(func() { isDone = s.RemoveCompacted(3, true).Done })
	}
}

func TestIndexFileOfADamagedEngine(t *testing.T) {
	s := newRottenStore(t)
	var before, after bytes.Buffer
	require.NoError(t, s.Publish().WriteIndex(&before))
	s.eng.rotten[21] = true // the fingerprint
	require.NoError(t, s.Publish().WriteIndex(&after))

	for _, index := range [][]byte{before.Bytes(), after.Bytes()} {
		require.NoError(t, s.load(index))
		require.EqualValues(t, 20, s.KeyCount())
	}
	require.ErrorIs(t, s.load(nil), engine.ErrCorrupt)
}
