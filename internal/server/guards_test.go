package server

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/dolmen-io/dolmen/internal/config/limit"
	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// caller is a client with certain permissions. Each caller also has the permissions of those before
// it.
type caller int

const (
	nobody   caller = iota // brings no token
	signedIn               // a user without a permission
	keyOwner               // a user that may read and write the keys that begin with a/
	administrators
)

// visitor is a client that tries all requests.
type visitor struct {
	name   string
	rights caller
	// user is the user that the visitor's token or certificate names.
	user string
	// certificate is the common name of its certificate. A visitor with a certificate has no token.
	certificate string
	isRevoked   bool // the certificate is in --client-crl-file
	// refusal matches the reason for which the services refuse a request of the visitor.
	refusal string
}

// deletedUser was an administrator, and still has its signed token and its session in the console.
const deletedUser = "gone"

// visitors returns all visitors of a member, which may have --strict-security.
func visitors(isStrict bool) []visitor {
	const denied = "permission denied"
	stranger := visitor{
		name: "a certificate of no user", rights: signedIn, user: "stranger", certificate: "stranger",
		refusal: denied + "|user name not found",
	}
	if isStrict {
		stranger.rights = nobody
	}

	return []visitor{
		{name: "no login", rights: nobody, refusal: "user name is empty"},
		{
			name:    "a deleted user",
			rights:  nobody,
			user:    deletedUser,
			refusal: "revision of auth store is old|user name not found",
		},
		{name: "a revoked certificate", rights: nobody, user: "root", certificate: "root", isRevoked: true},
		stranger,
		{name: "a client's certificate", rights: signedIn, user: "guest", certificate: "guest", refusal: denied},
		{name: "a user without rights", rights: signedIn, user: "guest", refusal: denied},
		{name: "the owner of the keys", rights: keyOwner, user: "owner", refusal: denied},
		{name: "an administrator", rights: administrators, user: "root"},
		{name: "an administrator's certificate", rights: administrators, user: "root", certificate: "root"},
	}
}

// closedConnection matches the errors of a client whose certificate was refused. With TLS 1.3 the
// client may write before it reads the alert.
const closedConnection = "tls: |connection reset|broken pipe|EOF|closed|not be established"

// guardedMethod is a request, and the least privileged caller that may make it.
type guardedMethod struct {
	method  string // of gRPC, without etcd's package
	needs   caller
	request proto.Message
	// fails is an error that the request may return although it is permitted. If it is empty, the
	// request must succeed.
	fails string
}

