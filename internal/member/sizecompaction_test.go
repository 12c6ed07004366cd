package member

import (
	"context"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/state"
)

// proposesCompaction runs RunBySize in a bubble, on a leader that has applied the requests and
// applies no others. Its quota is 100,000 bytes.
func proposesCompaction(t *testing.T, requests ...*pb.InternalRaftRequest) bool {
	t.Helper()
	st, err := state.Open(emptyEngine(t), state.Config{})
	require.NoError(t, err)
	applyTo(t, st, requests...)
	node, err := consensus.Open(consensus.Config{
		ID: 1, Log: closableLog{}, Transport: &sentMessages{}, Logger: zap.NewNop(),
		TickInterval: 100 * time.Millisecond, ElectionTicks: 10, HeartbeatTicks: 1,
		Restored: consensus.Restored{
			HardState: &raftpb.HardState{Term: new(uint64(1))}, ConfState: &raftpb.ConfState{Voters: []uint64{1}},
		},
	})
	require.NoError(t, err)

	_, disks := newFakeCluster()
	c := Config{
		Logger: zap.NewNop(), State: st, Consensus: node, Disks: disks, RequestTimeout: time.Hour,
		Live: live.New(live.Settings{MaxRequestBytes: 1 << 20, QuotaBytes: 100_000}),
	}
	a := &AutoCompactor{Config: c, Role: NewRole(c)}
	a.Proposer, a.Quota = NewProposer(c, a.Role, newMarker(t), func(*pb.InternalRaftRequest, bool, time.Duration) {})

	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	defer running.Wait()
	defer cancel()
	running.Go(func() { _ = node.Run(ctx) })
	running.Go(func() { _ = a.RunBySize(ctx) })
	time.Sleep(5 * time.Second)
	require.True(t, a.Role.IsLeader())
	return a.Proposer.PendingRequests() > 0
}

func TestRunBySize(t *testing.T) {
	corrupt := &pb.InternalRaftRequest{Alarm: &pb.AlarmRequest{
		Action: pb.AlarmRequest_ACTIVATE, MemberID: 2, Alarm: pb.AlarmType_CORRUPT,
	}}
	for name, test := range map[string]struct {
		percent int
		last    *pb.InternalRaftRequest
		want    bool
	}{
		"the history fits":        {percent: 70},
		"it is too long":          {percent: 80, want: true},
		"members differ":          {percent: 80, last: corrupt},
		"a compaction is running": {percent: 80, last: compaction(2)},
		"and the quota is near":   {percent: 90, last: compaction(2), want: true},
	} {
		t.Run(name, func(t *testing.T) {
			var requests []*pb.InternalRaftRequest
			for range test.percent {
				requests = append(requests, put("k", strings.Repeat("x", 970)))
			}
			if test.last != nil {
				requests = append(requests, test.last)
			}
			synctest.Test(t, func(t *testing.T) { require.Equal(t, test.want, proposesCompaction(t, requests...)) })
		})
	}
}
