package bigdata

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/protocol/refusal"
)

// watchHistory reads the whole history.
func (mt *memberTest) watchHistory(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	prefix, _ := keyRange()
	var got checksum
	for res := range mt.clients[0].Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(mt.first),
		clientv3.WithFragment()) {
		if err := res.Err(); err != nil {
			return err
		}
		for _, e := range res.Events {
			got.addReceived(e.Kv)
		}
		if got.keys >= mt.keys {
			return mt.want.compare(&got)
		}
	}
	return fmt.Errorf("the watch ended after %d keys: %w", got.keys, ctx.Err())
}

// streamAll reads everything in pieces.
func (mt *memberTest) streamAll(ctx context.Context) error {
	prefix, end := keyRange()
	stream, err := mt.rawKV().RangeStream(ctx, &pb.RangeRequest{Key: []byte(prefix), RangeEnd: []byte(end)})
	if err != nil {
		return err
	}
	var got checksum
	for {
		res, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return mt.want.compare(&got)
		}
		if err != nil {
			return fmt.Errorf("after %d keys: %w", got.keys, err)
		}
		for _, kv := range res.GetRangeResponse().GetKvs() {
			if i, err := keyIndex(kv.GetKey()); err != nil || i != got.keys {
				return fmt.Errorf("%q comes after %d keys: %w", kv.GetKey(), got.keys, err)
			}
			got.addReceived(kv)
		}
	}
}

// readAll asks for all at once, which is refused if it is more than a message can be. It may also
// be refused if it needs more than a quarter of the member's memory.
func (mt *memberTest) readAll(ctx context.Context) error {
	prefix, end := keyRange()
	res, err := mt.rawKV().Range(ctx, &pb.RangeRequest{Key: []byte(prefix), RangeEnd: []byte(end)})
	size := int64(mt.keys) * valueBytes
	if size > mt.limit/4 && refusal.ReasonOf(err) == refusal.ResponseSize {
		return nil
	}
	if size < math.MaxInt32 {
		if err == nil && len(res.GetKvs()) != mt.keys {
			err = fmt.Errorf("%d keys", len(res.GetKvs()))
		}
		return err
	}
	if status.Code(err) != codes.ResourceExhausted ||
		!strings.Contains(err.Error(), "trying to send message larger than max") {
		return fmt.Errorf("it was not refused: %w", err)
	}
	return nil
}

// floodReads asks for more at once than answers may take together, while a client with small
// requests is served.
func (mt *memberTest) floodReads(ctx context.Context) error {
	const clients, each = 32, 4
	// Half of the limit is the memory budget and an eighth of that is for answers: three of these
	// do not fit.
	most := max(1, min(int64(mt.keys), mt.limit/2/8*2/5/valueBytes))
	_, end := keyRange()
	group, ctx := errgroup.WithContext(ctx)
	for i := range clients {
		kv := mt.rawKV()
		group.Go(func() error {
			for range each {
				res, err := kv.Range(ctx, &pb.RangeRequest{
					Key: []byte(key(i)), RangeEnd: []byte(end), Limit: most, Serializable: i%2 == 0,
				})
				if err != nil {
					return fmt.Errorf("client %d: %w", i, err)
				}
				if len(res.GetKvs()) == 0 {
					return fmt.Errorf("client %d got no keys", i)
				}
			}
			return nil
		})
	}
	group.Go(func() error { return mt.readKeys(ctx) })
	return group.Wait()
}
