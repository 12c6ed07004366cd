package server

import (
	"bufio"
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"regexp"
	"strings"
	"testing"

	"github.com/coder/websocket"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/dynamicpb"
)

// way is a protocol by which requests reach a member.
type way struct {
	name             string
	member           int
	isSecure, isJSON bool
	serves           func(protoreflect.MethodDescriptor) bool
	// connect connects to an address, without TLS if its configuration is nil.
	connect func(t *testing.T, address string, secure *tls.Config) askFunc
}

// askFunc makes a request, and returns the first message of the answer as text.
type askFunc func(
	ctx context.Context, token string, method protoreflect.MethodDescriptor, req proto.Message,
) (answer string, err error)

func ways() []way {
	return []way{
		{name: "direct calls", member: leading, serves: all, connect: overGRPC},
		{name: "direct calls with TLS", member: leading, isSecure: true, serves: all, connect: overGRPC},
		{name: "handlers, on a follower", member: following, serves: all, connect: overGRPC},
		{name: "TLS", member: following, isSecure: true, serves: all, connect: overGRPC},
		{name: "JSON over HTTP/1.1", member: following, isJSON: true, serves: inJSON, connect: overJSON(false)},
		{name: "JSON over HTTP/2", member: following, isJSON: true, serves: inJSON, connect: overJSON(true)},
		{
			name:     "JSON with TLS",
			member:   following,
			isSecure: true,
			isJSON:   true,
			serves:   inJSON,
			connect:  overJSON(false),
		},
		{name: "a websocket", member: following, isJSON: true, serves: streamsInJSON, connect: overWebsocket},
	}
}

// connect connects a visitor to the member of a way.
func (g *guarded) connect(t *testing.T, w way, v visitor) askFunc {
	var secure *tls.Config
	if w.isSecure {
		secure = g.tlsOf(v)
	}
	return w.connect(t, clientAddress(g.members[w.member]), secure)
}

func all(protoreflect.MethodDescriptor) bool      { return true }
func inJSON(m protoreflect.MethodDescriptor) bool { return jsonPath(m) != "" }

// streamsInJSON are the methods of websockets: a single request would wait for the end of what the
// client sends.
func streamsInJSON(m protoreflect.MethodDescriptor) bool { return inJSON(m) && m.IsStreamingClient() }

// peerURL is a URL of a member.
func (g *guarded) peerURL() string { return g.cfgs[0].AdvertisePeerURLs[0].String() }

func clientAddress(m *Member) string { return m.frontend.Client[0].Addr().String() }

func overGRPC(t *testing.T, address string, secure *tls.Config) askFunc {
	creds := insecure.NewCredentials()
	if secure != nil {
		creds = credentials.NewTLS(secure)
	}
	conn, err := grpc.NewClient(address, grpc.WithTransportCredentials(creds))
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })

	return func(
		ctx context.Context, token string, method protoreflect.MethodDescriptor, req proto.Message,
	) (string, error) {
		if token != "" {
			ctx = metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, token)
		}
		kind := &grpc.StreamDesc{ClientStreams: method.IsStreamingClient(), ServerStreams: method.IsStreamingServer()}
		stream, err := conn.NewStream(ctx, kind, fullName(method))
		if err != nil {
			return "", err
		}
		_ = stream.SendMsg(req) // the answer says why it fails
		answer := dynamicpb.NewMessage(method.Output())
		err = stream.RecvMsg(answer)
		return answer.String(), err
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
func fetch(
	t *testing.T, http2 bool, method, address, host string, header http.Header,
) (status int, got http.Header, body string) {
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

func overJSON(http2 bool) func(*testing.T, string, *tls.Config) askFunc {
	return func(t *testing.T, address string, secure *tls.Config) askFunc {
		transport, scheme := httpTransport(t, http2), "http://"
		if secure != nil {
			transport.TLSClientConfig, scheme = secure, "https://"
		}
		return func(
			ctx context.Context, token string, method protoreflect.MethodDescriptor, req proto.Message,
		) (string, error) {
			body, err := protojson.Marshal(req)
			if err != nil {
				return "", err
			}
			r, err := http.NewRequestWithContext(ctx, http.MethodPost, scheme+address+jsonPath(method),
				bytes.NewReader(body))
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
			if res.StatusCode != http.StatusOK && !json.Valid([]byte(answer)) {
				err = errors.New(answer)
			}
			return answer, errors.Join(err, res.Body.Close())
		}
	}
}

func overWebsocket(_ *testing.T, address string, _ *tls.Config) askFunc {
	return func(
		ctx context.Context, token string, method protoreflect.MethodDescriptor, req proto.Message,
	) (string, error) {
		options := &websocket.DialOptions{}
		if token != "" {
			options.Subprotocols = []string{"Bearer", token}
		}
		conn, _, err := websocket.Dial(ctx, "ws://"+address+jsonPath(method), options) //nolint:bodyclose // it has none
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
	if method, found := strings.CutPrefix(m.method, "dolmen.Site/"); found {
		return siteDescriptor(t, method)
	}
	name := strings.ReplaceAll(m.method, "/", ".")
	if strings.Count(name, ".") == 1 {
		name = "etcdserverpb." + name
	}
	d, err := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(name))
	require.NoError(t, err)
	return d.(protoreflect.MethodDescriptor)
}

// siteDescriptor describes a method of the service for sites, which has no generated code.
func siteDescriptor(t *testing.T, method string) protoreflect.MethodDescriptor {
	message := new(".google.protobuf.BytesValue")
	file, err := protodesc.NewFile(&descriptorpb.FileDescriptorProto{
		Name: new("site.proto"), Package: new("dolmen"), Dependency: []string{"google/protobuf/wrappers.proto"},
		Service: []*descriptorpb.ServiceDescriptorProto{{
			Name:   new("Site"),
			Method: []*descriptorpb.MethodDescriptorProto{{Name: &method, InputType: message, OutputType: message}},
		}},
	}, protoregistry.GlobalFiles)
	require.NoError(t, err)
	return file.Services().Get(0).Methods().Get(0)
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
