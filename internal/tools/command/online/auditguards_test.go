package online

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// auditedLine has the fields of an audit line that the tests look at.
type auditedLine struct {
	Event, Method, User, Code string
	Export                    bool
	Operations                []struct{ Key string }
	Details                   struct{ Requests int }
}

// readAuditLog returns the files in a directory, and their lines.
func readAuditLog(t *testing.T, dir string) (paths []string, lines []auditedLine) {
	t.Helper()
	paths, err := filepath.Glob(filepath.Join(dir, "*"))
	require.NoError(t, err)
	for _, path := range paths {
		content, err := os.ReadFile(path)
		require.NoError(t, err)
		for text := range strings.Lines(string(content)) {
			var line auditedLine
			require.NoError(t, json.Unmarshal([]byte(text), &line))
			lines = append(lines, line)
		}
	}
	return paths, lines
}

// auditFlags returns the flags for an audit log in dir that has a request's line before its answer.
func auditFlags(dir string, more ...string) []string {
	return append([]string{
		"--audit-policy=block", "--audit-log=" + filepath.Join(dir, "audit.log"), "--unsafe-no-fsync", "--bcrypt-cost=4",
	}, more...)
}

// TestUserWithoutRoleCannotEraseAuditLog sends all kinds of requests that cost such a user nothing.
func TestUserWithoutRoleCannotEraseAuditLog(t *testing.T) {
	slowtest.Skip(t)
	dir := t.TempDir()
	m, client := startMember(t, auditFlags(dir, "--audit-level=all", "--audit-max-size=1", "--audit-max-backups=1")...)
	must := func(_ any, err error) { require.NoError(t, err) }
	must(client.Put(t.Context(), "precious", "1"))
	for _, user := range []string{"root", "guest", "other"} {
		must(client.UserAdd(t.Context(), user, "secret"))
	}
	must(client.UserGrantRole(t.Context(), "root", "root"))
	must(client.AuthEnable(t.Context()))

	// clientv3 would log each denial.
	conn, err := grpc.NewClient(strings.TrimPrefix(m.Endpoints()[0], "http://"),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	require.NoError(t, err)
	defer conn.Close()
	kv, leases, users := pb.NewKVClient(conn), pb.NewLeaseClient(conn), pb.NewAuthClient(conn)
	as := func(user string) context.Context {
		res, err := users.Authenticate(t.Context(), &pb.AuthenticateRequest{Name: user, Password: "secret"})
		require.NoError(t, err)
		return metadata.AppendToOutgoingContext(t.Context(), rpctypes.TokenFieldNameGRPC, res.GetToken())
	}
	guest := as("guest")

	const rounds = 400
	requests := 1 // the login
	send := func(any, error) { requests++ }
	for i := range rounds {
		key := fmt.Appendf(nil, "%d%s", i, strings.Repeat("\x01", 300)) // JSON needs six bytes for each
		send(kv.Put(guest, &pb.PutRequest{Key: key}))
		send(kv.Range(guest, &pb.RangeRequest{Key: key, RangeEnd: []byte{0}}))
		send(kv.DeleteRange(guest, &pb.DeleteRangeRequest{Key: key}))
		send(kv.Compact(guest, &pb.CompactionRequest{Revision: int64(i)}))
		send(users.UserAdd(guest, &pb.AuthUserAddRequest{Name: string(key), Password: "p"}))
		send(v3lockpb.NewLockClient(conn).Unlock(guest, &v3lockpb.UnlockRequest{Key: key}))
		send(v3electionpb.NewElectionClient(conn).Leader(guest, &v3electionpb.LeaderRequest{Name: key}))

		// These succeed.
		send(kv.Txn(guest, &pb.TxnRequest{}))
		send(leases.LeaseGrant(guest, &pb.LeaseGrantRequest{ID: 1, TTL: 60}))
		send(leases.LeaseRevoke(guest, &pb.LeaseRevokeRequest{ID: 1}))
		send(pb.NewMaintenanceClient(conn).Status(guest, &pb.StatusRequest{}))
		send(as("guest"), nil)
	}
	_, err = kv.Put(as("other"), &pb.PutRequest{Key: []byte("other's")})
	require.ErrorIs(t, err, rpctypes.ErrGRPCPermissionDenied)
	must(kv.Put(as("root"), &pb.PutRequest{Key: []byte("later")}))
	require.NoError(t, m.Close(t.Context()))

	paths, lines := readAuditLog(t, dir)
	for _, key := range []string{"precious", "other's", "later"} {
		hasKey := func(l auditedLine) bool { return len(l.Operations) > 0 && l.Operations[0].Key == key }
		require.True(t, slices.ContainsFunc(lines, hasKey), "the line of %s is missing", key)
	}
	require.Less(t, len(lines), 60, "such as %+v", lines[len(lines)/2])

	// Each request has a line, or is counted. The line of a login has no user.
	recorded := 0
	for _, l := range lines {
		if l.User == "guest" || strings.HasSuffix(l.Method, "/Authenticate") {
			recorded += max(l.Details.Requests, 1)
		}
	}
	const otherLogins = 2
	require.Equal(t, requests+otherLogins, recorded)

	out := runAudit(t, command.StatusOK, append([]string{"verify", "--from=1"}, paths...)...)
	require.Regexp(t, `covers \d+\w+, from 20\S+ to 20\S+\n  Repeated requests that were only counted: \d{4}\n`, out)
}

// TestAuditKeep: the limit on files deletes no line of the period.
func TestAuditKeep(t *testing.T) {
	dir := t.TempDir()
	_, client := startMember(t,
		auditFlags(dir, "--audit-level=write", "--audit-max-size=1", "--audit-max-backups=1", "--audit-keep=90d")...)

	var deletes []clientv3.Op
	for i := range 100 {
		deletes = append(deletes, clientv3.OpDelete(fmt.Sprint(i, strings.Repeat("k", 1000))))
	}
	for range 35 {
		_, err := client.Txn(t.Context()).Then(deletes...).Commit()
		require.NoError(t, err)
	}

	paths, _ := readAuditLog(t, dir)
	require.Greater(t, len(paths), 2)
	runAudit(t, command.StatusOK, append([]string{"verify", "--from=1"}, paths...)...)
}

// TestAuditOfExports: at the level write, a read has a line if it reads nearly all keys.
func TestAuditOfExports(t *testing.T) {
	dir := t.TempDir()
	m, client := startMember(t, auditFlags(dir, "--audit-level=write")...)
	endpoint, ctx := m.Endpoints()[0], t.Context()
	must := func(_ any, err error) { require.NoError(t, err) }
	for i := range 60 {
		must(client.Put(ctx, fmt.Sprintf("/registry/pods/default/%02d", i), "v"))
	}
	for _, key := range []string{"/registry/secrets/a", "/registry/secrets/b", "compact_rev_key"} {
		must(client.Put(ctx, key, "v"))
	}

	prefix := clientv3.WithPrefix()
	get := func(key string, options ...clientv3.OpOption) func() {
		return func() { must(client.Get(ctx, key, options...)) }
	}
	watch := func(key string, options ...clientv3.OpOption) func() {
		return func() {
			res := <-client.Watch(ctx, key, options...)
			require.NoError(t, res.Err())
		}
	}
	txn := func(ops ...clientv3.Op) func() {
		return func() { must(client.Txn(ctx).Then(ops...).Commit()) }
	}
	pages := func() {
		for from, more := "\x00", true; more; {
			res, err := client.Get(ctx, from, clientv3.WithFromKey(), clientv3.WithLimit(2))
			require.NoError(t, err)
			from, more = string(res.Kvs[len(res.Kvs)-1].Key)+"\x00", res.More
		}
	}
	stream := func() {
		all := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}
		chunks, err := pb.NewKVClient(client.ActiveConnection()).RangeStream(ctx, all)
		for err == nil {
			_, err = chunks.Recv()
		}
		require.EqualError(t, err, "EOF")
	}
	inJSON := func() {
		url := "http://" + strings.TrimPrefix(endpoint, "http://") + "/v3/kv/range"
		res, err := http.Post(url, "application/json", strings.NewReader(`{"key":"AA==","range_end":"AA=="}`))
		require.NoError(t, err)
		require.NoError(t, res.Body.Close())
		require.Equal(t, http.StatusOK, res.StatusCode)
	}

	run(t, endpoint, command.StatusOK, "export", "--prefix", "")
	_, lines := readAuditLog(t, dir)
	require.True(t, lines[len(lines)-1].Export, "dolmen export")

	const middle = "/registry/pods/default/30"

	for _, test := range []struct {
		name  string
		read  func()
		lines int
	}{
		{"a range", get("", prefix), 1},
		{"a serializable page", get("", prefix, clientv3.WithLimit(1), clientv3.WithSerializable()), 1},
		{"pages", pages, 1},
		{"a stream", stream, 2},
		{"JSON", inJSON, 1},
		{"other bounds", get("!", clientv3.WithRange("~")), 1},
		{"bounds like a later page", get("\x00\x00", clientv3.WithFromKey()), 1},
		{"such bounds for all but one key", get("/registry/\x00", clientv3.WithRange("/registry0")), 1},
		{"all but one key", get("/registry/", prefix), 1},
		{"a nested transaction", txn(clientv3.OpTxn(nil, nil, []clientv3.Op{clientv3.OpGet("", prefix)})), 1},
		{"two halves", txn(
			clientv3.OpGet("/", clientv3.WithRange(middle)), clientv3.OpGet(middle, clientv3.WithFromKey()),
		), 1},
		{"a watch of the history", watch("/", prefix, clientv3.WithRev(1)), 1},
		{"a watch from now on", watch("", prefix, clientv3.WithCreatedNotify()), 1},

		{"a count", get("", prefix, clientv3.WithCountOnly()), 0},
		{"a key", get("compact_rev_key"), 0},
		{"a prefix", get("/registry/s", prefix), 0},
		{"a list of all pods", get("/registry/pods/", prefix, clientv3.WithLimit(500)), 0},
		{"a list of a namespace", get("/registry/pods/default/", prefix), 0},
		{"a watch of all pods", watch("/registry/pods/", prefix, clientv3.WithRev(1)), 0},
	} {
		_, before := readAuditLog(t, dir)
		test.read()
		_, after := readAuditLog(t, dir)
		require.Len(t, after[len(before):], test.lines, test.name)
		for _, line := range after[len(before):] {
			require.True(t, line.Export, test.name)
		}
	}

	// A program that reads all keys in a loop does not flood the log.
	for range 1000 {
		get("/", prefix, clientv3.WithLimit(1))()
	}
	require.NoError(t, m.Close(ctx))
	_, lines = readAuditLog(t, dir)
	require.Less(t, len(lines), 400)
	require.Equal(t, "repeated-exports", lines[len(lines)-1].Event)
}
