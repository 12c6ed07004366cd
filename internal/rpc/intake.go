package rpc

import (
	"bytes"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/dolmen-io/dolmen/internal/protocol/refusal"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/rpc/transport"
)

const (
	// jsonWeight is how many times its length a request in JSON reserves. The gateway's decoder
	// and its call take as many copies again as the same request takes over gRPC.
	jsonWeight = 2

	// The windows of net/http's streams are 1/windowDivisor of the intake, and at most
	// maxFixedWindow. A waiting request fills its window, so about 1,800 requests can wait.
	windowDivisor  = 256
	maxFixedWindow = 1 << 20

	// fixedConnWindow is the window of their connections. net/http extends it only for data that
	// was read. It must not be used up by waiting requests, or the others could not arrive.
	fixedConnWindow = 1 << 30
)

// intakeFor returns the intake for the requests of a connection. In-process connections have one
// of their own: a call of the gateway must not wait for the memory that its own HTTP request holds.
func (s *Server) intakeFor(client net.Addr) *request.Intake {
	if client.Network() == LoopbackNetwork {
		return s.innerIntake
	}
	return s.cfg.Intake
}

// fixedWindow returns the flow-control window of the streams that net/http reads.
func (s *Server) fixedWindow() int64 {
	return min(max(s.cfg.Intake.Limit()/windowDivisor, request.LargeRequest), maxFixedWindow)
}

// reserveJSON returns a handler that reserves the memory of large requests to the JSON gateway
// before next reads them.
func (s *Server) reserveJSON(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		length := s.measureJSON(r)
		switch isSmall := length <= request.SmallRequest; {
		case isSmall && r.Header.Get("Upgrade") != "":
			s.serveUpgrade(next, w, r)
			return
		case isSmall:
			next.ServeHTTP(w, r)
			return
		}

		// HTTP/1 leaves a waiting request in the socket, but that memory counts for the process
		// too.
		body := &claimedBody{ReadCloser: r.Body, left: length, response: w}
		defer body.end()
		body.claim, _ = s.cfg.Intake.Claim(request.Upload{
			Connection: r.RemoteAddr, Bytes: jsonWeight * min(length, s.cfg.Intake.Limit()), Window: s.fixedWindow(),
			Abort: body.abort,
		})
		defer body.claim.Release()
		if err := body.claim.Wait(r.Context()); err != nil {
			discardUpload(w, r)
			refuseJSON(w, err)
			return
		}

		r = r.WithContext(r.Context()) // a copy, because net/http inspects the original body afterwards
		r.Body = body
		next.ServeHTTP(w, r)
	})
}

// measureJSON returns the length of a request to the gateway, and 0 for any other request. If the
// client has not announced the length, measureJSON reads the beginning of the body, and takes a
// long body for the largest usual request. It leaves the body of a stream alone, which has no end.
func (s *Server) measureJSON(r *http.Request) int64 {
	path := r.URL.Path
	switch {
	case !strings.HasPrefix(path, "/v3"):
		return 0
	case r.ContentLength >= 0:
		return r.ContentLength
	case strings.HasSuffix(path, "/watch") || strings.HasSuffix(path, "/keepalive"):
		return 0
	}

	// After an error, the handler's own read fails too.
	begin, _ := io.ReadAll(io.LimitReader(r.Body, request.LargeRequest+1))
	r.Body = struct {
		io.Reader
		io.Closer
	}{io.MultiReader(bytes.NewReader(begin), r.Body), r.Body}
	if len(begin) <= request.LargeRequest {
		return int64(len(begin))
	}
	return int64(MaxMessageBytes(s.cfg.Live.Load()))
}

// discardUpload drops the body of a refused HTTP/1 request, for at most drainTimeout. Most clients
// read a response only after they have sent the body, and would report a broken connection instead.
func discardUpload(w http.ResponseWriter, r *http.Request) {
	isSending := r.ProtoMajor == 1 && r.Header.Get("Expect") == ""
	if isSending && http.NewResponseController(w).SetReadDeadline(time.Now().Add(drainTimeout)) == nil {
		_, _ = io.Copy(io.Discard, r.Body) // after an error, net/http closes the connection
	}
}

// refuseJSON answers a request that has not got its memory, as the gateway answers an error.
func refuseJSON(w http.ResponseWriter, err error) {
	refused, httpStatus := transport.StatusOf(err), http.StatusServiceUnavailable
	if refused.Code() == codes.ResourceExhausted {
		httpStatus = http.StatusTooManyRequests
		w.Header().Set("Retry-After", refusal.RetryAfter)
	}
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(httpStatus)
	_, _ = fmt.Fprintf(w, `{"error":%[1]q,"code":%[2]d,"message":%[1]q}`, refused.Message(), refused.Code())
}

// claimedBody is the body of an HTTP request that has a claim.
type claimedBody struct {
	io.ReadCloser
	claim *request.Claim
	left  int64 // bytes that have not been read; negative if that is not known

	mu       sync.Mutex
	response http.ResponseWriter // nil once the handler has returned
}

// Read implements io.Reader.
func (b *claimedBody) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	b.claim.AddReceived(jsonWeight * n)
	if b.left -= int64(n); b.left == 0 || err != nil {
		b.claim.Complete()
	}
	return n, err
}

// abort ends the request of a client that has stalled.
func (b *claimedBody) abort() {
	b.mu.Lock()
	defer b.mu.Unlock()
	switch w := b.response.(type) {
	case nil:
	case request.Delivery: // Dolmen's own transport
		w.Abort(false)
	default:
		_ = http.NewResponseController(w).SetReadDeadline(time.Now()) // it fails only if the connection is gone
	}
}

func (b *claimedBody) end() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.response = nil
}
