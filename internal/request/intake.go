package request

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/dolmen-io/dolmen/internal/base/machine"
)

const (
	// SmallRequest is the size in bytes up to which a request needs no Claim. It is one frame of
	// HTTP/2, and about the memory of the request's stream and stack.
	SmallRequest = 16 << 10

	// LargeRequest is the size in bytes up to which a request arrives unasked. It is the initial
	// window of an HTTP/2 stream.
	LargeRequest = 64 << 10

	// hugeRequest is the size in bytes above which a slow line needs many seconds for a request.
	hugeRequest = 512 << 10

	// requestCopies is how often a request that is being served is in memory: as it has arrived,
	// decoded, and as an entry of the log.
	requestCopies = 3

	// defaultBudget is the memory budget of NewDefaultIntake.
	defaultBudget = 1 << 30

	// connectionDivisor limits the reservations of one connection to a quarter of the intake.
	connectionDivisor = 4

	// setAsideDivisor limits TrySetAside to a quarter of the buffers.
	setAsideDivisor = 4

	// A request is slow if less than half of it arrives within slowPeriod after the grant. That is
	// more than a round trip to another continent.
	slowPeriod = 500 * time.Millisecond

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
// A request above SmallRequest reserves its length before the server reads it, and keeps the
// reservation until it is answered. If the length does not fit, the request waits, and flow control
// stops its client. The connections take turns.
//
// Clients may send the beginning of a request unasked. Those bytes count against a second limit,
// that of the buffers. Only a request that does not fit there is refused at once; see isFair.
//
// Slow uploads must not stop the others. So their reservations move to the buffers while those have
// room, and huge requests that are still arriving never hold all of the limit.
//
// A third limit is for small writes, and for the operations of transactions; see Account.
//
// The methods may be called from any goroutine, also with a lock held.
type Intake struct {
	limit, maxBuffered int64
	writes             *ledger

	// waiting and refused count claims.
	waiting, refused atomic.Int64

	// mu guards the following fields, and those of all claims and senders.
	mu        sync.Mutex
	isStopped bool
	reserved  int64
	arriving  int64           // the part of reserved for huge requests that are not complete
	buffered  int64           // includes setAside
	setAside  int64           // by TrySetAside
	senders   map[any]*sender // the connections that have claims

	// turns has the senders that wait for the memory of other connections, in the order of their
	// turns. It lacks those that wait because they have used up their own share.
	turns []*sender
}

// sender is a connection with claims.
type sender struct {
	reserved int64    // the lengths of its granted claims
	buffered int64    // the windows of its waiting claims
	queue    []*Claim // the waiting claims, oldest first
	hasTurn  bool     // it is in Intake.turns
}

// NewIntake returns an intake with its parts of a memory budget.
func NewIntake(b machine.Budget) *Intake {
	return newIntake(b.Requests/requestCopies, b.RequestBuffers, &ledger{limit: b.Writes})
}

// NewDefaultIntake returns an intake for a server without a memory budget.
func NewDefaultIntake() *Intake {
	return NewIntake(machine.DivideMemory(defaultBudget, machine.Memory{}))
}

// NewInner returns an intake for in-process connections, each of which may reserve as much as all
// clients of in. Writes count in both intakes together.
func (in *Intake) NewInner() *Intake {
	return newIntake(connectionDivisor*in.limit, connectionDivisor*in.maxBuffered, in.writes)
}

func newIntake(limit, maxBuffered int64, writes *ledger) *Intake {
	return &Intake{limit: limit, maxBuffered: maxBuffered, writes: writes, senders: map[any]*sender{}}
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
	claimWaiting                    // its Window counts in Intake.buffered
	claimReserved                   // its Bytes count in Intake.reserved
	claimSlow                       // all its copies count in Intake.buffered
)

// Claim is the memory of one request in an Intake. The methods of a nil Claim do nothing.
type Claim struct {
	intake *Intake
	upload Upload

	// received is the number of bytes that have arrived since the last check of the progress.
	received atomic.Int64

	// decided is closed when the claim stops waiting.
	decided chan struct{}
	err     error // why the claim was refused

	state            claimState
	timer            *time.Timer // runs checkProgress
	isComplete       bool
	isPastSlowPeriod bool
	servingPeriods   int
}

// Claim asks for the memory of a request, and does not block. If isGranted is false, the caller
// must call Wait before it lets the client send more than u.Window. The caller must release the
// claim in any case.
func (in *Intake) Claim(u Upload) (_ *Claim, isGranted bool) {
	c := &Claim{intake: in, upload: u}
	in.mu.Lock()
	defer in.mu.Unlock()

	// A request of any size can have its turn, and leaves some memory to the other connections.
	c.upload.Bytes = min(u.Bytes, in.maxArriving())
	s := in.enqueue(c)
	switch {
	case c.state == claimReserved:
	case in.isStopped:
		in.refuse(c, rpctypes.ErrGRPCStopped)
	case !isFair(u.Window, s.buffered, in.buffered, in.maxBuffered):
		in.refuse(c, rpctypes.ErrGRPCRequestTooManyRequests)
	}
	return c, c.state == claimReserved
}

// maxArriving returns the limit of Intake.arriving, which is also the largest reservation.
func (in *Intake) maxArriving() int64 { return in.limit - in.limit/connectionDivisor }

// arrivingBytes returns how much the claim adds to Intake.arriving while it is reserved.
func (c *Claim) arrivingBytes() int64 {
	if c.isComplete || c.upload.Bytes <= hugeRequest {
		return 0
	}
	return c.upload.Bytes
}

// enqueue lets a request wait, and grants it if it is due at once.
func (in *Intake) enqueue(c *Claim) *sender {
	s := in.senders[c.upload.Connection]
	if s == nil {
		s = &sender{}
		in.senders[c.upload.Connection] = s
	}

	c.state, c.decided = claimWaiting, make(chan struct{})
	s.queue = append(s.queue, c)
	s.buffered += c.upload.Window
	in.buffered += c.upload.Window
	in.waiting.Add(1)
	in.offerTurn(s)
	in.grant()
	return s
}

// dequeue ends the wait of a claim.
func (in *Intake) dequeue(s *sender, c *Claim) {
	at := slices.Index(s.queue, c)
	s.queue = slices.Delete(s.queue, at, at+1)
	s.buffered -= c.upload.Window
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
// Huge requests that wait for others to arrive keep their turns, but let the rest pass.
func (in *Intake) grant() {
	for passed := 0; passed < len(in.turns); {
		s := in.turns[passed]
		if in.fitsShare(s) { // its request may have been canceled
			c := s.queue[0]
			if n := c.arrivingBytes(); n > 0 && (passed > 0 || in.arriving+n > in.maxArriving()) {
				passed++
				continue
			}
			if in.reserved+c.upload.Bytes > in.limit {
				return
			}
			in.reserve(s, c)
		}

		s.hasTurn = false
		in.turns = slices.Delete(in.turns, passed, passed+1)
		in.offerTurn(s)
	}
}

// reserve lets a waiting request arrive.
func (in *Intake) reserve(s *sender, c *Claim) {
	in.reserved += c.upload.Bytes
	in.arriving += c.arrivingBytes()
	s.reserved += c.upload.Bytes

	c.state = claimReserved
	c.received.Store(0)
	c.timer = time.AfterFunc(slowPeriod, c.checkProgress)
	in.dequeue(s, c)
}

// unreserve undoes the part of reserve that concerns other connections.
func (in *Intake) unreserve(c *Claim) {
	in.reserved -= c.upload.Bytes
	in.arriving -= c.arrivingBytes()
}

// refuse ends a claim, and records the error for its client.
func (in *Intake) refuse(c *Claim, err error) {
	c.err = err
	in.refused.Add(1)
	in.end(c)
}

// end stops counting a claim, and passes its memory on.
func (in *Intake) end(c *Claim) {
	s := in.senders[c.upload.Connection]
	switch c.state {
	case claimEnded:
		return
	case claimWaiting:
		in.dequeue(s, c)
	case claimReserved:
		in.unreserve(c)
	case claimSlow:
		in.buffered -= requestCopies * c.upload.Bytes
	}
	if c.state != claimWaiting {
		c.timer.Stop()
		s.reserved -= c.upload.Bytes
	}
	c.state = claimEnded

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
	select {
	case <-c.decided:
	case <-time.After(MaxMemoryWait):
	case <-ctx.Done():
		return ctx.Err()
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
	in := c.intake
	in.mu.Lock()
	defer in.mu.Unlock()

	wasArriving := c.arrivingBytes()
	c.isComplete = true
	if c.state == claimReserved {
		in.arriving -= wasArriving
	}
	if wasArriving > 0 {
		in.grant()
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

// checkProgress runs slowPeriod after the grant, and then once in each progressPeriod.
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

	if c.state == claimEnded {
		return false
	}
	if !c.isPastSlowPeriod {
		c.isPastSlowPeriod = true
		if c.received.Load() < c.upload.Bytes/2 {
			in.moveToBuffers(c)
		}
		c.timer.Reset(progressPeriod - slowPeriod)
		return false
	}

	isStalled := c.received.Swap(0) < c.upload.Bytes/progressDivisor
	isShort := len(in.turns) > 0 || (c.state == claimSlow && !in.hasSpareBuffers(0))
	if c.isComplete {
		c.servingPeriods++
	}

	switch {
	case c.servingPeriods >= maxServingPeriods:
		in.end(c)
	case !c.isComplete && isStalled && isShort:
		in.refuse(c, rpctypes.ErrGRPCRequestTooManyRequests)
		return true
	default:
		in.moveToBuffers(c)
		c.timer.Reset(progressPeriod)
	}
	return false
}

// moveToBuffers passes the reservation of an incomplete request on, if the buffers have room for
// it. The request still counts in the share of its connection.
func (in *Intake) moveToBuffers(c *Claim) {
	cost := requestCopies * c.upload.Bytes
	if c.state != claimReserved || c.isComplete || !in.hasSpareBuffers(cost) {
		return
	}
	in.unreserve(c)
	in.buffered += cost
	c.state = claimSlow
	in.grant()
}

// hasSpareBuffers reports whether n more bytes leave half of the buffers to waiting requests.
func (in *Intake) hasSpareBuffers(n int64) bool { return in.buffered+n <= in.maxBuffered/2 }

// TrySetAside takes n bytes of the buffers for a connection that may send large requests unasked.
// It returns the function that gives them back, or nil if there is no room.
func (in *Intake) TrySetAside(n int64) (release func()) {
	in.mu.Lock()
	defer in.mu.Unlock()
	if in.setAside+n > in.maxBuffered/setAsideDivisor || !in.hasSpareBuffers(n) {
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
func (in *Intake) Refused() int64 { return in.refused.Load() + in.writes.refused.Load() }

// Writes returns the number of bytes in all accounts.
func (in *Intake) Writes() int64 { return in.writes.used.Load() }
