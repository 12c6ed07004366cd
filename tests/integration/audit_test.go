package integration

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/tests/harness"
)

const (
	auditClients = 4
	auditRounds  = 12 // of writes of each kind by each client
	// The audit log must never contain these secrets.
	auditValue    = "SECRET-VALUE"
	auditPassword = "SECRET-PASSWORD"
)

// auditedLine is a line of the audit log, as far as the test looks at it.
type auditedLine struct {
	Method, User, Certificate, Address, Code, Error string
	Event                                           string
	Revision                                        int64
	Operations                                      []struct{ Op, Key, End, Lease, User, Role, Member string }
}

// mentions reports whether an operation has the text as one of its fields.
func (l *auditedLine) mentions(text string) bool {
	for _, op := range l.Operations {
		for _, field := range []string{op.Key, op.End, op.Lease, op.User, op.Role, op.Member} {
			if field == text {
				return true
			}
		}
	}
	return false
}

// acknowledged is a write that a client was told has happened.
type acknowledged struct {
	method, user string
	revision     int64
	about        []string // keys, names and IDs that its line must have
}

// writeLog is what clients have seen.
type writeLog struct {
	sync.Mutex
	all []acknowledged
}

// addWrite takes the result of a write.
func (l *writeLog) addWrite(t *testing.T, user, method string, header *pb.ResponseHeader, err error, about ...string) {
	if err != nil {
		t.Errorf("%s by %s: %v", method, user, err)
		return
	}
	l.Lock()
	defer l.Unlock()
	l.all = append(l.all, acknowledged{method, user, header.GetRevision(), about})
}

// TestAuditLogIsComplete has clients write in every way, under both policies.
// Each write that was acknowledged has a line with its revision as soon as it is (block) or when
// the member has stopped (drop), and no line tells a secret.
func TestAuditLogIsComplete(t *testing.T) {
	for _, policy := range []string{"block", "drop"} {
		t.Run(policy, func(t *testing.T) {
			path := filepath.Join(t.TempDir(), "audit.log")
			secure := harness.NewTLSFiles(t)
			server := harness.Start(t, harness.Dolmen, harness.Options{
				NoFsync: true, TLS: secure.Authority.ClientConfig(secure.Authority.Issue("machine", nil)),
				Args: append(secure.ArgsWithClients(), "--audit-log="+path,
					"--audit-policy="+policy,
					"--audit-level=write", "--audit-rules=read/=all,quiet/=none", "--bcrypt-cost=4"),
			})
			connect := func(user string) *clientv3.Client {
				c, err := clientv3.New(clientv3.Config{
					Context:   testContext(t),
					Endpoints: []string{server.URL()},
					Username:  user,
					Password:  password(user),
					TLS: secure.Authority.ClientConfig(secure.Authority.Issue("machine",
						nil)),
					Logger: zap.NewNop(),
				})
				must(t, err)
				t.Cleanup(func() { c.Close() })
				return c
			}
			var seen writeLog
			admin := connect("")
			writeUsers(t, &seen, admin)
			var writers sync.WaitGroup
			for n := range auditClients {
				user := fmt.Sprintf("user-%d", n)
				writers.Go(func() { writeAll(t, &seen, connect(user), user) })
			}
			writers.Wait()
			root := connect("root")
			writeOthers(t, &seen, root)
			writeJSON(t, &seen, server.URL(), secure.Authority.ClientConfig(secure.Authority.Issue("", nil)))
			readSome(t, &seen, root)
			if policy == "block" {
				server.Kill()
			} else {
				server.Stop()
			}
			checkAudit(t, path, seen.all)
		})
	}
}

func password(user string) string {
	if user == "" {
		return ""
	}
	return auditPassword + user
}

