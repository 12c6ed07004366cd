package main

import (
	"context"
	"errors"
	"fmt"
	"os"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/bench/objects"
	"github.com/dolmen-io/dolmen/bench/server"
)

// longTimeout keeps requests alive on a busy machine, because they get twice the election timeout.
const longTimeout = "--election-timeout=30000"

// source returns the key and the value of the put with index i.
type source func(i int) (key, value []byte)

// store is a running cluster of one member.
type store struct {
	*server.Server
	conn *grpc.ClientConn

	// updates is the number of updates so far, and so the index of the next one.
	updates int

	// lastCompaction is the revision that the store had when compact was last called.
	lastCompaction int64
}

// startStore starts a member without data in dir.
func startStore(ctx context.Context, program, dir string, flags ...string) (s *store, err error) {
	s = &store{}
	if s.Server, err = server.New(program, dir, append(flags, server.LargeQuota, longTimeout)...); err != nil {
		return nil, err
	}
	if _, err := s.Start(ctx); err != nil {
		return nil, err
	}
	if s.conn, err = s.Dial(); err != nil {
		return nil, errors.Join(err, s.Kill())
	}
	return s, nil
}

// close ends the member and removes its data.
func (s *store) close() error { return errors.Join(s.conn.Close(), s.Kill(), os.RemoveAll(s.DataDir)) }

// fill puts the objects of a cluster.
func (s *store) fill(ctx context.Context, c objects.Cluster) error {
	if err := s.PutKeys(ctx, c.Keys(), c.Object, func(int) {}); err != nil {
		return fmt.Errorf("fill: %w", err)
	}
	return server.Settle(ctx, s.Server)
}

// update makes the next n updates at full speed.
func (s *store) update(ctx context.Context, n int, update source) error {
	first := s.updates
	s.updates += n
	return s.PutKeys(ctx, n, func(i int) (key, value []byte) { return update(first + i) }, func(int) {})
}

// readRevision returns the store's revision.
func (s *store) readRevision(ctx context.Context) (int64, error) {
	res, err := pb.NewKVClient(s.conn).Range(ctx, &pb.RangeRequest{Key: []byte("a")})
	return res.GetHeader().GetRevision(), err
}

// compactTo removes the history below a revision, and waits until that is done.
func (s *store) compactTo(ctx context.Context, revision int64) error {
	_, err := pb.NewKVClient(s.conn).Compact(ctx, &pb.CompactionRequest{Revision: revision, Physical: true})
	if err != nil {
		return fmt.Errorf("compact: %w", err)
	}
	return nil
}

// compact compacts as kube-apiserver does, to the revision that the store had at the previous call.
func (s *store) compact(ctx context.Context) error {
	revision, err := s.readRevision(ctx)
	if err != nil {
		return err
	}
	previous := s.lastCompaction
	s.lastCompaction = revision
	if previous == 0 {
		return nil
	}
	return s.compactTo(ctx, previous)
}

// runCycle makes n updates at full speed, and compacts. It then lets the background work end, for
// which a real cluster has five minutes.
func (s *store) runCycle(ctx context.Context, n int, update source) error {
	if err := s.update(ctx, n, update); err != nil {
		return err
	}
	if err := s.compact(ctx); err != nil {
		return err
	}
	return server.Settle(ctx, s.Server)
}