// guardedMethods returns all gRPC methods. Each visitor calls them in this order.
func guardedMethods(peerURL string) []guardedMethod {
	key, lease := []byte("a/key"), int64(guardedLease)
	leader := &v3electionpb.LeaderKey{Name: []byte("a/election"), Key: []byte("a/election/7"), Lease: lease}
	toSite := wrapperspb.Bytes([]byte("{}"))
	return []guardedMethod{
		{"KV/Put", keyOwner, &pb.PutRequest{Key: key}, ""},
		{"KV/Range", keyOwner, &pb.RangeRequest{Key: key, Serializable: true}, ""},
		{"KV/Range", keyOwner, &pb.RangeRequest{Key: key, Revision: 1}, "compacted"},
		{"KV/RangeStream", keyOwner, &pb.RangeRequest{Key: key}, ""},
		{"KV/Txn", keyOwner, &pb.TxnRequest{Compare: []*pb.Compare{{Key: key}}}, ""},
		{"KV/DeleteRange", keyOwner, &pb.DeleteRangeRequest{Key: []byte("a/none")}, ""},
		{"KV/Compact", administrators, &pb.CompactionRequest{Revision: 1}, "compacted"},
		{"Watch/Watch", keyOwner, &pb.WatchRequest{
			RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: key}},
		}, ""},

		{"Lease/LeaseGrant", signedIn, &pb.LeaseGrantRequest{TTL: 60}, ""},
		{"Lease/LeaseKeepAlive", keyOwner, &pb.LeaseKeepAliveRequest{ID: lease}, ""},
		{"Lease/LeaseTimeToLive", keyOwner, &pb.LeaseTimeToLiveRequest{ID: lease, Keys: true}, ""},
		{"Lease/LeaseLeases", keyOwner, &pb.LeaseLeasesRequest{}, ""},

		{"v3lockpb.Lock/Lock", keyOwner, &v3lockpb.LockRequest{Name: []byte("a/lock"), Lease: lease}, ""},
		{"v3lockpb.Lock/Unlock", keyOwner, &v3lockpb.UnlockRequest{Key: []byte("a/lock/7")}, ""},
		{"v3electionpb.Election/Campaign", keyOwner, &v3electionpb.CampaignRequest{Name: leader.Name, Lease: lease},
			""},
		{"v3electionpb.Election/Leader", keyOwner, &v3electionpb.LeaderRequest{Name: leader.Name}, ""},
		{"v3electionpb.Election/Observe", keyOwner, &v3electionpb.LeaderRequest{Name: leader.Name}, ""},
		{"v3electionpb.Election/Proclaim", keyOwner, &v3electionpb.ProclaimRequest{Leader: leader},
			"election: not leader"},
		{"v3electionpb.Election/Resign", keyOwner, &v3electionpb.ResignRequest{Leader: leader}, ""},
		{"Lease/LeaseRevoke", keyOwner, &pb.LeaseRevokeRequest{ID: lease}, ""},

		{"Cluster/MemberList", signedIn, &pb.MemberListRequest{}, ""},
		{"Cluster/MemberAdd", administrators, &pb.MemberAddRequest{PeerURLs: []string{peerURL}},
			"Peer URLs already exists"},
		{"Cluster/MemberRemove", administrators, &pb.MemberRemoveRequest{ID: 1}, "member not found"},
		{"Cluster/MemberUpdate", administrators, &pb.MemberUpdateRequest{ID: 1, PeerURLs: []string{peerURL}},
			"member not found"},
		{"Cluster/MemberPromote", administrators, &pb.MemberPromoteRequest{ID: 1}, "member not found"},

		{"Maintenance/Status", signedIn, &pb.StatusRequest{}, ""},
		{"Maintenance/Alarm", signedIn, &pb.AlarmRequest{}, ""},
		{"Maintenance/Alarm", administrators, &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE}, ""},
		{"dolmen.Site/Position", administrators, toSite, ""},
		{"dolmen.Site/Attach", administrators, toSite, ""},
		{"dolmen.Site/Yield", administrators, toSite, "not for cluster"},
		{"dolmen.Site/Supersede", administrators, toSite, "not for cluster"},
		{"dolmen.Site/TakeOver", administrators, toSite, "no standby"},
		{"dolmen.Site/Resume", administrators, toSite, "not for cluster"},
		{"dolmen.Site/Cancel", administrators, toSite, "no switch"},
		{"dolmen.Site/Follow", administrators, toSite, "no other site"},
		{"dolmen.Site/Fence", administrators, toSite, "not taken over"},
		{"dolmen.Site/Forget", administrators, toSite, ""},
		{"Maintenance/Defragment", administrators, &pb.DefragmentRequest{}, ""},
		{"Maintenance/Hash", administrators, &pb.HashRequest{}, ""},
		{"Maintenance/HashKV", administrators, &pb.HashKVRequest{}, ""},
		{"Maintenance/Snapshot", administrators, &pb.SnapshotRequest{}, ""},
		{"Maintenance/MoveLeader", administrators, &pb.MoveLeaderRequest{TargetID: 1}, "leader"},
		{"Maintenance/Downgrade", administrators, &pb.DowngradeRequest{Action: pb.DowngradeRequest_CANCEL}, ""},

		{"Auth/AuthStatus", nobody, &pb.AuthStatusRequest{}, ""},
		{"Auth/Authenticate", nobody, &pb.AuthenticateRequest{Name: "root", Password: "secret"}, ""},
		{"Auth/AuthEnable", administrators, &pb.AuthEnableRequest{}, ""},
		{"Auth/UserAdd", administrators,
			&pb.AuthUserAddRequest{Name: "u", Options: &authpb.UserAddOptions{NoPassword: true}}, ""},
		{"Auth/UserGet", administrators, &pb.AuthUserGetRequest{Name: "u"}, ""},
		{"Auth/UserList", administrators, &pb.AuthUserListRequest{}, ""},
		{"Auth/UserChangePassword", administrators, &pb.AuthUserChangePasswordRequest{Name: "u", Password: "p"}, ""},
		{"Auth/RoleAdd", administrators, &pb.AuthRoleAddRequest{Name: "r"}, ""},
		{"Auth/RoleGet", administrators, &pb.AuthRoleGetRequest{Role: "r"}, ""},
		{"Auth/RoleList", administrators, &pb.AuthRoleListRequest{}, ""},
		{"Auth/RoleGrantPermission", administrators,
			&pb.AuthRoleGrantPermissionRequest{Name: "r", Perm: &authpb.Permission{Key: key}}, ""},
		{"Auth/RoleRevokePermission", administrators, &pb.AuthRoleRevokePermissionRequest{Role: "r", Key: key}, ""},
		{"Auth/UserGrantRole", administrators, &pb.AuthUserGrantRoleRequest{User: "u", Role: "r"}, ""},
		{"Auth/UserRevokeRole", administrators, &pb.AuthUserRevokeRoleRequest{Name: "u", Role: "r"}, ""},
		{"Auth/RoleDelete", administrators, &pb.AuthRoleDeleteRequest{Role: "r"}, ""},
		{"Auth/UserDelete", administrators, &pb.AuthUserDeleteRequest{Name: "u"}, ""},

		{"grpc.health.v1.Health/Check", nobody, &grpc_health_v1.HealthCheckRequest{}, ""},
		{"grpc.health.v1.Health/List", nobody, &grpc_health_v1.HealthListRequest{}, ""},
		{"grpc.health.v1.Health/Watch", nobody, &grpc_health_v1.HealthCheckRequest{}, ""},
		{"Auth/AuthDisable", administrators, &pb.AuthDisableRequest{}, ""}, // the last: it ends all tokens
	}
}

