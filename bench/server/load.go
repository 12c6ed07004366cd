package server

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// Put uses this many connections, each with this many concurrent requests.
const (
	connections = 8
	streams     = 32
)

// PutKeys puts n keys, each with its own request. get returns the key and value with index i.
// progress is called after each tenth of the keys.
func (s *Server) PutKeys(
	ctx context.Context, n int, get func(i int) (key, value []byte), progress func(done int),
) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var next, done atomic.Int64
	var all sync.WaitGroup
	for range connections {
		conn, err := s.Dial()
		if err != nil {
			return errors.Join(err, fmt.Errorf("connect to load"))
		}
		defer func() { _ = conn.Close() }()
		kv := pb.NewKVClient(conn)
		for range streams {
			all.Go(func() {
				for i := int(next.Add(1)) - 1; i < n && ctx.Err() == nil; i = int(next.Add(1)) - 1 {
					key, value := get(i)
					if _, err := kv.Put(ctx, &pb.PutRequest{Key: key, Value: value}); err != nil {
						cancel(fmt.Errorf("put: %w", err))
						return
					}
					if d := int(done.Add(1)); d%max(n/10, 1) == 0 {
						progress(d)
					}
				}
			})
		}
	}
	all.Wait()
	return context.Cause(ctx)
}

// CountKeys returns the number of keys.
func (s *Server) CountKeys(ctx context.Context) (int64, error) {
	conn, err := s.Dial()
	if err != nil {
		return 0, err
	}
	defer func() { _ = conn.Close() }()
	res, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, CountOnly: true})
	return res.GetCount(), err
}
