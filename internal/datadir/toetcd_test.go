package datadir

import (
	"os"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/membershippb"
	etcdwal "go.etcd.io/etcd/server/v3/storage/wal"
	"go.etcd.io/etcd/server/v3/storage/wal/walpb"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/wal"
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
	var ahead logAhead
	for i, e := range entries {
		ahead.add(e)
		require.Equal(t, []int{1, 1, 2}[i], ahead.requests)
		require.Equal(t, i == 2, ahead.seals)
	}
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

func TestNeedsOfEtcd(t *testing.T) {
	for name, c := range map[string]struct {
		stored string
		logged []string
		want   string
	}{
		"no rise":            {"", []string{"3.0.0", "3.5.0"}, ""},
		"rise from 3.5":      {"", []string{"3.6.0", "3.7.0"}, "3.7.0"},
		"rise and downgrade": {"3.6.0", []string{"3.7.0", "3.6.0"}, "3.7.0"},
		"logged downgrade":   {"3.7.0", []string{"3.6.0"}, "3.7.0"},
	} {
		t.Run(name, func(t *testing.T) {
			var ahead logAhead
			for _, version := range c.logged {
				data, err := proto.Marshal(&pb.InternalRaftRequest{
					Header:            &pb.RequestHeader{ID: 1},
					ClusterVersionSet: &membershippb.ClusterVersionSetRequest{Ver: version},
				})
				require.NoError(t, err)
				ahead.add(&raftpb.Entry{Data: data})
			}
			require.False(t, ahead.hasV2)

			data := newEtcdData(&etcdfile.Contents{Version: c.stored, Size: 100 * mib}, ahead)
			require.Equal(t, c.want, data.NeededVersion)
			require.Equal(t, int64(128*mib), data.NeededQuota)
		})
	}
}
