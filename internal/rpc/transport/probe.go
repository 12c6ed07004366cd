package transport

import (
	"context"

	"google.golang.org/grpc"

	sockets "github.com/dolmen-io/dolmen/internal/base/socket"
)

// ClientProbe returns a function that reports whether the data of a streaming call waits for its
// client: for a flow-control window, or for room in the socket. Any goroutine may call it, also
// after the end of the call. ctx is the context of the call's handler.
//
// ClientProbe returns nil if it cannot tell, because the call has another transport or no socket.
func ClientProbe(ctx context.Context) func() bool {
	st, ok := grpc.ServerTransportStreamFromContext(ctx).(*stream)
	if !ok {
		return nil
	}
	c := st.c
	raw := sockets.Find(c.nc.Conn)
	if raw == nil {
		return nil
	}

	return func() bool {
		c.mu.Lock()
		defer c.mu.Unlock()
		return raw.IsFull() || min(st.outbox.window, c.mu.out.window) <= 0
	}
}
