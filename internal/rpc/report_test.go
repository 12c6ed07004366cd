package rpc

import (
	"net"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	sdk "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest/observer"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/telemetry"
)

// TestReports: the tracer and the top table receive finished requests.
func TestReports(t *testing.T) {
	spans, table := tracetest.NewInMemoryExporter(), &telemetry.TopTable{}
	f := startBoth(t, func(c *Config) {
		c.Tracer, c.Top = telemetry.NewTracerWith(telemetry.TraceOptions{}, sdk.WithSyncer(spans)), table
		c.User = func(caller CallMetadata) string { user, _ := caller.Field("user"); return user }
	})
	ctx := metadata.AppendToOutgoingContext(t.Context(), "traceparent",
		"00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01", "user", "eve")
	require.NoError(t, f.put(ctx))
	require.NoError(t, f.put(t.Context()), "nobody traces it")
	// The client may receive its response before the server has reported the request.
	require.Eventually(t, func() bool {
		return len(spans.GetSpans()) == 2 && len(table.Report(time.Now()).Slowest) == 2
	},
		10*time.Second, time.Millisecond)
	got := spans.GetSpans()
	require.Equal(t, []string{"send", "etcdserverpb.KV/Range"}, []string{got[0].Name, got[1].Name})
	require.Equal(t, "4bf92f3577b34da6a3ce929d0e0e4736", got[1].SpanContext.TraceID().String())
	users := map[string]bool{}
	for _, one := range table.Report(time.Now()).Slowest {
		require.Equal(t, []any{"Range", "127.0.0.1", "k", int64(3)}, []any{one.Method, one.Client, one.Key, one.Keys})
		users[one.User] = true
	}
	require.Equal(t, map[string]bool{"eve": true, "": true}, users)
}

// TestReportsOfGateway: for a request of the JSON gateway, which arrives over the loopback, the top
// table has the address of the gateway's client.
func TestReportsOfGateway(t *testing.T) {
	table := &telemetry.TopTable{}
	f := start(t, listen(t), func(c *Config) { c.Top, c.User = table, func(CallMetadata) string { return "" } },
		func(s *Server, ln net.Listener) error {
			s.HandleNonBlocking(pb.KV_Range_FullMethodName, Room{}, func(c NonBlockingCall) bool {
				c.Respond(encodedRange{&pb.RangeResponse{}}, rangeOf{&pb.RangeRequest{}})
				return true
			})
			return both(s, ln)
		})
	require.NoError(t, f.put(t.Context()), "it serves")
	conn, err := f.server.DialLoopback()
	require.NoError(t, err)
	defer func() { require.NoError(t, conn.Close()) }()
	ctx := metadata.AppendToOutgoingContext(t.Context(), "x-forwarded-for", "of the client's choice", "x-forwarded-for",
		"1.1.1.1, 10.0.0.2")
	_, err = pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte("k")})
	require.NoError(t, err)
	clients := func() (all []string) {
		for _, one := range table.Report(time.Now()).Slowest {
			all = append(all, one.Client)
		}
		slices.Sort(all)
		return all
	}
	require.Eventually(t, func() bool { return len(clients()) == 2 }, 10*time.Second, time.Millisecond)
	require.Equal(t, []string{"10.0.0.2", "127.0.0.1"}, clients())
}

func TestKeysOf(t *testing.T) {
	put := &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte("p")}}}
	inner := &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: &pb.TxnRequest{Success: []*pb.RequestOp{put}}}}
	for _, tc := range []struct {
		req      any
		key, end string
	}{
		{&pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("b")}, "a", "b"},
		{&pb.DeleteRangeRequest{Key: []byte("a"), RangeEnd: []byte("b")}, "a", "b"},
		{&pb.TxnRequest{Success: []*pb.RequestOp{put}}, "p", ""},
		{&pb.TxnRequest{Success: []*pb.RequestOp{inner}}, "p", ""},
		{&pb.TxnRequest{Compare: []*pb.Compare{{Key: []byte("c")}}, Success: []*pb.RequestOp{put}}, "c", ""},
		{&pb.TxnRequest{}, "", ""},
		{&pb.StatusRequest{}, "", ""},
	} {
		key, end := keysOf(tc.req)
		require.Equal(t, []string{tc.key, tc.end}, []string{string(key), string(end)}, "%v", tc.req)
	}
}

// Claims of a request without metadata.
type noMetadata struct{}

func (noMetadata) Field(string) (string, bool) { return "", false }

func (noMetadata) LastField(string) string { return "" }

func (noMetadata) Peer() *peer.Peer { return nil }

// BenchmarkSelectTargets measures the cost, for every request, of deciding where it is reported.
func BenchmarkSelectTargets(b *testing.B) {
	tracer := telemetry.NewTracerWith(
		telemetry.TraceOptions{Sampling: telemetry.Sampling{PerMillion: 1000}},
		sdk.WithSyncer(tracetest.NewNoopExporter()))
	table := &telemetry.TopTable{}
	for range 100 {
		table.Add(time.Now(), telemetry.TopRequest{Took: time.Hour, Bytes: 1 << 40})
	}
	for name, cfg := range map[string]Config{
		"off":        {},
		"top":        {Reports: Reports{Top: table}},
		"top+traces": {Reports: Reports{Top: table, Tracer: tracer}},
	} {
		b.Run(name, func(b *testing.B) {
			cfg.Logger, cfg.Live = zap.NewNop(),
				live.New(live.Settings{MaxRequestBytes: 1000, SlowRequest: time.Second})
			s := &Server{cfg: cfg}
			b.ReportAllocs()
			for b.Loop() {
				s.selectTargets(noMetadata{}, time.Millisecond, 100)
			}
		})
	}
}

