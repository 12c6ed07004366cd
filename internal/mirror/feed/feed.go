// Package feed reads all changes of a cluster through etcd's API, measures how far a copy is behind,
// and stops the cluster's writes for a switch. The mirror and the standby share it.
package feed

import (
	"context"
	"errors"
	"fmt"
	"math"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
)

// ErrUnusable is the error for a missing or oversized revision. Only a snapshot leads past it.
var ErrUnusable = errors.New("the changes of the source cannot be copied")

// CanceledError is the error for a watch that the cluster has canceled.
type CanceledError struct {
	Reason    string
	Compacted int64 // the oldest revision, if the cluster has compacted the requested one
}

// Error implements error.
func (e *CanceledError) Error() string { return "the source ended the watch: " + e.Reason }

// Watch watches all keys from revision g.Next on, until the stream or deliver fails. It calls
// deliver after each response with the revisions that are complete, which may be none.
//
// It reads the gRPC stream itself, because etcd's client buffers without limit.
func (g *Gatherer) Watch(ctx context.Context, conn grpc.ClientConnInterface, deliver func([]Revision) error) error {
	ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(ctx))
	defer cancel()
	g.partial, g.bytes = Revision{}, 0 // the stream sends all events of an incomplete revision again

	stream, err := pb.NewWatchClient(conn).Watch(ctx, grpc.MaxCallRecvMsgSize(math.MaxInt32))
	if err != nil {
		return err
	}
	// A key and a range end of one zero byte select all keys.
	all := []byte{0}
	if err := stream.Send(&pb.WatchRequest{
		RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{
			Key: all, RangeEnd: all, StartRevision: g.Next, Fragment: true}},
	}); err != nil {
		return err
	}

	for {
		resp, err := stream.Recv()
		if err != nil {
			return err
		}
		if resp.GetCanceled() {
			return &CanceledError{Reason: resp.GetCancelReason(), Compacted: resp.GetCompactRevision()}
		}

		// Even with an error, Add returns the revisions that were complete before.
		revisions, addErr := g.Add(resp.GetEvents(), resp.GetFragment())
		if err := deliver(revisions); err != nil {
			return err
		}
		if addErr != nil {
			return addErr
		}
	}
}

// maxRevisionBytes bounds the memory for the events of one revision. By default a member accepts
// requests up to 1.5 MiB, but a small request can delete many keys, and the watch sends an event
// for each.
const maxRevisionBytes = 256 << 20

// Revision has all events of one revision, in their order.
type Revision struct {
	Number int64
	Events []*mvccpb.Event
}

// Gatherer joins the events from a watch of all keys to complete revisions. The last revision of a
// response may continue in the next response if the response is a fragment.
type Gatherer struct {
	Next int64 // the next revision that the watch has to send

	// MayMiss allows the watch to begin at Next+1. The revision at which the watch starts may have
	// no events, because they were compacted or the store was empty. All later revisions have
	// events, so the first event clears MayMiss.
	MayMiss bool

	partial Revision // the revision that is being gathered; it has no events between revisions
	bytes   int      // the encoded size of the events in partial
}

// Add takes the events of a watch response and returns the revisions that are now complete. If
// fragment is set, the last revision may continue in the next response, so it stays in g.partial.
//
// Add fails if a revision is missing or too large, which no retry would change. It then still
// returns the revisions that were complete before the error.
func (g *Gatherer) Add(events []*mvccpb.Event, fragment bool) (complete []Revision, err error) {
	for _, e := range events {
		number := e.GetKv().GetModRevision()
		if endsPartial := len(g.partial.Events) > 0 && number != g.partial.Number; endsPartial {
			complete = append(complete, g.takeRevision())
		}
		if beginsRevision := len(g.partial.Events) == 0; beginsRevision {
			if g.MayMiss && number == g.Next+1 {
				g.Next++ // the first revision of the watch had no events
			}
			if number != g.Next {
				return complete, fmt.Errorf("%w: it sent revision %d instead of %d", ErrUnusable, number, g.Next)
			}
			g.MayMiss = false
		}

		g.partial.Number, g.partial.Events = number, append(g.partial.Events, e)
		if g.bytes += proto.Size(e); g.bytes > maxRevisionBytes {
			return complete, fmt.Errorf("%w: revision %d changes more than %d MiB at once",
				ErrUnusable, number, maxRevisionBytes>>20)
		}
	}

	if !fragment && len(g.partial.Events) > 0 {
		complete = append(complete, g.takeRevision())
	}
	return complete, nil
}

func (g *Gatherer) takeRevision() Revision {
	r := g.partial
	g.Next, g.partial, g.bytes = r.Number+1, Revision{}, 0
	return r
}
