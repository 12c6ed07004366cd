package snapshots

import (
	"bytes"
	"io"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// A standby's role reaches its own members and its archive. It is in no file for a client, and has
// no effect in a file that etcd can send.
func TestRoleStaysInItsCluster(t *testing.T) {
	const record = `{"id":"a","role":"standby","version":1}`
	s, eng := openState(t)
	for _, e := range []state.Entry{
		{Index: 1, Term: 1, ConfChange: &raftpb.ConfChange{
			Type:    raftpb.ConfChangeAddNode.Enum(),
			NodeId:  new(uint64(1)),
			Context: []byte(`{"id":1,"peerURLs":["http://127.0.0.1:1"]}`),
		}},
		{Index: 2, Term: 1, Data: state.EncodeSiteEntry(&site.Entry{Kind: site.SetRecord, Body: []byte(record)}, 1)},
	} {
		_, err := s.Apply([]state.Entry{e})
		require.NoError(t, err)
	}

	readAll := func(t *testing.T, data io.ReadCloser) []byte {
		content, err := io.ReadAll(data)
		require.NoError(t, err)
		require.NoError(t, data.Close())
		return content
	}
	receive := func(t *testing.T, content []byte) site.Role {
		path := filepath.Join(t.TempDir(), "db")
		require.NoError(t, os.WriteFile(path, content, 0o600))
		r := NewReceiver(ReceiverConfig{
			Logger: zap.NewNop(), Disk: &sideDisk{Engine: emptyEngine(t)},
			AdmitSnapshot: func(int64, int64) error { return nil },
		})
		staged, err := r.importSnapshot(t.Context(), &raftpb.SnapshotMetadata{
			Index: new(uint64(2)), Term: new(uint64(1)), ConfState: &raftpb.ConfState{Voters: []uint64{1}},
		}, path, func() error { return nil })
		require.NoError(t, err)
		defer staged.Close()
		received, err := state.Open(staged, state.Config{})
		require.NoError(t, err)
		defer received.Close()
		return received.Site().Role
	}

	for name, inMemory := range map[string]bool{"generated": false, "written": true} {
		source := sourceOf(t, s, eng)
		source.InMemory = inMemory

		t.Run(name+" for a member", func(t *testing.T) {
			data, err := NewSender(SenderConfig{Source: source}).OpenSnapshot(t.Context(), true)
			require.NoError(t, err)
			require.Equal(t, site.Standby, receive(t, readAll(t, data)))
		})
		t.Run(name+" for a client", func(t *testing.T) {
			data, err := NewBackup(source, nil).Snapshot(t.Context())
			require.NoError(t, err)
			require.False(t, bytes.Contains(readAll(t, data), []byte(record)))
		})
		t.Run(name+" for the archive, and sent by etcd", func(t *testing.T) {
			data, err := NewBackup(source, nil).OpenPositioned(t.Context())
			require.NoError(t, err)
			content := readAll(t, data)
			require.True(t, bytes.Contains(content, []byte(record)))
			require.Empty(t, receive(t, content))
		})
	}
}
