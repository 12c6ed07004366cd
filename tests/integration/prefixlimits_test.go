package integration

import (
	"fmt"
	"io"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// awaitPrefixRow waits until "dolmen top --prefixes" prints a line that begins with these words.
func (o *operator) awaitPrefixRow(flags, words string) {
	o.Helper()
	printed := ""
	require.Eventually(o, func() bool {
		printed, _ = o.run("dolmen top --prefixes " + flags)
		return slices.ContainsFunc(strings.Split(printed, "\n"), func(line string) bool {
			return strings.HasPrefix(strings.Join(strings.Fields(line), " "), words)
		})
	}, memberPatience, 100*time.Millisecond, "%s: %s", words, &printed)
}

// TestPrefixLimitOnEachWay: each way to put a key gets the refusal with its text, and with a line
// in the audit log. Nothing enters the raft log.
func TestPrefixLimitOnEachWay(t *testing.T) {
	t.Parallel()
	auditLog := filepath.Join(t.TempDir(), "audit.log")
	member := harness.Start(t, harness.Dolmen, harness.Options{
		NoFsync: true, Args: []string{"--prefix-limits=/*=1key", "--audit-level=write", "--audit-log=" + auditLog},
	})
	ctx, conn, o := t.Context(), member.Dial(), newOperator(t, "")
	kv := pb.NewKVClient(conn)
	_, err := kv.Put(ctx, &pb.PutRequest{Key: []byte("/a/first")})
	require.NoError(t, err)
	lease, err := pb.NewLeaseClient(conn).LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 1000})
	require.NoError(t, err)
	o.awaitPrefixRow("--endpoints="+member.Endpoint(), "/a/ 33 B 0 B 1")
	logIndex := func() uint64 {
		st, err := pb.NewMaintenanceClient(conn).Status(ctx, &pb.StatusRequest{})
		require.NoError(t, err)
		require.Empty(t, st.GetErrors())
		return st.GetRaftIndex()
	}

	const text = "dolmen: prefix /a/ has no room for new keys within its limit of 1 keys: it has 1, and the request adds 1; "
	requireRefusal := func(_ any, err error) {
		t.Helper()
		require.Equal(t, codes.ResourceExhausted, status.Code(err), "%v", err)
		require.ErrorContains(t, err, text)
	}
	before, put := logIndex(), &pb.PutRequest{Key: []byte("/a/second")}
	for range 50 {
		requireRefusal(kv.Put(ctx, put))
	}
	require.Less(t, logIndex(), before+5, "a new member also writes its version")
	requireRefusal(kv.Put(ctx, &pb.PutRequest{Key: put.Key, Value: make([]byte, 1<<20)})) // on a worker
	requireRefusal(kv.Txn(ctx, &pb.TxnRequest{
		Failure: []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: put}}},
	}))
	requireRefusal(v3lockpb.NewLockClient(conn).Lock(ctx,
		&v3lockpb.LockRequest{Name: []byte("/a/lock"), Lease: lease.GetID()}))
	requireRefusal(v3electionpb.NewElectionClient(conn).Campaign(ctx,
		&v3electionpb.CampaignRequest{Name: []byte("/a/election"), Lease: lease.GetID()}))

	response, err := http.Post(member.URL()+"/v3/kv/put", "application/json", strings.NewReader(`{"key": "L2EvYg=="}`))
	require.NoError(t, err)
	defer response.Body.Close()
	body, _ := io.ReadAll(response.Body)
	require.Equal(t, http.StatusTooManyRequests, response.StatusCode)
	require.Contains(t, string(body), text)

	proxy := startProxy(t, harness.Dolmen, grpcProxy, "--endpoints="+member.Endpoint(), "--namespace=/a/")
	printed, err := o.run("dolmen ctl put key value --endpoints=" + proxy.address)
	require.Error(t, err)
	require.Contains(t, printed, text)

	require.Eventually(t, func() bool {
		return slices.ContainsFunc(readAuditLines(t, auditLog), func(l auditedLine) bool {
			return l.mentions("/a/second") && l.Code == "ResourceExhausted" && strings.Contains(l.Error, text)
		})
	}, memberPatience, 10*time.Millisecond)
	require.Less(t, strings.Count(member.Log(), "no room for new keys"), 10)
}

