// Command floods measures whether a client that makes far too many requests slows down the others.
// It compares the latency of a modest client while a greedy one floods a member with limits with
// its latency on an idle member.
//
//	go run ./floods
package main

import (
	"bytes"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"net"
	"os"
	"os/signal"
	"slices"
	"sync"
	"sync/atomic"
	"text/tabwriter"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/server"
)

const (
	// Each client has its own loopback address, because limits are per address.
	modestAddress = "127.0.0.3"
	greedyAddress = "127.0.0.2"

	// modestInterval is the interval between requests of the modest client, floodInterval that
	// between attempts of the greedy one: ten times as many as its limit allows. A higher rate
	// would measure the load that the greedy client itself puts on the machine.
	modestInterval = 10 * time.Millisecond
	floodInterval  = 500 * time.Microsecond
)

// memberFlags are the flags with the limits per client. The greedy client makes ten times as many
// requests, and tries to hold any number of the other resources.
var memberFlags = []string{
	"--max-client-requests=200", "--max-client-connections=20", "--max-client-watches=100", "--max-client-leases=100",
}

func main() {
	long := flag.Duration("time", 3*time.Second, "how long each flood lasts, in each of three rounds")
	binary := flag.String("dolmen", "", "our program; it is built if empty")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	if err := run(ctx, os.Stdout, *binary, *long); err != nil {
		fmt.Fprintln(os.Stderr, "floods:", err)
		stop()
		os.Exit(1)
	}
}

func run(ctx context.Context, out io.Writer, binary string, long time.Duration) (err error) {
	programs := server.Programs{Dolmen: binary}
	if err := programs.Build(ctx, ""); err != nil {
		return err
	}
	dir, err := os.MkdirTemp("", "floods-")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	member, err := server.New(programs.Dolmen, dir, memberFlags...)
	if err != nil {
		return err
	}
	if _, err := member.Start(ctx); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, member.Stop()) }()
	all := append([]flood{{"none", func(context.Context, string, func(error)) {}}}, floods()...)
	results := make([]result, len(all))
	for range rounds {
		for i, f := range all {
			p99, err := measureDuring(ctx, member.Address(), long, func(ctx context.Context) {
				f.run(ctx, member.Address(), func(err error) {
					results[i].asked.Add(1)
					if err != nil && ctx.Err() == nil {
						results[i].refused.Add(1)
					}
				})
			})
			if err != nil {
				return fmt.Errorf("%s: %w", f.name, err)
			}
			results[i].p99 = append(results[i].p99, p99)
		}
	}
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	fmt.Fprintf(w, "flood\tasked\trefused\tp99 of another client\tagainst none\n")
	for i := range results {
		r := &results[i]
		fmt.Fprintf(w, "%s\t%d\t%d\t%.2f ms\t%.2f\n", all[i].name, r.asked.Load(), r.refused.Load(), r.median(),
			r.median()/results[0].median())
	}
	return w.Flush()
}

// rounds is how often each flood is measured, in turns. The report has the medians.
const rounds = 3

// result is the outcome of one flood in all rounds.
type result struct {
	asked, refused atomic.Int64
	p99            []float64 // 99th percentiles of the modest client's latency, in milliseconds
}

func (r *result) median() float64 { return slices.Sorted(slices.Values(r.p99))[len(r.p99)/2] }

// measureDuring returns the 99th percentile of the modest client's latency, in milliseconds, while
// flood runs.
func measureDuring(
	ctx context.Context, address string, long time.Duration, flood func(context.Context),
) (p99 float64, err error) {
	conn, err := dialFrom(address, modestAddress)
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, conn.Close()) }()
	ctx, cancel := context.WithTimeout(ctx, long)
	defer cancel()
	var flooded sync.WaitGroup
	flooded.Go(func() { flood(ctx) })
	defer flooded.Wait()
	kv, n := pb.NewKVClient(conn), 0
	took, err := measure.MeasurePaced(ctx, modestInterval, func() error {
		var err error
		if n++; n%2 == 0 {
			_, err = kv.Put(context.Background(), &pb.PutRequest{Key: []byte("modest"), Value: make([]byte, 256)})
		} else {
			_, err = kv.Range(context.Background(), &pb.RangeRequest{Key: []byte("modest")})
		}
		return err
	}, nil)
	return took.Quantile(0.99) / 1000, err
}

