package server

import (
	"fmt"
	"math"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// awaitEnd returns the error with which a member of a fleet ends by itself.
func (f *fleet) awaitEnd(i int) error {
	f.t.Helper()
	m := f.members[i]
	select {
	case <-m.Done():
	case <-time.After(fleetPatience):
		require.FailNow(f.t, "the member goes on", "member %d", i)
	}
	f.members[i] = nil
	return m.Err()
}

// TestReplicaWithLostWritesLeaves: the voter goes back to a copy of its directory.
func TestReplicaWithLostWritesLeaves(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newFleetForReplicas(t, 2)
	replica := f.configureReplica()
	f.start(replica)
	f.stopClean(0)
	copied := copyDirectory(t, f.cfgs[0].DataDir)

	f.start(0)
	for i := range 20 {
		f.put(0, "k", fmt.Sprint(i))
	}
	f.require("k", "19")
	f.stopClean(0)
	f.cfgs[0].DataDir = copied
	f.start(0)

	require.ErrorIs(t, f.awaitEnd(replica), consensus.ErrOtherHistory)
	_, err := Open(t.Context(), f.cfgs[replica], zap.NewNop())
	require.ErrorIs(t, err, datadir.ErrOutvoted)
	f.put(0, "k", "goes on")
}

// TestCutOffReplicaWithLostWritesLeaves: the voter has written more than it has lost before the
// replica returns. One more restart gives those writes another term than the lost ones.
func TestCutOffReplicaWithLostWritesLeaves(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	for restarts, want := range []error{datadir.ErrOutvoted, consensus.ErrOtherHistory} {
		f := newFleetForReplicas(t, 2)
		f.cfgs[0].SnapshotCount = 10_000 // a snapshot would replace the replica's data
		replica := f.configureReplica()
		f.start(replica)
		link := f.isolateBy(replica)
		f.stopClean(0)
		copied := copyDirectory(t, f.cfgs[0].DataDir)
		startVoter := func() {
			env := withResolver(net.DefaultResolver)
			env.network = link.dial
			m, err := openWith(t.Context(), f.cfgs[0], zap.NewNop(), env)
			require.NoError(t, err)
			f.members[0] = m
			f.awaitReady(0)
		}

		startVoter()
		for i := range 10 {
			f.put(0, "lost", fmt.Sprint(i))
		}
		f.require("lost", "9")
		link.setCut(true)
		for range restarts + 1 {
			f.stopClean(0)
			f.cfgs[0].DataDir = copied
			startVoter()
		}
		for i := range 30 {
			f.put(0, "new", fmt.Sprint(i))
		}

		link.setCut(false)
		require.ErrorIs(t, f.awaitEnd(replica), want)
	}
}

// TestVoterTellsItsUptime: by the uptime, a replica tells a cut line from a restart.
func TestVoterTellsItsUptime(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	begun := time.Now()
	f := newFleetForReplicas(t, 2)
	running := time.Now()
	replica := f.configureReplica()
	f.start(replica)

	checks := f.members[replica].checks
	leader, isKnown := checks.Leader()
	require.True(t, isKnown)
	least := time.Since(running)
	uptime, err := checks.Peers.Uptime(t.Context(), leader)
	require.NoError(t, err)
	require.Greater(t, uptime, least)
	require.Less(t, uptime, time.Since(begun))
}

// TestForgottenReplicaIsRemoved: the cluster keeps its IDs, and has never heard of the replica.
func TestForgottenReplicaIsRemoved(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newFleetForReplicas(t, 2)
	f.stopClean(0)
	copied := copyDirectory(t, f.cfgs[0].DataDir)
	f.start(0)
	replica := f.configureReplica()
	f.start(replica)

	f.stopClean(0)
	f.cfgs[0].DataDir = copied
	f.start(0)
	require.NoError(t, f.awaitEnd(replica))
	f.awaitLine(replica, "permanently removed")
}

// TestReaddedMemberJoins: a start script removes and adds a member at each restart.
func TestReaddedMemberJoins(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newFleetWith(t, config.EngineMemory, 3, func(cfg *config.Config) { cfg.WALDir = t.TempDir() })
	cfg := f.cfgs[2]
	cfg.InitialClusterState = config.ClusterExisting
	reconfigure := func(c membership.Change) {
		require.Eventually(t, func() bool { // the stopped member may have led
			_, err := f.members[0].serving.operator.Reconfigure(t.Context(), c)
			return err == nil
		}, fleetPatience, 50*time.Millisecond)
	}

	// In these rounds, the removed member has a write that the cluster lacks.
	hasOwnWrite := map[int]bool{1: true, 3: true, 4: true}
	for round := range 5 {
		f.put(2, "k", fmt.Sprint(round))
		f.requireEqual()
		old := f.members[2].id.Member
		f.stopClean(2)
		require.NoError(t, os.WriteFile(filepath.Join(memberDirectory(cfg), "round"), fmt.Append(nil, round), 0o600))
		if hasOwnWrite[round] {
			appendAlone(t, cfg, round != 3)
		}
		reconfigure(membership.Change{Kind: membership.RemoveNode, ID: old})
		added := membership.NewMember("", []string{cfg.AdvertisePeerURLs[0].String()}, "", false,
			new(time.Now().Add(time.Duration(round)*time.Hour)))
		reconfigure(membership.Change{Kind: membership.AddNode, ID: added.ID, Member: added})
		require.NoError(t, f.members[1].requests.reader.ReadIndex(t.Context()))

		f.start(2)
		require.Equal(t, added.ID, f.members[2].id.Member)
		f.require("k", fmt.Sprint(round))
		require.Len(t, datadir.FindAside(files.OS(), cfg.DataDir), []int{0, 1, 1, 2, 2}[round])
	}

	// An ordinary restart keeps the data.
	id := f.members[2].id.Member
	f.stopClean(2)
	f.start(2)
	require.Equal(t, id, f.members[2].id.Member)

	for dir, want := range map[string]string{datadir.FirstRemovedDir: "1", datadir.NewestRemovedDir: "4"} {
		aside := filepath.Join(cfg.DataDir, dir)
		round, err := os.ReadFile(filepath.Join(datadir.MemberDir(aside), "round"))
		require.NoError(t, err)
		require.Equal(t, want, string(round))
		require.NotEmpty(t, ends(t, aside), "the copy has its raft log")
	}
}

// appendAlone appends an entry to the raft log of a stopped member. It has the term of the entry
// before it, as the cluster's entry with that index usually has. The stored commit index lags an
// acknowledged write unless recordsCommit is set.
func appendAlone(t *testing.T, cfg *config.Config, recordsCommit bool) {
	log, restored, err := wal.Open(zap.NewNop(), walDirectory(cfg), math.MaxInt64, wal.Options{})
	require.NoError(t, err)

	hs, index := restored.HardState, new(max(restored.Checkpoint.Index, consensus.LastIndex(restored.Entries))+1)
	if recordsCommit {
		hs.Commit = index
	}
	data, err := proto.Marshal(&pb.InternalRaftRequest{ID: 1, Put: &pb.PutRequest{Key: []byte("lost")}})
	require.NoError(t, err)
	require.NoError(t, log.Append(hs, []*raftpb.Entry{{Index: index, Term: hs.Term, Data: data}}))
	require.NoError(t, log.Close())
}
