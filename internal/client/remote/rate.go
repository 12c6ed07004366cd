package remote

import (
	"context"
	"errors"
	"io"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
)

// ratePause is the time after which a call is repeated that has exceeded a rate.
const ratePause = 100 * time.Millisecond

// awaitsRate reports whether to repeat a call that has ended with err, and pauses if so. A member
// refuses such a call before it has any effect, so a write may be repeated too.
func awaitsRate(ctx context.Context, err error) bool {
	// An attempt without time for its answer would report a timeout in place of the refusal.
	end, hasEnd := ctx.Deadline()
	hasTime := !hasEnd || time.Until(end) > 3*ratePause
	return rpcerr.ExceedsRate(err) && hasTime && deadline.Sleep(ctx, ratePause)
}

// invokeAtRate is the interceptor of calls for Access.AwaitsRate.
func invokeAtRate(
	ctx context.Context, method string, req, reply any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker,
	opts ...grpc.CallOption,
) error {
	for {
		if err := invoke(ctx, method, req, reply, conn, opts...); !awaitsRate(ctx, err) {
			return err
		}
	}
}

// openAtRate is the interceptor of streams for Access.AwaitsRate.
func openAtRate(
	ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer,
	opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	first, err := open(ctx, desc, conn, method, opts...)
	if err != nil || !desc.ClientStreams { // a stream with one request would need its CloseSend again
		return first, err
	}
	reopen := func() (grpc.ClientStream, error) { return open(ctx, desc, conn, method, opts...) }
	return &streamAtRate{ClientStream: first, ctx: ctx, reopen: reopen}, nil
}

// streamAtRate is a stream that opens again while a rate refuses it. The refusal arrives in place
// of the first response, so the stream keeps its requests until then.
type streamAtRate struct {
	ctx    context.Context
	reopen func() (grpc.ClientStream, error)

	// mu guards the following fields. Only RecvMsg changes the stream and isAnswered.
	mu sync.Mutex
	grpc.ClientStream
	sent       []any
	isAnswered bool
}

// SendMsg implements grpc.ClientStream.
func (s *streamAtRate) SendMsg(m any) error {
	s.mu.Lock()
	if s.isAnswered {
		s.mu.Unlock() // a send that blocks must not block RecvMsg
		return s.ClientStream.SendMsg(m)
	}

	defer s.mu.Unlock()
	s.sent = append(s.sent, m)
	if err := s.ClientStream.SendMsg(m); !errors.Is(err, io.EOF) { // after io.EOF, RecvMsg has the reason
		return err
	}
	return nil
}

// RecvMsg implements grpc.ClientStream.
func (s *streamAtRate) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	if s.isAnswered {
		return err
	}
	for awaitsRate(s.ctx, err) {
		if err = s.resend(); err == nil {
			err = s.ClientStream.RecvMsg(m)
		}
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	s.sent, s.isAnswered = nil, true
	return err
}

// resend replaces the refused stream, and sends its requests again.
func (s *streamAtRate) resend() error {
	next, err := s.reopen()
	if err != nil {
		return err
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	s.ClientStream = next
	for _, m := range s.sent {
		_ = next.SendMsg(m) // RecvMsg has the reason of a failure
	}
	return nil
}
