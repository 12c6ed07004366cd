package feed

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const (
	// shortestTerm is the usual deadline of a watch. When a reader continues after a pause, etcd
	// reads all changes of the pause into memory, unless the deadline has ended the watch.
	shortestTerm = 15 * time.Second
	// maxDoublings allows 16 minutes for one response.
	maxDoublings = 6
)

// ErrSilent is the error for a watch that has delivered no change in its term, although the source
// has some.
var ErrSilent = errors.New("the source has new revisions, but its watch is silent")

var (
	errBehind = errors.New("the watch has not caught up in its term")
	errGap    = errors.New("the watch begins after the next revision")
)

// Term is the time after which the source ends a watch by itself, even if the reader has vanished.
// It doubles while watches do not catch up, so that a large response gets through a slow link in
// the end. The zero value is the shortest term. Any goroutine may call the methods.
type Term struct{ doublings atomic.Int32 }

// Scale returns a timeout that has grown as much as the term.
func (t *Term) Scale(timeout time.Duration) time.Duration { return timeout << t.doublings.Load() }

// Lengthen doubles the term until a watch has caught up.
func (t *Term) Lengthen() { t.doublings.Store(min(t.doublings.Load()+1, maxDoublings)) }

// Watch watches all keys from revision g.Next on, until the stream or deliver fails. It calls
// deliver after each response with the revisions that are complete, which may be none.
//
// It reads the gRPC stream itself, because etcd's client buffers without limit. It asks for
// fragments only after a response was too large without them: etcd's time to split a response is
// quadratic in its events, half a minute for the deletion of 60,000 keys.
func (g *Gatherer) Watch(ctx context.Context, conn grpc.ClientConnInterface, deliver func([]Revision) error) error {
	g.Term = cmp.Or(g.Term, new(Term))
	for wantsFragments := false; ; {
		err := g.relay(ctx, conn, wantsFragments, deliver)
		isTooLarge := status.Code(err) == codes.ResourceExhausted && !wantsFragments
		if !isTooLarge && !errors.Is(err, errBehind) && !errors.Is(err, errGap) {
			return err
		}
		wantsFragments = isTooLarge || wantsFragments && errors.Is(err, errBehind)
	}
}

// relay reads a series of watches. Each successor begins at the source's current revision, and
// takes over when its predecessor has got that far. So the source reads no history for it, and a
// compaction cannot come in between.
func (g *Gatherer) relay(
	ctx context.Context, conn grpc.ClientConnInterface, wantsFragments bool, deliver func([]Revision) error,
) error {
	g.partial, g.bytes = Revision{}, 0 // the stream sends all events of an incomplete revision again
	current := openStream(ctx, conn, g.Next, wantsFragments, g.Term.Scale(shortestTerm))
	var successor *stream
	defer func() {
		current.close()
		successor.close()
	}()

	var created <-chan response // the successor's responses, until the first one
	var takesOverAt int64       // the successor has all revisions after this one; 0 if unknown
	for began := g.Next; ; {
		select {
		case <-current.renewal:
			successor = openStream(ctx, conn, currentRevision, false, g.Term.Scale(shortestTerm))
			created = successor.responses

		case r := <-created:
			if r.err != nil && !r.hasExpired {
				return r.err
			}
			created, takesOverAt = nil, r.GetHeader().GetRevision()

		case r := <-current.responses:
			if r.hasExpired {
				g.Term.Lengthen()
				if g.Next == began {
					return ErrSilent
				}
				return errBehind
			}
			if err := g.consume(r, current.isSuccessor, deliver); err != nil {
				return err
			}
		}

		if takesOverAt != 0 && g.hasReached(takesOverAt) {
			current.close()
			current, successor, takesOverAt, began = successor, nil, 0, g.Next
			g.partial, g.bytes = Revision{}, 0
			g.Term.doublings.Store(0)
		}
	}
}

// hasReached reports whether no events up to a revision are missing.
func (g *Gatherer) hasReached(revision int64) bool {
	return g.Next > revision || g.MayMiss && g.Next == revision
}

// consume passes the complete revisions of a response to deliver.
func (g *Gatherer) consume(r response, isSuccessor bool, deliver func([]Revision) error) error {
	if r.err != nil {
		return r.err
	}
	events := r.GetEvents()
	if isSuccessor {
		events = slices.DeleteFunc(events, func(e *mvccpb.Event) bool { return e.GetKv().GetModRevision() < g.Next })
		if len(events) > 0 && !g.hasReached(events[0].GetKv().GetModRevision()-1) {
			return errGap
		}
	}

	// Even with an error, Add returns the revisions that were complete before.
	revisions, addErr := g.Add(events, r.GetFragment())
	return cmp.Or(deliver(revisions), addErr)
}

// currentRevision makes a watch begin with the next change.
const currentRevision = 0

// stream is one watch with a deadline.
type stream struct {
	responses   chan response // the last one has an error
	renewal     <-chan time.Time
	isSuccessor bool

	cancel  context.CancelFunc
	reading sync.WaitGroup
	closed  chan struct{}
}

type response struct {
	*pb.WatchResponse
	err        error
	hasExpired bool // err is due to the end of the term
}

// openStream begins a watch without blocking. The caller must close it.
func openStream(
	ctx context.Context, conn grpc.ClientConnInterface, from int64, wantsFragments bool, term time.Duration,
) *stream {
	s := &stream{
		responses: make(chan response), renewal: time.After(term * 2 / 3), isSuccessor: from == currentRevision,
		closed: make(chan struct{}),
	}
	ends := time.Now().Add(term)
	limited, cancel := context.WithDeadline(clientv3.WithRequireLeader(ctx), ends)
	s.cancel = cancel

	// A key and a range end of one zero byte select all keys.
	all := []byte{0}
	request := &pb.WatchCreateRequest{Key: all, RangeEnd: all, StartRevision: from, Fragment: wantsFragments}
	s.reading.Go(func() {
		err := s.read(limited, conn, request)
		s.pass(response{err: err, hasExpired: ctx.Err() == nil && !time.Now().Before(ends)})
	})
	return s
}

func (s *stream) read(ctx context.Context, conn grpc.ClientConnInterface, request *pb.WatchCreateRequest) error {
	if s.isSuccessor { // only a unary request renews a token that has expired meanwhile
		probe := &pb.RangeRequest{Key: request.Key, CountOnly: true, Serializable: true}
		if _, err := pb.NewKVClient(conn).Range(ctx, probe); err != nil {
			return err
		}
	}

	watch, err := pb.NewWatchClient(conn).Watch(ctx, grpc.MaxCallRecvMsgSize(maxRevisionBytes))
	if err != nil {
		return err
	}
	create := &pb.WatchRequest_CreateRequest{CreateRequest: request}
	if err := watch.Send(&pb.WatchRequest{RequestUnion: create}); err != nil {
		return err
	}

	for {
		r, err := watch.Recv()
		if err != nil {
			return err
		}
		if r.GetCanceled() {
			return &CanceledError{Reason: r.GetCancelReason(), Compacted: r.GetCompactRevision()}
		}
		s.pass(response{WatchResponse: r})
	}
}

func (s *stream) pass(r response) {
	select {
	case s.responses <- r:
	case <-s.closed:
	}
}

// close may be called on nil.
func (s *stream) close() {
	if s != nil {
		close(s.closed)
		s.cancel()
		s.reading.Wait()
	}
}
