package request

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

const (
	// SmallRequest is the size in bytes up to which a request needs no Claim. It is one frame of
	// HTTP/2, and about the memory of the request's stream and stack.
	SmallRequest = 16 << 10

	// LargeRequest is the size in bytes above which a request waits for its turn. It is the initial
	// window of an HTTP/2 stream, so a server cannot hold a smaller request back.
	LargeRequest = 64 << 10

	// defaultIntakeBytes is the limit of an Intake for which the caller has chosen none.
	defaultIntakeBytes = 64 << 20

	// connectionDivisor limits the reservations of one connection to a quarter of the intake.
	connectionDivisor = 4

	// bufferFactor is how many times its limit an Intake allows for bytes without a reservation.
	// These are in memory once, and a request that is being served about three times.
	bufferFactor = 8

	// Waiting requests leave an eighth of the buffers to requests that cannot wait. At most a
	// quarter of the buffers is set aside by TrySetAside.
	unheldDivisor, setAsideDivisor = 8, 4

	// While memory is short, a client must send 1/progressDivisor of its request in each
	// progressPeriod. It has then sent all of it a little after MaxMemoryWait.
	progressPeriod  = 5 * time.Second
	progressDivisor = 32

	// maxServingPeriods is the number of progressPeriods after which a complete request stops
	// counting. Writes have timed out by then, but a campaign in an election can wait for ever.
	maxServingPeriods = 3
)

// Intake bounds the memory of the requests that a server is receiving or serving, over all its
// connections.
//
// A large request reserves its length before the server reads it, and keeps the reservation until
// it is answered. If the length does not fit, the request waits, and flow control stops its client.
// The connections take turns.
//
// Clients may send the beginning of a request unasked. Those bytes count against a second limit,
// that of the buffers. Only a request that does not fit there is refused at once.
//
// The methods may be called from any goroutine, also with a lock held.
type Intake struct {
	limit int64

	// waiting and refused count claims.
	waiting, refused atomic.Int64

	// mu guards the following fields, and those of all claims and senders.
	mu        sync.Mutex
	isStopped bool
	reserved  int64
	buffered  int64           // includes setAside
	setAside  int64           // by TrySetAside
	senders   map[any]*sender // the connections that have large requests

	// turns has the senders that wait for the memory of other connections, in the order of their
	// turns. It lacks those that wait because they have used up their own share.
	turns []*sender
}

// sender is a connection with large requests.
type sender struct {
	reserved int64
	queue    []*Claim // the waiting claims, oldest first
	hasTurn  bool     // it is in Intake.turns
}

// NewIntake returns an intake that reserves up to limit bytes; 0 or less selects a default.
func NewIntake(limit int64) *Intake {
	if limit <= 0 {
		limit = defaultIntakeBytes
	}
	return &Intake{limit: limit, senders: map[any]*sender{}}
}

// Upload describes a request of more than SmallRequest bytes that begins to arrive.
type Upload struct {
	// Connection identifies the client's connection. It must be comparable.
	Connection any

	// Bytes is the length of the request. Window is how much of it can arrive while it waits.
	Bytes, Window int64

	// Abort fails the request, because its client has stalled and has lost its reservation. It is
	// called at most once, on a goroutine of its own.
	Abort func()
}

type claimState uint8

const (
	claimEnded    claimState = iota // it counts nowhere
	claimBuffered                   // it is not large, and counts in Intake.buffered until it is complete
	claimWaiting                    // its Window counts in Intake.buffered
	claimReserved
)

// Claim is the memory of one request in an Intake. The methods of a nil Claim do nothing.
type Claim struct {
	intake *Intake
	upload Upload

	// received is the number of bytes that have arrived since the last check of the progress.
	received atomic.Int64

	// decided is closed when the claim stops waiting. It is nil if the claim has never waited.
	decided chan struct{}
	err     error // why the claim was refused

	state          claimState
	timer          *time.Timer // runs checkProgress
	isComplete     bool
	servingPeriods int
}

