package server

import (
	"errors"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/state/alarm"
	"github.com/dolmen-io/dolmen/internal/state/membership"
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
			require.True(t, member.IsClosed(m.Ready()), "the member serves no clients yet")
		})
	}
}

// testMonitor is a monitor of a member whose status is set by the test.
type testMonitor struct {
	*healthMonitor
	status     consensus.Status
	installing bool
	told       []bool // calls of setServing
	halted     error
}

func newTestMonitor() *testMonitor {
	p := &testMonitor{status: consensus.Status{Voters: []uint64{1, 2, 3}}}
	p.healthMonitor = &healthMonitor{
		lg:                 zap.NewNop(),
		status:             func() consensus.Status { return p.status },
		installingSnapshot: func() bool { return p.installing },
		setServing:         func(ok bool) { p.told = append(p.told, ok) },
		maxLateChecks:      7,
		partFaults: func() membership.Faults {
			return membership.LeftBehind.If(p.halted != nil) | membership.DiskStalled.If(p.status.DiskStalled)
		},
	}
	return p
}

func (m *testMonitor) checkTimes(n int) {
	for range n {
		m.checkOnce()
	}
}

func TestApplier(t *testing.T) {
	p := newTestMonitor()
	p.status.Commit, p.status.Applied = 10, 10
	p.checkTimes(1000)
	require.NoError(t, p.checkApplyLag(), "there is nothing to apply")
	require.NoError(t, p.checkApplyHang())

	// The applier makes progress and stays close to the commit index.
	for range 1000 {
		p.status.Commit += 10
		p.status.Applied = p.status.Commit - 30
		p.checkOnce()
		require.NoError(t, p.checkApplyLag())
	}
	// The applier makes progress but falls behind. A restart would not help, so this is not a hang.
	for range 1000 {
		p.status.Commit += 10
		p.status.Applied++
		p.checkOnce()
	}
	require.ErrorContains(t, p.checkApplyLag(), "was committed")
	require.NoError(t, p.checkApplyHang())

	// The applier makes no progress.
	p.checkTimes(hungAfter - 1)
	require.NoError(t, p.checkApplyHang())
	p.checkOnce()
	require.ErrorContains(t, p.checkApplyHang(), "for 1m0s, although there is more")
	p.status.DiskStalled = true
	require.NoError(t, p.checkApplyHang(), "a restart does not help a disk")
	p.status.DiskStalled, p.installing = false, true
	p.checkOnce()
	require.NoError(t, p.checkApplyHang(), "a snapshot takes its time")
	p.installing, p.status.Applied = false, p.status.Commit
	p.checkOnce()
	require.NoError(t, p.checkApplyLag())
}

// TestServingDoesNotFlap: a short fault, and a short time without one, do not change the status.
func TestServingDoesNotFlap(t *testing.T) {
	p := newTestMonitor()
	for range 10 {
		p.status.DiskStalled = true
		p.checkTimes(failureThreshold - 1)
		p.status.DiskStalled = false
		p.checkOnce()
	}
	require.Empty(t, p.told)
	p.status.DiskStalled = true
	p.checkTimes(100)
	require.Equal(t, []bool{false}, p.told)
	for range 10 {
		p.status.DiskStalled = false
		p.checkTimes(successThreshold - 1)
		p.status.DiskStalled = true
		p.checkOnce()
	}
	require.Equal(t, []bool{false}, p.told)
	p.status.DiskStalled = false
	p.checkTimes(100)
	require.Equal(t, []bool{false, true}, p.told)

	p.halted = errors.New("its disk is full")
	p.checkTimes(failureThreshold)
	require.Equal(t, []bool{false, true, false}, p.told)
	p.halted = nil
	p.checkTimes(successThreshold)
	p.told = nil

	p.status.DiskStalled, p.status.Voters = true, []uint64{1}
	p.checkTimes(100)
	require.Empty(t, p.told, "there is no other member")
}
