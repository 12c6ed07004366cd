package integration

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"testing"
	"time"

	"filippo.io/age"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness"
)

// The majority is lost, and the remaining member lacks writes that the encrypted archive has.
func TestForceStaleMember(t *testing.T) {
	t.Parallel()
	key, err := age.GenerateX25519Identity()
	require.NoError(t, err)
	target, identity := t.TempDir(), "--identity="+servertest.WriteFile(t, t.TempDir(), "key", []byte(key.String()))
	args := []string{"--backup-to=" + target, "--backup-recipients=" + key.Recipient().String()}
	c := harness.StartCluster(t, harness.Dolmen, 3,
		harness.ClusterOptions{Options: harness.Options{NoFsync: true, Args: args}})
	stale, other := c.Members[0], c.Members[1]

	// write returns the timeline that has archived the keys.
	write := func(m *harness.Server, prefix string, keys int) string {
		client, revision := clientOf(t, m.Endpoint()), int64(0)
		for i := range keys {
			require.Eventually(t, func() bool { // the leader may just have stopped
				put, err := client.Put(testContext(t), fmt.Sprint(prefix, i), "v")
				if err == nil {
					revision = put.Header.Revision
				}
				return err == nil
			}, memberPatience, 20*time.Millisecond)
		}
		return awaitStatus(t, m,
			func(s *backupStatus) bool { return s.Archived != nil && s.Archived.Revision >= revision }).Timeline
	}
	write(stale, "/old/", 1)
	mustRunDolmen(t, "backup", "now", "--endpoints="+stale.Endpoint())
	stale.Stop()
	stopped := time.Now()
	timeline := write(other, "/app/", 20)
	require.Eventually(t, func() bool { return time.Since(stopped) > 4*time.Second }, memberPatience,
		20*time.Millisecond,
		"members ignore a shorter downtime")
	complete := time.Now().Format(time.RFC3339Nano)
	other.Kill()
	c.Members[2].Kill()

	args = append(args, "--force-new-cluster")
	stale.SetArgs(args...)
	for range 2 { // as under a supervisor
		c.StartNoWait(0)
		err := stale.Await()
		if err == nil {
			t.Error("the member has dropped archived writes")
			stale.Stop()
			break
		}
		require.Regexp(t,
			`would lose writes that the backup has: .* up to revision 2\d .* up to revision 2\. .*backup\.md.*--accept-data-loss`,
			stale.Log())
	}
	if !t.Failed() {
		// One of the repeated starts finds the share of the backup unmounted.
		require.NoError(t, os.Rename(target, target+".away"))
		c.StartNoWait(0)
		require.Error(t, stale.Await(), "the member has dropped archived writes")
		require.Contains(t, stale.Log(), "an earlier start has found them")
		require.NoError(t, os.RemoveAll(target))
		require.NoError(t, os.Rename(target+".away", target))

		stale.SetArgs(append(args, "--accept-data-loss")...)
	}
	c.Restart(0)
	assert.Regexp(t, `(?s)hands out revisions again.*forcing restart member`, stale.Log())

	endpoints := "--endpoints=" + stale.Endpoint()
	awaitStatus(t, stale, func(s *backupStatus) bool { return s.Timeline != "" && s.Timeline != timeline })
	mustRunDolmen(t, "backup", "now", endpoints)
	out := mustRunDolmen(t, "snapshot", "restore", target, identity, "--at=latest",
		"--data-dir="+filepath.Join(t.TempDir(), "data"))
	assert.Contains(t, out, "add --line="+timeline)

	out = mustRunDolmen(t, "undo", endpoints, "--backup="+target, identity, "--prefix=/app/", "--to="+complete, "--yes")
	assert.Contains(t, out, "Restored 20 and deleted 0 keys")
}

// A backup that is gone or silent does not prevent a forced start.
func TestForceWithoutBackup(t *testing.T) {
	t.Parallel()
	silent := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		<-r.Context().Done()
	}))
	t.Cleanup(silent.Close)

	m := harness.Start(t, harness.Dolmen, harness.Options{
		NoFsync: true, Env: []string{"AWS_ACCESS_KEY_ID=test", "AWS_SECRET_ACCESS_KEY=test"},
	})
	m.Stop()
	m.SetArgs("--force-new-cluster", "--backup-to=s3://bucket/prod", "--backup-s3-endpoint="+silent.URL,
		"--backup-s3-region=test", "--backup-s3-path-style")
	m.Restart()
	require.Regexp(t, "cannot compare this member with the backup.*no answer for 10s", m.Log())
	m.Kill()
}

// TestForceNewClusterOfEtcd: of three members of etcd's one is left, which becomes one of ours and
// the only one of its cluster. It holds what etcd held, and stays alone.
func TestForceNewClusterOfEtcd(t *testing.T) {
	t.Parallel()
	theirs := harness.StartCluster(t, harness.Etcd, 3, harness.ClusterOptions{Options: harness.Options{NoFsync: true}})
	c := clientOf(t, theirs.Endpoints()...)
	put := func(key, value string, opts ...clientv3.OpOption) { // it fails if etcd's leader changes
		require.EventuallyWithT(t, func(check *assert.CollectT) {
			_, err := c.Put(t.Context(), key, value, opts...)
			require.NoError(check, err)
		}, testDeadline, 100*time.Millisecond)
	}
	for i := range 50 {
		put(fmt.Sprintf("k%d", i%20), fmt.Sprint(i))
	}
	lease, err := c.Grant(testContext(t), 600)
	require.NoError(t, err)
	put("leased", "v", clientv3.WithLease(lease.ID))
	survivor := theirs.Members[0]
	// A linearizable read there waits until it has all of it.
	_, err = clientOf(t, survivor.Endpoint()).Get(testContext(t), "leased")
	require.NoError(t, err)
	want, err := c.HashKV(testContext(t), survivor.Endpoint(), 0)
	require.NoError(t, err)
	theirs.Members[1].Kill()
	theirs.Members[2].Kill()
	// Stopped well, for a member that is killed may not know of its last entries that they are
	// committed.
	survivor.Stop()

	ours := harness.Start(t, harness.Dolmen,
		harness.Options{NoFsync: true, DataDir: survivor.DataDir, Args: []string{"--force-new-cluster"}})
	check := func(endpoint string) {
		t.Helper()
		c := clientOf(t, endpoint)
		got, err := c.HashKV(testContext(t), endpoint, want.HashRevision)
		require.NoError(t, err)
		require.Equal(t, []any{want.Hash, want.HashRevision, want.CompactRevision},
			[]any{got.Hash, got.HashRevision, got.CompactRevision})
		members, err := c.MemberList(testContext(t))
		require.NoError(t, err)
		require.Len(t, members.Members, 1)
		left, err := c.TimeToLive(testContext(t), lease.ID, clientv3.WithAttachedKeys())
		require.NoError(t, err)
		require.Equal(t, [][]byte{[]byte("leased")}, left.Keys)
		_, err = c.Put(testContext(t), "alone", "v")
		require.NoError(t, err)
	}
	check(ours.Endpoint())
	ours.Stop()
	again := harness.Start(t, harness.Dolmen, harness.Options{NoFsync: true, DataDir: survivor.DataDir})
	check(again.Endpoint())
}