// Claim asks for the memory of a request, and does not block. If isGranted is false, the caller
// must call Wait before it lets the client send more than u.Window. The caller must release the
// claim in any case.
func (in *Intake) Claim(u Upload) (_ *Claim, isGranted bool) {
	c := &Claim{intake: in, upload: u}
	in.mu.Lock()
	defer in.mu.Unlock()

	if u.Bytes <= LargeRequest {
		if in.buffered+u.Bytes > in.maxBuffered() {
			in.refuse(c, rpctypes.ErrGRPCRequestTooManyRequests)
			return c, false
		}
		in.buffered += u.Bytes
		c.begin(claimBuffered)
		return c, true
	}

	// A request of any size can have its turn, and leaves some memory to the other connections.
	c.upload.Bytes = min(u.Bytes, in.limit-in.limit/connectionDivisor)
	in.enqueue(c)
	switch {
	case c.state == claimReserved:
	case in.isStopped:
		in.refuse(c, rpctypes.ErrGRPCStopped)
	case in.buffered > in.maxBuffered()-in.maxBuffered()/unheldDivisor:
		in.refuse(c, rpctypes.ErrGRPCRequestTooManyRequests)
	}
	return c, c.state == claimReserved
}

func (in *Intake) maxBuffered() int64 { return bufferFactor * in.limit }

// enqueue lets a large request wait, and grants it if it is due at once.
func (in *Intake) enqueue(c *Claim) {
	s := in.senders[c.upload.Connection]
	if s == nil {
		s = &sender{}
		in.senders[c.upload.Connection] = s
	}

	c.state, c.decided = claimWaiting, make(chan struct{})
	s.queue = append(s.queue, c)
	in.buffered += c.upload.Window
	in.waiting.Add(1)
	in.offerTurn(s)
	in.grant()
}

// dequeue ends the wait of a claim.
func (in *Intake) dequeue(s *sender, c *Claim) {
	at := slices.Index(s.queue, c)
	s.queue = slices.Delete(s.queue, at, at+1)
	in.buffered -= c.upload.Window
	in.waiting.Add(-1)
	close(c.decided)
}

// fitsShare reports whether a sender has a waiting request for which its share has room. A single
// request may exceed the share.
func (in *Intake) fitsShare(s *sender) bool {
	return len(s.queue) > 0 && (s.reserved == 0 || s.reserved+s.queue[0].upload.Bytes <= in.limit/connectionDivisor)
}

// offerTurn gives a sender the last turn, if it can use one.
func (in *Intake) offerTurn(s *sender) {
	if !s.hasTurn && in.fitsShare(s) {
		s.hasTurn = true
		in.turns = append(in.turns, s)
	}
}

// grant reserves memory for one request of each sender in turn, until the next one does not fit.
func (in *Intake) grant() {
	for len(in.turns) > 0 {
		s := in.turns[0]
		if in.fitsShare(s) { // its request may have been canceled
			c := s.queue[0]
			if in.reserved+c.upload.Bytes > in.limit {
				return
			}
			in.reserved += c.upload.Bytes
			s.reserved += c.upload.Bytes
			c.begin(claimReserved)
			in.dequeue(s, c)
		}

		in.turns[0], s.hasTurn = nil, false
		in.turns = in.turns[1:]
		in.offerTurn(s)
	}
}

// begin lets the request arrive.
func (c *Claim) begin(state claimState) {
	c.state = state
	c.received.Store(0)
	c.timer = time.AfterFunc(progressPeriod, c.checkProgress)
}

// refuse ends a claim, and records the error for its client.
func (in *Intake) refuse(c *Claim, err error) {
	c.err = err
	in.refused.Add(1)
	in.end(c)
}

// end stops counting a claim, and passes its memory on.
func (in *Intake) end(c *Claim) {
	state := c.state
	c.state = claimEnded
	if c.timer != nil {
		c.timer.Stop()
	}
	if state == claimBuffered {
		in.buffered -= c.upload.Bytes
	}
	if state != claimWaiting && state != claimReserved {
		return
	}

	s := in.senders[c.upload.Connection]
	if state == claimWaiting {
		in.dequeue(s, c)
	} else {
		in.reserved -= c.upload.Bytes
		s.reserved -= c.upload.Bytes
	}
	if s.reserved == 0 && len(s.queue) == 0 {
		delete(in.senders, c.upload.Connection)
	}
	in.offerTurn(s)
	in.grant()
}

