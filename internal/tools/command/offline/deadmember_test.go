package offline

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/membershippb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/testkit/embedtest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// appendRequest adds a request to the raft log of a stopped member of the memory engine.
func appendRequest(t *testing.T, dir string, r *pb.InternalRaftRequest) {
	t.Helper()
	d, err := datadir.Open(t.Context(), datadir.OfflineOptions(dir, "", "memory"))
	require.NoError(t, err)
	defer d.Close()
	log, restored, err := d.OpenLog(0)
	require.NoError(t, err)
	defer log.Close()

	data, err := proto.Marshal(r)
	require.NoError(t, err)
	last := restored.Entries[len(restored.Entries)-1]
	require.NoError(t, log.Append(nil, []*raftpb.Entry{{Index: new(last.GetIndex() + 1), Term: last.Term, Data: data}}))
	require.NoError(t, log.Sync())
}

// The log of a crashed member is replayed with that member's settings.
func TestRestoreWithSettingsOfMember(t *testing.T) {
	slowtest.Skip(t)
	for name, tc := range map[string]struct {
		isRecorded bool
		wantTTL    int64
	}{
		"recorded":   {isRecorded: true, wantTTL: 3},
		"of release": {wantTTL: 2},
	} {
		t.Run(name, func(t *testing.T) {
			ctx, dir := t.Context(), t.TempDir()
			connect := func(endpoints []string) *clientv3.Client {
				client, err := clientv3.New(clientv3.Config{Endpoints: endpoints})
				require.NoError(t, err)
				t.Cleanup(func() { client.Close() })
				return client
			}

			m := embedtest.Start(t, "--data-dir="+dir, "--max-learners=2", "--election-timeout=2000",
				"--strict-reconfig-check=false")
			client := connect(m.Endpoints())
			var learner uint64
			for port := range 2 {
				added, err := client.MemberAddAsLearner(ctx, []string{fmt.Sprintf("http://127.0.0.1:%d", port+1)})
				require.NoError(t, err)
				learner = added.Member.ID
			}
			require.NoError(t, m.Close(ctx))

			// etcd and 1.4 log a TTL that is below the minimum.
			const lease = 7
			loseEngine(t, dir)
			appendRequest(t, dir, &pb.InternalRaftRequest{
				Header: &pb.RequestHeader{ID: 1}, LeaseGrant: &pb.LeaseGrantRequest{ID: lease, TTL: 1},
			})
			appendRequest(t, dir, &pb.InternalRaftRequest{
				ClusterMemberAttrSet: &membershippb.ClusterMemberAttrSetRequest{
					Member_ID: learner, MemberAttributes: &membershippb.Attributes{Name: "second"},
				},
			})
			if !tc.isRecorded {
				require.NoError(t, os.RemoveAll(filepath.Join(datadir.MemberDir(dir), "SETTINGS")))
			}

			into := []string{"--data-dir=" + t.TempDir(), "--storage-engine=memory"}
			call(t, command.StatusOK, append([]string{"snapshot", "restore", dir, "--skip-hash-check"}, into...)...)
			left, err := connect(embedtest.Start(t, into...).Endpoints()).TimeToLive(ctx, lease)
			require.NoError(t, err)
			require.Equal(t, tc.wantTTL, left.GrantedTTL)
		})
	}
}
