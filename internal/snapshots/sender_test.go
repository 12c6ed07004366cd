package snapshots

import (
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest/observer"

	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// TestContentForEtcd: a member of etcd ends a transfer that pauses, so it gets its data from a
// file, and not while an engine looks for it.
func TestContentForEtcd(t *testing.T) {
	s, eng := openState(t)
	_, err := s.Apply([]state.Entry{{Index: 1, Term: 1, ConfChange: &raftpb.ConfChange{
		Type:    raftpb.ConfChangeAddNode.Enum(),
		NodeId:  new(uint64(1)),
		Context: []byte(`{"id":1,"peerURLs":["http://127.0.0.1:1"]}`),
	}}})
	require.NoError(t, err)
	views := &countedViews{Engine: eng}
	var foreign error
	sender := NewSender(SenderConfig{
		Source:          sourceOf(t, s, engine.NewSwappable(views, engine.NopObserver{})),
		CheckRunsDolmen: func(context.Context, membership.Member) error { return foreign },
	})
	read := func(id uint64, openViews int64) []byte {
		own, err := sender.runsDolmen(t.Context(), id)
		require.NoError(t, err)
		content, err := sender.OpenSnapshot(t.Context(), own)
		require.NoError(t, err)
		require.Equal(t, openViews, views.open.Load())
		data, err := io.ReadAll(content)
		require.NoError(t, err)
		require.Len(t, data, int(content.Size))
		require.NoError(t, content.Close())
		require.Zero(t, views.open.Load())
		return data
	}
	want := read(1, 1)
	require.NoDirExists(t, datadir.ExportDir(sender.DataDir))
	foreign = errors.New("it is of etcd")
	require.Equal(t, want, read(1, 0))
	require.Equal(t, want, read(2, 0), "of an unknown member nothing is known")
	foreign, sender.InMemory = nil, true
	require.Equal(t, want, read(1, 0), "a view would keep in memory what was removed since")
	requireNothingExported(t, sender.DataDir)
}

// requireNothingExported checks that no file for a transfer takes room on the disk.
func requireNothingExported(t *testing.T, dataDir string) {
	t.Helper()
	left, err := filepath.Glob(filepath.Join(datadir.ExportDir(dataDir), "*"))
	require.NoError(t, err)
	for _, name := range left { // the names go later
		info, err := os.Stat(name)
		require.NoError(t, err)
		require.Zero(t, info.Size())
	}
}

// TestNoRoomForContent: the data that the engine retains during a slow transfer to a member must
// not fill the disk, on which the raft log needs room.
func TestNoRoomForContent(t *testing.T) {
	s, eng := openState(t)
	source, noRoom := sourceOf(t, s, eng), errors.New("no room for the data once more")
	source.CheckRoom = func(int64) error { return noRoom }
	sender := NewSender(SenderConfig{Source: source})
	for _, patient := range []bool{true, false} {
		_, err := sender.OpenSnapshot(t.Context(), patient)
		require.ErrorIs(t, err, noRoom)
	}
	require.Empty(t, sender.transfers.list())
}

// failingViews is an engine whose views fail once err is set.
type failingViews struct {
	engine.Engine
	err error
}

func (f *failingViews) Snapshot() (engine.Snapshot, error) {
	sn, err := f.Engine.Snapshot()
	return &failingView{Snapshot: sn, of: f}, err
}

type failingView struct {
	engine.Snapshot
	of *failingViews
}

func (f *failingView) Scan(lo, hi []byte, reverse bool, fn func(key, value []byte) bool) error {
	if f.of.err != nil {
		return f.of.err
	}
	return f.Snapshot.Scan(lo, hi, reverse, fn)
}

// TestLoggedReadError: the transport to members reports an error of the engine as data that is too
// short.
func TestLoggedReadError(t *testing.T) {
	s, eng := openState(t)
	views := &failingViews{Engine: eng}
	core, lines := observer.New(zapcore.WarnLevel)
	source := sourceOf(t, s, engine.NewSwappable(views, engine.NopObserver{}))
	source.Logger = zap.New(core)
	sender := NewSender(SenderConfig{Source: source})
	whole, err := sender.OpenSnapshot(t.Context(), true)
	require.NoError(t, err)
	_, err = io.Copy(io.Discard, whole)
	require.NoError(t, err)
	require.NoError(t, whole.Close())
	require.Zero(t, lines.Len())

	cut, err := sender.OpenSnapshot(t.Context(), true)
	require.NoError(t, err)
	views.err = errors.New("the disk fails")
	_, err = io.Copy(io.Discard, cut)
	require.ErrorIs(t, err, views.err)
	require.NoError(t, cut.Close())
	require.Equal(t, 1, lines.Len())
	require.Contains(t, lines.All()[0].ContextMap()["error"], "the disk fails")
}
