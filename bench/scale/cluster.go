package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/bench/server"
)

// cluster has running members. The first one leads.
type cluster struct {
	servers []*server.Server
	conns   []*grpc.ClientConn
}

// slowElections keeps the leader on a busy machine.
const slowElections = "--election-timeout=5000"

// withCluster starts members with flags, calls use, and kills them.
func (s subject) withCluster(ctx context.Context, members int, flags []string, use func(*cluster) error) error {
	servers, err := server.NewCluster(members, s.program, s.dir, flags...)
	if err != nil {
		return err
	}
	return withServers(ctx, servers, use)
}

// withServers is withCluster for members that the caller has prepared.
func withServers(ctx context.Context, servers []*server.Server, use func(*cluster) error) (err error) {
	c := &cluster{servers: servers}
	defer func() {
		for _, m := range c.servers {
			err = errors.Join(err, m.Kill())
		}
		for _, conn := range c.conns {
			err = errors.Join(err, conn.Close())
		}
	}()
	if err := server.StartAll(ctx, c.servers); err != nil {
		return err
	}

	for i, m := range slices.Clone(c.servers) {
		conn, err := m.Dial()
		if err != nil {
			return err
		}
		c.conns = append(c.conns, conn)
		status, err := pb.NewMaintenanceClient(conn).Status(ctx, &pb.StatusRequest{})
		if err != nil {
			return fmt.Errorf("find the leader: %w", err)
		}
		if status.GetLeader() == status.GetHeader().GetMemberId() {
			c.servers[0], c.servers[i], c.conns[0], c.conns[i] = m, c.servers[0], conn, c.conns[0]
		}
	}
	return use(c)
}

// measureCPU returns the CPU time of all members during work.
func (c *cluster) measureCPU(work func() error) (time.Duration, error) {
	before, err := server.ReadCPU(c.servers...)
	if err != nil {
		return 0, err
	}
	if err := work(); err != nil {
		return 0, err
	}
	after, err := server.ReadCPU(c.servers...)
	return after - before, err
}

// settle waits until all members have applied all writes, and ended their background work.
func (c *cluster) settle(ctx context.Context) error {
	for _, conn := range c.conns {
		_, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte("a")}, grpc.WaitForReady(true))
		if err != nil {
			return fmt.Errorf("wait for a member: %w", err)
		}
	}
	return server.Settle(ctx, c.servers...)
}

// repeat calls fn with the numbers below n, on several goroutines. Each ends at its first error.
func repeat(n, goroutines int, fn func(i int) error) error {
	errs := make([]error, goroutines)
	var running sync.WaitGroup
	for g := range goroutines {
		running.Go(func() {
			for i := g; i < n && errs[g] == nil; i += goroutines {
				errs[g] = fn(i)
			}
		})
	}
	running.Wait()
	return cmp.Or(errs...)
}
