package telemetry

import (
	"context"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	collector "go.opentelemetry.io/proto/otlp/collector/trace/v1"
	spans "go.opentelemetry.io/proto/otlp/trace/v1"
	"google.golang.org/grpc"
)

// collecting is a fake OpenTelemetry collector.
type collecting struct {
	collector.UnimplementedTraceServiceServer
	sync.Mutex
	services []string
	spans    []*spans.Span
}

func (c *collecting) Export(
	_ context.Context, r *collector.ExportTraceServiceRequest,
) (*collector.ExportTraceServiceResponse, error) {
	c.Lock()
	defer c.Unlock()
	for _, resource := range r.GetResourceSpans() {
		for _, a := range resource.GetResource().GetAttributes() {
			c.services = append(c.services, a.GetKey()+"="+a.GetValue().GetStringValue())
		}
		for _, scope := range resource.GetScopeSpans() {
			c.spans = append(c.spans, scope.GetSpans()...)
		}
	}
	return &collector.ExportTraceServiceResponse{}, nil
}

const (
	traceID = "4bf92f3577b34da6a3ce929d0e0e4736"
	sampled = "00-" + traceID + "-00f067aa0ba902b7-01"
	ignored = "00-" + traceID + "-00f067aa0ba902b7-00"
)

// TestTracer: a collector receives the spans of a request, as part of the client's trace.
func TestTracer(t *testing.T) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	got, server := &collecting{}, grpc.NewServer()
	collector.RegisterTraceServiceServer(server, got)
	served := make(chan error, 1)
	go func() { served <- server.Serve(ln) }()
	tracer, err := NewTracer(t.Context(), TraceOptions{Address: ln.Addr().String(), Service: "dolmen", Instance: "a"})
	require.NoError(t, err)

	parent := tracer.Sample(sampled, "")
	require.NotNil(t, parent)
	begun := time.Unix(1000, 0)
	tracer.Record(parent, &RequestSpan{
		Service: "etcdserverpb.KV",
		Method:  "Put",
		Client:  "10.0.0.1:5",
		Begun:   begun,
		Took:    3 * time.Second,
		Code:    8,
		Failed:  "too many requests",
		Content: `key:"a"`,
		Stages: []Stage{
			{"queue", time.Second},
			{"fsync", 2 * time.Second},
		},
	})
	require.NoError(t, tracer.Close(t.Context()))
	server.Stop()
	require.NoError(t, <-served)

	require.ElementsMatch(t, []string{"service.name=dolmen", "service.instance.id=a"}, got.services)
	require.Len(t, got.spans, 3)
	queue, fsync, whole := got.spans[0], got.spans[1], got.spans[2]
	require.Equal(t, []string{"queue", "fsync", "etcdserverpb.KV/Put"},
		[]string{queue.GetName(), fsync.GetName(), whole.GetName()})
	require.Equal(t, []byte{0x4b, 0xf9}, whole.GetTraceId()[:2])
	require.Equal(t, whole.GetSpanId(), fsync.GetParentSpanId())
	require.EqualValues(t, begun.Add(time.Second).UnixNano(), fsync.GetStartTimeUnixNano())
	require.EqualValues(t, begun.Add(3*time.Second).UnixNano(), fsync.GetEndTimeUnixNano())
	require.EqualValues(t, begun.Add(3*time.Second).UnixNano(), whole.GetEndTimeUnixNano())
	require.Equal(t, "too many requests", whole.GetStatus().GetMessage())
}

func TestSampling(t *testing.T) {
	for _, tc := range []struct {
		perMillion  int
		traceparent string
		traced      bool
	}{
		{0, "", false}, {0, sampled, true}, {1_000_000, "", true}, {1_000_000, ignored, false},
		{1_000_000, "nonsense", true}, {0, "nonsense", false},
	} {
		tracer, err := NewTracer(t.Context(),
			TraceOptions{Address: "127.0.0.1:1", Sampling: Sampling{PerMillion: tc.perMillion}})
		require.NoError(t, err)
		require.Equal(t, tc.traced, tracer.Sample(tc.traceparent, "") != nil, "%+v", tc)
		require.NoError(t, tracer.Close(t.Context()))
	}
}

func TestSamplingByEnvironment(t *testing.T) {
	byFlag := Sampling{PerMillion: 7}
	for _, tc := range []struct {
		sampler, argument string
		want              Sampling
		refused           string
	}{
		{"", "0.5", byFlag, ""},
		{"always_on", "", Sampling{million, true}, ""},
		{" Always_Off ", "", Sampling{0, true}, ""},
		{"parentbased_always_on", "", Sampling{million, false}, ""},
		{"parentbased_always_off", "", Sampling{}, ""},
		{"traceidratio", "0.25", Sampling{million / 4, true}, ""},
		{"parentbased_traceidratio", "", Sampling{million, false}, ""},
		{"traceidratio", "2", byFlag, `OTEL_TRACES_SAMPLER_ARG="2" is no number from 0 to 1`},
		{"traceidratio", "NaN", byFlag, `OTEL_TRACES_SAMPLER_ARG="NaN" is no number from 0 to 1`},
		{"jaeger_remote", "", byFlag, `OTEL_TRACES_SAMPLER="jaeger_remote" is not known`},
	} {
		got, err := byFlag.WithEnvironment(func(name string) string {
			return map[string]string{samplerVariable: tc.sampler, argumentVariable: tc.argument}[name]
		})
		require.Equal(t, tc.want, got, tc.sampler)
		if tc.refused == "" {
			require.NoError(t, err)
		} else {
			require.ErrorContains(t, err, tc.refused)
		}
	}
}

// TestEnvironmentAndSpans: the environment variable does not keep the SDK from exporting spans of
// traced requests.
func TestEnvironmentAndSpans(t *testing.T) {
	t.Setenv(samplerVariable, "always_off")
	for _, ignores := range []bool{true, false} {
		tracer, err := NewTracer(t.Context(),
			TraceOptions{Address: "127.0.0.1:1", Sampling: Sampling{PerMillion: million, IgnoreParents: ignores}})
		require.NoError(t, err)
		_, span := tracer.tracer.Start(tracer.Sample(sampled, ""), "a")
		require.True(t, span.IsRecording())
	}
}
