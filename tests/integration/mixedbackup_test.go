package integration

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// TestBackupBesideEtcd: while a member of etcd leads, as during a migration, one of ours begins the
// backup, and the other one continues it.
func TestBackupBesideEtcd(t *testing.T) {
	if testing.Short() {
		t.Skip("too slow for -short: members wait for each other")
	}
	t.Parallel()
	c := harness.StartCluster(t, harness.Etcd, 1, harness.ClusterOptions{Options: harness.Options{NoFsync: true}})
	target := "--backup-to=file://" + t.TempDir() + "/archive"
	conn := c.Members[0].Dial()
	c.Kind = harness.Dolmen
	for range 2 {
		i, url := c.PrepareMember()
		require.Eventually(t, func() bool { // etcd refuses while it does not know the last one long enough
			_, err := pb.NewClusterClient(conn).MemberAdd(t.Context(), &pb.MemberAddRequest{PeerURLs: []string{url}})
			return err == nil
		}, time.Minute, 500*time.Millisecond)
		c.Members[i].SetArgs(target)
		c.Restart(i)
	}
	put, err := pb.NewKVClient(conn).Put(t.Context(), &pb.PutRequest{Key: []byte("k"), Value: []byte("v")})
	require.NoError(t, err)
	timelines := map[string]bool{}
	for _, m := range c.Members[1:] {
		status := awaitStatus(t, m, func(s *backupStatus) bool {
			return s.Archived != nil && s.Archived.Revision >= put.Header.Revision
		})
		timelines[status.Timeline] = true
	}
	require.Len(t, timelines, 1, "there is one history")
	leader, err := pb.NewMaintenanceClient(conn).Status(t.Context(), &pb.StatusRequest{})
	require.NoError(t, err)
	require.Equal(t, leader.Header.MemberId, leader.Leader)
}
