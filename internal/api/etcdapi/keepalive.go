package etcdapi

import (
	"context"
	"errors"
	"io"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/base/panics"
	"github.com/dolmen-io/dolmen/internal/config/limit"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/lease"
)

// LeaseKeepAlive implements pb.LeaseServer. It serves a stream of keep-alives with two goroutines,
// see keepAliveStream. It returns when the context of the stream ends, even if a goroutine is
// blocked because the client does not read.
func (s leaseServer) LeaseKeepAlive(stream pb.Lease_LeaseKeepAliveServer) error {
	defer s.options.Clients.Streams.Release(s.countStream(stream.Context()))
	k := &keepAliveStream{
		leaseServer: s, stream: stream, lines: map[int64][]*auditLine{},
		added: make(chan struct{}, 1), taken: make(chan struct{}, 1),
	}
	ended := make(chan error, 1)
	go k.receive()
	go func() { ended <- k.answerAll() }()

	select {
	case err := <-ended:
		panics.Resume(err) // a panic in one of the goroutines becomes a panic of this handler
		return toStatus(err)
	case <-stream.Context().Done():
		return toStatus(context.Cause(stream.Context()))
	}
}

// keepAliveStream answers the keep-alives of a stream. One goroutine, receive, queues them. Another
// one, answerAll, renews the leases of all queued keep-alives together.
type keepAliveStream struct {
	leaseServer
	stream pb.Lease_LeaseKeepAliveServer

	added chan struct{} // has an element if receive has changed mu
	taken chan struct{} // has an element if the queue has room again, for which receive may wait

	// The following fields are only used by answerAll.
	client    string // the name of the client for the limit of its rate; empty until it is needed
	throttled bool   // the client has reached this limit, and its keep-alives wait

	// lines has the audit lines of keep-alives that were begun and not answered yet, by lease. A
	// keep-alive that needs no line has a nil element.
	lines map[int64][]*auditLine

	ids []int64 // the IDs of the leases that are being renewed; the memory is reused

	// mu guards the state that receive and answerAll share.
	mu struct {
		sync.Mutex
		waiting lease.KeepAlives // the queue
		err     error            // the error of receive; the stream ends with it when all keep-alives are answered
	}
}

// receive reads keep-alives from the client and queues them, until the stream ends. While the queue
// is full, it waits.
func (k *keepAliveStream) receive() {
	var req pb.LeaseKeepAliveRequest
	for {
		err := k.receiveOne(&req)

		// enqueue also passes an error on to answerAll, which then ends the stream.
		full := k.enqueue(req.GetID(), err)
		chans.Wake(k.added)

		if err != nil {
			return
		}
		if full {
			select {
			case <-k.taken:
			case <-k.stream.Context().Done():
				return
			}
		}
	}
}

// receiveOne reads the next keep-alive into req. It returns a panic as an *panics.Error.
func (k *keepAliveStream) receiveOne(req *pb.LeaseKeepAliveRequest) (err error) {
	defer panics.Catch(&err)
	return k.stream.RecvMsg(req)
}

// enqueue queues a keep-alive of a lease. If err is set, it records the error with which receiving
// has ended instead. full says that the queue is full, so that receive must wait.
func (k *keepAliveStream) enqueue(id int64, err error) (full bool) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.mu.err = err; err != nil {
		return false
	}
	return k.mu.waiting.Add(id, time.Now())
}

// answerAll answers keep-alives until the stream ends. It returns the error with which the stream
// ends, nil if the client has ended the stream.
func (k *keepAliveStream) answerAll() error {
	err := k.answerUntilEnd()

	// outcome is the error for the audit log. It omits the details of a panic.
	outcome := err
	if _, isPanic := errors.AsType[*panics.Error](err); isPanic {
		outcome = errAuditedFailed
	}

	// The keep-alives that still have audit lines will get no answer now. Write their lines. A
	// failure to write is ignored, because the stream ends in any case.
	for _, lines := range k.lines {
		for _, line := range lines {
			if line != nil { // nil if no rule selects the keep-alive
				_ = line.finish(k.stream.Context(), nil, outcome)
			}
		}
	}

	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}

// answerUntilEnd renews leases and sends the answers until the stream ends or fails. It never
// returns nil: if the client has ended the stream, the error is io.EOF.
func (k *keepAliveStream) answerUntilEnd() (err error) {
	defer panics.Catch(&err)
	ctx, releaseToken := k.holdToken(k.stream.Context())
	defer releaseToken()

	// Each iteration hands the results of the previous one to takeDue, which records them in the
	// queue: tried has the leases that answer has tried to renew, and ttls the result for each.
	var tried []lease.KeepAlive
	var ttls []int64

	for {
		due, wait, receiveErr := k.takeDue(tried, ttls)
		if receiveErr != nil {
			k.metrics.countFailure(ctx, receiving, apiLease, receiveErr)
			return receiveErr
		}

		if len(due) > 0 {
			tried, ttls, err = k.answer(ctx, due)
		} else {
			tried, ttls = nil, nil // takeDue must not record them again
			err = k.await(ctx, wait)
		}
		if err != nil {
			return err
		}
	}
}

