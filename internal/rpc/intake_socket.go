package rpc

import (
	"bytes"
	"context"
	"io"
	"net/http"

	"github.com/dolmen-io/dolmen/internal/request"
)

// socketIntake reserves the memory of the messages of one websocket.
type socketIntake struct {
	srv    *Server
	client string
	claim  *request.Claim // of the last message; nil if that was not large
}

type socketIntakeKey struct{}

// serveUpgrade runs a handler that may open a websocket, and call ReadSocketMessage.
func (s *Server) serveUpgrade(next http.Handler, w http.ResponseWriter, r *http.Request) {
	socket := &socketIntake{srv: s, client: r.RemoteAddr}
	defer func() { socket.claim.Release() }()
	next.ServeHTTP(w, r.WithContext(context.WithValue(r.Context(), socketIntakeKey{}, socket)))
}

// ReadSocketMessage reads one message of a websocket. ctx must derive from that of the request that
// has opened it. A large message waits for its memory, and keeps it until the next large one. abort
// must make the read fail; it is called if the client stalls. Calls for one websocket must not
// overlap, and must end before its handler returns.
func ReadSocketMessage(ctx context.Context, message io.Reader, abort func()) ([]byte, error) {
	socket, hasIntake := ctx.Value(socketIntakeKey{}).(*socketIntake)
	if !hasIntake {
		return io.ReadAll(message)
	}
	begin, err := io.ReadAll(io.LimitReader(message, request.LargeRequest+1))
	if err != nil || len(begin) <= request.LargeRequest {
		return begin, err
	}

	// The length is not known, so the message counts as the largest usual request.
	s := socket.srv
	socket.claim.Release()
	socket.claim, _ = s.cfg.Intake.Claim(request.Upload{
		Connection: socket.client, Bytes: jsonWeight * int64(MaxMessageBytes(s.cfg.Live.Load())),
		Window: request.LargeRequest, Abort: abort,
	})
	if err := socket.claim.Wait(ctx); err != nil {
		return nil, err
	}
	rest := &claimedBody{ReadCloser: io.NopCloser(message), claim: socket.claim, left: -1}
	return io.ReadAll(io.MultiReader(bytes.NewReader(begin), rest))
}
