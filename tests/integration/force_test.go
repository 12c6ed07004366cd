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
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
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
			`would lose writes that the backup has: .* up to revision 2\d .* up to revision 2\. .*recover\.md.*--accept-data-loss`,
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
	assert.Regexp(t, `(?s)loses the writes.*forcing restart member`, stale.Log())

	endpoints := "--endpoints=" + stale.Endpoint()
	awaitStatus(t, stale, func(s *backupStatus) bool { return s.Timeline != "" && s.Timeline != timeline })
	mustRunDolmen(t, "backup", "now", endpoints)
	restore := []string{"snapshot", "restore", target, identity, "--at=latest", "--data-dir=" + t.TempDir()}
	_, status := runTool(t, restore...)
	assert.Equal(t, command.StatusAmbiguous, status)
	assert.Contains(t, mustRunDolmen(t, append(restore, "--line="+timeline)...), "21 keys")

	out := mustRunDolmen(t, "undo", endpoints, "--backup="+target, identity, "--prefix=/app/", "--to="+complete, "--yes")
	assert.Contains(t, out, "Restored 20 and deleted 0 keys")
}

// A forced start raises the revision. Watches notice it, other programs join with equal data, and
// the backup goes on in a new timeline.
func TestForceRaisesRevision(t *testing.T) {
	t.Parallel()
	target := t.TempDir()
	c := harness.StartCluster(t, harness.Dolmen, 3,
		harness.ClusterOptions{Options: harness.Options{NoFsync: true, Args: []string{"--backup-to=" + target}}})
	survivor := c.Members[0]
	endpoints := "--endpoints=" + survivor.Endpoint()
	mustRunDolmen(t, "backup", "now", endpoints)
	seen, err := clientOf(t, survivor.Endpoint()).Put(testContext(t), "k", "old")
	require.NoError(t, err)
	old := awaitStatus(t, survivor,
		func(s *backupStatus) bool { return s.Archived != nil && s.Archived.Revision >= seen.Header.Revision })
	for i, m := range c.Members {
		m.Kill()
		if m != survivor {
			c.MarkRemoved(i)
		}
	}

	survivor.SetArgs("--backup-to="+target, "--force-new-cluster")
	c.Restart(0)
	client := clientOf(t, survivor.Endpoint())
	next, err := client.Put(testContext(t), "k", "new")
	require.NoError(t, err)
	require.Equal(t, seen.Header.ClusterId, next.Header.ClusterId)
	require.Equal(t, seen.Header.MemberId, next.Header.MemberId)
	resumed := <-client.Watch(testContext(t), "k", clientv3.WithRev(seen.Header.Revision+1))
	require.ErrorIs(t, resumed.Err(), rpctypes.ErrCompacted)

	mustRunDolmen(t, "backup", "now", endpoints)
	require.NotEqual(t, "--line="+old.Timeline, lineOf(t, survivor))
	require.Contains(t, mustRunDolmen(t, "backup", "verify", target, lineOf(t, survivor)),
		fmt.Sprint("revision ", next.Header.Revision))
	mustRunDolmen(t, "backup", "verify", target, fmt.Sprint("--at=", seen.Header.Revision))

	etcd, err := harness.EtcdPath()
	require.NoError(t, err)
	released := harness.BuildLatestRelease(t)
	for _, install := range []func(*harness.Server){
		func(m *harness.Server) { m.SetProgram(released) },
		func(m *harness.Server) { m.SetArgs(); m.SetEtcdProgram(etcd) },
	} {
		i, peerURL := c.PrepareMember()
		require.Eventually(t, func() bool { // the members must have been connected for a while
			_, err := client.MemberAdd(testContext(t), []string{peerURL})
			return err == nil
		}, memberPatience, 200*time.Millisecond)
		install(c.Members[i])
		c.Restart(i)

		put, err := clientOf(t, c.Members[i].Endpoint()).Put(testContext(t), "joined", peerURL)
		require.NoError(t, err)
		require.EventuallyWithT(t, func(check *assert.CollectT) {
			want, err := client.HashKV(testContext(t), survivor.Endpoint(), put.Header.Revision)
			require.NoError(check, err)
			got, err := client.HashKV(testContext(t), c.Members[i].Endpoint(), put.Header.Revision)
			require.NoError(check, err)
			require.Equal(check, []any{want.Hash, want.CompactRevision}, []any{got.Hash, got.CompactRevision})
		}, memberPatience, 100*time.Millisecond)
	}
}