// limitOfRequests is a limit of the settings, and what it refuses.
type limitOfRequests struct {
	flag     string
	set      func(*live.Settings)
	refusal  string
	requests []guardedMethod // made by administrators
}

func limitsOfRequests(peerURL string) []limitOfRequests {
	key, long, lease := []byte("a/long"), []byte(strings.Repeat("x", 2000)), int64(guardedLease)
	get := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: key}}}
	put := &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: key, Value: long}}}
	all := guardedMethods(peerURL)
	for i := range all {
		all[i].needs = nobody
	}
	return []limitOfRequests{
		{"--max-client-requests", func(s *live.Settings) { s.ClientLimits[limit.Requests].Default = 1 },
			"too many requests", all},
		{"a panic", func(s *live.Settings) { s.Audit = nil }, "the request failed unexpectedly", all},
		{"--max-request-bytes", func(s *live.Settings) { s.MaxRequestBytes = 1000 }, "request is too large",
			[]guardedMethod{
				{"KV/Put", keyOwner, put.GetRequestPut(), ""},
				{"KV/Txn", keyOwner, &pb.TxnRequest{Success: []*pb.RequestOp{put}}, ""},
				{"v3lockpb.Lock/Lock", keyOwner,
					&v3lockpb.LockRequest{Name: append([]byte("a/"), long...), Lease: lease},
					""},
				{"v3electionpb.Election/Campaign", keyOwner,
					&v3electionpb.CampaignRequest{Name: key, Value: long, Lease: lease}, ""},
			}},
		{"--max-response-bytes", func(s *live.Settings) { s.MaxResponseBytes = 1000 },
			"the answer is longer than 1000 bytes", []guardedMethod{
				{"KV/Range", keyOwner, get.GetRequestRange(), ""},
				{"KV/Range", keyOwner, &pb.RangeRequest{Key: key, Serializable: true}, ""},
				{"KV/Txn", keyOwner, &pb.TxnRequest{Success: []*pb.RequestOp{get}}, ""},
				{"KV/DeleteRange", keyOwner,
					&pb.DeleteRangeRequest{Key: []byte("a/long"), RangeEnd: []byte("a/m"), PrevKv: true}, ""},
			}},
	}
}

