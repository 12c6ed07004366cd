// Command sizing measures how much memory and disk space a member needs for keys, connections and
// watches. Its output is in bench/REPORT.md#sizing. Memory does not depend on the speed of the
// machine, so the machine may be busy.
//
//	go run ./sizing
package main

import (
	"context"
	"encoding/binary"
	"errors"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/signal"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/server"
)

// options has the number of each resource.
type options struct {
	binary, engine             string
	keys, connections, watches int
	idleTime                   time.Duration // time between the end of a load and reading the memory
}

func main() {
	var o options
	flag.StringVar(&o.binary, "dolmen", "", "our program; it is built if empty")
	flag.StringVar(&o.engine, "engine", "pebble", "the storage engine")
	flag.IntVar(&o.keys, "keys", 1_000_000, "keys of 40 bytes with values of 256 random ones")
	flag.IntVar(&o.connections, "connections", 1000, "idle connections")
	flag.IntVar(&o.watches, "watches", 10_000, "watches, on ten connections")
	flag.DurationVar(&o.idleTime, "settle", time.Minute, "how long after a load memory is read")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	if err := run(ctx, os.Stdout, o); err != nil {
		fmt.Fprintln(os.Stderr, "sizing:", err)
		stop()
		os.Exit(1)
	}
}

// run measures one resource after the other on a single member, and writes a row of a Markdown
// table for each.
func run(ctx context.Context, out io.Writer, o options) (err error) {
	programs := server.Programs{Dolmen: o.binary}
	if err := programs.Build(ctx, ""); err != nil {
		return err
	}
	dir, err := os.MkdirTemp("", "sizing-")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	member, err := server.New(programs.Dolmen, dir, "--storage-engine="+o.engine, "--quota-backend-bytes=-1")
	if err != nil {
		return err
	}
	if _, err := member.Start(ctx); err != nil {
		return err
	}
	defer func() { _ = member.Kill() }()

	fmt.Fprintf(out, "Measured on %s, engine %s.\n\n| | memory [MiB] | each [KiB] |\n|---|--:|--:|\n",
		measure.ThisMachine(), o.engine)
	before, err := o.measureMemory(ctx, member)
	if err != nil {
		return err
	}
	fmt.Fprintf(out, "| an idle member | %.0f | |\n", before/(1<<20))
	for _, load := range o.resources() {
		closers, err := load.create(ctx, member)
		if err == nil {
			var after float64
			after, err = o.measureMemory(ctx, member)
			more := after - before
			fmt.Fprintf(out, "| %d %s | %.0f | %.2f |\n", load.number, load.name, more/(1<<20),
				more/1024/float64(load.number))
			before = after
		}
		for _, conn := range closers {
			defer func() { _ = conn.Close() }() // the connections stay open until everything is measured
		}
		if err != nil {
			return fmt.Errorf("%s: %w", load.name, err)
		}
	}
	fmt.Fprintf(out, "\nThe data directory has %.0f MiB.\n", measure.DiskBytes(member.DataDir)/(1<<20))
	return nil
}

// measureMemory waits for the time settle and returns the member's resident memory in bytes,
// including mapped files.
func (o options) measureMemory(ctx context.Context, member *server.Server) (bytes float64, err error) {
	select {
	case <-ctx.Done():
		return 0, ctx.Err()
	case <-time.After(o.idleTime):
	}
	anon, file, err := measure.ResidentMemory(member.Pid())
	return anon + file, err
}

// resource is a number of equal resources that a member holds.
type resource struct {
	name   string
	number int
	// create creates them on the member. They last as long as the connections that it returns.
	create func(context.Context, *server.Server) ([]*grpc.ClientConn, error)
}

func (o options) resources() []resource {
	return []resource{
		{"idle connections", o.connections, o.openConnections},
		{"watches", o.watches, o.createWatches},
		{"keys", o.keys, func(ctx context.Context, member *server.Server) ([]*grpc.ClientConn, error) {
			return nil, member.PutKeys(ctx, o.keys, newKeyValue, func(int) {})
		}},
	}
}

// newKeyValue returns the key with index i, of 40 bytes, and a value that cannot be compressed.
func newKeyValue(i int) (key, value []byte) {
	value = make([]byte, 256)
	random := rand.New(rand.NewPCG(uint64(i), 1))
	for at := 0; at < len(value); at += 8 {
		binary.LittleEndian.PutUint64(value[at:], random.Uint64())
	}
	return fmt.Appendf(nil, "/registry/things/%023d", i), value
}

// openConnections opens connections and makes one request on each.
func (o options) openConnections(ctx context.Context, member *server.Server) (all []*grpc.ClientConn, err error) {
	for range o.connections {
		conn, err := member.Dial()
		if err != nil {
			return all, err
		}
		all = append(all, conn)
		if _, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte("a")}); err != nil {
			return all, err
		}
	}
	return all, nil
}

// createWatches creates watches, each of one key, on ten connections with one stream each.
func (o options) createWatches(ctx context.Context, member *server.Server) (all []*grpc.ClientConn, err error) {
	for range 10 {
		conn, err := member.Dial()
		if err != nil {
			return all, err
		}
		all = append(all, conn)
		stream, err := pb.NewWatchClient(conn).Watch(ctx)
		if err != nil {
			return all, err
		}
		for i := range o.watches / 10 {
			create := &pb.WatchCreateRequest{Key: fmt.Appendf(nil, "/watched/%d", i)}
			if err := stream.Send(
				&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}); err != nil {
				return all, err
			}
			if _, err := stream.Recv(); err != nil {
				return all, err
			}
		}
	}
	return all, nil
}
