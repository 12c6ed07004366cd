package peers

import (
	"bytes"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// sendPacked sends member 2 a snapshot with a packing, and reports whether it has arrived.
func sendPacked(from *peerMember, p Packing) bool {
	m, sent := snapshot(2), make(chan bool, 1)
	p.AttachTo(m)
	from.transport.SendSnapshot(m, io.NopCloser(strings.NewReader("data")), 4, func(ok bool) { sent <- ok })
	return <-sent
}

func TestPackedSnapshot(t *testing.T) {
	a, b := pair(t)
	require.True(t, sendPacked(a, Packing{RefusedByEtcd: true}))
	require.Equal(t, "data", string(<-b.snapshots))
}

// The receiver has gone back to etcd after it was asked, and serves only rafthttp's own paths.
func TestPackedSnapshotNeverReachesEtcd(t *testing.T) {
	a, b := newMember(t, 1, 7), newMember(t, 2, 7)
	etcd := httptest.NewServer(b.transport.inner.Handler())
	defer etcd.Close()
	require.NoError(t, a.transport.SetPeers(map[uint64][]string{2: {etcd.URL}}))

	require.False(t, sendPacked(a, Packing{RefusedByEtcd: true}))
	require.Empty(t, b.snapshots)
	stored, err := os.ReadDir(b.transport.cfg.Dir)
	require.NoError(t, err)
	require.Empty(t, stored)
}

func TestPackedPathNeedsTheCluster(t *testing.T) {
	require.True(t, isRaftRequest(httptest.NewRequest(http.MethodPost, packedSnapshotPath, nil)))
	require.True(t, CarriesSnapshot(httptest.NewRequest(http.MethodPost, packedSnapshotPath, nil)))
}

func TestPeekPackingKeepsTheBody(t *testing.T) {
	for _, body := range []string{"", "short", "\x00\x00\x00\x00\x00\x00\x00\x09cut", strings.Repeat("\xff", 20)} {
		p, whole := peekPacking(bytes.NewReader([]byte(body)))
		require.Zero(t, p)
		read, err := io.ReadAll(whole)
		require.NoError(t, err)
		require.Equal(t, body, string(read))
	}
}
