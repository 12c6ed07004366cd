package server

import (
	"maps"
	"net/http"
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

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/config/limit"
	"github.com/dolmen-io/dolmen/internal/config/live"
)

// caller is a client with certain permissions. Each caller also has the permissions of those before it.
type caller int

const (
	nobody   caller = iota // brings no token
	signedIn               // a user without a permission
	keyOwner               // a user that may read and write the keys that begin with a/
	administrators
)

// guardedMethod is a request, and the least privileged caller that may make it.
type guardedMethod struct {
	method  string // of gRPC, without etcd's package
	needs   caller
	request proto.Message
	// fails is an error that the request may return although it is permitted. If it is empty, the request must succeed.
	fails string
}

// guardedMethods returns all gRPC methods. Each way calls them in this order, once by each caller up to the first that has the
// permission.
func guardedMethods(peerURL string) []guardedMethod {
	key, lease := []byte("a/key"), int64(guardedLease)
	leader := &v3electionpb.LeaderKey{Name: []byte("a/election"), Key: []byte("a/election/7"), Lease: lease}
	return []guardedMethod{
		{"KV/Put", keyOwner, &pb.PutRequest{Key: key}, ""},
		{"KV/Range", keyOwner, &pb.RangeRequest{Key: key, Serializable: true}, ""},
		{"KV/Range", keyOwner, &pb.RangeRequest{Key: key, Revision: 1}, "compacted"},
		{"KV/RangeStream", keyOwner, &pb.RangeRequest{Key: key}, ""},
		{"KV/Txn", keyOwner, &pb.TxnRequest{Compare: []*pb.Compare{{Key: key}}}, ""},
		{"KV/DeleteRange", keyOwner, &pb.DeleteRangeRequest{Key: []byte("a/none")}, ""},
		{"KV/Compact", administrators, &pb.CompactionRequest{Revision: 1}, "compacted"},
		{"Watch/Watch", keyOwner, &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: key}}}, ""},

		{"Lease/LeaseGrant", signedIn, &pb.LeaseGrantRequest{TTL: 60}, ""},
		{"Lease/LeaseKeepAlive", keyOwner, &pb.LeaseKeepAliveRequest{ID: lease}, ""},
		{"Lease/LeaseTimeToLive", keyOwner, &pb.LeaseTimeToLiveRequest{ID: lease, Keys: true}, ""},
		{"Lease/LeaseLeases", keyOwner, &pb.LeaseLeasesRequest{}, ""},

		{"v3lockpb.Lock/Lock", keyOwner, &v3lockpb.LockRequest{Name: []byte("a/lock"), Lease: lease}, ""},
		{"v3lockpb.Lock/Unlock", keyOwner, &v3lockpb.UnlockRequest{Key: []byte("a/lock/7")}, ""},
		{"v3electionpb.Election/Campaign", keyOwner, &v3electionpb.CampaignRequest{Name: leader.Name, Lease: lease}, ""},
		{"v3electionpb.Election/Leader", keyOwner, &v3electionpb.LeaderRequest{Name: leader.Name}, ""},
		{"v3electionpb.Election/Observe", keyOwner, &v3electionpb.LeaderRequest{Name: leader.Name}, ""},
		{"v3electionpb.Election/Proclaim", keyOwner, &v3electionpb.ProclaimRequest{Leader: leader}, "election: not leader"},
		{"v3electionpb.Election/Resign", keyOwner, &v3electionpb.ResignRequest{Leader: leader}, ""},
		{"Lease/LeaseRevoke", keyOwner, &pb.LeaseRevokeRequest{ID: lease}, ""},

		{"Cluster/MemberList", signedIn, &pb.MemberListRequest{}, ""},
		{"Cluster/MemberAdd", administrators, &pb.MemberAddRequest{PeerURLs: []string{peerURL}}, "Peer URLs already exists"},
		{"Cluster/MemberRemove", administrators, &pb.MemberRemoveRequest{ID: 1}, "member not found"},
		{"Cluster/MemberUpdate", administrators, &pb.MemberUpdateRequest{ID: 1, PeerURLs: []string{peerURL}}, "member not found"},
		{"Cluster/MemberPromote", administrators, &pb.MemberPromoteRequest{ID: 1}, "member not found"},

		{"Maintenance/Status", signedIn, &pb.StatusRequest{}, ""},
		{"Maintenance/Alarm", signedIn, &pb.AlarmRequest{}, ""},
		{"Maintenance/Alarm", administrators, &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE}, ""},
		{"Maintenance/Defragment", administrators, &pb.DefragmentRequest{}, ""},
		{"Maintenance/Hash", administrators, &pb.HashRequest{}, ""},
		{"Maintenance/HashKV", administrators, &pb.HashKVRequest{}, ""},
		{"Maintenance/Snapshot", administrators, &pb.SnapshotRequest{}, ""},
		{"Maintenance/MoveLeader", administrators, &pb.MoveLeaderRequest{TargetID: 1}, "leader"},
		{"Maintenance/Downgrade", administrators, &pb.DowngradeRequest{Action: pb.DowngradeRequest_CANCEL}, ""},

		{"Auth/AuthStatus", nobody, &pb.AuthStatusRequest{}, ""},
		{"Auth/Authenticate", nobody, &pb.AuthenticateRequest{Name: "root", Password: "secret"}, ""},
		{"Auth/AuthEnable", administrators, &pb.AuthEnableRequest{}, ""},
		{"Auth/UserAdd", administrators, &pb.AuthUserAddRequest{Name: "u", Options: &authpb.UserAddOptions{NoPassword: true}}, ""},
		{"Auth/UserGet", administrators, &pb.AuthUserGetRequest{Name: "u"}, ""},
		{"Auth/UserList", administrators, &pb.AuthUserListRequest{}, ""},
		{"Auth/UserChangePassword", administrators, &pb.AuthUserChangePasswordRequest{Name: "u", Password: "p"}, ""},
		{"Auth/RoleAdd", administrators, &pb.AuthRoleAddRequest{Name: "r"}, ""},
		{"Auth/RoleGet", administrators, &pb.AuthRoleGetRequest{Role: "r"}, ""},
		{"Auth/RoleList", administrators, &pb.AuthRoleListRequest{}, ""},
		{"Auth/RoleGrantPermission", administrators, &pb.AuthRoleGrantPermissionRequest{Name: "r", Perm: &authpb.Permission{Key: key}}, ""},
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

