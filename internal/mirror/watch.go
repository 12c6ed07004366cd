package mirror

import (
	"context"
	"errors"
	"fmt"
	"math"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/deadline"
)

const (
	// readAhead is how many responses of the watch are buffered while a transaction is in flight.
	// Most have one revision, and none but the last of a revision more than 2 MiB. The rest waits
	// in the old cluster.
	readAhead = 64
	// retryPause is the time between two attempts to reach a cluster.
	retryPause = 500 * time.Millisecond
)

// watchBatch has revisions from a watch, the error that interrupted it, or both. The watch goes on
// unless the error is final, see isFinal.
type watchBatch struct {
	revisions []revision
	err       error
}

// appendPending adds the batches that already wait in the channel, up to the number of revisions
// that can be in flight together.
func (b watchBatch) appendPending(more <-chan watchBatch) watchBatch {
	for b.err == nil && len(b.revisions) < maxPipeline {
		select {
		case next, open := <-more:
			if !open {
				return b
			}
			b.revisions, b.err = append(b.revisions, next.revisions...), next.err
		default:
			return b
		}
	}
	return b
}

// watchChanges watches all keys of the old cluster from revision g.next on, and sends complete
// revisions on the returned channel. If the watch fails, it sends the error too, and then resumes
// the watch. It closes the channel when ctx ends, or after an error that no retry would change.
//
// It reads the gRPC stream itself, because etcd's client buffers without limit.
func watchChanges(ctx context.Context, client *clientv3.Client, g gatherer) <-chan watchBatch {
	out := make(chan watchBatch, readAhead)
	go func() {
		defer close(out)
		for {
			err := readStream(ctx, client, &g, out)
			select {
			case out <- watchBatch{err: err}:
			case <-ctx.Done():
				return
			}
			if isFinal(err) {
				return
			}
			deadline.Sleep(ctx, retryPause)
			// Drop the incomplete revision. The next stream sends all its events again.
			g.partial, g.bytes = revision{}, 0
		}
	}()
	return out
}

// readStream opens one watch stream and sends its revisions to out until the stream fails. It
// returns the reason.
func readStream(ctx context.Context, client *clientv3.Client, g *gatherer, out chan<- watchBatch) error {
	ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(ctx))
	defer cancel()
	stream, err := pb.NewWatchClient(client.ActiveConnection()).Watch(ctx, grpc.MaxCallRecvMsgSize(math.MaxInt32))
	if err != nil {
		return err
	}

	// A key and a range end of one zero byte select all keys.
	all := []byte{0}
	if err := stream.Send(&pb.WatchRequest{
		RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{
			Key: all, RangeEnd: all, StartRevision: g.next, Fragment: true}},
	}); err != nil {
		return err
	}

	for {
		resp, err := stream.Recv()
		if err != nil {
			return err
		}
		if resp.GetCanceled() {
			return cancelError(resp, g.next)
		}

		// Even with an error, add returns the revisions that were complete before. Send them first.
		revisions, err := g.add(resp.GetEvents(), resp.GetFragment())
		if len(revisions) > 0 {
			select {
			case out <- watchBatch{revisions: revisions}:
			case <-ctx.Done():
				return ctx.Err()
			}
		}
		if err != nil {
			return finalError{err}
		}
	}
}

// cancelError returns the reason for which the old cluster has canceled a watch.
func cancelError(resp *pb.WatchResponse, next int64) error {
	if resp.GetCompactRevision() != 0 {
		return compactedError(next, resp.GetCompactRevision())
	}
	err := fmt.Errorf("the old cluster ended the watch: %s", resp.GetCancelReason())
	if strings.Contains(resp.GetCancelReason(), rpctypes.ErrorDesc(rpctypes.ErrGRPCPermissionDenied)) {
		return finalError{errors.Join(err, errors.New("--from-user needs the role root"))}
	}
	return err
}

// maxRevisionBytes bounds the memory for the events of one revision. By default a member accepts
// requests up to 1.5 MiB, but a small request can delete many keys, and the watch sends an event
// for each.
const maxRevisionBytes = 256 << 20

// revision has all events of one revision, in their order.
type revision struct {
	number int64
	events []*mvccpb.Event
}

// gatherer joins the events from a watch of all keys to complete revisions. The last revision of a
// response may continue in the next response if the response is a fragment.
type gatherer struct {
	next int64 // the next revision that the watch has to send

	// mayMiss allows the watch to begin at next+1. The revision at which the watch starts may have
	// no events, because they were compacted or the store was empty. All later revisions have
	// events, so the first event clears mayMiss.
	mayMiss bool

	partial revision // the revision that is being gathered; it has no events between revisions
	bytes   int      // the encoded size of the events in partial
}

// add takes the events of a watch response and returns the revisions that are now complete. If
// fragment is set, the last revision may continue in the next response, so it stays in g.partial.
//
// add fails if a revision is missing or too large, which no retry would change. It then still
// returns the revisions that were complete before the error.
func (g *gatherer) add(events []*mvccpb.Event, fragment bool) (complete []revision, err error) {
	for _, e := range events {
		number := e.GetKv().GetModRevision()
		if endsPartial := len(g.partial.events) > 0 && number != g.partial.number; endsPartial {
			complete = append(complete, g.takeRevision())
		}
		if beginsRevision := len(g.partial.events) == 0; beginsRevision {
			if g.mayMiss && number == g.next+1 {
				g.next++ // the first revision of the watch had no events
			}
			if number != g.next {
				return complete, fmt.Errorf("the old cluster sent revision %d instead of %d", number, g.next)
			}
			g.mayMiss = false
		}

		g.partial.number, g.partial.events = number, append(g.partial.events, e)
		if g.bytes += proto.Size(e); g.bytes > maxRevisionBytes {
			return complete, fmt.Errorf(
				"revision %d of the old cluster changes more than %d MiB at once; restore a snapshot that was saved after it",
				number, maxRevisionBytes>>20)
		}
	}

	if !fragment && len(g.partial.events) > 0 {
		complete = append(complete, g.takeRevision())
	}
	return complete, nil
}

func (g *gatherer) takeRevision() revision {
	r := g.partial
	g.next, g.partial, g.bytes = r.number+1, revision{}, 0
	return r
}