// writeUsers adds root and a user for each client, which may write all keys of the test, and turns
// authentication on.
func writeUsers(t *testing.T, seen *writeLog, c *clientv3.Client) {
	ctx := c.Ctx()
	role, err := c.RoleAdd(ctx, "writer")
	seen.addWrite(t, "", "Auth/RoleAdd", (*pb.AuthRoleAddResponse)(role).GetHeader(), err, "writer")
	perm, err := c.RoleGrantPermission(ctx, "writer", "a", "z", clientv3.PermissionType(clientv3.PermReadWrite))
	seen.addWrite(t, "", "Auth/RoleGrantPermission", (*pb.AuthRoleGrantPermissionResponse)(perm).GetHeader(), err,
		"writer", "a", "z")
	perm, err = c.RoleGrantPermission(ctx, "writer", "quiet/1", "", clientv3.PermissionType(clientv3.PermRead))
	seen.addWrite(t, "", "Auth/RoleGrantPermission", (*pb.AuthRoleGrantPermissionResponse)(perm).GetHeader(), err,
		"writer", "quiet/1")
	users := []string{"root"}
	for n := range auditClients {
		users = append(users, fmt.Sprintf("user-%d", n))
	}
	for _, user := range users {
		add, err := c.UserAdd(ctx, user, auditPassword)
		seen.addWrite(t, "", "Auth/UserAdd", (*pb.AuthUserAddResponse)(add).GetHeader(), err, user)
		change, err := c.UserChangePassword(ctx, user, password(user))
		seen.addWrite(t, "", "Auth/UserChangePassword", (*pb.AuthUserChangePasswordResponse)(change).GetHeader(), err,
			user)
		role := "writer"
		if user == "root" {
			role = "root"
		}
		grant, err := c.UserGrantRole(ctx, user, role)
		seen.addWrite(t, "", "Auth/UserGrantRole", (*pb.AuthUserGrantRoleResponse)(grant).GetHeader(), err, user, role)
	}
	on, err := c.AuthEnable(ctx)
	seen.addWrite(t, "", "Auth/AuthEnable", (*pb.AuthEnableResponse)(on).GetHeader(), err)
}

// writeAll writes keys and leases in every way.
func writeAll(t *testing.T, seen *writeLog, c *clientv3.Client, user string) {
	ctx := c.Ctx()
	for n := range auditRounds {
		key := fmt.Sprintf("key/%s/%d", user, n)
		lease, err := c.Grant(ctx, 60)
		if err != nil {
			t.Errorf("grant: %v", err)
			return
		}
		id := fmt.Sprintf("%x", int64(lease.ID))
		seen.addWrite(t, user, "Lease/LeaseGrant", lease.ResponseHeader, nil, id)
		put, err := c.Put(ctx, key, auditValue, clientv3.WithLease(lease.ID))
		seen.addWrite(t, user, "KV/Put", (*pb.PutResponse)(put).GetHeader(), err, key, id)
		one, err := c.Txn(ctx).If(clientv3.Compare(clientv3.Value(key), "=", auditValue)).
			Then(clientv3.OpPut(key, auditValue)).Commit()
		seen.addWrite(t, user, "KV/Txn", (*pb.TxnResponse)(one).GetHeader(), err, key)
		many, err := c.Txn(ctx).Then(clientv3.OpPut(key+"/1", auditValue), clientv3.OpDelete(key+"/2"),
			clientv3.OpTxn(nil, []clientv3.Op{clientv3.OpPut(key+"/3", auditValue)}, nil)).
			Else(clientv3.OpPut(key+"/4", auditValue)).Commit()
		seen.addWrite(t, user, "KV/Txn", (*pb.TxnResponse)(many).GetHeader(), err, key+"/1", key+"/2",
			key+"/3", key+"/4")
		del, err := c.Delete(ctx, key+"/", clientv3.WithPrefix(), clientv3.WithPrevKV())
		seen.addWrite(t, user, "KV/DeleteRange", (*pb.DeleteRangeResponse)(del).GetHeader(), err, key+"/", key+"0")
		del, err = c.Delete(ctx, key)
		seen.addWrite(t, user, "KV/DeleteRange", (*pb.DeleteRangeResponse)(del).GetHeader(), err, key)
		revoked, err := c.Revoke(ctx, lease.ID)
		seen.addWrite(t, user, "Lease/LeaseRevoke", (*pb.LeaseRevokeResponse)(revoked).GetHeader(), err, id)
	}
}

// writeOthers changes what only an administrator may.
func writeOthers(t *testing.T, seen *writeLog, c *clientv3.Client) {
	ctx := c.Ctx()
	compact, err := c.Compact(ctx, 5)
	seen.addWrite(t, "root", "KV/Compact", (*pb.CompactionResponse)(compact).GetHeader(), err)
	added, err := c.MemberAddAsLearner(ctx, []string{"http://127.0.0.1:1"})
	if err != nil {
		t.Fatal(err)
	}
	id := fmt.Sprintf("%x", added.Member.ID)
	seen.addWrite(t, "root", "Cluster/MemberAdd", added.Header, nil, id)
	removed, err := c.MemberRemove(ctx, added.Member.ID)
	seen.addWrite(t, "root", "Cluster/MemberRemove", (*pb.MemberRemoveResponse)(removed).GetHeader(), err, id)
	session, err := concurrency.NewSession(c)
	must(t, err)
	defer session.Close()
	_, err = c.Put(ctx, "quiet/1", auditValue)
	must(t, err)
}

