package transport

import (
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/net/http2"
)

const (
	initialWindow = 65535 // RFC 9113, 6.9.2
	maxWindow     = 1<<31 - 1
	maxFrame      = 16384 // the largest frame that a client may send; RFC 9113's default

	// streamWindow is how many bytes a stream may send before the handler takes its messages:
	// enough for most requests as a whole.
	streamWindow = 64 << 10
	// connWindow is the flow-control window of a connection. It is extended as data arrives, since
	// streams have limits of their own; it only has to cover the data in flight during a round
	// trip.
	connWindow = 16 << 20
	// bodyWindow is how many bytes a request that is not gRPC may send before its handler reads
	// them, if the length of the body is not known. maxBodyWindow is the limit if the length is
	// known: on a link with high latency each further window costs a round trip.
	bodyWindow    = 1 << 20
	maxBodyWindow = 4 << 20
	// maxLarge bounds the memory, per connection, for messages and bodies that exceed the window of
	// a stream. Further messages wait for their turn, and further bodies arrive in small pieces.
	maxLarge = 64 << 20
	// maxBodies is the part of maxLarge that bodies of requests that are not gRPC may take: such a
	// body may stay in memory as long as its response lasts.
	maxBodies = maxLarge / 2
	// firstPartial is the smallest buffer, in bytes, for a message that has not arrived in full.
	firstPartial = 512
	// maxPartial bounds the memory, per connection, of incomplete messages. Beyond it further
	// streams are refused until some messages are complete.
	maxPartial = 64 << 20

	// maxHeaderList is the largest header list (RFC 9113, 6.5.2) of a request; signed tokens take a
	// few KiB.
	maxHeaderList = 128 << 10
	// maxHeaderBlock is the largest header block in bytes, over all of its frames, and
	// maxContinuations the most CONTINUATION frames of a block.
	maxHeaderBlock   = 2 * maxHeaderList
	maxContinuations = 64
	// maxCachedHeader is the largest header list that is cached in headerCache, of which a
	// connection has a few.
	maxCachedHeader = 4 << 10
	// maxHeaders bounds the memory, per connection, of the headers of open streams, in bytes. Each
	// stream counts with streamWeight besides. It allows hundreds of thousands of streams unless
	// their headers are large.
	maxHeaders   = 256 << 20
	streamWeight = 512
	// smallUpdate is the size of a window update below which it counts as a useless frame: handling
	// it costs the server more than it costs the client to send it.
	smallUpdate = 1024
	// resizedPerFrame is how many streams may have their windows changed by a SETTINGS frame for
	// the price of one useless frame, which takes about as long to handle.
	resizedPerFrame = 16

	// maxReady is the size in bytes of the output buffer from which on streams keep their data.
	maxReady = 1 << 20
	// maxUnsent is the size in bytes of the output buffer from which on further requests are
	// refused: the client does not read.
	maxUnsent = 4 << 20
	// maxControl is the most replies to control frames that may wait to be sent.
	maxControl = 4096
	// maxHeld bounds the memory, per connection, of responses that flow control holds back, in
	// bytes. Beyond it further requests are refused until the client has read some.
	maxHeld = 256 << 20
	// streamQuota is how many bytes of a stream may be unsent before its handler blocks; grpc-go's
	// figure.
	streamQuota = 64 << 10
)

// floodLimiter bounds the work that a client can cause at almost no cost to itself. Each received
// frame that belongs to no request costs one unit. Units come first from replies: a frame that the
// server sends at the client's request adds as many units as a correct client may send frames in
// reply. After that they come from an allowance that is refilled over time. A request that is
// cancelled at once always costs one unit of the allowance, since it is no reply to anything.
type floodLimiter struct {
	replies    int64 // frames that the client may still send in reply to ours, at most maxReplies
	allowance  int   // rest of the allowance at the time in refilledAt
	refilledAt time.Time
	clock      func() time.Time
	// earned are the replies that were allowed since the last charge. Any goroutine may add to it,
	// the reader alone uses the others.
	earned atomic.Int64
	pings  pingPolicy
}