// Wait blocks until the claim is granted or released. The error is that of ctx, or
// rpctypes.ErrGRPCRequestTooManyRequests if the buffers are full or the request has waited for
// MaxMemoryWait. After Stop it is rpctypes.ErrGRPCStopped.
func (c *Claim) Wait(ctx context.Context) error {
	if c.decided != nil {
		select {
		case <-c.decided:
		case <-time.After(MaxMemoryWait):
		case <-ctx.Done():
			return ctx.Err()
		}
	}

	c.intake.mu.Lock()
	defer c.intake.mu.Unlock()
	if c.state == claimWaiting {
		c.intake.refuse(c, rpctypes.ErrGRPCRequestTooManyRequests)
	}
	return c.err
}

// AddReceived counts bytes of the request that have arrived.
func (c *Claim) AddReceived(n int) {
	if c != nil {
		c.received.Add(int64(n))
	}
}

// Complete records that the whole request has arrived, so that its client cannot stall any more.
func (c *Claim) Complete() {
	if c == nil {
		return
	}
	c.intake.mu.Lock()
	defer c.intake.mu.Unlock()
	c.isComplete = true
	if c.state == claimBuffered {
		c.intake.end(c)
	}
}

// Release returns the claim's memory, or ends its wait. Further calls do nothing.
func (c *Claim) Release() {
	if c == nil {
		return
	}
	c.intake.mu.Lock()
	defer c.intake.mu.Unlock()
	c.intake.end(c)
}

// checkProgress runs once in each progressPeriod after the grant.
func (c *Claim) checkProgress() {
	if isRevoked := c.revokeIfStalled(); isRevoked {
		c.upload.Abort()
	}
}

// revokeIfStalled ends a claim that has counted for too long, or else schedules the next check. It
// reports whether the request must fail. A slow client does no harm while there is enough memory.
func (c *Claim) revokeIfStalled() bool {
	in := c.intake
	in.mu.Lock()
	defer in.mu.Unlock()

	isSlow := c.received.Swap(0) < c.upload.Bytes/progressDivisor
	isShort := len(in.turns) > 0 || c.state == claimBuffered && in.buffered > in.maxBuffered()/2
	if c.isComplete {
		c.servingPeriods++
	}

	switch {
	case c.state == claimEnded:
	case c.servingPeriods >= maxServingPeriods:
		in.end(c)
	case !c.isComplete && isSlow && isShort:
		in.refuse(c, rpctypes.ErrGRPCRequestTooManyRequests)
		return true
	default:
		c.timer.Reset(progressPeriod)
	}
	return false
}

// TrySetAside takes n bytes of the buffers for a connection that may send large requests unasked.
// It returns the function that gives them back, or nil if there is no room.
func (in *Intake) TrySetAside(n int64) (release func()) {
	in.mu.Lock()
	defer in.mu.Unlock()
	if in.setAside+n > in.maxBuffered()/setAsideDivisor || in.buffered+n > in.maxBuffered()/2 {
		return nil
	}

	in.setAside += n
	in.buffered += n
	return func() {
		in.mu.Lock()
		defer in.mu.Unlock()
		in.setAside -= n
		in.buffered -= n
	}
}

// Stop ends all present and later waits, so that clients turn to other members.
func (in *Intake) Stop() {
	in.mu.Lock()
	defer in.mu.Unlock()
	in.isStopped = true
	for _, s := range in.senders {
		for len(s.queue) > 0 {
			in.refuse(s.queue[len(s.queue)-1], rpctypes.ErrGRPCStopped)
		}
	}
}

// Limit returns the number of bytes that large requests may reserve.
func (in *Intake) Limit() int64 { return in.limit }

// Reserved returns the number of bytes that large requests have reserved.
func (in *Intake) Reserved() int64 {
	in.mu.Lock()
	defer in.mu.Unlock()
	return in.reserved
}

// Waiting returns how many requests wait for their turn.
func (in *Intake) Waiting() int64 { return in.waiting.Load() }

// Refused returns how many requests were refused or aborted.
func (in *Intake) Refused() int64 { return in.refused.Load() }
