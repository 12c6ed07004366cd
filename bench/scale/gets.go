package main

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/google/pprof/profile"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/load"
	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/server"
)

// repeater is a load.Caller that repeats one request, until it has no calls left.
type repeater struct {
	method  *load.Method
	request []byte
	left    int
}

// NextRequest implements load.Caller.
func (r *repeater) NextRequest(b []byte) (*load.Method, []byte) {
	if r.left == 0 {
		return nil, b
	}
	r.left--
	return r.method, append(b, r.request...)
}

// CheckResponse implements load.Caller. Package load has checked the status.
func (*repeater) CheckResponse([]byte) error { return nil }

// flood sends a request to the leader at full load, until it has made some calls or a time has passed.
func (c *cluster) flood(
	ctx context.Context, method string, request proto.Message, calls int, limit time.Duration,
) error {
	const connections, streams = 8, 64
	return floodMember(ctx, c.servers[0], connections, streams, method, request, calls, limit)
}

// floodMember is flood for any member, with a number of connections and of streams on each.
func floodMember(
	ctx context.Context, m *server.Server, connections, streams int,
	method string, request proto.Message, calls int, limit time.Duration,
) error {
	encoded, err := proto.Marshal(request)
	if err != nil {
		return err
	}
	each := repeater{&load.Method{Path: method}, encoded, calls/(connections*streams) + 1}
	callers := make([][]load.Caller, connections)
	for i := range connections * streams {
		callers[i%connections] = append(callers[i%connections], new(each))
	}

	l, err := load.Dial(ctx, load.Config{Addresses: []string{m.Address()}, Callers: callers})
	if err != nil {
		return err
	}
	_, err = l.Run(limit, 0)
	return errors.Join(err, l.Close())
}

// measureGets profiles the leader of three members. No number of cores can serve more gets than one
// core divided by the share.
func measureGets(ctx context.Context, s subject) (figures []measure.Figure, err error) {
	period := time.Duration(s.scaled(5)) * time.Second
	err = s.withCluster(ctx, 3, []string{slowElections, "--enable-pprof"}, func(c *cluster) error {
		put := &pb.PutRequest{Key: []byte("key"), Value: make([]byte, 256)}
		if _, err := pb.NewKVClient(c.conns[0]).Put(ctx, put); err != nil {
			return err
		}

		flooded := make(chan error, 1)
		go func() {
			flooded <- c.flood(ctx, pb.KV_Range_FullMethodName, &pb.RangeRequest{Key: put.Key}, 1<<30, period)
		}()
		p, err := server.RecordProfile(ctx, c.servers[0].Address(), period)
		if err = errors.Join(err, <-flooded); err != nil {
			return err
		}
		const serial = "member.(*readQueue).run"
		isOfQueue := func(f *profile.Function) bool { return strings.Contains(f.Name, serial) }
		if !slices.ContainsFunc(p.Function, isOfQueue) {
			return errors.New("the profile has neither " + serial + " nor its workers")
		}
		share := shareOf(p, serial)
		figures = []measure.Figure{{Name: goals.SerialShare, Unit: "%", Value: 100 * share, Most: 10}}
		return nil
	})
	return figures, err
}

// shareOf returns the part of a CPU profile in a function and the functions that it calls.
func shareOf(p *profile.Profile, function string) float64 {
	isIn := func(at *profile.Location) bool {
		return slices.ContainsFunc(at.Line, func(l profile.Line) bool {
			return strings.HasSuffix(l.Function.Name, function)
		})
	}
	var part, whole int64
	for _, sample := range p.Sample {
		whole += sample.Value[0]
		if slices.ContainsFunc(sample.Location, isIn) {
			part += sample.Value[0]
		}
	}
	return float64(part) / float64(max(whole, 1))
}