// writeJSON writes through the gateway, which takes no certificate that names a user.
func writeJSON(t *testing.T, seen *writeLog, url string, nameless *tls.Config) {
	connections := &http.Transport{TLSClientConfig: nameless}
	t.Cleanup(connections.CloseIdleConnections)
	client := http.Client{Transport: connections}
	ask := func(path, token string, request, response proto.Message) {
		body, err := json.Marshal(request)
		must(t, err)
		r, err := http.NewRequestWithContext(testContext(t), http.MethodPost, url+path, bytes.NewReader(body))
		must(t, err)
		r.Header.Set("Authorization", token)
		r.Header.Set("X-Forwarded-For", "192.0.2.1")
		answer, err := client.Do(r)
		must(t, err)
		defer answer.Body.Close()
		if answer.StatusCode != http.StatusOK {
			t.Fatalf("%s: %s", path, answer.Status)
		}
		var fields struct {
			Token  string
			Header struct {
				Revision int64 `json:",string"`
			}
		}
		must(t, json.NewDecoder(answer.Body).Decode(&fields))
		switch into := response.(type) {
		case *pb.AuthenticateResponse:
			into.Token = fields.Token
		case *pb.PutResponse:
			into.Header = &pb.ResponseHeader{Revision: fields.Header.Revision}
		}
	}
	var login pb.AuthenticateResponse
	ask("/v3/auth/authenticate", "", &pb.AuthenticateRequest{Name: "root", Password: password("root")}, &login)
	var put pb.PutResponse
	ask("/v3/kv/put", login.GetToken(), &pb.PutRequest{Key: []byte("json"), Value: []byte(auditValue)}, &put)
	seen.addWrite(t, "root", "KV/Put", put.GetHeader(), nil, "json")
}

// readSome reads and watches where a rule asks for lines of that, and elsewhere.
func readSome(t *testing.T, seen *writeLog, c *clientv3.Client) {
	for _, key := range []string{"read/1", "key/1"} {
		got, err := c.Get(c.Ctx(), key)
		must(t, err)
		ctx, cancel := context.WithCancel(c.Ctx())
		created := <-c.Watch(ctx, key, clientv3.WithCreatedNotify())
		must(t, created.Err())
		cancel()
		if strings.HasPrefix(key, "read/") {
			seen.addWrite(t, "root", "KV/Range", got.Header, nil, key)
			seen.addWrite(t, "root", "Watch/Watch", nil, nil, key)
		}
	}
}

// checkAudit holds the file against what clients have seen.
func checkAudit(t *testing.T, path string, seen []acknowledged) {
	content, err := os.ReadFile(path)
	must(t, err)
	if bytes.Contains(content, []byte("SECRET")) || bytes.Contains(content, []byte("U0VDUkVU")) {
		t.Error("the audit log tells a secret")
	}
	lines := map[string][]auditedLine{} // by method and revision
	at := func(method string, revision int64) string { return fmt.Sprint(method, " ", revision) }
	for text := range bytes.Lines(content) {
		var l auditedLine
		if err := json.Unmarshal(text, &l); err != nil {
			t.Fatalf("%v in %s", err, text)
		}
		if l.mentions("quiet/1") && !l.mentions("writer") || l.mentions("key/1") {
			t.Errorf("no rule asks for %s", text)
		}
		if l.mentions("json") && l.Address != "127.0.0.1" {
			t.Errorf("the wrong address is in %s", text)
		}
		if l.Certificate != "machine" && l.Address != "127.0.0.1" && l.Event == "" {
			t.Errorf("no certificate is in %s", text)
		}
		method := strings.TrimPrefix(l.Method, "/etcdserverpb.")
		lines[at(method, l.Revision)] = append(lines[at(method, l.Revision)], l)
	}
	if len(seen) < 100 {
		t.Fatalf("only %d writes were acknowledged", len(seen))
	}
	for _, w := range seen {
		if !hasLine(lines[at(w.method, w.revision)], w) {
			t.Errorf("%+v has no line; of its revision there are %+v", w, lines[at(w.method, w.revision)])
		}
	}
}

func hasLine(lines []auditedLine, w acknowledged) bool {
next:
	for _, l := range lines {
		if l.User != w.user || l.Code != "OK" {
			continue
		}
		for _, text := range w.about {
			if !l.mentions(text) {
				continue next
			}
		}
		return true
	}
	return false
}
