package main

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/bench/server"
)

const (
	// writeInterval is the time between two updates while a member joins. They write 1.2 MB a
	// second, about as much as 500 updates a second of Kubernetes.
	writeInterval = 10 * time.Millisecond

	// pollInterval is the time between two checks whether the new member is up to date.
	pollInterval = 50 * time.Millisecond

	// joinLimit ends a run whose new member never gets its snapshot. That is 30 GB at 17 MB/s.
	joinLimit = 30 * time.Minute
)

// saveSnapshot reads a snapshot as a backup does, and checks its size and checksum. It does not
// store the snapshot, so that the client's disk is not part of the measurement.
func (s *store) saveSnapshot(ctx context.Context) error {
	stream, err := pb.NewMaintenanceClient(s.conn).Snapshot(ctx, &pb.SnapshotRequest{})
	if err != nil {
		return err
	}

	// The last message has the checksum of the others.
	sum, size := sha256.New(), 0
	var last []byte
	for {
		res, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return err
		}
		sum.Write(last)
		size, last = size+len(last), res.GetBlob()
	}

	if size < s.keys*valueBytes || !bytes.Equal(last, sum.Sum(nil)) {
		return fmt.Errorf("the snapshot of %d bytes is too short, or its checksum is wrong", size)
	}
	return nil
}

// addMember brings a new member up to date while a client writes, checks its data, and removes it
// again. u gets the time and the peaks of the new member.
func (s *store) addMember(ctx context.Context, u *usage) (err error) {
	learner, err := server.AddLearner(ctx, s.Server)
	if err != nil {
		return err
	}
	defer func() {
		_, removeErr := pb.NewClusterClient(s.conn).MemberRemove(ctx, &pb.MemberRemoveRequest{ID: learner.LearnerID})
		err = errors.Join(err, removeErr, learner.Kill(), os.RemoveAll(learner.DataDir))
	}()

	stop, written := make(chan struct{}), make(chan error, 1)
	go func() {
		update := func(i int) (key, value []byte) { return s.object(i % s.keys) }
		written <- writeUntil(ctx, s.conn, stop, writeInterval, update)
	}()
	defer func() {
		close(stop)
		err = errors.Join(err, <-written)
	}()

	if err := learner.Launch(); err != nil {
		return err
	}
	conn, err := learner.Dial()
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()

	await := func() error { return s.awaitLearner(ctx, learner, conn) }
	if err := u.observe(learner.DataDir, learner.Pid(), await); err != nil {
		return err
	}
	return s.checkData(ctx, conn)
}

// writeUntil updates a key in each interval until stop is closed. get returns the key and
// value of the update with index i.
func writeUntil(
	ctx context.Context, conn *grpc.ClientConn, stop <-chan struct{}, interval time.Duration,
	get func(i int) (key, value []byte),
) error {
	tick := time.NewTicker(interval)
	defer tick.Stop()
	for i := 0; ; i++ {
		select {
		case <-stop:
			return nil
		case <-tick.C:
		}
		key, value := get(i)
		if _, err := pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: key, Value: value}); err != nil {
			return fmt.Errorf("put while the member joins: %w", err)
		}
	}
}

// awaitLearner waits until a learner has the revision that the leader had at the check before.
func (s *store) awaitLearner(ctx context.Context, learner *server.Server, conn *grpc.ClientConn) error {
	ctx, cancel := context.WithTimeout(ctx, joinLimit)
	defer cancel()
	tick := time.NewTicker(pollInterval)
	defer tick.Stop()
	for {
		want, err := readRevision(ctx, s.conn)
		if err = errors.Join(err, learner.CheckRunning()); err != nil {
			return err
		}
		<-tick.C

		// The learner refuses requests, or does not answer, until it has the snapshot.
		conn.ResetConnectBackoff()
		attempt, cancel := context.WithTimeout(ctx, time.Second)
		got, _ := readRevision(attempt, conn)
		cancel()
		if got >= want {
			return nil
		}
	}
}
