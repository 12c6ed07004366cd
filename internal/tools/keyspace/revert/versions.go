package revert

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
)

// VersionOptions say which versions to list.
type VersionOptions struct {
	// Previous requests each event with the version before it, unless that version is compacted.
	Previous bool
	// Older lists the versions up to a compaction, which the cluster does not have any more. It is
	// called once, before the later versions are passed on. Without it, a single key or filtered
	// keys begin with the version that was current at the compaction. Of a whole range, only later
	// changes are listed. The same holds if Older returns ErrNoOlder.
	Older func(compacted int64) error
	// Dir is the directory for a temporary file, as in Undo. It is used only with Older.
	Dir string
}

// ErrNoOlder is the error of VersionOptions.Older if it has no version up to the compaction.
var ErrNoOlder = errors.New("there are no older versions")

var errCompactedMeanwhile = errors.New("the history was compacted while it was read; run the command again")

// ListVersions calls fn for each put and deletion of the keys k, in the order of revisions, up to
// the revision that is current when it begins. VersionOptions.Older says which versions up to a
// compaction are listed.
//
// compacted is the revision at which the history is compacted, or 0 if it is complete. After an
// error the caller must ignore compacted, and fn may have got a part of the versions.
func (c *Client) ListVersions(
	ctx context.Context, k Keys, o VersionOptions, fn func(*mvccpb.Event) error,
) (compacted int64, err error) {
	now, err := c.ReadHeader(ctx, k, 0)
	if err != nil {
		return 0, err
	}
	last := now.Revision

	// Try to read the whole history, from revision 1. Without a compaction, this lists everything.
	compacted, err = c.readEvents(ctx, k, 1, last, o.Previous, fn)
	if err != nil || compacted == 0 {
		return 0, err
	}

	// Revision 1 is compacted, so readEvents has not called fn. List the versions up to the
	// compaction as far as they are available, and then the later ones.
	if o.Older != nil {
		return compacted, c.listWithOlder(ctx, k, o, compacted, last, fn)
	}
	if err := c.listKept(ctx, k, compacted, fn); err != nil {
		return compacted, err
	}
	return compacted, c.readRest(ctx, k, o, compacted, last, fn)
}

// ListEvents calls fn for each put and deletion of the keys k that the cluster has, with the
// version before it. It returns the revision of the compaction, 0 if there was none. If a
// compaction overtakes it, it goes on from there, so fn may get an event twice.
func (c *Client) ListEvents(ctx context.Context, k Keys, fn func(*mvccpb.Event) error) (compacted int64, err error) {
	now, err := c.ReadHeader(ctx, k, 0)
	if err != nil {
		return 0, err
	}
	for compacted < now.Revision {
		newer, err := c.readEvents(ctx, k, compacted+1, now.Revision, true, fn)
		if errors.Is(err, errCompactedMeanwhile) {
			continue // the next stream tells the revision of the compaction
		}
		if err != nil || newer == 0 {
			return compacted, err
		}
		compacted = newer
	}
	return compacted, nil
}

// listKept calls fn for the versions that keys had at the revision compacted. A compaction does not
// remove these versions. If k is a range without a filter, listKept lists nothing.
func (c *Client) listKept(ctx context.Context, k Keys, compacted int64, fn func(*mvccpb.Event) error) error {
	if k.End != "" && k.Filter == nil {
		return nil
	}

	// Sort the keys without their values, which may not fit into memory.
	var kept []*mvccpb.KeyValue
	for keys := c.newCursor(k, State{Revision: compacted}); ; {
		kv, err := keys.peek(ctx)
		if err != nil {
			return err
		}
		if kv == nil {
			break
		}
		kept = append(kept, keys.next())
	}
	slices.SortStableFunc(kept, func(a, b *mvccpb.KeyValue) int { return cmp.Compare(a.ModRevision, b.ModRevision) })

	return c.CompareEach(ctx, compacted, kept, func(read Change) error {
		return fn(&mvccpb.Event{Type: mvccpb.Event_PUT, Kv: read.Before})
	})
}

