//go:build outages

package operator

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
)

const (
	quietKey = appPrefix + "quiet"
	// quietTimeout is how long a request of a quiet client may take, with its retries. It is long
	// enough for a busy machine, and shorter than the upload of a slow sender.
	quietTimeout = 20 * time.Second
	// missingLease is a lease that does not exist. A put with it goes all the way through the log,
	// but stores nothing, so no quota ends a load of such puts.
	missingLease = 1
)

// quietClient sends a small put, a large put and a renewal in each round, until one of them fails.
type quietClient struct {
	client *client
	rounds atomic.Int64
	// running ends with the first failure as its cause.
	running context.Context
	stop    context.CancelCauseFunc
}

// startQuietClient starts a quiet client of the application at a machine. The caller closes its
// connection.
func (o *operator) startQuietClient(m *machine) *quietClient {
	q := &quietClient{client: o.dial(m, o.appLogin())}
	q.client.timeout = quietTimeout
	q.running, q.stop = context.WithCancelCause(o.t.Context())

	var lease *pb.LeaseGrantResponse
	o.await(goodAdvice, func() (err error) {
		lease, err = pb.NewLeaseClient(q.client).LeaseGrant(q.running, &pb.LeaseGrantRequest{TTL: 120})
		return err
	})

	requests := map[string]func(context.Context) error{
		"small put": func(ctx context.Context) error {
			_, err := pb.NewKVClient(q.client).Put(ctx, &pb.PutRequest{Key: []byte(quietKey)})
			return err
		},
		"put of 100 KB": func(ctx context.Context) error { return q.client.putNowhere(ctx, make([]byte, 100_000)) },
		"renewal":       func(ctx context.Context) error { return q.client.renew(ctx, lease.ID) },
	}
	go func() {
		for ; q.running.Err() == nil; q.rounds.Add(1) {
			for name, send := range requests {
				if err := q.insist(send); err != nil {
					q.stop(fmt.Errorf("its %s fails with %w", name, err))
				}
			}
			deadline.Sleep(q.running, writeInterval)
		}
	}()
	return q
}

// insist sends a request, and repeats it for as long as the member is only busy.
func (q *quietClient) insist(send func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(q.running, quietTimeout)
	defer cancel()
	for {
		err := send(ctx)
		isBusy := status.Code(err) == codes.Unavailable || errors.Is(rpctypes.Error(err), rpctypes.ErrTooManyRequests)
		if !isBusy || !deadline.Sleep(ctx, writeInterval) {
			return err
		}
	}
}

// finish stops the client after so many more rounds, and returns its failure.
func (q *quietClient) finish(rounds int64) error {
	defer q.stop(nil)
	for goal := q.rounds.Load() + rounds; q.rounds.Load() < goal && q.running.Err() == nil; {
		deadline.Sleep(q.running, writeInterval/4)
	}
	return context.Cause(q.running)
}

// putNowhere sends a value through the log, without storing it.
func (c *client) putNowhere(ctx context.Context, value []byte) error {
	_, err := pb.NewKVClient(c).Put(ctx, &pb.PutRequest{Key: []byte(quietKey), Value: value, Lease: missingLease})
	if errors.Is(rpctypes.Error(err), rpctypes.ErrLeaseNotFound) {
		return nil
	}
	return err
}

func (c *client) renew(ctx context.Context, lease int64) error {
	stream, err := pb.NewLeaseClient(c).LeaseKeepAlive(ctx)
	if err != nil {
		return err
	}
	_ = stream.Send(&pb.LeaseKeepAliveRequest{ID: lease}) // Recv returns its error
	r, err := stream.Recv()
	if err == nil && r.TTL <= 0 {
		return rpctypes.ErrLeaseNotFound
	}
	return err
}

// watch is a watch that is never resumed, like those of many clients outside Go.
type watch struct {
	// open ends when the member ends the watch, with the reason as its cause.
	open   context.Context
	cancel context.CancelFunc
}

// openWatch returns once a member has confirmed a watch of the quiet client's key.
func (o *operator) openWatch(c *client) *watch {
	open, end := context.WithCancelCause(o.t.Context())
	var stream pb.Watch_WatchClient
	receive := func() error {
		r, err := stream.Recv()
		if r.GetCanceled() {
			return errors.New(r.CancelReason)
		}
		return err
	}

	o.await(goodAdvice, func() (err error) {
		if stream, err = pb.NewWatchClient(c).Watch(open); err != nil {
			return err
		}
		_ = stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{ // Recv returns its error
			CreateRequest: &pb.WatchCreateRequest{Key: []byte(quietKey)},
		}})
		return receive()
	})
	go func() {
		for open.Err() == nil {
			if err := receive(); err != nil {
				end(fmt.Errorf("its watch has ended with %w", err))
			}
		}
	}()
	return &watch{open: open, cancel: func() { end(nil) }}
}
