package peers

import (
	"context"
	"errors"
	"io"
	"net/http"
	"strings"
	"sync"
	"time"

	"github.com/dolmen-io/dolmen/internal/member"
)

// withImportHeartbeats wraps the handler of rafthttp. Between the last byte of a snapshot and the
// response, it sends the status 102 in each heartbeatInterval. The import can take minutes, and a
// proxy would close a connection that is idle for so long.
//
// The heartbeats begin no earlier, because a proxy may stop forwarding a body once it has a status.
func withImportHeartbeats(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if !CarriesSnapshot(r) || !toleratesHeartbeats(r) {
			next.ServeHTTP(w, r)
			return
		}

		exchange := &snapshotExchange{ReadCloser: r.Body, w: w}
		defer exchange.stopHeartbeats()
		r = r.Clone(r.Context())
		r.Body = exchange
		next.ServeHTTP(exchange, r)
	})
}

// toleratesHeartbeats reports whether the sender of a request skips informational responses.
// HTTP/1.0 has none. etcd 3.6 may be built with Go 1.23, whose client fails after five of them.
func toleratesHeartbeats(r *http.Request) bool {
	return r.ProtoAtLeast(1, 1) && !strings.HasPrefix(r.Header.Get("X-Server-Version"), "3.6.")
}

// snapshotExchange is both the body of a request and its http.ResponseWriter. The end of the body
// starts the heartbeats, and the next use of the writer stops them. Only the goroutine of the
// handler calls its methods.
type snapshotExchange struct {
	io.ReadCloser
	w http.ResponseWriter

	cancel  context.CancelFunc // nil until the heartbeats begin
	beating sync.WaitGroup
}

// Read implements io.Reader.
func (e *snapshotExchange) Read(p []byte) (int, error) {
	n, err := e.ReadCloser.Read(p)
	if errors.Is(err, io.EOF) && e.cancel == nil {
		ctx, cancel := context.WithCancel(context.Background())
		e.cancel = cancel
		e.beating.Go(func() {
			member.Every(ctx, heartbeatInterval, func(time.Time) { e.w.WriteHeader(http.StatusProcessing) })
		})
	}
	return n, err
}

func (e *snapshotExchange) stopHeartbeats() {
	if e.cancel != nil {
		e.cancel()
		e.beating.Wait()

		// nginx 1.22 takes the first heartbeat for the response, and forwards the rest as a body
		// that ends with the connection. Until then it would not read the sender's next request.
		e.w.Header().Set("Connection", "close")
	}
}

// Header implements http.ResponseWriter.
func (e *snapshotExchange) Header() http.Header {
	e.stopHeartbeats() // each one reads the header
	return e.w.Header()
}

// WriteHeader implements http.ResponseWriter.
func (e *snapshotExchange) WriteHeader(status int) {
	e.stopHeartbeats()
	e.w.WriteHeader(status)
}

// Write implements http.ResponseWriter.
func (e *snapshotExchange) Write(p []byte) (int, error) {
	e.stopHeartbeats()
	return e.w.Write(p)
}
