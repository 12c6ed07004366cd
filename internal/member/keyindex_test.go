// This file has no concurrency, and Pebble takes long to compile for the race detector.

//go:build !race

package member

import (
	"fmt"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest/observer"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/pebble"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/testkit/enginetest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// indexed is a state over an engine with a KeyIndexWriter.
type indexed struct {
	t      *testing.T
	eng    engine.Engine
	state  *state.State
	keeper *KeyIndexWriter
	path   string
	logs   *observer.ObservedLogs
	index  uint64

	isDamaged atomic.Bool
}

func newIndexed(t *testing.T) *indexed {
	eng, err := pebble.Open(t.TempDir(), pebble.Options{})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, eng.Close()) })
	core, logs := observer.New(zapcore.InfoLevel)
	x := &indexed{t: t, eng: eng, path: filepath.Join(t.TempDir(), "engine.index"), logs: logs}
	o := mvcc.LoadOptions{MaxValueBytes: 300 << 10, IsDamaged: x.isDamaged.Load}
	x.state, err = state.Open(eng, state.Config{MinTTL: 1, LoadOptions: o})
	require.NoError(t, err)
	a := &Applier{ApplierConfig: ApplierConfig{Config: Config{Logger: zap.New(core), State: x.state}, Engine: eng}}
	x.keeper = NewKeyIndexWriter(a, files.OS(), func() string { return x.path }, 0)
	return x
}

func (i *indexed) put(keys ...string) {
	var entries []state.Entry
	for _, k := range keys {
		entries = append(entries,
			i.entry(&pb.InternalRaftRequest{Put: &pb.PutRequest{Key: []byte(k), Value: make([]byte, 100)}}))
	}
	_, err := i.state.Apply(entries)
	require.NoError(i.t, err)
}

func (i *indexed) entry(r *pb.InternalRaftRequest) state.Entry {
	i.index++
	r.Header = &pb.RequestHeader{ID: i.index}
	b, err := proto.Marshal(r)
	require.NoError(i.t, err)
	return state.Entry{Index: i.index, Term: 1, Data: b}
}

func TestKeyIndex(t *testing.T) {
	x := newIndexed(t)
	x.put("a", "b", "c")
	require.False(t, x.keeper.isDue(time.Now()))
	require.True(t, x.keeper.isDue(time.Now().Add(indexPause)), "without a file, a start fails at any damage")
	x.keeper.Write()
	require.EqualValues(t, 4, x.keeper.savedRevision)
	require.Equal(t, "saved the key index", x.logs.TakeAll()[0].Message)
	at, err := state.DurableApplied(x.eng)
	require.NoError(t, err)
	require.Equal(t, x.index, at.Index, "after a crash the engine must be as far as the index")

	file, section, err := datadir.OpenIndex(files.OS(), x.path)
	require.NoError(t, err)
	defer file.Close()
	_, err = state.Open(x.eng,
		state.Config{LoadOptions: mvcc.LoadOptions{IndexFile: section, IndexRefused: func(err error) { t.Error(err) }}})
	require.NoError(t, err)

	x.keeper.Write()
	require.Zero(t, x.logs.Len(), "nothing has changed")
	x.put("d")
	before, err := os.ReadFile(x.path)
	require.NoError(t, err)
	require.NoError(t, os.MkdirAll(filepath.Join(x.path+".tmp", "in the way"), 0o700))
	x.keeper.Write()
	require.Equal(t, zapcore.WarnLevel, x.logs.TakeAll()[0].Level)
	after, err := os.ReadFile(x.path)
	require.NoError(t, err)
	require.Equal(t, before, after, "the one before stays")
	require.NoError(t, os.RemoveAll(x.path+".tmp"))

	x.path += "2"
	require.Zero(t, x.keeper.fileRevision(), "beside another engine there is none yet")
}

