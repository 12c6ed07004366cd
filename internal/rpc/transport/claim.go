package transport

import (
	"context"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/request"
)

// A message above request.SmallRequest claims its memory when its prefix has arrived. Until the
// claim is granted, the stream's window does not grow, and a unary handler does not start. A unary
// call keeps its claim until it is answered. A streaming call may last for ever, so it keeps the
// claim only until the message is complete.

// waitingBytes is the memory of a waiting request besides its data: its stream and its goroutine.
const waitingBytes = 8 << 10

// isUnary reports whether the stream is a call of a unary method.
func (st *stream) isUnary() bool { return st.method != nil && st.method.unary != nil }

// claimMessage claims the memory of the incoming message. Called with the lock.
func (st *stream) claimMessage() {
	in := &st.inbox
	size := in.incoming.length
	if size > request.LargeRequest && in.incoming.prefix[0] == formatCompressed {
		size = st.c.srv.cfg.MaxRecvBytes() // its real size is not known yet
	}

	var claim *request.Claim // guarded by the lock
	claim, isGranted := st.c.intake.Claim(request.Upload{
		Connection: st.c, Bytes: int64(size), Window: min(int64(size)+waitingBytes, streamWindow),
		Abort: func() {
			st.c.mu.Lock()
			defer st.c.mu.Unlock()
			if isIncomplete := !st.isUnary() || !in.hasMessage; isIncomplete {
				st.resumeMessage(claim, rpctypes.ErrGRPCRequestTooManyRequests)
			}
		},
	})
	in.claim, in.awaitsClaim, in.hasClaimed = claim, !isGranted, true
	if isGranted {
		return
	}

	go func() { // closeStream releases the claim, which ends the wait
		err := claim.Wait(context.Background())
		st.c.mu.Lock()
		defer st.c.mu.Unlock()
		st.resumeMessage(claim, err)
	}()
}

// resumeMessage lets the message of a claim continue, or fails the request with err. Called with
// the lock.
func (st *stream) resumeMessage(claim *request.Claim, err error) {
	in := &st.inbox
	if in.claim != claim { // the message or the stream has ended
		return
	}

	in.awaitsClaim = false
	if err != nil {
		in.err, in.incoming.data = err, nil
		in.messages, in.first, in.queued = nil, [1]message{}, 0
	}
	st.extendWindow()
	chans.Wake(in.ready)
	if st.markStarted() {
		st.c.srv.runOnWorker(st)
	}
}

// releaseClaim releases the stream's claim, if it has one. Called with the lock.
func (st *stream) releaseClaim() {
	if in := &st.inbox; in.claim != nil {
		in.claim.Release()
		in.claim, in.awaitsClaim = nil, false
	}
}

// claimInflated waits for the memory of a unary call whose message was not large until it was
// decompressed. Called by the handler, without the lock.
func (st *stream) claimInflated(ctx context.Context) error {
	claim, _ := st.c.intake.Claim(request.Upload{
		Connection: st.c, Bytes: int64(st.c.srv.cfg.MaxRecvBytes()), Window: inflatingBytes,
		Abort: func() {}, // the message is complete
	})
	claim.Complete()

	st.c.mu.Lock()
	st.releaseClaim()
	st.inbox.claim = claim
	if st.closed != nil {
		st.releaseClaim()
	}
	st.c.mu.Unlock()
	return claim.Wait(ctx)
}

// extendWindow lets the client send the rest of a gRPC message that does not fit the stream's
// flow-control window, unless the message waits for its memory. Called with the lock.
func (st *stream) extendWindow() {
	in := &st.inbox

	// Only a gRPC message whose length is known, and which is still wanted, can need more window.
	lengthKnown := !st.web && in.incoming.prefixLen >= prefixSize
	wanted := !in.ended && !in.discard && in.err == nil && !st.hasUnaryMessage()
	if !lengthKnown || !wanted || in.awaitsClaim {
		return
	}

	if shortfall := int64(in.incoming.missing()) - in.window; shortfall > 0 {
		in.window += shortfall
		st.c.mu.out.appendWindowUpdate(st.id, shortfall)
		st.c.wakeWriter()
	}
}

// hasUnaryMessage reports whether the stream is a unary call whose message has arrived. Its handler
// reads no further one.
func (st *stream) hasUnaryMessage() bool { return st.inbox.hasMessage && st.isUnary() }
