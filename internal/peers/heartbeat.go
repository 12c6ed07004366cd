package peers

import (
	"context"
	"io"
	"net/http"
	"net/http/httptrace"
	"net/textproto"
	"strconv"
	"sync"
	"time"
)

// A forwarded call that may wait has heartbeats in both directions, because a silent connection
// does not tell one side that the other has given up. The sender appends a byte to the body at
// intervals. The executing member answers each with the status 102.
const (
	// lengthHeader marks a request with heartbeats. It has the length of the message before them.
	lengthHeader = "X-Dolmen-Length"

	heartbeatInterval = time.Second

	// maxSilence is the time without a heartbeat after which each side ends the call.
	maxSilence = 5 * time.Second
)

// withHeartbeats returns a request like req whose body continues with heartbeats after the message.
// The new request is canceled if the server answers no heartbeat for maxSilence.
//
// The new request uses the body of req and changes its header, so req itself must not be sent any
// more. The caller must call stop after it has read the response.
func withHeartbeats(req *http.Request) (_ *http.Request, stop func()) {
	// The timer cancels the request. Each answer to a heartbeat (status 102) restarts the timer.
	ctx, cancel := context.WithCancel(req.Context())
	silence := time.AfterFunc(maxSilence, cancel)
	req = req.WithContext(httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		Got1xxResponse: func(int, textproto.MIMEHeader) error {
			silence.Reset(maxSilence)
			return nil
		},
	}))

	// Append the heartbeats to the body. Its length is then unknown (-1), so lengthHeader tells
	// where the message ends. GetBody is cleared, because net/http would use it to resend the
	// request with the old body, which has no heartbeats.
	req.Header.Set(lengthHeader, strconv.FormatInt(req.ContentLength, 10))
	req.Body = io.NopCloser(io.MultiReader(req.Body, heartbeats{ctx.Done()}))
	req.ContentLength, req.GetBody = -1, nil

	// If a connection is to be reused, a server of net/http by default reads the rest of the body
	// before it responds. This body does not end, so ask the server to close the connection.
	req.Close = true
	return req, func() {
		silence.Stop()
		cancel()
	}
}

// heartbeats is a reader that returns one byte in each heartbeatInterval until done is closed.
type heartbeats struct{ done <-chan struct{} }

// Read implements io.Reader.
func (h heartbeats) Read(p []byte) (int, error) {
	select {
	case <-time.After(heartbeatInterval):
		return copy(p, "."), nil
	case <-h.done:
		return 0, io.EOF
	}
}

// echo answers the heartbeats of one request.
type echo struct {
	// ctx ends when the sender has gone or is silent.
	ctx context.Context

	control *http.ResponseController
	running sync.WaitGroup

	// mu serializes the responses to heartbeats with mute. Once muted is set, only the handler uses
	// the ResponseWriter.
	mu struct {
		sync.Mutex
		muted bool
	}
}

// startEcho starts a goroutine that answers the heartbeats of a request with the status 102. The
// context of the returned echo ends when the body ends, or no heartbeat arrives for maxSilence.
//
// The handler must have read the message from the body, so that only heartbeats remain. The handler
// must call echo.mute before it uses w, and echo.finish before it returns.
func startEcho(w http.ResponseWriter, r *http.Request) *echo {
	ctx, cancel := context.WithCancel(r.Context())
	e := &echo{ctx: ctx, control: http.NewResponseController(w)}

	// Heartbeats must stay readable while the response is written. EnableFullDuplex cannot fail,
	// because all servers of net/http support it.
	_ = e.control.EnableFullDuplex()

	e.running.Go(func() {
		defer cancel()
		beats := make([]byte, 16) // the content and the number of the bytes do not matter
		for {
			_ = e.control.SetReadDeadline(time.Now().Add(maxSilence)) // on a closed connection, Read fails too
			if _, err := r.Body.Read(beats); err != nil {
				return
			}

			e.mu.Lock()
			if !e.mu.muted {
				w.WriteHeader(http.StatusProcessing)
			}
			e.mu.Unlock()
		}
	})
	return e
}

// mute stops the responses to heartbeats.
func (e *echo) mute() {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.mu.muted = true
}

// finish sends the response, and waits until the sender has closed the connection or is silent. If
// this side closed it first, a late heartbeat could reset it before the sender has the response.
func (e *echo) finish() {
	e.mute()
	_ = e.control.Flush() // the sender may be gone
	e.running.Wait()
}
