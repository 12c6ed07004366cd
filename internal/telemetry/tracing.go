package telemetry

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracegrpc"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/sdk/resource"
	sdk "go.opentelemetry.io/otel/sdk/trace"
	semconv "go.opentelemetry.io/otel/semconv/v1.26.0"
	"go.opentelemetry.io/otel/trace"
)

// TraceOptions configures a Tracer.
type TraceOptions struct {
	// Address is the host:port of a collector that accepts OTLP over gRPC without TLS, as in etcd.
	Address string
	// Service and Instance name the member; Instance may be empty.
	Service, Instance string
	Sampling          Sampling
}

// Tracer exports the spans of finished requests. Up to 2,048 spans can wait to be exported. If
// there are more, they are dropped.
type Tracer struct {
	provider *sdk.TracerProvider
	tracer   trace.Tracer
	sampling Sampling
}

// NewTracer returns a Tracer. It does not fail if the collector cannot be reached, because the
// collector may start later.
func NewTracer(ctx context.Context, o TraceOptions) (*Tracer, error) {
	exporter, err := otlptracegrpc.New(ctx, otlptracegrpc.WithInsecure(), otlptracegrpc.WithEndpoint(o.Address))
	if err != nil {
		return nil, fmt.Errorf("export traces to %s: %w", o.Address, err)
	}
	return NewTracerWith(o, sdk.WithBatcher(exporter)), nil
}

// NewTracerWith returns a Tracer that passes its spans to export.
func NewTracerWith(o TraceOptions, export sdk.TracerProviderOption) *Tracer {
	member := []attribute.KeyValue{semconv.ServiceName(o.Service)}
	if o.Instance != "" {
		member = append(member, semconv.ServiceInstanceID(o.Instance))
	}
	// Tracer.Sample has already selected the requests. Without this option, the SDK would apply the
	// sampling of the environment variables once more.
	provider := sdk.NewTracerProvider(export, sdk.WithSampler(sdk.AlwaysSample()),
		sdk.WithResource(resource.NewWithAttributes(semconv.SchemaURL, member...)))
	return &Tracer{provider: provider, tracer: provider.Tracer("github.com/dolmen-io/dolmen"), sampling: o.Sampling}
}

// Close exports the waiting spans, until ctx ends.
func (t *Tracer) Close(ctx context.Context) error {
	if err := t.provider.Shutdown(ctx); err != nil {
		return fmt.Errorf("export the last traces: %w", err)
	}
	return nil
}

// RequestSpan describes a finished request.
type RequestSpan struct {
	Service, Method string // "etcdserverpb.KV", "Put"
	Client          string // the client's address
	Begun           time.Time
	Took            time.Duration
	// Code is the gRPC status code. Failed is the error text, empty if the request succeeded.
	Code   int
	Failed string
	// Content describes the request, without values.
	Content string
	// Stages are the consecutive stages of the request.
	Stages []Stage
}

// Stage is one stage of a request and its duration.
type Stage struct {
	Name string
	Took time.Duration
}

// Record exports the span of a request, with a child span for each stage.
func (t *Tracer) Record(parent context.Context, r *RequestSpan) {
	ctx, span := t.tracer.Start(parent, r.Service+"/"+r.Method, trace.WithSpanKind(trace.SpanKindServer),
		trace.WithTimestamp(r.Begun),
		trace.WithAttributes(semconv.RPCSystemGRPC, semconv.RPCService(r.Service), semconv.RPCMethod(r.Method),
			semconv.ClientAddress(r.Client), attribute.Int("rpc.grpc.status_code", r.Code),
			attribute.String("dolmen.request", r.Content)))
	if r.Failed != "" {
		span.SetStatus(codes.Error, r.Failed)
	}

	at := r.Begun // the stages follow each other without a gap
	for _, s := range r.Stages {
		_, part := t.tracer.Start(ctx, s.Name, trace.WithTimestamp(at))
		at = at.Add(s.Took)
		part.End(trace.WithTimestamp(at))
	}
	span.End(trace.WithTimestamp(r.Begun.Add(r.Took)))
}

// Sampling decides which requests are traced.
type Sampling struct {
	// PerMillion is the number of requests in a million that are traced, if their clients send no
	// trace context.
	PerMillion int
	// IgnoreParents applies PerMillion also to requests with a trace context. Otherwise the client
	// decides whether such a request is traced.
	IgnoreParents bool
}

// String returns a description for the log.
func (s Sampling) String() string {
	if s.IgnoreParents {
		return fmt.Sprintf("%d of a million requests", s.PerMillion)
	}
	return fmt.Sprintf("requests whose clients trace them, and %d of a million others", s.PerMillion)
}

// The environment variables that configure the sampling of OpenTelemetry's SDKs (specification,
// "General SDK Configuration").
const (
	samplerVariable  = "OTEL_TRACES_SAMPLER"
	argumentVariable = "OTEL_TRACES_SAMPLER_ARG"
)

// WithEnvironment returns the sampling that OTEL_TRACES_SAMPLER and OTEL_TRACES_SAMPLER_ARG select.
// It returns s if OTEL_TRACES_SAMPLER is empty. For an unknown sampler or an invalid ratio, it
// returns s together with the error, so that the caller can warn and continue with s.
func (s Sampling) WithEnvironment(getenv func(string) string) (Sampling, error) {
	name := strings.ToLower(strings.TrimSpace(getenv(samplerVariable)))
	sampler, byParent := strings.CutPrefix(name, "parentbased_")
	chosen := Sampling{IgnoreParents: !byParent}
	switch sampler {
	case "": // the variable is empty, or has only the prefix
		return s, nil
	case "always_on":
		chosen.PerMillion = million
	case "always_off":
		chosen.PerMillion = 0
	case "traceidratio":
		argument := strings.TrimSpace(getenv(argumentVariable))
		if argument == "" {
			argument = "1" // without a ratio, all requests are traced
		}
		ratio, err := strconv.ParseFloat(argument, 64)
		// The negated form also refuses NaN.
		if err != nil || !(ratio >= 0 && ratio <= 1) {
			return s, fmt.Errorf("%s=%q is no number from 0 to 1", argumentVariable, argument)
		}
		chosen.PerMillion = int(ratio * million)
	default:
		return s, fmt.Errorf(
			"%s=%q is not known; use always_on, always_off or traceidratio, each also after parentbased_",
			samplerVariable, name)
	}
	return chosen, nil
}

const million = 1_000_000

func (s Sampling) sampleRandomly() bool { return s.PerMillion > 0 && rand.IntN(million) < s.PerMillion }

// Sample decides whether a request is traced. If it is, Sample returns the parent context for
// Record, otherwise nil. parent and state are the values of the request's headers traceparent and
// tracestate, with which a client sends its trace context.
func (t *Tracer) Sample(parent, state string) context.Context {
	ctx := context.Background()
	if parent != "" {
		ctx = propagation.TraceContext{}.Extract(ctx, propagation.MapCarrier{
			"traceparent": parent,
			"tracestate":  state,
		})
	}

	// If the client has sent a valid trace context, its decision applies, unless parents are
	// ignored. Otherwise the request is sampled at random.
	span := trace.SpanContextFromContext(ctx)
	var isTraced bool
	if span.IsValid() && !t.sampling.IgnoreParents {
		isTraced = span.IsSampled()
	} else {
		isTraced = t.sampling.sampleRandomly()
	}
	if !isTraced {
		return nil
	}
	return ctx
}