// readRest calls fn for the events after the compaction at revision compacted, up to the revision
// last. If a newer compaction has removed some of these events, the error is errCompactedMeanwhile.
func (c *Client) readRest(
	ctx context.Context, k Keys, o VersionOptions, compacted, last int64, fn func(*mvccpb.Event) error,
) error {
	if compacted >= last {
		return nil
	}
	newerCompaction, err := c.readEvents(ctx, k, compacted+1, last, o.Previous, fn)
	if err == nil && newerCompaction != 0 {
		err = errCompactedMeanwhile
	}
	return err
}

// listWithOlder lists a history that is compacted at the revision compacted. o.Older lists the
// versions up to that revision. If it has none, fn gets the versions that listKept finds.
// Then fn gets the later events, up to the revision last.
func (c *Client) listWithOlder(
	ctx context.Context, k Keys, o VersionOptions, compacted, last int64, fn func(*mvccpb.Event) error,
) (err error) {
	// Save the later events in a temporary file first. o.Older may take so long that the next
	// compaction removes them from the cluster.
	later := recordFile{dir: o.Dir}
	defer func() { err = errors.Join(err, later.close()) }()
	if err := c.readRest(ctx, k, o, compacted, last, func(e *mvccpb.Event) error { return later.add(e) }); err != nil {
		return err
	}

	err = o.Older(compacted)
	if errors.Is(err, ErrNoOlder) {
		err = c.listKept(ctx, k, compacted, fn)
	}
	if err != nil {
		return err
	}

	events := later.read()
	for {
		e := &mvccpb.Event{}
		more, err := events.next(e)
		if err != nil || !more {
			return err
		}
		if err := fn(e); err != nil {
			return err
		}
	}
}

// progressInterval is how often a member is asked whether it has sent all events of a watch. A
// member that still has events to send does not answer (but see progressReader for old versions).
const progressInterval = 50 * time.Millisecond

// eventReader reads the events of keys up to a revision. It reads the gRPC stream itself, because
// etcd's client buffers without limit.
type eventReader struct {
	client   *Client
	keys     Keys
	until    int64
	previous bool // whether each event has the version before it
	filters  []pb.WatchCreateRequest_FilterType
	fn       func(*mvccpb.Event) error
	// next is the revision from which a new stream must begin, and passed is how many events of
	// this revision fn has got. next advances only together with an event for fn. So after a stream
	// has ended, passed is 0 only if fn has failed or has never been called.
	next   int64
	passed int
}

// maxLogins bounds the streams that fail for their token. etcd's client logs in for each stream,
// and an etcd member refuses the token if it has not applied that login yet.
const maxLogins = 10

// errStream marks errors of a stream, after which another one may continue.
var errStream = errors.New("the watch was interrupted")

// readEvents calls fn for the events from one revision to another. If a compaction has removed the
// first of these revisions, readEvents calls fn for none, and returns the revision of the
// compaction.
func (c *Client) readEvents(
	ctx context.Context, k Keys, from, to int64, previous bool, fn func(*mvccpb.Event) error,
) (compacted int64, err error) {
	r := &eventReader{client: c, keys: k, until: to, previous: previous, fn: fn, next: from}
	return r.read(ctx)
}

// ListDeleted calls fn for the keys that were deleted after a revision, up to the revision last. If
// a compaction has removed the first of these revisions, ListDeleted calls fn for none, and returns
// the revision of the compaction.
func (c *Client) ListDeleted(
	ctx context.Context, k Keys, after, last int64, fn func(key []byte),
) (compacted int64, err error) {
	if after >= last {
		return 0, nil
	}
	return c.ReadDeletions(ctx, k, after+1, last, func(e *mvccpb.Event) error { fn(e.Kv.Key); return nil })
}

