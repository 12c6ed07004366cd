package server

import (
	"bytes"
	"crypto/tls"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"math"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

// The members of a guarded cluster.
const (
	leading   = iota // without an audit log: small requests are answered on the reader of their connection
	following        // with one, for which requests go to their handlers; and with --strict-security
)

// guarded is a cluster with users, signed tokens, and an authority for each port. Its client and
// metrics ports also serve without TLS.
type guarded struct {
	*fleet
	clients, peers *servertest.Authority
	revoked        *servertest.Pair
	hashed         string // the password "secret" of all users
}

func newGuarded(t *testing.T) *guarded {
	g := &guarded{clients: servertest.NewAuthority(t, "clients"), peers: servertest.NewAuthority(t, "peers")}
	g.revoked = g.clients.Issue("root", nil)
	clientTLS, peerTLS := tlsFilesOf(t, g.clients), tlsFilesOf(t, g.peers)
	clientTLS.CRLFile = servertest.WriteFile(t, t.TempDir(), "crl", g.clients.RevocationList(g.revoked))
	tokenKey := servertest.WriteFile(t, t.TempDir(), "key", []byte(strings.Repeat("k", 32)))

	g.fleet = newFleetWith(t, config.EngineMemory, 3, func(cfg *config.Config) {
		var at int
		_, err := fmt.Sscanf(cfg.Name, "m%d", &at)
		require.NoError(t, err)
		cfg.UnsafeNoFsync, cfg.EnablePprof = true, true
		cfg.Console, cfg.StrictSecurity, cfg.StrictReconfigCheck = config.ConsoleWrite, at == following, false

		both := []url.URL{{Scheme: "http", Host: "127.0.0.1:0"}, {Scheme: "https", Host: "127.0.0.1:0"}} // on one port
		cfg.ListenClientURLs, cfg.ListenMetricsURLs, cfg.AdvertiseClientURLs = both, both, both[1:]
		cfg.ListenPeerURLs[0].Scheme = "https"
		cfg.ClientTLS, cfg.PeerTLS = clientTLS, peerTLS
		cfg.Auth.BcryptCost, cfg.Auth.Token = 4, "jwt,sign-method=HS256,ttl=1h,priv-key="+tokenKey
		cfg.HostWhitelist, cfg.CORS = []string{"127.0.0.1"}, []string{"http://friend.example"}

		cfg.Audit.Path, cfg.Audit.Policy = filepath.Join(cfg.DataDir, "audit"), config.AuditBlock
		if at != leading {
			cfg.Audit.Level = "all"
		}
	})
	if at := g.leader(); at != leading {
		require.NoError(t, g.members[at].serving.operator.MoveLeader(t.Context(), g.members[leading].id.Member))
	}
	g.addUsers(t)
	return g
}

// tlsFilesOf returns the files of a port that demands certificates of an authority.
func tlsFilesOf(t *testing.T, authority *servertest.Authority) config.TLS {
	dir := t.TempDir()
	files := config.TLS{ClientCertAuth: true, TrustedCAFile: servertest.WriteFile(t, dir, "ca.crt", authority.PEM())}
	files.CertFile, files.KeyFile = authority.Issue("member", []string{"127.0.0.1"}).WriteFiles(dir, "member")
	return files
}

func (g *guarded) addUsers(t *testing.T) {
	hashed, err := g.members[leading].users.passwords.Hash(t.Context(), auth.Client{}, "secret")
	require.NoError(t, err)
	g.hashed = base64.StdEncoding.EncodeToString(hashed)

	for _, req := range []*pb.InternalRaftRequest{
		{AuthUserAdd: &pb.AuthUserAddRequest{Name: "root", HashedPassword: g.hashed}},
		{AuthUserGrantRole: &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"}},
		{AuthUserAdd: &pb.AuthUserAddRequest{Name: "guest", HashedPassword: g.hashed}},
		{AuthUserAdd: &pb.AuthUserAddRequest{Name: "owner", HashedPassword: g.hashed}},
		{AuthUserAdd: &pb.AuthUserAddRequest{Name: "bystander", HashedPassword: g.hashed}},
		{AuthRoleAdd: &pb.AuthRoleAddRequest{Name: "a"}},
		{AuthRoleGrantPermission: &pb.AuthRoleGrantPermissionRequest{Name: "a", Perm: &authpb.Permission{
			PermType: authpb.READWRITE, Key: []byte("a/"), RangeEnd: []byte("a0"),
		}}},
		{AuthUserGrantRole: &pb.AuthUserGrantRoleRequest{User: "owner", Role: "a"}},
	} {
		require.NoError(t, as(t, g.members[leading], "", req))
	}
}

// tlsOf returns the TLS configuration of a visitor. If it has no certificate of its own, it gets
// one that names no user.
func (g *guarded) tlsOf(v visitor) *tls.Config {
	if v.isRevoked {
		return g.clients.ClientConfig(g.revoked)
	}
	return g.clients.ClientConfig(g.clients.Issue(v.certificate, nil))
}

// guardedLease is a lease with keys that begin with a/.
const guardedLease = 7

// prepare turns authentication on, makes what the requests are about, and returns the token of each
// user. If beforeDeletion is not nil, it is called while deletedUser still exists.
func (g *guarded) prepare(t *testing.T, beforeDeletion func()) map[string]string {
	m := g.members[leading]
	propose := func(req *pb.InternalRaftRequest) { require.NoError(t, as(t, m, "root", req)) }

	propose(&pb.InternalRaftRequest{AuthEnable: &pb.AuthEnableRequest{}})
	// it may be there
	_ = as(t, m, "root", &pb.InternalRaftRequest{LeaseGrant: &pb.LeaseGrantRequest{ID: guardedLease, TTL: 600}})
	for key, value := range map[string]string{
		"a/key":  "",
		"a/long": strings.Repeat("x", 2000),
		// The console shows the value of a version only if it differs from the one before.
		"a/treasure": fmt.Sprint("emeralds ", time.Now().UnixNano()),
	} {
		propose(&pb.InternalRaftRequest{
			Put: &pb.PutRequest{Key: []byte(key), Value: []byte(value), Lease: guardedLease},
		})
	}

	propose(&pb.InternalRaftRequest{AuthUserAdd: &pb.AuthUserAddRequest{Name: deletedUser, HashedPassword: g.hashed}})
	propose(&pb.InternalRaftRequest{AuthUserGrantRole: &pb.AuthUserGrantRoleRequest{User: deletedUser, Role: "root"}})
	tokens := map[string]string{deletedUser: loginAs(t, m, deletedUser)}
	if beforeDeletion != nil {
		beforeDeletion()
	}
	propose(&pb.InternalRaftRequest{AuthUserDelete: &pb.AuthUserDeleteRequest{Name: deletedUser}})

	for _, user := range []string{"guest", "owner", "root"} {
		tokens[user] = loginAs(t, m, user)
	}
	for _, m := range g.members {
		v, err := m.requests.reader.Read(t.Context(), true) // it has all of that
		require.NoError(t, err)
		v.Release()
	}
	return tokens
}

// change runs something while a member has other settings.
func (g *guarded) change(member int, set func(*live.Settings), run func()) {
	current := g.members[member].settings.live
	before := current.Load()
	defer current.Store(before)
	changed := *before
	set(&changed)
	current.Store(&changed)
	run()
}

// auditTail reads the audit lines of the requests that arrive after its creation.
type auditTail struct {
	t       *testing.T
	request string // for the messages of the test
	path    string // empty if the member has no audit log
	offset  int64
	since   time.Time
}

// auditedRequest has the fields of a line that the guards check.
type auditedRequest struct {
	Time                            time.Time
	Method, User, Certificate, Code string
	Address                         string
	Begins                          bool
}

func (g *guarded) followAudit(t *testing.T, member int, request string) *auditTail {
	tail := &auditTail{t: t, request: request, since: time.Now().Truncate(time.Microsecond)}
	if settings := g.cfgs[member].Audit; settings.Level == "all" {
		info, err := os.Stat(settings.Path)
		require.NoError(t, err)
		tail.path, tail.offset = settings.Path, info.Size()
	}
	return tail
}

// lines returns the lines of a method, or of all methods if it is empty.
func (a *auditTail) lines(method string) (lines []auditedRequest) {
	f, err := os.Open(a.path)
	if !assert.NoError(a.t, err) {
		return nil
	}
	defer f.Close()
	text, err := io.ReadAll(io.NewSectionReader(f, a.offset, math.MaxInt32))
	assert.NoError(a.t, err)

	for line := range bytes.Lines(text) {
		var r auditedRequest
		if json.Unmarshal(line, &r) == nil && !r.Time.Before(a.since) && r.Method != "" &&
			(r.Method == method || method == "") {
			lines = append(lines, r)
		}
	}
	return lines
}

// expect fails the test unless a line names the visitor and the method, and has the right result.
func (a *auditTail) expect(v visitor, method string, succeeded bool) {
	a.t.Helper()
	a.expectLine(method, func(r auditedRequest) bool {
		return v.matches(r) && succeeded == (r.Code == "OK" || r.Begins)
	})
}

// matches reports whether a line names the visitor. The console may have dropped a deleted user's
// token.
func (v visitor) matches(r auditedRequest) bool {
	isUser := r.User == v.user || v.user == deletedUser && r.User == ""
	return isUser && r.Certificate == v.certificate && strings.HasPrefix(r.Address, "127.0.0.1")
}

func (a *auditTail) expectLine(method string, matches func(auditedRequest) bool) {
	a.t.Helper()
	exists := func() bool { return a.path == "" || slices.ContainsFunc(a.lines(method), matches) }

	// A keep-alive does not wait for its line, nor does the end of a stream.
	if !exists() && !assert.Eventually(a.t, exists, 10*time.Second, 2*time.Millisecond) {
		require.Failf(a.t, "the audit line is missing", "%s has %+v", a.request, a.lines(""))
	}
}

// expectNone fails the test if the method has a line, or any method if it is empty.
func (a *auditTail) expectNone(method string) {
	a.t.Helper()
	if a.path != "" {
		assert.Empty(a.t, a.lines(method), a.request)
	}
}