// guardedRoutes has all routes of HTTP by the URLs that serve them, and those that only administrators may use.
func guardedRoutes() (client, metrics, peers []string, administrators map[string]bool) {
	metrics = []string{
		"/metrics", "/health", "/livez", "/livez/serializable_read", "/livez/apply_hang",
		"/readyz", "/readyz/data_corruption", "/readyz/serializable_read", "/readyz/linearizable_read", "/readyz/non_learner",
		"/readyz/disk_stall", "/readyz/apply_lag", "/readyz/disk_space", "/readyz/leader", "/readyz/alarms", "/readyz/disks", "/readyz/audit_log",
	}
	client = append(slices.Clone(metrics), "/version", "/dolmen/version", "/dolmen/status", "/revision", "/revision/writers", "/debug/vars", "/debug/top", "/backup/status", "/backup/now",
		"/debug/pprof/", "/debug/pprof/profile", "/debug/pprof/symbol", "/debug/pprof/cmdline", "/debug/pprof/trace", // with --enable-pprof
		"/console/", // with --console: a client of the other routes and of gRPC, with the browser's rights. Package console tests it
		"/v3/")      // the methods of gRPC
	peers = []string{
		"/version", "/dolmen/version", "/members", "/members/hashkv", "/members/promote/", "/raft", "/raft/",
		"/leases", "/leases/internal", "POST /dolmen/leases", "/downgrade/enabled", "GET /dolmen/joining", "GET /dolmen/candidate", "POST /dolmen/join", "GET /dolmen/backup", "GET /dolmen/settings", "POST /dolmen/disk",
		"GET /dolmen/progress", "POST /dolmen/forward", // TestForwardedRights has the permissions of forwarded calls
	}
	return client, metrics, peers, map[string]bool{
		"/debug/top": true, "/members/promote/": true, "/backup/status": true, "/backup/now": true, "/revision/writers": true,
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
		{"--max-client-requests", func(s *live.Settings) { s.ClientLimits[limit.Requests] = 1 }, "too many requests", all},
		{"a panic", func(s *live.Settings) { s.Audit = nil }, "the request failed unexpectedly", all},
		{"--max-request-bytes", func(s *live.Settings) { s.MaxRequestBytes = 1000 }, "request is too large", []guardedMethod{
			{"KV/Put", keyOwner, put.GetRequestPut(), ""},
			{"KV/Txn", keyOwner, &pb.TxnRequest{Success: []*pb.RequestOp{put}}, ""},
			{"v3lockpb.Lock/Lock", keyOwner, &v3lockpb.LockRequest{Name: append([]byte("a/"), long...), Lease: lease}, ""},
			{"v3electionpb.Election/Campaign", keyOwner, &v3electionpb.CampaignRequest{Name: key, Value: long, Lease: lease}, ""},
		}},
		{"--max-response-bytes", func(s *live.Settings) { s.MaxResponseBytes = 1000 }, "the answer is longer than 1000 bytes", []guardedMethod{
			{"KV/Range", keyOwner, get.GetRequestRange(), ""},
			{"KV/Range", keyOwner, &pb.RangeRequest{Key: key, Serializable: true}, ""},
			{"KV/Txn", keyOwner, &pb.TxnRequest{Success: []*pb.RequestOp{get}}, ""},
			{"KV/DeleteRange", keyOwner, &pb.DeleteRangeRequest{Key: []byte("a/long"), RangeEnd: []byte("a/m"), PrevKv: true}, ""},
		}},
	}
}

