package deadline

import (
	"context"
	"errors"
	"net"
	"time"
)

// The shortest and the longest pause of Accept, as in net/http.
const minAcceptPause, maxAcceptPause = 5 * time.Millisecond, time.Second

// Accept accepts a connection. After a temporary error, such as a lack of file descriptors, it
// retries with growing pauses. The error is net.ErrClosed if ctx ends during a pause.
func Accept(ctx context.Context, ln net.Listener) (net.Conn, error) {
	for pause := minAcceptPause; ; pause = min(2*pause, maxAcceptPause) {
		conn, err := ln.Accept()
		var temporary interface{ Temporary() bool }
		if !errors.As(err, &temporary) || !temporary.Temporary() {
			return conn, err
		}
		if !Sleep(ctx, pause) {
			return nil, net.ErrClosed
		}
	}
}
