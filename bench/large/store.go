package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/objects"
	"github.com/dolmen-io/dolmen/bench/server"
)

const (
	valueBytes = 12_000

	// distinctValues is the number of different values. Compression gains nothing from their
	// repetition, because each value fills a block of the engine alone.
	distinctValues = 509

	// checkedKeys is the number of keys whose values are compared after a start.
	checkedKeys = 100

	// sampleInterval is the time between two samples of memory and disk space.
	sampleInterval = 200 * time.Millisecond
)

// keysFor returns the number of keys whose values have this size.
func keysFor(gb float64) int { return max(int(gb*1e9/valueBytes), 1) }

// store is a running cluster of one member. Updates write the same values again, so each key has a
// known value.
type store struct {
	*server.Server
	conn  *grpc.ClientConn
	value func(i int) []byte // of the key with an index
	keys  int                // the number of keys written so far
}

// startStore starts a member without data.
func startStore(ctx context.Context, program, dir string, valueSize int) (s *store, err error) {
	var values [][]byte
	for i := range distinctValues {
		values = append(values, objects.AppendPods(nil, valueSize, i, 0))
	}
	s = &store{value: func(i int) []byte { return values[i%len(values)] }}

	if s.Server, err = server.New(program, dir, server.LargeQuota); err != nil {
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

// object returns the key and the value with index i. Successive keys are in different namespaces.
func (s *store) object(i int) (key, value []byte) {
	return fmt.Appendf(nil, "/registry/pods/namespace-%03d/pod-%09d", i%500, i), s.value(i)
}

// fill adds keys until there are n.
func (s *store) fill(ctx context.Context, n int) error {
	first := s.keys
	s.keys = n
	return s.PutKeys(ctx, n-first, func(i int) (key, value []byte) { return s.object(first + i) }, func(int) {})
}

// update overwrites every step-th key, beginning with the key first.
func (s *store) update(ctx context.Context, first, step int) error {
	object := func(i int) (key, value []byte) { return s.object(first + i*step) }
	return s.PutKeys(ctx, s.keys/step, object, func(int) {})
}

// readRevision returns the revision that a member has applied.
func readRevision(ctx context.Context, conn *grpc.ClientConn) (int64, error) {
	request := &pb.RangeRequest{Key: []byte("a"), Serializable: true}
	res, err := pb.NewKVClient(conn).Range(ctx, request, grpc.WaitForReady(true))
	return res.GetHeader().GetRevision(), err
}

// restart kills the member, starts it again, and checks its data. It returns the time from the
// start of the process to the first linearizable response.
func (s *store) restart(ctx context.Context) (time.Duration, error) {
	before, err := readRevision(ctx, s.conn)
	if err = errors.Join(err, s.Kill()); err != nil {
		return 0, err
	}
	took, err := s.Start(ctx)
	if err != nil {
		return 0, err
	}

	s.conn.ResetConnectBackoff()
	if after, err := readRevision(ctx, s.conn); err != nil || after != before {
		return 0, errors.Join(fmt.Errorf("the revision was %d before the kill, and is %d now", before, after), err)
	}
	return took, s.checkData(ctx, s.conn)
}

// checkData returns an error unless a member has all keys, and the right values in a sample.
func (s *store) checkData(ctx context.Context, conn *grpc.ClientConn) error {
	kv := pb.NewKVClient(conn)
	count := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, CountOnly: true, Serializable: true}
	all, err := kv.Range(ctx, count)
	if err != nil {
		return fmt.Errorf("count the keys: %w", err)
	}
	if all.GetCount() != int64(s.keys) {
		return fmt.Errorf("there are %d keys, want %d", all.GetCount(), s.keys)
	}

	for i := s.keys - 1; i >= 0; i -= s.keys/checkedKeys + 1 {
		key, value := s.object(i)
		res, err := kv.Range(ctx, &pb.RangeRequest{Key: key, Serializable: true})
		if err != nil {
			return fmt.Errorf("get %s: %w", key, err)
		}
		if len(res.GetKvs()) != 1 || !bytes.Equal(res.GetKvs()[0].GetValue(), value) {
			return fmt.Errorf("%s does not have the value that was written", key)
		}
	}
	return nil
}

// usage is the cost of a piece of work for a member.
type usage struct {
	took time.Duration

	// memory and disk are the peaks of the anonymous memory and of the data directory, in bytes.
	memory, disk float64
}

// sample raises the peaks to what a member uses now. A member without a process uses no memory.
func (u *usage) sample(dir string, pid int) {
	anon, _, _ := measure.ResidentMemory(pid)
	u.memory, u.disk = max(u.memory, anon), max(u.disk, measure.DiskBytes(dir))
}

// observe runs work, and adds its time and the peaks of a member to u.
func (u *usage) observe(dir string, pid int, work func() error) error {
	began, done := time.Now(), make(chan error, 1)
	go func() { done <- work() }()

	tick := time.NewTicker(sampleInterval)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
			u.sample(dir, pid)
		case err := <-done:
			u.took += time.Since(began)
			u.sample(dir, pid)
			return err
		}
	}
}
