package conformance

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/grpclog"
	"google.golang.org/grpc/interop"
	testpb "google.golang.org/grpc/interop/grpc_testing"
	"google.golang.org/grpc/metadata"

	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/rpc"
	"github.com/dolmen-io/dolmen/tests/harness"
)

// finding is what an interoperability case says is wrong.
type finding string

// findings turns what the cases log as fatal, which would end the process, into panics that their
// tests recover.
type findings struct{ grpclog.LoggerV2 }

// FatalDepth is what all of grpclog's fatal functions of a component call.
func (findings) FatalDepth(_ int, args ...any)     { panic(finding(fmt.Sprint(args...))) }
func (f findings) InfoDepth(_ int, args ...any)    { f.Info(args...) }
func (f findings) WarningDepth(_ int, args ...any) { f.Warning(args...) }
func (f findings) ErrorDepth(_ int, args ...any)   { f.Error(args...) }

func TestMain(m *testing.M) {
	// It must be set before anything of gRPC runs.
	grpclog.SetLoggerV2(findings{grpclog.NewLoggerV2(io.Discard, io.Discard, os.Stderr)})
	os.Exit(m.Run())
}

// interopCase is one case of gRPC's list (interop-test-descriptions.md in its repository).
type interopCase func(context.Context, testpb.TestServiceClient, ...grpc.CallOption)

// interopCases are those that need a server of gRPC and nothing else, such as accounts at a cloud.
var interopCases = map[string]interopCase{
	"empty_unary":                 interop.DoEmptyUnaryCall,
	"large_unary":                 interop.DoLargeUnaryCall,
	"client_streaming":            interop.DoClientStreaming,
	"server_streaming":            interop.DoServerStreaming,
	"ping_pong":                   interop.DoPingPong,
	"empty_stream":                interop.DoEmptyStream,
	"timeout_on_sleeping_server":  interop.DoTimeoutOnSleepingServer,
	"cancel_after_begin":          interop.DoCancelAfterBegin,
	"cancel_after_first_response": interop.DoCancelAfterFirstResponse,
	"status_code_and_message":     interop.DoStatusCodeAndMessage,
	"special_status_message":      interop.DoSpecialStatusMessage,
	"custom_metadata":             interop.DoCustomMetadata,
}

// TestInterop: gRPC's interoperability cases pass on our transport.
func TestInterop(t *testing.T) {
	secure := harness.NewTLSFiles(t)
	for name, authority := range map[string]*harness.TLSFiles{"cleartext": nil, "TLS": secure} {
		t.Run(name, func(t *testing.T) {
			cc := serveInterop(t, authority)
			client := testpb.NewTestServiceClient(cc)
			for name, run := range interopCases {
				t.Run(name, func(t *testing.T) { try(t, func(ctx context.Context) { run(ctx, client) }) })
				t.Run(name+" compressed", func(t *testing.T) {
					try(t, func(ctx context.Context) { run(ctx, client, grpc.UseCompressor(gzip.Name)) })
				})
			}
			t.Run("unimplemented_method", func(t *testing.T) {
				try(t, func(ctx context.Context) { interop.DoUnimplementedMethod(ctx, cc) })
			})
			t.Run("unimplemented_service", func(t *testing.T) {
				try(t, func(ctx context.Context) {
					interop.DoUnimplementedService(ctx, testpb.NewUnimplementedServiceClient(cc))
				})
			})
		})
	}
}

// TestFindings: a case that fails fails its test, and nothing else.
func TestFindings(t *testing.T) {
	cc := serveInterop(t, nil)
	require.NoError(t, cc.Close())
	require.Contains(t, check(t.Context(), func(ctx context.Context) {
		interop.DoEmptyUnaryCall(ctx, testpb.NewTestServiceClient(cc))
	}), "EmptyCall RPC failed")
}

// try runs a case.
func try(t *testing.T, run func(context.Context)) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	if wrong := check(ctx, run); wrong != "" {
		t.Fatal(wrong)
	}
}

// check runs a case and returns what it finds wrong, "" for nothing.
func check(ctx context.Context, run func(context.Context)) (wrong finding) {
	defer func() {
		if p := recover(); p != nil {
			said, ok := p.(finding)
			if !ok {
				panic(p)
			}
			wrong = said
		}
	}()
	run(ctx)
	return ""
}

// alone is the membership of a member that leads.
type alone struct{}

func (alone) HasLeader() bool { return true }
func (alone) ServesAll() bool { return true }

// patient is the cases' service, but for a client that cancels a call at once: it might have its
// answer before that.
type patient struct{ testpb.TestServiceServer }

// StreamingInputCall waits for the cancellation of calls with the metadata of the case
// cancel_after_begin.
func (p patient) StreamingInputCall(
	ss grpc.ClientStreamingServer[testpb.StreamingInputCallRequest, testpb.StreamingInputCallResponse],
) error {
	if len(metadata.ValueFromIncomingContext(ss.Context(), "key1")) == 0 {
		return p.TestServiceServer.StreamingInputCall(ss)
	}
	<-ss.Context().Done()
	return ss.Context().Err()
}

// serveInterop serves the cases' service as our program serves its own, and returns a connection to
// it.
func serveInterop(t *testing.T, secure *harness.TLSFiles) *grpc.ClientConn {
	server, err := rpc.New(rpc.Config{
		Live:            live.New(live.Settings{MaxRequestBytes: 4 << 20, SlowRequest: time.Minute}),
		ElectionTimeout: time.Second,
		Logger:          zap.NewNop(), Registry: prometheus.NewRegistry(), Membership: alone{},
	})
	require.NoError(t, err)
	server.RegisterService(&testpb.TestService_ServiceDesc, patient{interop.NewTestServer()})
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	endpoint := rpc.Endpoint{Listener: ln, Plain: secure == nil, GRPC: true, Handler: http.NotFoundHandler()}
	creds := insecure.NewCredentials()
	if secure != nil {
		own := secure.Authority.Issue("server", []string{"127.0.0.1"}).TLSCertificate()
		endpoint.TLS = &tls.Config{
			Certificates: []tls.Certificate{own},
			NextProtos:   []string{"h2"},
			MinVersion:   tls.VersionTLS12,
		}
		creds = credentials.NewTLS(secure.Authority.ClientConfig(nil))
	}
	served := make(chan error, 1)
	go func() { served <- server.Serve(endpoint) }()
	cc, err := grpc.NewClient("passthrough:///"+ln.Addr().String(), grpc.WithTransportCredentials(creds))
	require.NoError(t, err)
	t.Cleanup(func() {
		_ = cc.Close() // a test may have done so
		require.NoError(t, server.Shutdown(context.Background()))
		require.NoError(t, <-served)
	})
	return cc
}
