package server

import (
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/state/alarm"
)

// TestHealthPaths asks a member for each of its own checks.
func TestHealthPaths(t *testing.T) {
	d := &fillingDisk{crashDisk: newCrashDisk(config.EngineMemory)}
	d.left.Store(reserve)
	m, err := openOn(t, quietConfig(t, config.EngineMemory), zap.NewNop(), d)
	require.NoError(t, err)
	defer stop(t, m)
	ready(t, m)
	ask := func(path string) string {
		w := httptest.NewRecorder()
		m.frontend.handlers.Metrics.ServeHTTP(w, httptest.NewRequest(http.MethodGet, path, nil))
		return w.Body.String()
	}
	for _, path := range []string{
		"/livez/apply_hang", "/readyz/disk_stall", "/readyz/apply_lag", "/readyz/disk_space", "/readyz/leader",
		"/readyz/alarms", "/livez", "/readyz",
	} {
		require.Equal(t, "ok\n", ask(path), path)
		_, name, ofOne := strings.Cut(path[1:], "/")
		require.True(t, !ofOne || slices.ContainsFunc(diagnosis.Problems(), func(p diagnosis.Problem) bool {
			return p.Check == name
		}), name)
	}
	raise := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 0xa, Alarm: pb.AlarmType(alarm.NoSpace)}
	_, err = m.requests.proposer.Propose(t.Context(), &pb.InternalRaftRequest{Alarm: raise})
	require.NoError(t, err)
	require.Equal(t, "[-]alarms failed: an alarm is raised, so writes are refused: NOSPACE of member a\n\n",
		ask("/readyz/alarms"))
	require.Equal(t, "ok\n", ask("/readyz"))
	d.left.Store(0)
	awaitRefusal(t, m, true)
	require.ErrorContains(t, m.disks.Check(), "writes are refused")
	require.Contains(t, ask("/readyz"), "[-]disk_space failed: the disk of this member is nearly full")
}

// TestHealthyOnlyWhenServing: a starting member can read before it serves clients. Here, it hashes
// root's password in between.
func TestHealthyOnlyWhenServing(t *testing.T) {
	for _, path := range []string{"/readyz", "/health"} {
		t.Run(path[1:], func(t *testing.T) {
			cfg := quietConfig(t, config.EngineMemory)
			cfg.RootPassword.Initial, cfg.Auth.BcryptCost = "secret", 9
			m, err := openOn(t, cfg, zap.NewNop(), newCrashDisk(config.EngineMemory))
			require.NoError(t, err)
			defer stop(t, m)

			require.Eventually(t, func() bool {
				w := httptest.NewRecorder()
				m.frontend.handlers.Metrics.ServeHTTP(w, httptest.NewRequest(http.MethodGet, path, nil))
				return w.Code == http.StatusOK
			}, time.Minute, time.Millisecond)
			require.True(t, chans.IsClosed(m.Ready()), "the member serves no clients yet")
		})
	}
}