// ListDeletions calls fn for the revisions that have deleted a key, from the compaction up to the
// revision last. It returns the revision of the compaction, 0 if there was none.
func (c *Client) ListDeletions(
	ctx context.Context, key string, last int64, fn func(revision int64) error,
) (compacted int64, err error) {
	for from := int64(1); from <= last; from = max(compacted, from+1) {
		newer, err := c.ReadDeletions(ctx, Keys{Start: key}, from, last, func(e *mvccpb.Event) error {
			return fn(e.Kv.ModRevision)
		})
		if err != nil || newer == 0 {
			return compacted, err
		}
		compacted = newer
	}
	return compacted, nil
}

// ReadDeletions calls fn for the deletions in the revisions from and to, and between them. If the
// cluster has compacted a part of them, it stops and returns the revision of the compaction.
func (c *Client) ReadDeletions(
	ctx context.Context, k Keys, from, to int64, fn func(*mvccpb.Event) error,
) (compacted int64, err error) {
	r := &eventReader{
		client:  c,
		keys:    k,
		until:   to,
		filters: []pb.WatchCreateRequest_FilterType{pb.WatchCreateRequest_NOPUT},
		fn:      fn,
		next:    from,
	}
	return r.read(ctx)
}

// read calls r.fn for the events up to the revision r.until. If a stream fails after it has brought
// new events, another stream continues. If the events are compacted, read returns the revision of
// the compaction, or errCompactedMeanwhile if r.fn has already got some of them.
func (r *eventReader) read(ctx context.Context) (compacted int64, err error) {
	for logins := 1; ; {
		nextBefore, passedBefore := r.next, r.passed
		compacted, err := r.readStream(ctx)
		hasAdvanced := r.next != nextBefore || r.passed != passedBefore
		switch {
		case ctx.Err() != nil:
			return 0, ctx.Err()
		case errors.Is(err, errStream) && hasAdvanced:
			continue // with a new stream, which may reach another member
		case err != nil && rpcerr.NeedsLogin(rpcerr.Mentioned(err.Error())) && logins < maxLogins:
			logins++
		case compacted != 0 && r.passed > 0: // fn has got some events, and the rest is compacted
			return 0, errCompactedMeanwhile
		default:
			return compacted, err
		}
	}
}

// readStream opens one stream and passes its events to r.fn, until all events up to the revision
// r.until have arrived. If the events are compacted, it returns the revision of the compaction. If
// the stream fails, the error wraps errStream.
//
// The keys may have no event at r.until or later, so events alone cannot show that the list is
// complete. Every progressInterval, readStream therefore sends a progress request. The answer has
// the revision up to which the member has sent all events.
func (r *eventReader) readStream(ctx context.Context) (compacted int64, err error) {
	ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(ctx))
	defer cancel()
	stream, err := r.openStream(ctx)
	if err != nil {
		return 0, fmt.Errorf("%w: %w", errStream, err)
	}

	responses, failed := receiveResponses(ctx, stream)
	ticker := time.NewTicker(progressInterval)
	defer ticker.Stop()
	arrived := 0 // how many events of the revision r.next this stream has brought; see passEvents
	var progress progressReader
	for {
		select {
		case res := <-responses:
			if res.CompactRevision != 0 {
				return res.CompactRevision, nil
			}
			if res.Canceled {
				return 0, errors.New(res.CancelReason)
			}
			if finished, err := r.passEvents(res.Events, &arrived); finished || err != nil {
				return 0, err
			}
			if progress.read(res) >= r.until { // all wanted events have arrived
				return 0, nil
			}

			// Once the watch is created, the result of openStream's test request is known. If the
			// member reports progress too early (etcd before 3.5.8), stop asking. The loop may then
			// wait minutes for the member's periodic progress notification.
			if res.Created && progress.answersTooEarly {
				ticker.Stop()
				if r.client.OnSlowProgress != nil {
					r.client.OnSlowProgress()
				}
			}
		case err := <-failed:
			return 0, fmt.Errorf("%w: %w", errStream, err)
		case <-ticker.C:
			if stream.Send(progressRequest()) != nil {
				ticker.Stop() // the stream has failed, and failed gets the reason
			}
		}
	}
}