// await blocks until there may be work: the duration wait has passed, or receive has queued a
// keep-alive or has failed. If wait is lease.NothingWaits, there is no time limit. await returns an
// error if ctx ends first.
func (k *keepAliveStream) await(ctx context.Context, wait time.Duration) error {
	var elapsed <-chan time.Time // nil if no keep-alive waits, so that only receive and ctx end the wait
	if wait != lease.NothingWaits {
		timer := time.NewTimer(wait)
		defer timer.Stop()
		elapsed = timer.C
	}

	select {
	case <-elapsed:
	case <-k.added:
	case <-ctx.Done():
		return ctx.Err()
	}
	return nil
}

// takeDue takes the leases that are to be renewed now out of the queue, and returns them as due.
// These are the leases that cannot wait any longer, and those that the client's rate limit allows
// (see lease.KeepAlives.Take). Before that, takeDue records the results of the previous renewal
// attempts in the queue: ttls[i] is the result for tried[i].
//
// If due is empty, wait is the time until the next try, or lease.NothingWaits for an empty queue.
// receiveErr is the error with which receiving from the client has ended. It stays nil until the
// queue is empty, so that the queued keep-alives are still answered.
func (k *keepAliveStream) takeDue(
	tried []lease.KeepAlive, ttls []int64,
) (due []lease.KeepAlive, wait time.Duration, receiveErr error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	now := time.Now()
	k.recordRenewals(tried, ttls, now)

	// Take calls the function to ask how long the client's rate limit delays a keep-alive.
	isThrottled := false // the limit has delayed a keep-alive in this call
	due, wait = k.mu.waiting.Take(now, func() time.Duration {
		delay := k.countMessage(now)
		isThrottled = isThrottled || delay > 0
		return delay
	})
	switch {
	case len(due) > 0: // the queue has room again, for which receive may be waiting
		chans.Wake(k.taken)
	case wait == lease.NothingWaits: // all keep-alives are answered, so the stream may end now
		receiveErr = k.mu.err
	}

	k.recordThrottling(isThrottled)
	return due, wait, receiveErr
}

// recordThrottling records whether the rate limit delays the client's keep-alives at present. The
// metric of that limit counts refusals, although keep-alives are only delayed. One refusal is
// counted when the client reaches the limit, and none for further keep-alives that wait.
func (k *keepAliveStream) recordThrottling(isThrottled bool) {
	if isThrottled && !k.throttled {
		k.options.Clients.CountRefusal(limit.Requests, k.client)
	}
	k.throttled = isThrottled
}

// recordRenewals records the results of renewals in the queue. ttls has a result for each lease in
// tried. A lease that could not be renewed yet is queued again. The caller must hold k.mu.
func (k *keepAliveStream) recordRenewals(tried []lease.KeepAlive, ttls []int64, now time.Time) {
	for i, ttl := range ttls {
		if ttl == lease.RenewLater {
			k.mu.waiting.Retry(tried[i], now.Add(lease.RenewalRetry), now)
			continue
		}
		hasRateLimit := k.maxMessages() > 0
		k.mu.waiting.Renewed(tried[i].ID, time.Duration(ttl)*time.Second, now, hasRateLimit)
	}
}

// maxMessages returns how many keep-alives the client may send in a second, 0 if there is no limit.
func (k *keepAliveStream) maxMessages() int {
	rate := &k.options.Live.Load().ClientLimits[limit.Requests]
	if rate.IsSet() && k.client == "" {
		k.client = k.clientID(k.stream.Context())
	}
	return rate.For(k.client)
}

// countMessage counts a keep-alive towards the rate of the client and returns 0. If the client has
// reached the limit of its rate, countMessage returns the time to wait instead.
func (k *keepAliveStream) countMessage(now time.Time) time.Duration {
	maxRate := k.maxMessages() // it sets k.client
	return k.options.Clients.Messages.AllowOrDelay(k.client, now, maxRate)
}

// answer renews the leases in due together, and answers their keep-alives. It returns the leases
// that it has tried to renew. ttls[i] is the TTL of tried[i], or lease.RenewLater if that lease
// cannot be renewed yet. Its keep-alives then stay unanswered, and the caller must requeue them.
//
// An error ends the stream, and the caller must then ignore tried and ttls. If a keep-alive is
// refused, answer still handles the leases before it in due, and then returns the refusal.
func (k *keepAliveStream) answer(
	ctx context.Context, due []lease.KeepAlive,
) (tried []lease.KeepAlive, ttls []int64, err error) {
	// If this member cannot reach the leader or does not know the client's token, another member
	// checks and renews the leases. If none accepts the call, this member continues below.
	if f := k.options.Forwarder; f != nil && f.IsCutFromLeader() || k.lacksLogin(ctx) {
		if ttls, err := k.forwardAll(ctx, due); !errors.Is(err, request.ErrNotForwarded) {
			return due, ttls, err
		}
	}

	admitted, refusalErr := k.admit(ctx, due) // admitted ends before the first refused keep-alive
	if len(admitted) == 0 {
		return nil, nil, refusalErr
	}

	// The revision for the response header is read before the renewal, because a client may
	// conclude that the lease existed at this revision. A revision that is read after the renewal
	// could already include a revocation of the lease.
	revision, err := k.currentRevision(ctx)
	if err != nil {
		return nil, nil, err
	}

	header := k.member.Header()
	k.ids = k.ids[:0]
	for _, l := range admitted {
		k.ids = append(k.ids, l.ID)
	}
	ttls, err = k.leases.Renew(ctx, k.ids)
	if err != nil {
		return nil, nil, err
	}

	for i, l := range admitted {
		if ttls[i] == lease.RenewLater { // takeDue queues it again
			continue
		}
		// A LeaseKeepAliveResponse has the same encoding as a LeaseGrantResponse.
		res := &grantResponse{header: header, revision: revision, lease: state.LeaseResponse{ID: l.ID, TTL: ttls[i]}}
		if err := k.send(ctx, l, res); err != nil {
			return nil, nil, err
		}
	}
	return admitted, ttls, refusalErr
}