// TestGuards makes each request of each port as each visitor, and checks the answer and the audit
// log. A new method, route, page or transport needs an entry in the tables.
func TestGuards(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	g := newGuarded(t)
	listed := map[string]bool{}
	for _, m := range guardedMethods(g.peerURL()) {
		listed[fullName(m.descriptor(t))] = true
	}
	for _, m := range g.members {
		require.ElementsMatch(t, slices.Collect(maps.Keys(listed)), m.frontend.rpc.Methods(),
			"each method needs an entry, and each entry a method")
	}

	t.Run("client and metrics ports", g.testClientRoutes)
	t.Run("peer port", g.testPeerRoutes)
	t.Run("console", g.testConsole)
	t.Run("browsers", g.testBrowsers)
	for _, w := range ways() {
		t.Run(w.name, func(t *testing.T) {
			for _, v := range visitors(g.cfgs[w.member].StrictSecurity) {
				// TLS demands a certificate, which is a login unless there is also a token.
				if w.isSecure && v.user != "" || !w.isSecure && v.certificate == "" {
					g.testMethods(t, w, v)
				}
			}
			g.testLimits(t, w)
		})
	}
}

// testMethods calls all methods as one visitor.
func (g *guarded) testMethods(t *testing.T, w way, v visitor) {
	token, ask := g.prepare(t, nil)[v.user], g.connect(t, w, v)
	if v.certificate != "" {
		token = ""
	}

	for _, m := range guardedMethods(g.peerURL()) {
		d := m.descriptor(t)
		if !w.serves(d) {
			continue
		}
		log := g.followAudit(t, w.member, fmt.Sprintf("%s by %s", m.method, v.name))
		refusal := g.ask(t, ask, token, m)

		switch {
		case v.isRevoked:
			assert.Regexp(t, closedConnection, refusal, log.request)
			log.expectNone(fullName(d))
		case v.certificate != "" && w.isJSON: // as in etcd, the gateway cannot act for a certificate
			assert.Contains(t, refusal, "CommonName of client", log.request)
			log.expectNone(fullName(d))
		case v.rights < m.needs:
			justEnds := refusal == "EOF" && d.Name() == "Observe" // as in etcd
			if !justEnds {
				assert.Regexp(t, v.refusal, refusal, log.request)
			}
			log.expect(v, fullName(d), justEnds)
		default:
			assert.True(t, refusal == "" || m.fails != "" && strings.Contains(refusal, m.fails), "%s: %s",
				log.request, refusal)
			log.expect(v, fullName(d), refusal == "")
		}
	}
}

// testLimits sends requests that exceed a limit.
func (g *guarded) testLimits(t *testing.T, w way) {
	tokens, ask := g.prepare(t, nil), g.connect(t, w, visitor{})
	for _, l := range limitsOfRequests(g.peerURL()) {
		g.change(w.member, l.set, func() {
			for _, m := range l.requests {
				if !w.serves(m.descriptor(t)) {
					continue
				}
				token := ""
				if m.needs == keyOwner {
					token = tokens["owner"]
				}
				refusal := g.ask(t, ask, token, m)
				for n := 0; l.flag == "--max-client-requests" && !strings.Contains(refusal, l.refusal) && n < 10; n++ {
					refusal = g.ask(t, ask, token, m)
				}
				assert.Contains(t, refusal, l.refusal, "%s: %s", l.flag, m.method)
			}
		})
	}
}
