package snapshots

import (
	"bytes"
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/iotest"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/membershippb"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest/observer"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// TestFormatForReceiver: only a member that confirms it gets a packed snapshot. In both formats, the
// data is generated before the transfer, which then retains no view of the engine.
func TestFormatForReceiver(t *testing.T) {
	s, eng := openState(t)
	_, err := s.Apply([]state.Entry{{Index: 1, Term: 1, ConfChange: &raftpb.ConfChange{
		Type:    raftpb.ConfChangeAddNode.Enum(),
		NodeId:  new(uint64(1)),
		Context: []byte(`{"id":1,"peerURLs":["http://127.0.0.1:1"]}`),
	}}})
	require.NoError(t, err)
	views := &countedViews{Engine: eng}
	var program protocol.Program
	sender := NewSender(SenderConfig{
		Source:     sourceOf(t, s, engine.NewSwappable(views, engine.NopObserver{})),
		AskProgram: func(context.Context, membership.Member) (protocol.Program, error) { return program, nil },
	})
	isPackedFor := func(id uint64) bool {
		confirmed, err := sender.askReceiver(t.Context(), id)
		require.NoError(t, err)
		content, err := sender.OpenSnapshot(t.Context(), confirmed)
		require.NoError(t, err)
		require.Zero(t, views.open.Load())
		data, err := io.ReadAll(content)
		require.NoError(t, err)
		require.Len(t, data, int(content.Size))
		require.NoError(t, content.Close())

		isPacked := bytes.HasPrefix(data, []byte("DOLMEN"))
		require.Equal(t, isPacked, content.Packing.RefusedByEtcd)
		return isPacked
	}
	require.False(t, isPackedFor(1))
	program.Dolmen = "1.6.0"
	require.True(t, isPackedFor(1))
	require.False(t, isPackedFor(2), "of an unknown member nothing is known")
	requireNothingExported(t, sender.DataDir)

	seal, err := proto.Marshal(&pb.InternalRaftRequest{
		DowngradeInfoSet: &membershippb.DowngradeInfoSetRequest{Ver: membership.SealMark},
	})
	require.NoError(t, err)
	_, err = s.Apply([]state.Entry{{Index: 2, Term: 1, Data: seal}})
	require.NoError(t, err)
	require.True(t, isPackedFor(1))
	program.Dolmen = ""
	_, err = sender.askReceiver(t.Context(), 1)
	require.ErrorIs(t, err, protocol.ErrRunsEtcd, "a sealed cluster sends etcd nothing")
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
	for _, takesPacked := range []bool{true, false} {
		_, err := sender.OpenSnapshot(t.Context(), takesPacked)
		require.ErrorIs(t, err, noRoom)
	}
	require.Empty(t, sender.transfers.list())
}

// TestLoggedReadError: the transport to members reports an error of the disk as data that is too
// short.
func TestLoggedReadError(t *testing.T) {
	core, lines := observer.New(zapcore.WarnLevel)
	_, err := io.ReadAll(&loggingReader{strings.NewReader("whole"), zap.New(core)})
	require.NoError(t, err)
	require.Zero(t, lines.Len())

	failure := errors.New("the disk fails")
	_, err = io.ReadAll(&loggingReader{iotest.ErrReader(failure), zap.New(core)})
	require.ErrorIs(t, err, failure)
	require.Equal(t, 1, lines.Len())
	require.Contains(t, lines.All()[0].ContextMap()["error"], "the disk fails")
}