// One outage has cut off the backup and ended the member. The changes that were still waiting for
// the archive survive the forced start, which compacts them.
func TestForceKeepsBacklog(t *testing.T) {
	t.Parallel()
	target := filepath.Join(t.TempDir(), "share")
	s := harness.Start(t, harness.Dolmen, harness.Options{NoFsync: true, Args: []string{"--backup-to=" + target}})
	endpoints := "--endpoints=" + s.Endpoint()
	mustRunDolmen(t, "backup", "now", endpoints)
	require.NoError(t, os.Rename(target, target+".away"))
	put, err := clientOf(t, s.Endpoint()).Put(testContext(t), "precious", "v")
	require.NoError(t, err)
	mustRunDolmen(t, "ctl", "del", "precious", endpoints)
	s.Kill()
	require.NoError(t, os.RemoveAll(target))
	require.NoError(t, os.Rename(target+".away", target))

	s.SetArgs("--backup-to="+target, "--force-new-cluster")
	s.Restart()
	endpoints = "--endpoints=" + s.Endpoint()
	mustRunDolmen(t, "backup", "now", endpoints)
	require.Contains(t, mustRunDolmen(t, "backup", "verify", target, fmt.Sprint("--at=", put.Header.Revision)), "1 key")
	require.Contains(t, mustRunDolmen(t, "backup", "verify", target, lineOf(t, s)), "0 keys")
	mustRunDolmen(t, "undo", endpoints, "--backup="+target, "--prefix=precious", fmt.Sprint("--to=", put.Header.Revision),
		"--yes")
	require.Equal(t, "precious\nv\n", mustRunDolmen(t, "ctl", "get", "precious", endpoints))
}

// A member that is restored without --backup-recipients adds no clear text to an encrypted archive.
func TestRestoredMemberKeepsEncryption(t *testing.T) {
	t.Parallel()
	key, err := age.GenerateX25519Identity()
	require.NoError(t, err)
	target, identity := t.TempDir(), "--identity="+servertest.WriteFile(t, t.TempDir(), "key", []byte(key.String()))
	old := harness.Start(t, harness.Dolmen, harness.Options{
		NoFsync: true, Args: []string{"--backup-to=" + target, "--backup-recipients=" + key.Recipient().String()},
	})
	mustRunDolmen(t, "backup", "now", "--endpoints="+old.Endpoint())
	old.Stop()

	data := t.TempDir()
	mustRunDolmen(t, "snapshot", "restore", target, identity, "--at=latest", "--data-dir="+data)
	m := harness.Start(t, harness.Dolmen,
		harness.Options{NoFsync: true, Engine: "pebble", DataDir: data, Args: []string{"--backup-to=" + target}})
	_, status := runTool(t, "backup", "now", "--endpoints="+m.Endpoint())
	require.NotZero(t, status)
	require.Contains(t, m.Log(), "set it to none")

	m.Stop()
	m.SetArgs("--backup-to="+target, "--backup-recipients=none")
	m.Restart()
	mustRunDolmen(t, "backup", "now", "--endpoints="+m.Endpoint())
	mustRunDolmen(t, "backup", "verify", target, lineOf(t, m))
}

// While production is idle, the newest state in its archive can be that of a test cluster.
func TestLatestBesideTestCluster(t *testing.T) {
	t.Parallel()
	target, data := t.TempDir(), t.TempDir()
	options := harness.Options{NoFsync: true, Engine: "pebble", Args: []string{"--backup-to=" + target}}
	production := harness.Start(t, harness.Dolmen, options)
	mustRunDolmen(t, "backup", "now", "--endpoints="+production.Endpoint())

	mustRunDolmen(t, "snapshot", "restore", target, "--at=latest", "--data-dir="+data)
	options.DataDir = data
	test := harness.Start(t, harness.Dolmen, options)
	mustRunDolmen(t, "ctl", "put", "test", "data", "--endpoints="+test.Endpoint())
	mustRunDolmen(t, "backup", "now", "--endpoints="+test.Endpoint())

	restore := []string{"snapshot", "restore", target, "--at=latest", "--data-dir=" + t.TempDir()}
	_, status := runTool(t, restore...)
	require.Equal(t, 4, status, "the user must choose")
	require.Contains(t, mustRunDolmen(t, append(restore, lineOf(t, production))...), "0 keys")
}

// lineOf returns the flag that chooses the timeline of a running member.
func lineOf(t *testing.T, s *harness.Server) string {
	t.Helper()
	return "--line=" + awaitStatus(t, s, func(*backupStatus) bool { return true }).Timeline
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
	want, err := c.Get(testContext(t), "k", clientv3.WithPrefix())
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
		got, err := c.Get(testContext(t), "k", clientv3.WithPrefix())
		require.NoError(t, err)
		require.Equal(t, fmt.Sprint(want.Kvs), fmt.Sprint(got.Kvs))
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