func TestRequestStats(t *testing.T) {
	for _, test := range []struct {
		slow  time.Duration
		level zapcore.Level
	}{{time.Hour, zapcore.DebugLevel}, {-1, zapcore.WarnLevel}} {
		f := startBoth(t, func(c *Config) {
			c.Live = live.New(live.Settings{MaxRequestBytes: 1000, SlowRequest: test.slow})
		})
		require.NoError(t, f.put(t.Context()))
		// The client may receive its response before the server has written the log line.
		require.Eventually(t, func() bool { return f.logs.FilterMessage("request stats").Len() > 0 }, 10*time.Second,
			time.Millisecond)
		line := f.logs.FilterMessage("request stats").All()[0]
		require.Equal(t, test.level, line.Level)
		fields := line.ContextMap()
		require.Equal(t, "/etcdserverpb.KV/Range", fields["response type"])
		require.Contains(t, fields["remote"], "127.0.0.1:")
		require.Contains(t, fields["request content"], `key:"k"`)
		require.EqualValues(t, 3, fields["request size"])
		require.EqualValues(t, 3, fields["response count"])
		require.Contains(t, fields["stages"], "send")
		require.Len(t, fields, 10)
	}
}

func TestDescribe(t *testing.T) {
	put := &pb.PutRequest{Key: []byte("k"), Value: []byte("secret")}
	op := &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}}
	txn := &pb.TxnRequest{Success: []*pb.RequestOp{op, op}, Failure: []*pb.RequestOp{op}}
	for name, test := range map[string]struct {
		req, resp any
		want      requestSummary
	}{
		"range": {&pb.RangeRequest{Key: []byte("k")}, &pb.RangeResponse{Count: 3},
			requestSummary{0, 3, 3, 2, `key:"k"`}},
		"raw": {&pb.RangeRequest{Key: []byte("k")}, raw{nil, 99}, requestSummary{0, 7, 3, 99, `key:"k"`}},
		// The response of a failed call is a nil message, typed or not.
		"failed": {&pb.RangeRequest{Key: []byte("k")}, (*pb.RangeResponse)(nil),
			requestSummary{0, 0, 3, 0, `key:"k"`}},
		"refused": {&pb.RangeRequest{Key: []byte("k")}, nil, requestSummary{0, 0, 3, 0, `key:"k"`}},
		"delete": {&pb.DeleteRangeRequest{Key: []byte("k")}, &pb.DeleteRangeResponse{Deleted: 4},
			requestSummary{0, 4, 3, 2, `key:"k"`}},
		"put": {put, &pb.PutResponse{}, requestSummary{1, 0, 11, 0, `key:"k" value_size:6`}},
		"then": {txn, &pb.TxnResponse{Succeeded: true}, requestSummary{2, 0, 26, 2,
			`compare:<> success:<request_put:<key:"k" value_size:6 > request_put:<key:"k" value_size:6 >> failure:<request_put:<key:"k" value_size:6 >>`}},
		"else": {txn, &pb.TxnResponse{}, requestSummary{1, 0, 13, 0,
			`compare:<> success:<request_put:<key:"k" value_size:6 > request_put:<key:"k" value_size:6 >> failure:<request_put:<key:"k" value_size:6 >>`}},
		"other": {&pb.StatusRequest{}, &pb.StatusResponse{}, requestSummary{-1, -1, -1, -1, ""}},
	} {
		got := summarize(test.req, test.resp)
		got.content = redactedText(test.req)
		require.NotContains(t, got.content, "secret")
		if name == "then" || name == "else" || name == "put" {
			require.Contains(t, got.content, "value_size:6")
			got.content, test.want.content = "", ""
		}
		require.Equal(t, test.want, got, name)
	}
}

// TestSlowLines: when all requests are slow, only some are logged, and then the number of the
// others.
func TestSlowLines(t *testing.T) {
	var l reportQueue
	now := time.Unix(1000, 0)
	for range maxSlowLines {
		require.True(t, l.allowSlowLine(now))
	}
	require.False(t, l.allowSlowLine(now))
	require.False(t, l.allowSlowLine(now.Add(time.Second-1)))
	require.True(t, l.allowSlowLine(now.Add(time.Second)))
	core, logs := observer.New(zapcore.WarnLevel)
	for range 2 {
		l.logOmitted(zap.New(core))
	}
	require.Len(t, logs.All(), 1)
	require.EqualValues(t, 2, logs.All()[0].ContextMap()["left-out"])
}

func TestStages(t *testing.T) {
	ctx, stages := request.WithStages(t.Context())
	request.StagesOf(ctx).Read = time.Second
	require.Equal(t, time.Second, stages.Read)
	request.StagesOf(t.Context()).Read = time.Second // discarded: the context has no Stages

	stages.Raft = 2 * time.Second
	require.Equal(t, []telemetry.Stage{
		{Name: "raft", Took: 2 * time.Second},
		{Name: "read", Took: time.Second},
		{Name: "send", Took: time.Second},
	},
		listStages(stages, 4*time.Second))
}

// TestShutdownWritesReports: the member closes the tracer and the log after Shutdown, so no report
// may still be queued then.
func TestShutdownWritesReports(t *testing.T) {
	f := startBoth(t, func(*Config) {})
	var written atomic.Int64
	for range maxReports {
		f.server.reports.enqueue(&report{
			CallMetadata: CallMetadataOf(t.Context()),
			describe: func() (req, resp any, stages request.Stages) {
				<-f.server.stopped
				written.Add(1)
				return nil, nil, stages
			},
		})
	}
	require.NoError(t, f.server.Shutdown(t.Context()))
	require.EqualValues(t, maxReports, written.Load())
}
