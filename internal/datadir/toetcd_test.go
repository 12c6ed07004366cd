package datadir

import (
	"os"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/membershippb"
	etcdwal "go.etcd.io/etcd/server/v3/storage/wal"
	"go.etcd.io/etcd/server/v3/storage/wal/walpb"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/wal"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// TestSealInTheLog: a member that was killed has the seal in its log alone.
func TestSealInTheLog(t *testing.T) {
	encoded := func(req *pb.InternalRaftRequest) []byte {
		data, err := proto.Marshal(req)
		require.NoError(t, err)
		return data
	}
	seal := encoded(&pb.InternalRaftRequest{
		DowngradeInfoSet: &membershippb.DowngradeInfoSetRequest{Ver: membership.SealMark},
	})
	entries := []*raftpb.Entry{
		{Index: new(uint64(7)), Data: encoded(&pb.InternalRaftRequest{Put: &pb.PutRequest{Key: []byte("a")}})},
		{Index: new(uint64(8))}, {Index: new(uint64(9)), Data: seal},
	}
	for index, want := range map[uint64]int{6: 2, 7: 1, 8: 1} {
		n, sealed := requestsAfter(entries, index)
		require.Equal(t, want, n)
		require.True(t, sealed)
	}
	_, sealed := requestsAfter(entries, 9)
	require.False(t, sealed)
}

// TestGiveBackVoidEntries: the log holds entries that an installed snapshot has made void. etcd
// must not see them.
func TestGiveBackVoidEntries(t *testing.T) {
	d := newDirectory(testOptions(t, config.EngineMemory))
	conf := &raftpb.ConfState{Voters: []uint64{1}}
	require.NoError(t, os.MkdirAll(d.memberDir, 0o700))
	log, err := d.CreateLog(wal.Metadata{NodeID: 1, ClusterID: 2})
	require.NoError(t, err)
	term := uint64(1)
	require.NoError(t, log.Append(&raftpb.HardState{Term: &term, Vote: new(uint64(1)), Commit: new(uint64(0))},
		[]*raftpb.Entry{
			{Term: &term, Index: new(uint64(1))}, {Term: &term, Index: new(uint64(2))},
		}))
	require.NoError(t, log.Install(1, 2, conf))
	require.NoError(t, log.Close())
	g := &etcdConversion{Directory: d, at: state.Applied{Index: 1, Term: 2, ConfState: conf}}
	ahead, err := g.markLog()
	require.NoError(t, err)
	require.Zero(t, ahead)
	etcds, err := etcdwal.OpenForRead(zap.NewNop(), d.logDir, &walpb.Snapshot{Index: &g.at.Index, Term: &g.at.Term})
	require.NoError(t, err)
	_, _, read, err := etcds.ReadAll()
	require.NoError(t, err)
	require.Empty(t, read)
}
