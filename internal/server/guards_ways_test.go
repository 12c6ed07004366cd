package server

import (
	"bufio"
	"bytes"
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/coder/websocket"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/dynamicpb"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/console/host"
	"github.com/dolmen-io/dolmen/internal/state/auth"
)

// The members of a guarded cluster.
const (
	leading   = iota // without an audit log: small requests are answered on the reader of their connection
	following        // with one, for which requests go to their handlers
	onGRPCGo         // with one, too
)

// guarded is a cluster with users, to which one client connects in several ways.
type guarded struct {
	*fleet
	audited map[string]int // calls since the last prepare, by method
	since   time.Time      // of the last prepare
}

// emptyConsole is a console without pages, because this package must not import the real one.
type emptyConsole struct{ http.Handler }

func newEmptyConsole(*host.Member) host.Console { return emptyConsole{http.NotFoundHandler()} }

func (emptyConsole) Close() {}

func newGuarded(t *testing.T) *guarded {
	transports := []string{leading: config.TransportDolmen, following: config.TransportDolmen, onGRPCGo: config.TransportGRPCGo}
	require.Subset(t, transports, config.Transports(), "a transport needs a member and its ways")
	g := &guarded{fleet: newFleetWith(t, config.EngineMemory, len(transports), func(cfg *config.Config) {
		var at int
		_, err := fmt.Sscanf(cfg.Name, "m%d", &at)
		require.NoError(t, err)
		cfg.GRPC.Transport, cfg.UnsafeNoFsync, cfg.EnablePprof = transports[at], true, true
		cfg.ListenClientURLs = []url.URL{{Scheme: "http", Host: "127.0.0.1:0"}, {Scheme: "https", Host: "127.0.0.1:0"}} // on one port
		cfg.ClientTLS.AutoTLS, cfg.Auth.BcryptCost, cfg.StrictReconfigCheck = true, 4, false
		cfg.Console = config.ConsoleRead
		cfg.HostWhitelist, cfg.CORS = []string{"127.0.0.1"}, []string{"http://friend.example"}
		cfg.Audit.Path, cfg.Audit.Policy = filepath.Join(cfg.DataDir, "audit"), config.AuditBlock
		if at != leading {
			cfg.Audit.Level = "all"
		}
	})}
	if at := g.leader(); at != leading {
		require.NoError(t, g.members[at].operator.MoveLeader(t.Context(), g.members[leading].id.Member))
	}
	hashed, err := g.members[leading].users.passwords.Hash(t.Context(), auth.Client{}, "secret")
	require.NoError(t, err)
	for _, req := range []*pb.InternalRaftRequest{
		{AuthUserAdd: &pb.AuthUserAddRequest{Name: "root", HashedPassword: base64.StdEncoding.EncodeToString(hashed)}},
		{AuthUserGrantRole: &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"}},
		{AuthUserAdd: &pb.AuthUserAddRequest{Name: "guest", HashedPassword: "cA=="}},
		{AuthUserAdd: &pb.AuthUserAddRequest{Name: "owner", HashedPassword: "cA=="}},
		{AuthRoleAdd: &pb.AuthRoleAddRequest{Name: "a"}},
		{AuthRoleGrantPermission: &pb.AuthRoleGrantPermissionRequest{Name: "a", Perm: &authpb.Permission{
			PermType: authpb.READWRITE, Key: []byte("a/"), RangeEnd: []byte("a0"),
		}}},
		{AuthUserGrantRole: &pb.AuthUserGrantRoleRequest{User: "owner", Role: "a"}},
	} {
		require.NoError(t, as(t, g.members[leading], "", req))
	}
	return g
}

// guardedLease is a lease with keys that begin with a/.
const guardedLease = 7

// prepare turns authentication on, makes what the requests are about, and returns the tokens of the callers.
func (g *guarded) prepare(t *testing.T) []string {
	m := g.members[leading]
	require.NoError(t, as(t, m, "root", &pb.InternalRaftRequest{AuthEnable: &pb.AuthEnableRequest{}}))
	_ = as(t, m, "root", &pb.InternalRaftRequest{LeaseGrant: &pb.LeaseGrantRequest{ID: guardedLease, TTL: 600}}) // it may be there
	for key, value := range map[string]string{"a/key": "", "a/long": strings.Repeat("x", 2000)} {
		require.NoError(t, as(t, m, "root", &pb.InternalRaftRequest{Put: &pb.PutRequest{
			Key: []byte(key), Value: []byte(value), Lease: guardedLease,
		}}))
	}
	tokens := []string{nobody: "", signedIn: loginAs(t, m, "guest"), keyOwner: loginAs(t, m, "owner"), administrators: loginAs(t, m, "root")}
	for _, m := range g.members {
		v, err := m.Read(t.Context(), true) // it has all of that
		require.NoError(t, err)
		v.Release()
	}
	g.audited, g.since = map[string]int{}, time.Now().Truncate(time.Microsecond)
	return tokens
}

// change runs something while a member has other settings.
func (g *guarded) change(member int, set func(*live.Settings), run func()) {
	current := g.members[member].live
	before := current.Load()
	defer current.Store(before)
	changed := *before
	set(&changed)
	current.Store(&changed)
	run()
}

// requireAudited fails the test unless the audit log has a line for each call since the last prepare.
func (g *guarded) requireAudited(t *testing.T, w way) {
	if g.cfgs[w.member].Audit.Level != "all" {
		return
	}
	// The line of a stream that its client has left comes a moment later.
	missing := map[string]int{}
	if !assert.Eventually(t, func() bool {
		missing = maps.Clone(g.audited)
		text, err := os.ReadFile(g.cfgs[w.member].Audit.Path)
		require.NoError(t, err)
		for line := range bytes.Lines(text) {
			var r struct {
				Time   time.Time
				Method string
			}
			if json.Unmarshal(line, &r) == nil && !r.Time.Before(g.since) {
				missing[r.Method]--
			}
		}
		maps.DeleteFunc(missing, func(_ string, n int) bool { return n <= 0 }) // below 0 for Watch: observing an election watches, too
		return len(missing) == 0
	}, 3*time.Second, 10*time.Millisecond) {
		require.Empty(t, missing)
	}
}

// way is a protocol and a transport by which requests reach a member.
type way struct {
	name    string
	member  int
	serves  func(protoreflect.MethodDescriptor) bool
	connect func(*testing.T, *Member) askFunc
}

// askFunc makes a request, and returns the first message of the answer as text.
type askFunc func(ctx context.Context, token string, method protoreflect.MethodDescriptor, req proto.Message) (answer string, err error)

func ways() []way {
	return []way{
		{"direct calls", leading, all, overGRPC(false)},
		{"handlers, on a follower", following, all, overGRPC(false)},
		{"TLS", following, all, overGRPC(true)},
		{"JSON over HTTP/1.1", following, inJSON, overJSON(false)},
		{"JSON over HTTP/2", following, inJSON, overJSON(true)},
		{"a websocket", following, streamsInJSON, overWebsocket},
		{"grpc-go", onGRPCGo, all, overGRPC(false)},
		{"grpc-go behind net/http", onGRPCGo, all, overGRPC(true)},
		{"JSON to grpc-go", onGRPCGo, inJSON, overJSON(false)},
	}
}

func all(protoreflect.MethodDescriptor) bool      { return true }
func inJSON(m protoreflect.MethodDescriptor) bool { return jsonPath(m) != "" }

// streamsInJSON are the methods of websockets: a single request would wait for the end of what the client sends.
func streamsInJSON(m protoreflect.MethodDescriptor) bool { return inJSON(m) && m.IsStreamingClient() }

// peerURL is a URL of a member.
func (g *guarded) peerURL() string { return g.cfgs[0].AdvertisePeerURLs[0].String() }

func clientAddress(m *Member) string { return m.frontend.Client[0].Addr().String() }

func overGRPC(secure bool) func(*testing.T, *Member) askFunc {
	return func(t *testing.T, m *Member) askFunc {
		creds := insecure.NewCredentials()
		if secure {
			creds = credentials.NewTLS(m.LoopbackTLS())
		}
		conn, err := grpc.NewClient(clientAddress(m), grpc.WithTransportCredentials(creds))
		require.NoError(t, err)
		t.Cleanup(func() { _ = conn.Close() })
		return func(ctx context.Context, token string, method protoreflect.MethodDescriptor, req proto.Message) (string, error) {
			if token != "" {
				ctx = metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, token)
			}
			stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: method.IsStreamingClient(), ServerStreams: method.IsStreamingServer()},
				fullName(method))
			if err != nil {
				return "", err
			}
			_ = stream.SendMsg(req) // the answer says why it fails
			answer := dynamicpb.NewMessage(method.Output())
			err = stream.RecvMsg(answer)
			return answer.String(), err
		}
	}
}