// TestKeyIndexIsDue: the file is renewed when a start would have to read too many revisions without
// it.
func TestKeyIndexIsDue(t *testing.T) {
	slowtest.Skip(t)
	x := newIndexed(t)
	for i := 0; i <= minIndexChanges; i += 1000 {
		var keys []string
		for j := range 1000 {
			keys = append(keys, fmt.Sprintf("key-%06d", i+j))
		}
		x.put(keys...)
	}
	require.True(t, x.keeper.isDue(time.Now().Add(indexPause)))
	x.keeper.Write()
	require.False(t, x.keeper.isDue(time.Now().Add(indexPause)))
	x.put("one", "more")
	require.False(t, x.keeper.isDue(time.Now().Add(indexPause)))
	current, _ := x.state.Revisions()
	_, err := x.state.Apply([]state.Entry{
		x.entry(&pb.InternalRaftRequest{Compaction: &pb.CompactionRequest{Revision: current}}),
	})
	require.NoError(t, err)
	later := time.Now().Add(indexPause)
	require.False(t, x.keeper.isDue(later), "the compaction is under way")
	_, err = x.state.RemoveCompacted(2*minIndexChanges, true)
	require.NoError(t, err)
	require.False(t, x.keeper.isDue(x.keeper.lastTry.time), "the last file is too new")
	require.True(t, x.keeper.isDue(later), "one that is older than the last compaction is of no use")

	// Kubernetes compacts to the revision of its previous compaction, which the file must reach.
	for range 3 {
		x.put("since the file")
		x.keeper.Write()
		previous, _ := x.state.Revisions()
		x.put("a", "b", "c")
		require.False(t, x.keeper.isDue(later.Add(indexPause)))
		_, err = x.state.Apply([]state.Entry{
			x.entry(&pb.InternalRaftRequest{Compaction: &pb.CompactionRequest{Revision: previous}}),
		})
		require.NoError(t, err)
		_, err = x.state.RemoveCompacted(2*minIndexChanges, true)
		require.NoError(t, err)
		require.True(t, x.keeper.isDue(later.Add(indexPause)), "the next compaction would make it useless")
	}
}

// TestKeyIndexIsDueByBytes: large writes renew the file without a pause, but only if the disk has
// room for a flush. A failed attempt is not repeated at once.
func TestKeyIndexIsDueByBytes(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	x := newIndexed(t)
	value := make([]byte, minIndexBytes/32)
	for range 32 {
		require.False(t, x.keeper.isDue(time.Now()))
		put := &pb.PutRequest{Key: []byte("a"), Value: value}
		_, err := x.state.Apply([]state.Entry{x.entry(&pb.InternalRaftRequest{Put: put})})
		require.NoError(t, err)
	}
	require.True(t, x.keeper.isDue(time.Now()))

	var room atomic.Bool
	x.keeper.applier.Flusher = NewFlusher(zap.NewNop(), x.eng, nil, FlushPolicy{HasRoom: room.Load})
	x.keeper.writeIfDue(t.Context(), time.Now())
	require.NoFileExists(t, x.path, "an engine cannot continue after a failed flush")

	room.Store(true)
	x.path = filepath.Join(x.path, "missing", "engine.index")
	x.keeper.writeIfDue(t.Context(), time.Now())
	require.Equal(t, zapcore.WarnLevel, x.logs.TakeAll()[0].Level)
	require.False(t, x.keeper.isDue(time.Now()))
}

func TestKeyIndexOfADamagedEngine(t *testing.T) {
	x := newIndexed(t)
	x.keeper.applier.Flusher = NewFlusher(zap.NewNop(), x.eng, nil, FlushPolicy{})
	compactTo := func(revision int64) []state.Entry {
		return []state.Entry{{Request: &pb.InternalRaftRequest{Compaction: &pb.CompactionRequest{Revision: revision}}}}
	}
	x.put("a", "b")
	x.keeper.prepareFor(compactTo(3))
	require.NoFileExists(t, x.path, "writes wait for no file of a sound engine")

	x.isDamaged.Store(true)
	x.keeper.writeIfDue(t.Context(), time.Now())
	require.EqualValues(t, 3, x.keeper.savedRevision)
	x.put("c")
	require.False(t, x.keeper.isDue(time.Now()))

	x.keeper.prepareFor(compactTo(3))
	require.EqualValues(t, 3, x.keeper.savedRevision, "the file outlasts this compaction")
	x.keeper.prepareFor(compactTo(4))
	require.EqualValues(t, 4, x.keeper.savedRevision)

	// A transaction that has only compared a value commits no revision.
	enginetest.Put(t, x.eng, "~applied", "later")
	x.keeper.Write()
	_, err := x.eng.GetDurable([]byte("~applied"))
	require.NoError(t, err)
}
