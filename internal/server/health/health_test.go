package health

import (
	"errors"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/api/httpapi"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/testkit/statetest"
)

// testMonitor is a monitor of a member whose status is set by the test.
type testMonitor struct {
	*Monitor
	status     consensus.Status
	installing bool
	told       []bool // calls of SetServing
	halted     error
}

func newTestMonitor() *testMonitor {
	p := &testMonitor{status: consensus.Status{Voters: []uint64{1, 2, 3}}}
	p.Monitor = NewMonitor(Config{
		Logger:             zap.NewNop(),
		Status:             func() consensus.Status { return p.status },
		InstallingSnapshot: func() bool { return p.installing },
		SetServing:         func(ok bool) { p.told = append(p.told, ok) },
		RequestTimeout:     7 * checkInterval,
		PartFaults: func() membership.Faults {
			return membership.LeftBehind.If(p.halted != nil) | membership.DiskStalled.If(p.status.DiskStalled)
		},
	})
	return p
}

func (m *testMonitor) checkTimes(n int) {
	for range n {
		m.CheckOnce()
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
		p.CheckOnce()
		require.NoError(t, p.checkApplyLag())
	}
	// The applier makes progress but falls behind. A restart would not help, so this is not a hang.
	for range 1000 {
		p.status.Commit += 10
		p.status.Applied++
		p.CheckOnce()
	}
	require.ErrorContains(t, p.checkApplyLag(), "was committed")
	require.NoError(t, p.checkApplyHang())

	// The applier makes no progress.
	p.checkTimes(hungAfter - 1)
	require.NoError(t, p.checkApplyHang())
	p.CheckOnce()
	require.ErrorContains(t, p.checkApplyHang(), "for 1m0s, although there is more")
	p.status.DiskStalled = true
	require.NoError(t, p.checkApplyHang(), "a restart does not help a disk")
	p.status.DiskStalled, p.installing = false, true
	p.CheckOnce()
	require.NoError(t, p.checkApplyHang(), "a snapshot takes its time")
	p.installing, p.status.Applied = false, p.status.Commit
	p.CheckOnce()
	require.NoError(t, p.checkApplyLag())
}

// TestServingDoesNotFlap: a short fault, and a short time without one, do not change the status.
func TestServingDoesNotFlap(t *testing.T) {
	p := newTestMonitor()
	for range 10 {
		p.status.DiskStalled = true
		p.checkTimes(failureThreshold - 1)
		p.status.DiskStalled = false
		p.CheckOnce()
	}
	require.Empty(t, p.told)
	p.status.DiskStalled = true
	p.checkTimes(100)
	require.Equal(t, []bool{false}, p.told)
	for range 10 {
		p.status.DiskStalled = false
		p.checkTimes(successThreshold - 1)
		p.status.DiskStalled = true
		p.CheckOnce()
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

// TestChecks: a fault that all members can have at once must not make /readyz fail.
func TestChecks(t *testing.T) {
	store, p := statetest.New(t), newTestMonitor()
	knowsLeader, auditBlocks := true, false
	checks := p.Checks(Sources{
		State:           store.State,
		KnowsLeader:     func() bool { return knowsLeader },
		AuditBlocks:     func() bool { return auditBlocks },
		AwaitsFirstCopy: func() bool { return false },
		CheckDisk:       func() error { return nil },
		CheckAllDisks:   func() error { return nil },
	})
	failing := func(list []httpapi.Check) (names []string) {
		for _, c := range list {
			if c.Run(t.Context()) != nil {
				names = append(names, c.Name)
			}
		}
		return names
	}
	require.Empty(t, failing(slices.Concat(checks.Live, checks.Ready, checks.Health, checks.Named)))

	knowsLeader = false
	raise := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 0xa, Alarm: pb.AlarmType_NOSPACE}
	require.NoError(t, store.Commit(t.Context(), &pb.InternalRaftRequest{Alarm: raise}))
	require.Equal(t, []string{"leader", "alarms"}, failing(checks.Named))
	require.Empty(t, failing(checks.Ready))

	auditBlocks, p.status.DiskStalled = true, true
	require.Equal(t, []string{"disk_stall", "audit_log"}, failing(checks.Ready))
	require.Equal(t, []string{"audit_log"}, failing(checks.Health))
	require.Empty(t, failing(checks.Live))
}

func TestReadProbe(t *testing.T) {
	const serializable, linearizable = true, false
	store, ready := statetest.New(t), make(chan struct{})
	isCutOff := false
	p := ReadProbe{
		ReadView: store.Read, Ready: ready, AwaitsFirstCopy: func() bool { return false },
		IsCutOff: func() bool { return isCutOff },
	}
	require.NoError(t, p.Read(t.Context(), serializable), "a starting member is alive")
	require.Error(t, p.Read(t.Context(), linearizable), "but not ready")

	close(ready)
	require.NoError(t, p.Read(t.Context(), linearizable))
	store.Err = consensus.ErrStopped
	require.Error(t, p.Read(t.Context(), linearizable))

	store.Err, isCutOff = nil, true
	require.ErrorIs(t, p.Read(t.Context(), linearizable), errCutOff)
	require.NoError(t, p.Read(t.Context(), serializable))
}