func httpTransport(t *testing.T, http2 bool) *http.Transport {
	transport := &http.Transport{Protocols: &http.Protocols{}}
	transport.Protocols.SetHTTP1(!http2)
	transport.Protocols.SetUnencryptedHTTP2(http2)
	t.Cleanup(transport.CloseIdleConnections)
	return transport
}

// fetch makes a request of HTTP. An empty host is that of the address.
func fetch(t *testing.T, http2 bool, method, address, host string, header http.Header) (status int, got http.Header, body string) {
	r, err := http.NewRequestWithContext(t.Context(), method, address, nil)
	require.NoError(t, err)
	r.Host, r.Header = host, header
	transport := httpTransport(t, http2)
	defer transport.CloseIdleConnections()
	res, err := transport.RoundTrip(r)
	require.NoError(t, err)
	text, err := io.ReadAll(res.Body)
	require.NoError(t, errors.Join(err, res.Body.Close()))
	return res.StatusCode, res.Header, string(text)
}

func overJSON(http2 bool) func(*testing.T, *Member) askFunc {
	return func(t *testing.T, m *Member) askFunc {
		transport := httpTransport(t, http2)
		return func(ctx context.Context, token string, method protoreflect.MethodDescriptor, req proto.Message) (string, error) {
			body, err := protojson.Marshal(req)
			if err != nil {
				return "", err
			}
			r, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+clientAddress(m)+jsonPath(method), bytes.NewReader(body))
			if err != nil {
				return "", err
			}
			if token != "" {
				r.Header.Set("Authorization", token)
			}
			res, err := transport.RoundTrip(r)
			if err != nil {
				return "", err
			}
			answer, err := bufio.NewReader(res.Body).ReadString('\n')
			if errors.Is(err, io.EOF) && answer != "" { // unary answers are a line without an end
				err = nil
			}
			return answer, errors.Join(err, res.Body.Close())
		}
	}
}