const (
	maxAllowance  = 10_000
	allowanceRate = 1_000 // a second

	// repliesToData is how many frames a client may send in reply to a DATA frame: an update of
	// each window, a ping that measures the round trip, and a reset if it wants no more of the
	// stream.
	repliesToData = 4
	// bytesPerReply is the number of bytes of a DATA frame that allow one more window update: some
	// clients acknowledge a frame in parts.
	bytesPerReply = 256
	// maxReplies is the most replies that a client may save up. It covers the replies to 10 MB of
	// small messages, which is what the kernels of both sides buffer for a client that pauses.
	maxReplies = 1 << 18
	// repliesToEnd is how many frames may reply to the end of a stream: the client's own end of the
	// stream, and a ping.
	repliesToEnd = 2
	// smallPiece is the size in bytes below which a piece of a message allows no replies: the
	// window update that permits the piece costs the client less than the piece costs the server.
	// Clients that extend their windows by the data received cause few such pieces.
	smallPiece = 64
	// quickCancelAge is the age below which the cancellation of an unanswered request counts
	// against the allowance. Deadlines are longer, and a client that waits this long occupies a
	// stream for that time like any other request.
	quickCancelAge = 5 * time.Millisecond
)

func newFloodLimiter(clock func() time.Time, pings pingPolicy) floodLimiter {
	return floodLimiter{allowance: maxAllowance, refilledAt: clock(), clock: clock, pings: pings}
}

// charge takes a unit for a frame that belongs to no request: one of the replies if there are any,
// otherwise one of the allowance. It returns errFlood if both are used up.
func (b *floodLimiter) charge() error {
	if b.replies == 0 {
		b.replies = min(b.earned.Swap(0), maxReplies)
	}
	if b.replies > 0 {
		b.replies--
		return nil
	}
	return b.chargeCancellation()
}

// chargeCancellation takes a unit of the allowance, also if there are replies left. It is called
// for a request that the client has cancelled at once, or that the server has reset because of an
// error of the client. It returns errFlood if the allowance is used up.
func (b *floodLimiter) chargeCancellation() error {
	if b.allowance == 0 { // refill it for the time since the last refill
		now := b.clock()
		b.allowance = int(min(now.Sub(b.refilledAt).Seconds()*allowanceRate, maxAllowance))
		if b.allowance == 0 {
			return errFlood
		}
		b.refilledAt = now
	}
	b.allowance--
	return nil
}

// errFlood is the error of a connection that has exceeded its floodLimiter.
var errFlood = &goAwayError{http2.ErrCodeEnhanceYourCalm, "too many frames that are no requests"}

// pingPolicy limits pings as grpc-go does: a ping that comes too early is a strike, and more than
// two strikes end the connection. Data sent by the server resets the strikes. Unlike grpc-go it
// allows clients without streams to ping as often as those with streams: some clients check that
// way whether an idle connection still works.
//
// On a port that serves gRPC and HTTP over TLS, etcd's connections are read by net/http, which has
// no such policy. So there all pings are allowed that the floodLimiter covers.
type pingPolicy struct {
	unlimited bool
	minTime   time.Duration
	last      time.Time
	strikes   int
}

const (
	maxPingStrikes     = 2
	defaultPingMinTime = 5 * time.Minute
)

func newPingPolicy(minTime time.Duration, free bool) pingPolicy {
	if minTime <= 0 {
		minTime = defaultPingMinTime
	}
	return pingPolicy{unlimited: free, minTime: minTime}
}

// allow records a ping of the client and reports whether the connection may continue. answered says
// that the server has sent a response since the last ping, which resets the strikes.
func (p *pingPolicy) allow(now time.Time, answered bool) bool {
	last := p.last
	p.last = now
	if answered || p.unlimited {
		p.strikes = 0
		return true
	}
	if last.Add(p.minTime).After(now) {
		p.strikes++
	}
	return p.strikes <= maxPingStrikes
}

var errTooManyPings = &goAwayError{http2.ErrCodeEnhanceYourCalm, "too_many_pings"}

// largeMessages tracks the incomplete messages that exceed their streams' windows. Each stream gets
// the window for the rest of its message when it is its turn, so that messages that have begun can
// be completed. Bodies of requests that are not gRPC share the limit.
type largeMessages struct {
	partial       int64 // bytes received of all incomplete messages
	granted       int64 // bytes by which windows were extended for large messages and bodies
	bodies        int64 // the part of granted that is for bodies
	waiting       []*stream
	closedWaiting int // how many streams in waiting are closed
}

// dropClosed records that a waiting stream was closed. Closed streams are removed from the queue
// when they are half of it, so that the cost per stream is constant.
func (l *largeMessages) dropClosed() {
	if l.closedWaiting++; 2*l.closedWaiting > len(l.waiting) {
		l.waiting = slices.DeleteFunc(l.waiting, func(st *stream) bool { return st.closed != nil })
		l.closedWaiting = 0
	}
}