// openStream opens a stream and requests the watch, from the revision r.next. Before that it sends
// a test request, which reveals a member that reports progress too early. After an error the
// caller must not use the stream. It must cancel ctx in any case, which releases the stream.
func (r *eventReader) openStream(ctx context.Context) (pb.Watch_WatchClient, error) {
	stream, err := pb.NewWatchClient(r.client.ActiveConnection()).Watch(ctx, grpc.MaxCallRecvMsgSize(math.MaxInt32))
	if err != nil {
		return nil, err
	}

	// Send a progress request before the watch exists, to test the member. Only etcd before 3.5.8
	// answers it. progressReader then knows that it cannot trust this member's later answers.
	if err := stream.Send(progressRequest()); err != nil {
		return nil, err
	}
	return stream, stream.Send(&pb.WatchRequest{
		RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{
			Key:            []byte(r.keys.Start),
			RangeEnd:       []byte(r.keys.End),
			StartRevision:  r.next,
			PrevKv:         r.previous,
			Filters:        r.filters,
			Fragment:       true,
			ProgressNotify: true,
		}},
	})
}

func progressRequest() *pb.WatchRequest {
	return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}}
}

// progressReader finds out up to which revision a stream has brought all events of its only watch.
//
// Members answer a progress request only when they have sent all events. But etcd before 3.5.8
// answers at once, even if events are still to come. Such a member also answers a request that
// comes before the watch exists. progressReader recognizes it by that answer, and ignores its later
// answers. It then relies on events, and on the periodic notifications that members send by
// themselves. These come every 10 minutes by default, but not in an interval with events.
type progressReader struct {
	hasWatch        bool
	answersTooEarly bool // the member answers progress requests too early
}

// read takes the next response of the stream. It returns the revision up to which all events have
// arrived, or 0 if this response does not tell. It must get every response in order, because the
// first ones show whether the member's answers to progress requests can be trusted.
func (p *progressReader) read(res *pb.WatchResponse) int64 {
	switch {
	case res.Created:
		p.hasWatch = true
	case !p.hasWatch: // the answer to the progress request that was sent before the watch
		p.answersTooEarly = true
	case len(res.Events) > 0:
		if !res.Fragment { // the response has all events of its last revision
			return res.Events[len(res.Events)-1].Kv.ModRevision
		}
	case res.WatchId >= 0 || !p.answersTooEarly:
		// A periodic notification has the ID of the watch, and is always reliable. The answer to a
		// progress request has the ID -1, and is reliable unless the member answers too early.
		return res.Header.GetRevision()
	}
	return 0
}

// receiveResponses starts a goroutine that passes the responses of a stream to the channel
// responses. If receiving fails or ctx ends, the goroutine sends the error to the channel failed
// and exits.
func receiveResponses(
	ctx context.Context, stream pb.Watch_WatchClient,
) (responses chan *pb.WatchResponse, failed chan error) {
	responses, failed = make(chan *pb.WatchResponse), make(chan error, 1)
	go func() {
		for {
			res, err := stream.Recv()
			if err != nil {
				failed <- err
				return
			}
			select {
			case responses <- res:
			case <-ctx.Done():
				failed <- ctx.Err()
				return
			}
		}
	}()
	return responses, failed
}

// passEvents calls fn for the events of a response. finished says that an event after the last
// wanted revision has arrived.
//
// A stream that continues another one sends the events of the revision r.next again, although fn
// has got the first r.passed of them. To leave those out, passEvents counts in arrived how many
// events of r.next the current stream has brought.
func (r *eventReader) passEvents(events []*mvccpb.Event, arrived *int) (finished bool, err error) {
	for _, e := range events {
		revision := e.Kv.ModRevision
		if revision > r.until {
			return true, nil
		}
		if r.keys.Excludes(e.Kv.Key) {
			continue
		}
		if revision > r.next { // a new revision begins
			r.next, r.passed, *arrived = revision, 0, 0
		}

		*arrived++
		if *arrived <= r.passed { // an earlier stream has passed this event to fn
			continue
		}
		if err := r.fn(e); err != nil {
			return false, err
		}
		r.passed++
	}
	return false, nil
}
