package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/bench/objects"
	"github.com/dolmen-io/dolmen/bench/server"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
)

const (
	members = 3

	// slowElections keeps the leader and the requests alive while three members are filled at full
	// speed on one machine. The start of a follower does not wait for an election.
	slowElections = "--election-timeout=5000"
)

// member is a member of a cluster.
type member struct {
	*server.Server
	conn *grpc.ClientConn
	id   uint64
}

// cluster is a cluster with Kubernetes' objects.
type cluster struct {
	objects.Cluster
	all []*member

	// away is the member that does not run, if any.
	away *member

	// updates is the number of updates so far, and so the index of the next one.
	updates int
}

// start starts the members without data. The caller must call close, also after an error.
func (c *cluster) start(ctx context.Context, program, dir string) error {
	servers, err := server.NewCluster(members, program, dir, server.LargeQuota, slowElections)
	if err != nil {
		return err
	}
	for _, s := range servers {
		conn, err := s.Dial()
		if err != nil {
			return err
		}
		c.all = append(c.all, &member{Server: s, conn: conn})
	}

	return server.StartAll(ctx, servers)
}

// close ends the members and removes their data.
func (c *cluster) close() (err error) {
	for _, m := range c.all {
		err = errors.Join(err, m.conn.Close(), m.Kill(), os.RemoveAll(m.DataDir))
	}
	return err
}

// running returns the members that are not away.
func (c *cluster) running() []*member {
	return slices.DeleteFunc(slices.Clone(c.all), func(m *member) bool { return m == c.away })
}

// findRoles returns the leader and a running follower. It also learns the IDs of running members.
func (c *cluster) findRoles(ctx context.Context) (leader, follower *member, err error) {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	for ; leader == nil; deadline.Sleep(ctx, pollInterval) {
		for _, m := range c.running() {
			status, err := pb.NewMaintenanceClient(m.conn).Status(ctx, &pb.StatusRequest{}, grpc.WaitForReady(true))
			if err != nil {
				return nil, nil, fmt.Errorf("find the leader: %w", err)
			}
			if m.id = status.GetHeader().GetMemberId(); m.id == status.GetLeader() {
				leader = m
			}
		}
	}
	return leader, slices.DeleteFunc(c.running(), func(m *member) bool { return m == leader })[0], nil
}

// put makes n puts at full speed.
func (c *cluster) put(ctx context.Context, n int, get func(i int) (key, value []byte)) error {
	leader, _, err := c.findRoles(ctx)
	if err != nil {
		return err
	}
	return leader.PutKeys(ctx, n, get, func(int) {})
}

// update makes the next n updates at full speed, and returns the bytes of their keys and values.
func (c *cluster) update(ctx context.Context, n int) (float64, error) {
	first := c.updates
	c.updates += n
	var bytes atomic.Int64
	err := c.put(ctx, n, func(i int) (key, value []byte) {
		key, value = c.Update(first + i)
		bytes.Add(int64(len(key) + len(value)))
		return key, value
	})
	return float64(bytes.Load()), err
}

// settle waits until the running members have applied all writes and ended their background work.
// It returns their revision.
func (c *cluster) settle(ctx context.Context) (revision int64, err error) {
	var servers []*server.Server
	for _, m := range c.running() {
		res, err := pb.NewKVClient(m.conn).Range(ctx, &pb.RangeRequest{Key: []byte("a")}, grpc.WaitForReady(true))
		if err != nil {
			return 0, fmt.Errorf("wait for a member: %w", err)
		}
		revision, servers = res.GetHeader().GetRevision(), append(servers, m.Server)
	}
	return revision, server.Settle(ctx, servers...)
}

// takeAway ends a member with end, which is Stop or Kill.
func (c *cluster) takeAway(m *member, end func(*server.Server) error) error {
	c.away = m
	return end(m.Server)
}

// bringBack starts the member that is away, and returns the time to its first linearizable
// response.
func (c *cluster) bringBack(ctx context.Context) (time.Duration, error) {
	m := c.away
	took, err := m.Start(ctx)
	m.conn.ResetConnectBackoff()
	c.away = nil
	return took, err
}

// compareChecksums returns an error unless all members have the same keys and history.
func (c *cluster) compareChecksums(ctx context.Context) error {
	revision, err := c.settle(ctx)
	if err != nil {
		return err
	}
	var sums []uint32
	for _, m := range c.all {
		res, err := pb.NewMaintenanceClient(m.conn).HashKV(ctx, &pb.HashKVRequest{Revision: revision})
		if err != nil {
			return fmt.Errorf("read a checksum: %w", err)
		}
		sums = append(sums, res.GetHash())
	}
	if slices.Min(sums) != slices.Max(sums) {
		return fmt.Errorf("the checksums at revision %d differ: %d", revision, sums)
	}
	return nil
}