// forwardAll has another member renew the leases in due, one after the other, and answers their
// keep-alives. ttls[i] is the TTL of due[i].
//
// The error request.ErrNotForwarded means that no other member took the first renewal. No
// keep-alive is answered then.
func (k *keepAliveStream) forwardAll(ctx context.Context, due []lease.KeepAlive) (ttls []int64, err error) {
	for i, l := range due {
		res, err := k.forward(ctx, pb.Lease_LeaseKeepAlive_FullMethodName, &pb.LeaseKeepAliveRequest{ID: l.ID})
		// After ErrNotForwarded, the caller answers all keep-alives in due itself. If some are
		// already answered, the client would get those answers twice, so the stream ends instead.
		if someAnswered := i > 0; someAnswered && errors.Is(err, request.ErrNotForwarded) {
			err = request.ErrTimeoutConnectionLost
		}
		if err != nil {
			return nil, err
		}

		// Decode the response to learn its TTL, and release the memory reserved for its bytes.
		renewed := &pb.LeaseKeepAliveResponse{}
		err = proto.Unmarshal(res.AppendTo(nil), renewed)
		res.reservation.Release()
		if err != nil {
			return nil, err
		}

		// One renewal answers all waiting keep-alives of the lease.
		for range l.Requests {
			if err := k.stream.SendMsg(renewed); err != nil {
				return nil, err
			}
		}
		ttls = append(ttls, renewed.GetTTL())
	}
	return ttls, nil
}

// admit checks whether the client may renew the leases in due, and begins the audit lines of their
// keep-alives. If a keep-alive is refused, admit returns those before it and the error.
func (k *keepAliveStream) admit(ctx context.Context, due []lease.KeepAlive) ([]lease.KeepAlive, error) {
	// If the client is not signed in, identityErr refuses the first keep-alive. That happens only
	// after beginLines, so that the audit log records the refusal.
	checkLease, identityErr := k.leaseChecker(ctx, auth.Write)
	for i, l := range due {
		if err := k.beginLines(ctx, l); err != nil {
			return due[:i], err
		}
		if identityErr != nil {
			return due[:i], identityErr
		}
		if err := checkLease(l.ID); err != nil {
			return due[:i], err
		}
	}
	return due, nil
}

// beginLines begins an audit line for each waiting keep-alive of a lease. Lines that an earlier
// attempt to renew the lease has begun are used again.
func (k *keepAliveStream) beginLines(ctx context.Context, l lease.KeepAlive) error {
	if k.audit.Off() {
		return nil
	}
	for range l.Requests - len(k.lines[l.ID]) {
		line, err := k.beginLine(ctx, pb.Lease_LeaseKeepAlive_FullMethodName, &pb.LeaseKeepAliveRequest{ID: l.ID})
		if err != nil {
			return err
		}
		k.lines[l.ID] = append(k.lines[l.ID], line)
	}
	return nil
}

// send sends the answer res to each waiting keep-alive of a lease. Before each answer it writes the
// audit line of the keep-alive.
//
// If sending fails, the unwritten lines go back into k.lines. An error of auditLine.finish needs no
// such care, because finish never fails for a keep-alive: it only queues the line.
func (k *keepAliveStream) send(ctx context.Context, l lease.KeepAlive, res *grantResponse) error {
	// Take the lines out of k.lines, because answerAll writes all that are left there when the
	// stream ends.
	lines := k.lines[l.ID]
	delete(k.lines, l.ID)
	for i := range l.Requests {
		// lines is empty while the audit log is off, and has nil where no rule selects the request.
		if i < len(lines) && lines[i] != nil {
			if err := lines[i].finish(ctx, res, nil); err != nil {
				return err
			}
		}
		if err := k.stream.SendMsg(res); err != nil {
			// Put back the lines of the remaining keep-alives, so that answerAll writes them with
			// the error.
			if i+1 < len(lines) {
				k.lines[l.ID] = lines[i+1:]
			}
			k.metrics.countFailure(ctx, sending, apiLease, err)
			return err
		}
	}
	return nil
}
