package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/server"
)

const (
	// replicaKey is the only key of these measurements. Its values have replicaValueSize bytes.
	replicaKey       = "key"
	replicaValueSize = 1000

	// cpuResolution is the step in which the kernel counts CPU time. No measured time is smaller,
	// so that each can be a divisor.
	cpuResolution = 10 * time.Millisecond

	// replicaDistance is the round trip between the distant replica and the voters.
	replicaDistance = 40 * time.Millisecond
)

// replicaFlags allow two read replicas.
var replicaFlags = []string{slowElections, "--max-learners=3"}

// measureReplicas compares clients at three voters with the same clients at read replicas.
func measureReplicas(ctx context.Context, s subject) (figures []measure.Figure, err error) {
	if s.name != goals.Dolmen {
		return nil, nil // earlier versions may lack read replicas
	}
	for _, measurement := range []func(context.Context, subject) ([]measure.Figure, error){
		measureWatchedPut, measureReplicaGets, measureDistantReplica,
	} {
		own := s
		if own.dir, err = os.MkdirTemp(s.dir, "replicas-"); err != nil {
			return nil, err
		}
		more, err := measurement(ctx, own)
		if err != nil {
			return nil, err
		}
		figures = append(figures, more...)
	}
	return figures, nil
}

// addReplica starts a read replica, which gets no connection in c.conns. beforeStart may be nil.
func (c *cluster) addReplica(ctx context.Context, beforeStart func(*server.Server) error) (*server.Server, error) {
	replica, err := server.NewReplica(c.servers[0], fmt.Sprint("replica", len(c.servers)))
	if err == nil && beforeStart != nil {
		err = beforeStart(replica)
	}
	if err != nil {
		return nil, err
	}
	c.servers = append(c.servers, replica)
	_, err = replica.Start(ctx)
	return replica, err
}

// putReplicaKey writes a new value that does not compress, and returns its revision.
func putReplicaKey(ctx context.Context, conn *grpc.ClientConn) (revision int64, err error) {
	value := make([]byte, replicaValueSize)
	_, _ = rand.Read(value) // it never fails
	response, err := pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte(replicaKey), Value: value})
	return response.GetHeader().GetRevision(), err
}

// putCost is what the voters spend on one put.
type putCost struct{ milliseconds, kilobytes float64 }

// measureWatchedPut measures a put whose watchers are at the voters, before the cluster has read
// replicas. Then it measures one whose watchers are at two replicas.
func measureWatchedPut(ctx context.Context, s subject) (figures []measure.Figure, err error) {
	var atVoters, atReplicas putCost
	err = s.withCluster(ctx, 3, replicaFlags, func(c *cluster) (err error) {
		if atVoters, err = c.measurePuts(ctx, s, c.servers); err != nil {
			return err
		}
		for range 2 {
			if _, err := c.addReplica(ctx, nil); err != nil {
				return err
			}
		}
		atReplicas, err = c.measurePuts(ctx, s, c.servers[3:])
		return err
	})
	return []measure.Figure{
		{Name: goals.WatchedPutCPU + goals.AtVoters, Unit: "ms", Value: atVoters.milliseconds},
		{Name: goals.WatchedPutCPU + goals.AtReplicas, Unit: "ms", Value: atReplicas.milliseconds},
		{Name: goals.WatchedPutCPU, Unit: "%", Value: 100 * atReplicas.milliseconds / atVoters.milliseconds, Most: 5},
		{Name: goals.WatchedPutBytes + goals.AtVoters, Unit: "KB", Value: atVoters.kilobytes},
		{Name: goals.WatchedPutBytes + goals.AtReplicas, Unit: "KB", Value: atReplicas.kilobytes, Most: 10},
	}, err
}

// measurePuts spreads clients with one connection and one watch each over some members. It then
// puts at the leader, each time after all clients have the previous event.
func (c *cluster) measurePuts(ctx context.Context, s subject, watched []*server.Server) (cost putCost, err error) {
	const goroutines = 16
	puts := s.scaled(100)
	conns := make([]*grpc.ClientConn, s.scaled(5000))
	watches := make([]pb.Watch_WatchClient, len(conns))
	defer func() {
		for _, conn := range conns {
			if conn != nil {
				err = errors.Join(err, conn.Close())
			}
		}
	}()
	if err := repeat(len(conns), goroutines, func(i int) (err error) {
		if conns[i], err = watched[i%len(watched)].Dial(); err == nil {
			watches[i], err = watchReplicaKey(ctx, conns[i])
		}
		return err
	}); err != nil {
		return cost, fmt.Errorf("create a watch: %w", err)
	}

	putAndAwait := func(int) error {
		revision, err := putReplicaKey(ctx, c.conns[0])
		if err != nil {
			return err
		}
		return repeat(len(watches), goroutines, func(i int) error { return receiveEvent(watches[i], revision) })
	}
	if err := putAndAwait(0); err != nil { // the first event grows buffers
		return cost, err
	}

	voters := &cluster{servers: c.servers[:3]}
	before, beforeErr := voters.readSentBytes()
	used, err := voters.measureCPU(func() error { return repeat(puts, 1, putAndAwait) })
	after, afterErr := voters.readSentBytes()
	cost.milliseconds = milliseconds(max(used, cpuResolution)) / float64(puts)
	cost.kilobytes = (after - before) / 1000 / float64(puts)
	return cost, errors.Join(err, beforeErr, afterErr)
}

