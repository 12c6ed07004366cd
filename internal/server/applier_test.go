package server

import (
	"bytes"
	"context"
	"net/http"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest/observer"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state/lease"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// hangingEngineDisk is a data directory whose engine does not return from a commit while its gate
// hangs.
type hangingEngineDisk struct {
	directory
	gate *gate
}

func (d hangingEngineDisk) OpenEngine(fatal func(error)) (engine.Engine, error) {
	eng, err := d.Directory.OpenEngine(fatal)
	return hangingEngine{eng, d.gate}, err
}

type hangingEngine struct {
	engine.Engine
	gate *gate
}

func (e hangingEngine) Commit(b *engine.Batch) error {
	e.gate.pass()
	return e.Engine.Commit(b)
}

// newFleetWithHangingEngines returns three members, and for each the gate of its engine.
func newFleetWithHangingEngines(t *testing.T) (*fleet, []*gate) {
	t.Helper()
	f := newEmptyFleet(t)
	gates := []*gate{newGate(), newGate(), newGate()}
	for range gates {
		f.configure(config.EngineMemory).ElectionTimeout = time.Second
	}

	for i, g := range gates {
		f.cfgs[i].InitialCluster = f.cluster()
		t.Cleanup(g.release)
		core, lines := observer.New(zapcore.InfoLevel)
		m, err := openConnected(t, f.cfgs[i], zap.New(core), hangingEngineDisk{directoryOf(t, f.cfgs[i]), g})
		require.NoError(t, err)
		f.members[i], f.lines[i] = m, lines
	}
	for i := range gates {
		f.awaitReady(i)
	}
	return f, gates
}

const stalledApplierHandover = "transferring leadership because this member applies no entries while others do"

func grantRequest(id, ttl int64) *pb.InternalRaftRequest {
	return &pb.InternalRaftRequest{LeaseGrant: &pb.LeaseGrantRequest{ID: id, TTL: ttl}}
}

// TestLeaderWithHangingEngineHandsOver: the other members go on without a leader that cannot
// commit, and that member does not take the leadership back.
func TestLeaderWithHangingEngineHandsOver(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f, gates := newFleetWithHangingEngines(t)
	at := f.leader()
	stuck, healthy := f.members[at], f.members[(at+1)%3]
	gates[at].hang()

	// The leader never learns of this lease, so only another leader can end it.
	_, err := healthy.requests.proposer.Propose(t.Context(), grantRequest(7, 2))
	require.NoError(t, err)
	require.Eventually(t, func() bool { return !healthy.storage.state.Leases().Exists(7) },
		30*time.Second, 10*time.Millisecond)
	require.Equal(t, 1, f.lines[at].FilterMessage(stalledApplierHandover).Len())

	next := f.members[f.leader()]
	ctx, cancel := context.WithTimeout(t.Context(), 2*next.cfg.ElectionTimeout)
	defer cancel()
	require.Error(t, next.serving.operator.MoveLeader(ctx, stuck.id.Member))

	gates[at].release()
	f.put(at, "after", "v")
	f.requireEqual()
}

// TestSnapshotWhileAllAppliersHang: the leader is the last source of a snapshot, so it sends one,
// and warns.
func TestSnapshotWhileAllAppliersHang(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f, gates := newFleetWithHangingEngines(t)
	at := f.leader()
	leader := f.members[at]
	for _, g := range gates {
		g.hang()
		defer g.release()
	}

	commit := leader.cons.Status().Commit
	go func() { _, _ = leader.requests.proposer.Propose(t.Context(), grantRequest(7, 600)) }() // it times out
	require.Eventually(t, func() bool { return leader.cons.Status().Commit > commit }, fleetPatience, time.Millisecond)

	saved := make(chan error, 1)
	go func() {
		backup := newCurrentBackup(leader.localCopy, leader.network.roster, leader.requests, leader.serving.backups)
		file, err := backup.Snapshot(t.Context())
		if err == nil {
			err = file.Close()
		}
		saved <- err
	}()
	require.Eventually(t, func() bool {
		return f.lines[at].FilterMessageSnippet("the leader has not applied the last writes").Len() == 1
	}, fleetPatience, 10*time.Millisecond)

	for _, g := range gates {
		g.release()
	}
	require.NoError(t, <-saved)
}

// TestLeasesWhileAllAppliersLag: known leases are renewed through every member, abandoned ones are
// revoked, and the leader stays.
func TestLeasesWhileAllAppliersLag(t *testing.T) {
	slowtest.Skip(t)
	const kept, abandoned, revoked, granted, unknown = 1, 2, 3, 4, 5
	f, gates := newFleetWithHangingEngines(t)
	at := f.leader()
	leader, follower := f.members[at], f.members[(at+1)%3]
	require.Eventually(t, leader.lessor.IsPrimary, fleetPatience, time.Millisecond)
	for _, r := range []*pb.InternalRaftRequest{
		grantRequest(revoked, 600), grantRequest(kept, 4), grantRequest(abandoned, 6),
	} {
		_, err := leader.requests.proposer.Propose(t.Context(), r)
		require.NoError(t, err)
	}

	for _, g := range gates {
		g.hang()
	}
	commit := leader.cons.Status().Commit
	for _, r := range []*pb.InternalRaftRequest{
		{LeaseRevoke: &pb.LeaseRevokeRequest{ID: revoked}},
		grantRequest(granted, 600),
	} {
		go func() { _, _ = follower.requests.proposer.Propose(t.Context(), r) }() // it may time out
	}
	require.Eventually(t, func() bool { return leader.cons.Status().Commit >= commit+2 }, fleetPatience,
		time.Millisecond)

	// Members of etcd forward each renewal by itself.
	body, err := proto.Marshal(&pb.LeaseKeepAliveRequest{ID: kept})
	require.NoError(t, err)
	url := f.cfgs[at].AdvertisePeerURLs[0].String() + "/leases"
	single, err := http.NewRequestWithContext(t.Context(), http.MethodPost, url, bytes.NewReader(body))
	require.NoError(t, err)
	single.Close = true
	res, err := http.DefaultClient.Do(single)
	require.NoError(t, err)
	require.NoError(t, res.Body.Close())
	require.Equal(t, http.StatusOK, res.StatusCode)

	// The leases that have to wait for the applier do not hold up the others.
	ids := []int64{kept, revoked, granted, unknown}
	deadline := time.Now().Add(30 * time.Second)
	for metric(t, leader, "etcd_debugging_server_lease_expired_total") == 0 {
		require.True(t, time.Now().Before(deadline), "the abandoned lease is not revoked")
		for _, m := range f.members {
			ttls, err := m.lessor.Renew(t.Context(), ids)
			require.NoError(t, err)
			require.Equal(t, []int64{4, lease.RenewLater, lease.RenewLater, 0}, ttls)
		}
	}
	require.Zero(t, f.lines[at].FilterMessage(stalledApplierHandover).Len())

	for _, g := range gates {
		g.release()
	}
	require.Eventually(t, func() bool {
		ttls, err := follower.lessor.Renew(t.Context(), []int64{kept, abandoned, revoked, granted})
		return err == nil && slices.Equal(ttls, []int64{4, 0, 0, 600})
	}, fleetPatience, 10*time.Millisecond)
}
