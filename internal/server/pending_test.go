package server

import (
	"encoding/json"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/machine"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/server/start"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// memberOf35 returns the configuration of the member "a" of versionsOf35. Its peers are silent.
func memberOf35(t *testing.T) *config.Config {
	cfg, dir := quietConfig(t, config.EngineMemory), t.TempDir()
	unpackReleased(t, "etcd-3.5.21", dir)
	t.Chdir(dir) // for the sockets in the URLs
	cfg.Name, cfg.DataDir = "a", filepath.Join(dir, "a")
	cfg.ListenPeerURLs = []url.URL{{Scheme: "unix", Host: "a:2380"}}
	cfg.AdvertisePeerURLs = cfg.ListenPeerURLs

	// The zeros at the end of a segment only cost time.
	segments, err := filepath.Glob(filepath.Join(walDirectory(cfg), "*.wal"))
	require.NoError(t, err)
	require.NoError(t, os.Truncate(segments[len(segments)-1], 1<<20))
	return cfg
}

// answerAs35 reports the version of etcd 3.5 at the peer URL of a member of versionsOf35.
func answerAs35(t *testing.T, name string) {
	l, err := net.Listen("unix", name+":2380")
	require.NoError(t, err)
	mux := http.NewServeMux()
	mux.HandleFunc("/version", func(w http.ResponseWriter, _ *http.Request) {
		json.NewEncoder(w).Encode(map[string]string{"etcdserver": "3.5.21", "etcdcluster": "3.5.0"})
	})
	s := &http.Server{Handler: mux}
	go s.Serve(l)
	t.Cleanup(func() { s.Close() })
}

func awaitOldPeerError(t *testing.T, m *Member) {
	t.Helper()
	select {
	case <-m.Done():
	case <-time.After(testPatience):
		t.Fatal("the member keeps running")
	}
	require.ErrorIs(t, m.Err(), start.ErrOldPeer)
}

// TestConversionBesidePeersOf35 goes through the ends of a start that cannot reach its cluster.
func TestConversionBesidePeersOf35(t *testing.T) {
	slowtest.Skip(t)
	cfg := memberOf35(t)
	before := filesIn(t, cfg.DataDir)

	m, err := Open(t.Context(), cfg, zap.NewNop())
	require.NoError(t, err)
	stop(t, m)
	require.Equal(t, before, filesIn(t, cfg.DataDir), "stopped")

	m, err = Open(t.Context(), cfg, zap.NewNop())
	require.NoError(t, err)
	answerAs35(t, "b")
	awaitOldPeerError(t, m)
	require.NotContains(t, m.Err().Error(), "migrate back")
	require.Equal(t, before, filesIn(t, cfg.DataDir), "a peer has appeared")

	_, err = Open(t.Context(), cfg, zap.NewNop())
	require.ErrorIs(t, err, start.ErrOldPeer)
	require.Equal(t, before, filesIn(t, cfg.DataDir), "a peer answers")

	// Released versions convert the directory without asking.
	d, err := datadir.Open(t.Context(), dataDirOptions(cfg, machine.Budget{}, zap.NewNop(), nil))
	require.NoError(t, err)
	require.NoError(t, d.Close())
	answerAs35(t, "d")
	m, err = Open(t.Context(), cfg, zap.NewNop())
	require.NoError(t, err)
	awaitOldPeerError(t, m)
	require.ErrorContains(t, m.Err(), "dolmen migrate back --data-dir "+cfg.DataDir)
}
