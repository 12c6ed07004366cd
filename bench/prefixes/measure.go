package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/google/pprof/profile"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/bench/load"
	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/server"
)

const (
	keysPerTenant = 100
	valueBytes    = 256

	connections, streams = 8, 64
)

// tenantCaller puts random keys of all tenants but the first.
type tenantCaller struct {
	method *load.Method
	put    pb.PutRequest
}

// NextRequest implements load.Caller.
func (c *tenantCaller) NextRequest(b []byte) (*load.Method, []byte) {
	c.put.Key = appendKey(c.put.Key[:0], 1+rand.IntN(tenants-1))
	b, _ = proto.MarshalOptions{}.MarshalAppend(b, &c.put) // a put always encodes
	return c.method, b
}

// CheckResponse implements load.Caller. A refusal ends the load without a response.
func (*tenantCaller) CheckResponse([]byte) error { return nil }

func appendKey(b []byte, tenant int) []byte {
	return fmt.Appendf(b, "/tenant-%d/objects/%d", tenant, rand.IntN(keysPerTenant))
}

// dialTenants connects the tenants that do not flood.
func dialTenants(ctx context.Context, s *server.Server) (*load.Load, error) {
	method := &load.Method{Path: pb.KV_Put_FullMethodName}
	callers := make([][]load.Caller, connections)
	for i := range connections * streams {
		c := &tenantCaller{method: method}
		c.put.Value = make([]byte, valueBytes)
		callers[i%connections] = append(callers[i%connections], c)
	}
	return load.Dial(ctx, load.Config{Addresses: []string{s.Address()}, Callers: callers})
}

// measureShare puts as fast as possible, and returns the share of the limits in the member's
// profile. Under this load the rest of a put costs least, so the share is highest.
func (o *options) measureShare(
	ctx context.Context, s *server.Server, name string, goal float64,
) (_ []figure, err error) {
	l, err := dialTenants(ctx, s)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, l.Close()) }()

	var p *profile.Profile
	var profileErr error
	var profiling sync.WaitGroup
	profiling.Go(func() { p, profileErr = server.RecordProfile(ctx, s.Address(), o.long) })
	result, err := l.Run(o.long, 0)
	profiling.Wait()
	if err = errors.Join(err, profileErr); err != nil {
		return nil, err
	}

	if err := o.saveProfile(p, name); err != nil {
		return nil, err
	}

	var all, limits float64
	for _, sample := range p.Sample {
		all += float64(sample.Value[0])
		if slices.ContainsFunc(sample.Location, isOfLimits) {
			limits += float64(sample.Value[0])
		}
	}
	return []figure{
		{name: name + ": puts a second", value: result.Rate},
		{name: name + ": samples in the profile", value: all},
		{name: name + ": percent for counting and checking", value: 100 * limits / max(all, 1), goal: goal},
	}, nil
}

// saveProfile writes the profile of a measurement into the directory of -profiles, if that is set.
func (o *options) saveProfile(p *profile.Profile, name string) error {
	if o.profiles == "" {
		return nil
	}
	f, err := os.Create(filepath.Join(o.profiles, strings.ReplaceAll(name, " ", "-")+".pprof"))
	if err != nil {
		return err
	}
	return errors.Join(p.Write(f), f.Close())
}

// isOfLimits reports whether a frame counts or checks prefixes.
func isOfLimits(l *profile.Location) bool {
	return slices.ContainsFunc(l.Line, func(line profile.Line) bool {
		name := line.Function.Name
		return strings.Contains(name, "/member/prefixes.") || strings.Contains(name, "/mvcc.(*counters).")
	})
}

// measureFlood returns the medians of the modest tenants' p99 with and without a flood.
func (o *options) measureFlood(ctx context.Context, s *server.Server) (_ []figure, err error) {
	l, err := dialTenants(ctx, s)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, l.Close()) }()

	var quiet, flooded []float64
	var f flood
	for range o.rounds {
		result, err := l.Run(o.long, o.rate)
		if err != nil {
			return nil, err
		}
		quiet = append(quiet, result.Latencies.Quantile(0.99)/1000)

		ended := make(chan error)
		go func() { ended <- f.run(ctx, s, o.long, o.flood) }()
		result, err = l.Run(o.long, o.rate)
		if err = errors.Join(err, <-ended); err != nil {
			return nil, err
		}
		flooded = append(flooded, result.Latencies.Quantile(0.99)/1000)
	}

	seconds := f.took.Seconds()
	return []figure{
		{name: "flood: accepted puts a second", value: float64(f.accepted.Load()) / seconds},
		{name: "flood: refused puts a second", value: float64(f.refused.Load()) / seconds},
		{name: "p99 of the others without the flood, ms", value: measure.Median(quiet)},
		{name: "p99 of the others with the flood, ms", value: measure.Median(flooded)},
		{name: "ratio of both", value: measure.Median(flooded) / measure.Median(quiet), goal: 2},
	}, nil
}

// flood counts the puts of the first tenant.
type flood struct {
	accepted, refused atomic.Int64

	// took is the sum of all runs. A busy machine needs longer than planned.
	took time.Duration
}

// run puts at a fixed rate, whatever the responses are.
func (f *flood) run(ctx context.Context, s *server.Server, long time.Duration, rate float64) (err error) {
	conn, err := s.Dial()
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, conn.Close()) }()

	kv, value := pb.NewKVClient(conn), make([]byte, valueBytes)
	put := func(ctx context.Context) error {
		_, err := kv.Put(ctx, &pb.PutRequest{Key: appendKey(nil, 0), Value: value})
		if status.Code(err) == codes.ResourceExhausted {
			f.refused.Add(1)
			return nil
		}
		f.accepted.Add(1)
		return err
	}
	began := time.Now()
	_, err = load.NewPool(ctx, slices.Repeat([]func(context.Context) error{put}, streams)...).Run(long, rate)
	f.took += time.Since(began)
	return err
}