// flood is a resource that a client requests far too often. run calls tried with the outcome of
// each attempt, and returns when its context ends.
type flood struct {
	name string
	run  func(ctx context.Context, address string, tried func(error))
}

func floods() []flood {
	return []flood{
		{"requests", floodRequests(func(ctx context.Context, conn *grpc.ClientConn) error {
			_, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte("greedy")})
			return err
		})},
		{"leases", floodRequests(func(ctx context.Context, conn *grpc.ClientConn) error {
			_, err := pb.NewLeaseClient(conn).LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 1000})
			return err
		})},
		{"watches", floodWatches},
		{"connections", floodConnections},
	}
}

// floodRequests returns a flood of requests on one connection. It does not wait for responses.
func floodRequests(ask func(context.Context, *grpc.ClientConn) error) func(context.Context, string, func(error)) {
	return func(ctx context.Context, address string, tried func(error)) {
		conn, err := dialFrom(address, greedyAddress)
		if err != nil {
			tried(err)
			return
		}
		defer func() { _ = conn.Close() }() // all attempts are counted already
		var asking sync.WaitGroup
		defer asking.Wait()
		_, _ = measure.MeasurePaced(ctx, floodInterval, func() error {
			asking.Go(func() { tried(ask(ctx, conn)) })
			return nil
		}, nil)
	}
}

func floodWatches(ctx context.Context, address string, tried func(error)) {
	conn, err := dialFrom(address, greedyAddress)
	if err != nil {
		tried(err)
		return
	}
	defer func() { _ = conn.Close() }()
	stream, err := pb.NewWatchClient(conn).Watch(ctx)
	if err != nil {
		tried(err)
		return
	}
	_, _ = measure.MeasurePaced(ctx, floodInterval, func() error {
		return stream.Send(&pb.WatchRequest{
			RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("modest")}},
		})
	}, func() error {
		resp, err := stream.Recv()
		for err == nil && !resp.GetCreated() {
			resp, err = stream.Recv()
		}
		if err == nil && resp.GetCanceled() {
			err = errors.New(resp.GetCancelReason())
			tried(err)
			return nil
		}
		tried(err)
		return err
	})
}

// floodConnections opens connections at intervals, sends a request on each, and keeps them open
// until ctx ends. It calls tried with the outcome of each attempt.
func floodConnections(ctx context.Context, address string, tried func(error)) {
	d := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(greedyAddress)}}
	var open []net.Conn
	defer func() {
		for _, c := range open {
			_ = c.Close()
		}
	}()
	_, _ = measure.MeasurePaced(ctx, floodInterval, func() error {
		c, err := d.DialContext(ctx, "tcp", address)
		if err != nil {
			tried(err)
			return nil
		}
		err = tryRequest(c)
		tried(err)
		if err != nil {
			return c.Close()
		}
		open = append(open, c)
		return nil
	}, nil)
}

// tryRequest makes a request on a new connection, and returns an error if the member refuses it.
func tryRequest(c net.Conn) error {
	if _, err := io.WriteString(c, http2.ClientPreface); err != nil {
		return err
	}
	var block bytes.Buffer
	enc := hpack.NewEncoder(&block)
	for _, f := range [][2]string{
		{":method", "POST"},
		{":scheme", "http"},
		{":path", pb.Maintenance_Status_FullMethodName},
		{":authority", "a"},
		{"content-type", "application/grpc"},
		{"te", "trailers"},
	} {
		if err := enc.WriteField(hpack.HeaderField{Name: f[0], Value: f[1]}); err != nil {
			return err
		}
	}
	framer := http2.NewFramer(c, c)
	err := errors.Join(framer.WriteSettings(),
		framer.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: block.Bytes(), EndHeaders: true}),
		framer.WriteData(1, true, make([]byte, 5)))
	for err == nil {
		var f http2.Frame
		if f, err = framer.ReadFrame(); err != nil {
			break
		}
		switch f := f.(type) {
		case *http2.DataFrame:
			return nil // the member has responded
		case *http2.HeadersFrame:
			if f.StreamEnded() {
				return errors.New("refused")
			}
		}
	}
	return err
}

func dialFrom(address, from string) (*grpc.ClientConn, error) {
	d := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(from)}}
	return grpc.NewClient("passthrough:///"+address, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, to string) (net.Conn, error) {
			return d.DialContext(ctx, "tcp", to)
		}))
}
