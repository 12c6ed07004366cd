package lockqueue

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/metadata"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
)

// Etcd's client sends the watches of contexts with equal metadata over one gRPC stream. A stream
// keeps the token with which it was opened. If the server refuses the last two watches of a stream
// at the same time, the client stops serving the stream, but does not forget it (client 3.7.3,
// watchGRPCStream.run). From then on each Watch on it blocks, a watch that was to resume on it
// stays silent, and closing the client blocks. So no waiter relies on a stream for long:
//
//   - Watches share a stream only with those that are opened in the same streamPeriod. This also
//     keeps the stream's token fresh.
//   - If a watch is refused, or not created within openTimeout, no further watch of the Client uses
//     its stream. From then on, the waiter uses streams of its own.
//   - After at most rereadInterval the waiter reads the store again.
const (
	streamPeriod = time.Minute
	// openTimeout is much longer than a server takes to create a watch. It doubles with each
	// failure, up to maxOpenTimeout, because the server may be overloaded.
	openTimeout    = 2 * time.Second
	maxOpenTimeout = time.Minute
	// maxDoublings limits how often a timeout or a pause is doubled, so that it cannot overflow.
	maxDoublings = 8
	// rereadInterval is the longest time that a waiter waits for an event. Each wait takes a random
	// time of at least half of it. So 10,000 waiters read about 110 keys a second.
	rereadInterval = 2 * time.Minute
	// streamField is the metadata field that gives watches a stream of their own. Servers ignore
	// it.
	streamField = "dolmen-stream"
)

var (
	// ErrReread says that a watch cannot tell whether its keys have changed. The caller must read
	// them, and can then open the next watch.
	ErrReread = errors.New("the watch has ended; the keys must be read again")
	// errClosed ends a wait if the client is closed.
	errClosed = errors.New("the client is closed")
)

// Client is a client whose waiters share streams for their watches.
type Client struct {
	*clientv3.Client

	mu     sync.Mutex
	shared *stream // the stream for new watches, nil before the first one; guarded by mu
}

// NewClient returns a Client that uses c.
func NewClient(c *clientv3.Client) *Client { return &Client{Client: c} }

// stream represents a gRPC stream of etcd's client.
type stream struct {
	name   string
	period int64 // the streamPeriod in which watches may be opened on the stream

	// failed ends when a watch on the stream has failed.
	failed context.Context
	fail   context.CancelFunc
}

// newStream returns a stream with a name that is made from a number. Watches of equal names share a
// stream.
func newStream(name, period int64) *stream {
	s := &stream{name: strconv.FormatInt(name, 36), period: period}
	s.failed, s.fail = context.WithCancel(context.Background())
	return s
}

// sharedStream returns the stream for watches that are opened now. All Clients of a process begin a
// period with the same stream name.
func (c *Client) sharedStream() *stream {
	c.mu.Lock()
	defer c.mu.Unlock()

	period := time.Now().Unix() / int64(streamPeriod/time.Second)
	switch {
	case c.shared == nil || c.shared.period != period:
		c.shared = newStream(period, period)
	case c.shared.failed.Err() != nil:
		c.shared = newStream(rand.Int64(), period)
	}
	return c.shared
}

// Watches opens the watches of one waiter, one after the other. It is not safe for concurrent use.
type Watches struct {
	client     *Client
	failures   int  // the number of failed watches since the server last created one
	ownStreams bool // a watch has failed, so this waiter no longer shares streams
}

// NewWatches returns a Watches for one waiter.
func NewWatches(client *Client) *Watches { return &Watches{client: client} }

// Watch is an open watch.
type Watch struct {
	Responses clientv3.WatchChan

	// Stop ends the watch. The caller must call it.
	Stop context.CancelFunc

	ctx context.Context
}