// TestPrefixLimitsWithUsers: only the users of a prefix and administrators learn about it. The
// command that status prints lets updates pass again.
func TestPrefixLimitsWithUsers(t *testing.T) {
	t.Parallel()
	member := harness.Start(t, harness.Dolmen, harness.Options{
		NoFsync: true, Args: []string{"--prefix-limits=/own/=10KiB,/hidden/=1keys", "--bcrypt-cost=4"},
	})
	root := prepareAlice(t, member)
	alice, err := clientv3.New(
		clientv3.Config{Endpoints: []string{member.Endpoint()}, Username: "alice", Password: "secret"})
	require.NoError(t, err)
	defer alice.Close()
	endpoint := "--endpoints=" + member.Endpoint()
	o := newOperator(t, endpoint+" --user=root:secret")
	o.awaitPrefixRow(o.flags, "/hidden/")

	_, err = alice.Put(t.Context(), "/hidden/new", "")
	require.EqualError(t, err, "etcdserver: permission denied")
	for command, want := range map[string]string{
		"dolmen status":         "Only administrators may see which",
		"dolmen top --prefixes": "prefixes that you may read",
	} {
		printed, err := o.run(command + " --user=alice:secret " + endpoint)
		require.Equal(t, command == "dolmen status", err != nil, printed) // a prefix is full
		require.Contains(t, printed, want)
		require.NotContains(t, printed, "/hidden/")
	}
	shares := scrape(t, member)["dolmen_prefix_limit_used_ratio"].GetMetric()
	require.Len(t, shares, 1)
	require.Equal(t, "(hidden)", shares[0].GetLabel()[0].GetValue())
	require.InDelta(t, 1, shares[0].GetGauge().GetValue(), 0)
	_, err = root.Delete(t.Context(), "/hidden/key")
	require.NoError(t, err)

	update := func() error {
		_, err := alice.Put(t.Context(), "/own/key", strings.Repeat("v", 4<<10))
		return err
	}
	for range 4 {
		require.NoError(t, update())
	}
	require.ErrorContains(t, update(), "prefix /own/ has more old revisions than its limit of 10KiB: they take 12 KiB")
	command := o.advice("A prefix is at its limit, so new keys and updates there are refused: /own/ has 16 KiB")
	printed, err := o.run(strings.ReplaceAll(command, "--user=root", "--user=root:secret"))
	require.NoError(t, err, printed)
	require.NoError(t, update())
}

// TestPrefixLimitsBesideEtcd: members with limits work beside one of etcd, and count what it
// writes. The sizes are right after a snapshot and after a restore. status names the members
// without the rules.
func TestPrefixLimitsBesideEtcd(t *testing.T) {
	t.Parallel()
	common := []string{"--snapshot-count=10", "--snapshot-catchup-entries=5"}
	c := harness.StartCluster(t, harness.Dolmen, 3, harness.ClusterOptions{
		Kinds: []harness.Kind{harness.Etcd}, Options: harness.Options{NoFsync: true, Args: common},
	})
	etcd, limited := pb.NewKVClient(c.Members[0].Dial()), c.Members[1]
	limited.Stop()
	for i := range 100 {
		require.Eventually(t, func() bool {
			_, err := etcd.Txn(t.Context(), &pb.TxnRequest{
				Compare: []*pb.Compare{{Key: fmt.Appendf(nil, "/a/%02d", i)}}, // its version is 0
				Success: []*pb.RequestOp{{
					Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: fmt.Appendf(nil, "/a/%02d", i)}},
				}},
			})
			return err == nil
		}, memberPatience, time.Millisecond)
	}
	rules := "--prefix-limits=/*/=100keys"
	limited.SetArgs(append(common, rules)...)
	c.Restart(1)

	o := newOperator(t, "--endpoints="+limited.Endpoint())
	const row = "/a/ 2.9 KiB 0 B 100"
	o.awaitPrefixRow(o.flags, row)
	o.awaitPrefixRow("--endpoints="+c.Members[0].Endpoint()+","+limited.Endpoint(), row)
	_, err := pb.NewKVClient(limited.Dial()).Put(t.Context(), &pb.PutRequest{Key: []byte("/a/new")})
	require.ErrorContains(t, err, "it has 100")
	o.advice("Member m0 runs etcd or an older Dolmen")
	o.advice(`Member m2 has other settings.*\n.*DOLMEN_PREFIX_LIMITS="/\*/=100keys"`)

	printed, err := o.run("dolmen ctl snapshot save all.db " + o.flags + " && dolmen snapshot restore all.db --data-dir=new")
	require.NoError(t, err, printed)
	restored := harness.Start(t, harness.Dolmen,
		harness.Options{DataDir: filepath.Join(o.dir, "new"), NoFsync: true, Args: []string{rules}})
	o.awaitPrefixRow("--endpoints="+restored.Endpoint(), row)
}
