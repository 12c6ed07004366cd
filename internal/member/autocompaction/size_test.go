package autocompaction

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/mvcc/retention"
	"github.com/dolmen-io/dolmen/internal/testkit/statetest"
)

// fixedQuota is a quota of so many bytes.
type fixedQuota int64

func (q fixedQuota) Limit() int64 { return int64(q) }

func (fixedQuota) Grown() <-chan struct{} { return nil }

func (q fixedQuota) SpaceOf(v *state.View) retention.Space {
	return retention.Space{Quota: q.Limit(), Used: v.QuotaBytes, History: v.KV.HistoryBytes()}
}

// proposesCompaction runs RunBySize in a bubble, on a leader that has applied the requests and
// applies no others. Its quota is 100,000 bytes.
func proposesCompaction(t *testing.T, requests ...*pb.InternalRaftRequest) (hasProposed bool) {
	t.Helper()
	store := statetest.New(t)
	for _, req := range requests {
		require.NoError(t, store.Commit(t.Context(), req))
	}

	compactor := &Compactor{
		Logger: zap.NewNop(), State: store.State, Quota: fixedQuota(100_000),
		IsLeader:     func() bool { return true },
		AreFilesGone: func() bool { return false },
		Compact: func(context.Context, int64) error {
			hasProposed = true
			return nil
		},
	}

	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
	defer cancel()
	require.NoError(t, compactor.RunBySize(ctx))
	return hasProposed
}

func TestRunBySize(t *testing.T) {
	corrupt := &pb.InternalRaftRequest{Alarm: &pb.AlarmRequest{
		Action: pb.AlarmRequest_ACTIVATE, MemberID: 2, Alarm: pb.AlarmType_CORRUPT,
	}}
	compaction := &pb.InternalRaftRequest{Compaction: &pb.CompactionRequest{Revision: 2}}
	put := &pb.InternalRaftRequest{Put: &pb.PutRequest{Key: []byte("k"), Value: []byte(strings.Repeat("x", 970))}}

	for name, test := range map[string]struct {
		percent int
		last    *pb.InternalRaftRequest
		want    bool
	}{
		"the history fits":        {percent: 70},
		"it is too long":          {percent: 80, want: true},
		"members differ":          {percent: 80, last: corrupt},
		"a compaction is running": {percent: 80, last: compaction},
		"and the quota is near":   {percent: 90, last: compaction, want: true},
	} {
		t.Run(name, func(t *testing.T) {
			var requests []*pb.InternalRaftRequest
			for range test.percent {
				requests = append(requests, put)
			}
			if test.last != nil {
				requests = append(requests, test.last)
			}
			synctest.Test(t, func(t *testing.T) { require.Equal(t, test.want, proposesCompaction(t, requests...)) })
		})
	}
}