// Open opens a watch of the events from a revision on, and returns when the server has created it.
// The error is ErrReread if the server refuses the token, does not answer in time or reports the
// revision as compacted, or if another watch on the same stream fails to open meanwhile. The caller
// then reads its keys again, which also shows whether it still has access.
//
// The returned watch lasts at most rereadInterval. After that, Watch.Check returns ErrReread too.
func (w *Watches) Open(ctx context.Context, key string, revision int64, opts ...clientv3.OpOption) (*Watch, error) {
	// Etcd's client sends watches with equal metadata over one gRPC stream. So putting the stream's
	// name into the metadata selects the stream.
	watchStream := w.nextStream()

	// WithRequireLeader makes a member end the watch if it is cut off from the others.
	streamCtx := metadata.AppendToOutgoingContext(clientv3.WithRequireLeader(ctx), streamField, watchStream.name)
	watchCtx, cancel := context.WithCancelCause(streamCtx)
	endWithReread := func() { cancel(ErrReread) }

	// Two things end the wait for the server: a timeout, and the failure of another watch on the
	// same stream. The timeout doubles with each failure, because the server may be overloaded.
	timeout := min(openTimeout<<min(w.failures, maxDoublings), maxOpenTimeout)
	timer := time.AfterFunc(timeout, endWithReread)
	stopObservingStream := context.AfterFunc(watchStream.failed, endWithReread)
	watch := &Watch{ctx: watchCtx, Stop: func() {
		timer.Stop()
		cancel(nil)
	}}

	// The first response says whether the server has created the watch.
	watch.Responses = w.client.Watch(watchCtx, key,
		slices.Concat(opts, []clientv3.OpOption{clientv3.WithRev(revision), clientv3.WithCreatedNotify()})...)
	first, ok := <-watch.Responses
	stopObservingStream()
	if err := watch.Check(first, ok); err != nil {
		watch.Stop()
		return nil, w.handleOpenError(ctx, watchStream, err)
	}
	w.failures = 0

	// A stream of etcd's client can stop delivering events without an error. So the timer now ends
	// the open watch, which makes the caller read its keys again. The random delay spreads out the
	// reads of many waiters.
	timer.Reset(jitter(rereadInterval))
	return watch, nil
}

// handleOpenError returns the error for Open's caller after a watch was not created. err is the
// reason, as Watch.Check reports it.
//
// If the token was refused or err is ErrReread, watchStream may be stuck. handleOpenError then
// abandons the stream and returns ErrReread. It returns other errors unchanged.
//
// A compacted revision also abandons the stream, although the stream works: Watch.Check reports it
// with the same ErrReread as a timeout.
func (w *Watches) handleOpenError(ctx context.Context, watchStream *stream, err error) error {
	// The client does not keep the error code. A stream that was opened while authentication was
	// off has no token at all.
	refused := rpcerr.NeedsLogin(rpcerr.Mentioned(err.Error()))
	if !refused && !errors.Is(err, ErrReread) {
		return err // for example, ctx has ended or the cluster has no leader
	}

	// End the waits of other Open calls on the stream, and keep new watches off it. From now on,
	// each watch of this waiter gets a stream of its own.
	watchStream.fail()
	w.ownStreams = true
	w.failures++
	if refused {
		// Back off before the caller tries again. If ctx ends meanwhile, the caller's read fails.
		deadline.Sleep(ctx, jitter(min(minBackoff<<min(w.failures, maxDoublings), maxBackoff)))
	}
	return ErrReread
}

// nextStream returns the stream for the next watch. Once a watch of the waiter has failed, each
// further one gets a new stream.
func (w *Watches) nextStream() *stream {
	if w.ownStreams {
		return newStream(rand.Int64(), 0)
	}
	return w.client.sharedStream()
}

// Check returns the reason why the watch has ended, or nil if it continues. response and ok are the
// results of a receive from Responses. The error is ErrReread in these cases:
//   - The server has not created the watch in time.
//   - Another watch on the same stream has failed to open while this one was being opened.
//   - The open watch has reached its time limit, which is at most rereadInterval.
//   - The watch's revision was compacted.
func (w *Watch) Check(response clientv3.WatchResponse, ok bool) error {
	switch err := response.Err(); {
	case errors.Is(context.Cause(w.ctx), ErrReread), errors.Is(err, rpctypes.ErrCompacted):
		return ErrReread
	case ok:
		return err
	case w.ctx.Err() != nil:
		return w.ctx.Err()
	}
	return errClosed // only a closed client ends a watch without an error
}

// AwaitEvent waits for the first event of a key from a revision on. It may also return without an
// event, so the caller must read the store.
func (w *Watches) AwaitEvent(ctx context.Context, key string, revision int64, opts ...clientv3.OpOption) error {
	_, err := Retry(ctx, func() (struct{}, error) { return struct{}{}, w.awaitEvent(ctx, key, revision, opts) })
	if errors.Is(err, ErrReread) {
		return nil
	}
	return err
}

// awaitEvent is AwaitEvent without retries. It returns ErrReread if the caller must read the store
// again.
func (w *Watches) awaitEvent(ctx context.Context, key string, revision int64, opts []clientv3.OpOption) error {
	o, err := w.Open(ctx, key, revision, opts...)
	if err != nil {
		return err
	}
	defer o.Stop()

	for {
		response, ok := <-o.Responses
		if err := o.Check(response, ok); err != nil || len(response.Events) > 0 {
			return err
		}
	}
}