// TestGuards calls all methods in all ways. A method, a route or a transport that is new needs an entry in the tables above.
func TestGuards(t *testing.T) {
	g := newGuarded(t)
	listed := map[string]bool{}
	for _, m := range guardedMethods(g.peerURL()) {
		listed[fullName(m.descriptor(t))] = true
	}
	for _, m := range g.members {
		require.ElementsMatch(t, slices.Collect(maps.Keys(listed)), m.frontend.rpc.Methods(), "each method needs an entry, and each entry a method")
	}
	t.Run("routes", g.testRoutes)
	for _, w := range ways() {
		t.Run(w.name, func(t *testing.T) {
			ask := w.connect(t, g.members[w.member])
			g.testPermissions(t, w, ask)
			g.testLimits(t, w, ask)
		})
	}
}

// testPermissions calls each method as every caller that lacks the permission, and as one that has it.
func (g *guarded) testPermissions(t *testing.T, w way, ask askFunc) {
	tokens := g.prepare(t)
	for _, m := range guardedMethods(g.peerURL()) {
		if !w.serves(m.descriptor(t)) {
			continue
		}
		for who := nobody; who < m.needs; who++ {
			assert.Regexp(t, "user name is empty|permission denied|EOF", g.ask(t, ask, tokens[who], m), "%s by caller %d", m.method, who)
		}
		if refusal := g.ask(t, ask, tokens[m.needs], m); refusal != "" {
			assert.True(t, m.fails != "" && strings.Contains(refusal, m.fails), "%s: %s", m.method, refusal)
		}
	}
	g.requireAudited(t, w)
}

// testLimits sends requests that exceed a limit.
func (g *guarded) testLimits(t *testing.T, w way, ask askFunc) {
	tokens := g.prepare(t)
	for _, l := range limitsOfRequests(g.peerURL()) {
		g.change(w.member, l.set, func() {
			for _, m := range l.requests {
				if !w.serves(m.descriptor(t)) {
					continue
				}
				refusal := g.ask(t, ask, tokens[m.needs], m)
				for n := 0; l.flag == "--max-client-requests" && !strings.Contains(refusal, l.refusal) && n < 10; n++ {
					refusal = g.ask(t, ask, tokens[m.needs], m)
				}
				assert.Contains(t, refusal, l.refusal, "%s: %s", l.flag, m.method)
			}
		})
	}
}

// testRoutes requests routes that only administrators may use, and sends requests from origins that browsers must not use.
func (g *guarded) testRoutes(t *testing.T) {
	client, metrics, peers, forAdministrators := guardedRoutes()
	for _, m := range g.members {
		require.ElementsMatch(t, client, m.frontend.handlers.Client.Routes(), "client URLs: each route needs an entry")
		require.ElementsMatch(t, metrics, m.frontend.handlers.Metrics.Routes(), "metrics URLs: each route needs an entry")
		require.ElementsMatch(t, peers, m.frontend.handlers.Peer.Routes(), "peer URLs: each route needs an entry")
	}
	tokens := g.prepare(t)
	for at, m := range g.members {
		for _, http2 := range []bool{false, true} {
			if http2 && g.cfgs[at].GRPC.Transport == config.TransportGRPCGo {
				continue // it has HTTP/2 with TLS only
			}
			for _, path := range client {
				header := http.Header{"Origin": {"http://other.example"}}
				status, _, _ := fetch(t, http2, http.MethodOptions, "http://"+clientAddress(m)+path, "other.example", header)
				require.Equal(t, http.StatusMisdirectedRequest, status, "--host-whitelist: %s", path)
				_, got, _ := fetch(t, http2, http.MethodOptions, "http://"+clientAddress(m)+path, "", header)
				require.Empty(t, got.Get("Access-Control-Allow-Origin"), "--cors: %s", path)
			}
		}
		for _, r := range []struct{ route, method, url string }{
			{"/debug/top", http.MethodGet, "http://" + clientAddress(m) + "/debug/top"},
			{"/backup/status", http.MethodGet, "http://" + clientAddress(m) + "/backup/status"},
			{"/backup/now", http.MethodPost, "http://" + clientAddress(m) + "/backup/now"},
			{"/revision/writers", http.MethodGet, "http://" + clientAddress(m) + "/revision/writers?of=2"},
			{"/members/promote/", http.MethodPost, g.cfgs[at].AdvertisePeerURLs[0].String() + "/members/promote/1"},
		} {
			require.True(t, forAdministrators[r.route])
			for who, token := range tokens {
				header := http.Header{}
				if token != "" {
					header.Set("Authorization", token)
				}
				_, _, body := fetch(t, false, r.method, r.url, "", header)
				refused := strings.Contains(body, "user name is empty") || strings.Contains(body, "permission denied")
				require.Equal(t, caller(who) < administrators, refused, "%s by caller %d: %s", r.route, who, body)
			}
		}
	}
}