func overWebsocket(_ *testing.T, m *Member) askFunc {
	return func(ctx context.Context, token string, method protoreflect.MethodDescriptor, req proto.Message) (string, error) {
		options := &websocket.DialOptions{}
		if token != "" {
			options.Subprotocols = []string{"Bearer", token}
		}
		conn, _, err := websocket.Dial(ctx, "ws://"+clientAddress(m)+jsonPath(method), options) //nolint:bodyclose // it has none
		if err != nil {
			return "", err
		}
		defer func() { _ = conn.CloseNow() }()
		body, err := protojson.Marshal(req)
		if err != nil {
			return "", err
		}
		if err := conn.Write(ctx, websocket.MessageText, body); err != nil {
			return "", err
		}
		_, answer, err := conn.Read(ctx)
		return string(answer), err
	}
}

// fullName is the method as gRPC calls it.
func fullName(m protoreflect.MethodDescriptor) string {
	return fmt.Sprintf("/%s/%s", m.Parent().FullName(), m.Name())
}

// jsonPath is where the gateway serves a method, empty if it does not.
func jsonPath(m protoreflect.MethodDescriptor) (path string) {
	m.Options().ProtoReflect().Range(func(field protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		if field.FullName() == "google.api.http" {
			path = v.Message().Get(field.Message().Fields().ByName("post")).String()
		}
		return true
	})
	return path
}

func (m *guardedMethod) descriptor(t *testing.T) protoreflect.MethodDescriptor {
	name := strings.ReplaceAll(m.method, "/", ".")
	if strings.Count(name, ".") == 1 {
		name = "etcdserverpb." + name
	}
	d, err := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(name))
	require.NoError(t, err)
	return d.(protoreflect.MethodDescriptor)
}

// refusals are where answers have the reason for which a request is refused.
var refusals = regexp.MustCompile(`(?:"message":|"?cancel_reason"?:)\s*"([^"]+)"`)

// passing matches the errors of a member that has no leader for a moment.
var passing = regexp.MustCompile("leader changed|no leader|timed out|proposal dropped")

// ask makes a request and returns why it was refused, empty if it was not.
func (g *guarded) ask(t *testing.T, ask askFunc, token string, m guardedMethod) (refusal string) {
	d := m.descriptor(t)
	for {
		ctx, cancel := context.WithTimeout(t.Context(), fleetPatience)
		answer, err := ask(ctx, token, d, m.request)
		cancel()
		g.audited[fullName(d)]++
		switch found := refusals.FindStringSubmatch(answer); {
		case err != nil:
			refusal = err.Error()
		case found != nil:
			refusal = found[1]
		default:
			return ""
		}
		if !passing.MatchString(refusal) {
			return refusal
		}
	}
}