// watchReplicaKey returns a watch that the member has confirmed.
func watchReplicaKey(ctx context.Context, conn *grpc.ClientConn) (pb.Watch_WatchClient, error) {
	watch, err := pb.NewWatchClient(conn).Watch(ctx, grpc.WaitForReady(true))
	if err != nil {
		return nil, err
	}
	create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte(replicaKey)}}
	if err := watch.Send(&pb.WatchRequest{RequestUnion: create}); err != nil {
		return nil, err
	}
	_, err = watch.Recv()
	return watch, err
}

func receiveEvent(watch pb.Watch_WatchClient, revision int64) error {
	response, err := watch.Recv()
	if err != nil {
		return err
	}
	if events := response.GetEvents(); len(events) != 1 || events[0].GetKv().GetModRevision() != revision {
		return fmt.Errorf("a watch got %v, want the event of revision %d", response, revision)
	}
	return nil
}

// readSentBytes returns the size of the messages that the members have sent to clients and peers.
func (c *cluster) readSentBytes() (sum float64, err error) {
	for _, m := range c.servers {
		for _, name := range []string{"client_grpc", "peer"} {
			sent, err := server.ReadMetric(m.Address(), "etcd_network_"+name+"_sent_bytes_total")
			if err != nil {
				return 0, err
			}
			sum += sent
		}
	}
	return sum, nil
}

// measureReplicaGets measures the leader while 64 clients read from it, and while they read from a
// read replica. Each client has a connection, and one get in flight.
func measureReplicaGets(ctx context.Context, s subject) (figures []measure.Figure, err error) {
	const clients = 64
	gets := s.scaled(200_000)
	var microseconds []float64
	if err := s.withCluster(ctx, 3, replicaFlags, func(c *cluster) error {
		replica, err := c.addReplica(ctx, nil)
		if err != nil {
			return err
		}
		if _, err := putReplicaKey(ctx, c.conns[0]); err != nil {
			return err
		}

		leader, get := &cluster{servers: c.servers[:1]}, &pb.RangeRequest{Key: []byte(replicaKey)}
		for _, asked := range []*server.Server{c.servers[0], replica} {
			used, err := leader.measureCPU(func() error {
				return floodMember(ctx, asked, clients, 1, pb.KV_Range_FullMethodName, get, gets, time.Hour)
			})
			if err != nil {
				return err
			}
			microseconds = append(microseconds, 1000*milliseconds(max(used, cpuResolution))/float64(gets))
		}
		return nil
	}); err != nil {
		return nil, err
	}

	return []measure.Figure{
		{Name: goals.LeaderGetCPU + goals.AtVoters, Unit: "us", Value: microseconds[0]},
		{Name: goals.LeaderGetCPU + goals.AtReplicas, Unit: "us", Value: microseconds[1]},
		{Name: goals.LeaderGetCPU, Unit: "%", Value: 100 * microseconds[1] / microseconds[0], Most: 50},
	}, nil
}

// measureDistantReplica returns the median times of a client beside a read replica that is far from
// the voters, as multiples of the round trip.
func measureDistantReplica(ctx context.Context, s subject) (figures []measure.Figure, err error) {
	voters, err := server.NewCluster(3, s.program, s.dir, replicaFlags...)
	if err != nil {
		return nil, err
	}
	relays := newRelays(ctx, replicaDistance)
	defer relays.close()
	for _, voter := range voters {
		address, err := relays.add(voter.PeerAddress(), isFromVoter)
		if err != nil {
			return nil, err
		}
		voter.Advertise(address, voters...)
	}

	err = withServers(ctx, voters, func(c *cluster) error {
		replica, err := c.addReplica(ctx, func(replica *server.Server) error {
			address, err := relays.add(replica.PeerAddress(), func([]byte) bool { return false })
			replica.Advertise(address)
			return err
		})
		if err == nil {
			figures, err = measureRoundTrips(ctx, replica, s.scaled(100)+2)
		}
		return err
	})
	return figures, err
}

func measureRoundTrips(ctx context.Context, m *server.Server, requests int) (figures []measure.Figure, err error) {
	conn, err := m.Dial()
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, conn.Close()) }()

	var puts, gets []float64
	for range requests {
		began := time.Now()
		if _, err := putReplicaKey(ctx, conn); err != nil {
			return nil, err
		}
		puts = append(puts, time.Since(began).Seconds()/replicaDistance.Seconds())

		began = time.Now()
		if _, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte(replicaKey)}); err != nil {
			return nil, err
		}
		gets = append(gets, time.Since(began).Seconds()/replicaDistance.Seconds())
	}
	return []measure.Figure{
		{Name: goals.DistantGet, Value: measure.Median(gets), Most: 1.2},
		{Name: goals.DistantPut, Value: measure.Median(puts), Most: 1.2},
	}, nil
}
