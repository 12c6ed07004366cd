package rpc

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/base/socket"
	"github.com/dolmen-io/dolmen/internal/config/limit"
	"github.com/dolmen-io/dolmen/internal/protocol/refusal"
	"github.com/dolmen-io/dolmen/internal/rpc/transport"
)

// LimitError returns the error of a request that a limit refuses. The text names the limit, for
// example "more than 5 leases", and the flag that sets it. It always begins with "too many
// requests", like etcd's error with the same code.
func LimitError(most int, what, flag string) error {
	return status.Errorf(codes.ResourceExhausted, "%s; %s", describeExcess(most, what), flag)
}

func describeExcess(most int, what string) string {
	return fmt.Sprintf("dolmen: too many requests: more than %d %s", most, what)
}

// admitRequest refuses a request if its client has exceeded the limit of requests per second.
func (s *Server) admitRequest(c CallMetadata, now time.Time) error {
	rate := &s.cfg.Live.Load().ClientLimits[limit.Requests]
	if !rate.IsSet() {
		return nil
	}

	client := s.recallClientID(c, now)
	most := rate.For(client)
	if s.cfg.Clients.Requests.Allow(client, now, most) {
		return nil
	}
	s.cfg.Clients.CountRefusal(limit.Requests, client)
	return rateLimitError(most)
}

// knownClient is the result of ClientID for the requests of one connection with one token.
type knownClient struct {
	token, id string
	until     time.Time
}

// recallClientFor is how long a limit may miss that authentication was turned on or off.
const recallClientFor = time.Second

// recallClientID is ClientID, but identifies the caller of a connection only once in a while. That
// would otherwise cost a twentieth of a get. Permissions never depend on the result.
func (s *Server) recallClientID(c CallMetadata, now time.Time) string {
	call, isDirect := c.(*transport.Call)
	if !isDirect {
		return ClientID(c, s.cfg.User)
	}
	token, hasToken := Token(call)
	if known, _ := call.ConnectionMemo().Load().(*knownClient); known != nil && known.token == token &&
		now.Before(known.until) {
		return known.id
	}

	// The gateway's connection has many clients. A client with credentials may be a user in its
	// next request, even if it was none in this one.
	id, from := ClientID(c, s.cfg.User), call.Peer()
	if hasCredentials := hasToken || from.AuthInfo != nil; !isLoopback(from) && (limit.IsUser(id) || !hasCredentials) {
		call.ConnectionMemo().Store(&knownClient{token, id, now.Add(recallClientFor)})
	}
	return id
}

// Token returns the auth token of a request, and whether it has one.
func Token(c CallMetadata) (string, bool) {
	for _, name := range [...]string{rpctypes.TokenFieldNameGRPC, rpctypes.TokenFieldNameSwagger} {
		if v, ok := c.Field(name); ok {
			return strings.TrimPrefix(v, "Bearer "), true
		}
	}
	return "", false
}

func rateLimitError(most int) error {
	return refusal.New(refusal.Rate, describeExcess(most, "a second from one client"), "--max-client-requests")
}

// ClientID returns the identity that limits apply to: the user of the request or, without one, the
// host it comes from. user returns the user of a request; it may be nil.
func ClientID(c CallMetadata, user func(CallMetadata) string) string {
	if user != nil {
		if name := user(c); name != "" {
			return limit.UserClient(name)
		}
	}
	return hostOrSubnet(ClientAddr(c))
}

// ClientAddr returns the address that a request comes from, empty if that is not known. If the peer
// is the JSON gateway, which runs in this process, that is the last entry of x-forwarded-for: the
// gateway appends the client's address to the value that the client sent.
func ClientAddr(c CallMetadata) string {
	p := c.Peer()
	if p == nil || p.Addr == nil {
		return ""
	}
	if !isLoopback(p) {
		return p.Addr.String()
	}
	last := c.LastField("x-forwarded-for")
	return strings.TrimSpace(last[strings.LastIndexByte(last, ',')+1:])
}

// isLoopback reports whether a request comes from this process.
func isLoopback(p *peer.Peer) bool { return p.Addr.Network() == LoopbackNetwork }

// hostOrSubnet returns the part of an address that clients cannot choose freely: for IPv6 the /64
// network, otherwise the host without its port.
func hostOrSubnet(address string) string {
	name := socket.StripPort(address)
	ip, err := netip.ParseAddr(name)
	if err != nil || ip.Unmap().Is4() {
		return name
	}
	network, err := ip.WithZone("").Prefix(64)
	if err != nil {
		return name
	}
	return network.String()
}

// countConnection counts a connection towards the limits of all connections and of those from one
// address. It returns the function that stops counting it, or the error text for the client if a
// limit is reached. Connections of this process to itself do not count. It implements
// Config.CountConnection of package transport.
func (s *Server) countConnection(addr net.Addr) (leave func(), refused string) {
	if addr.Network() == LoopbackNetwork {
		return func() {}, ""
	}

	client := hostOrSubnet(addr.String())
	limits := &s.cfg.Live.Load().ClientLimits
	slots := &s.cfg.Clients.Connections

	// If the connection is not granted, reached says which of the two limits has refused it.
	reached, granted := s.cfg.Clients.Acquire(slots, client, limits, limit.Connections, limit.ClientConnections)
	switch {
	case granted:
		return func() { slots.Release(client) }, ""
	case reached == limit.Connections:
		return nil, fmt.Sprintf("dolmen: too many connections: more than %d; --max-connections",
			limits[reached].Default)
	}
	return nil, fmt.Sprintf("dolmen: too many connections: more than %d from one address; --max-client-connections",
		limits[reached].Default)
}

// webConnLimiter applies the connection limits to an HTTP server. It closes connections beyond a
// limit without a response, because no request has arrived yet.
type webConnLimiter struct {
	srv *Server
	mu  struct {
		sync.Mutex
		leave map[net.Conn]func() // for each counted connection, the function that stops counting it

		// hijacked are the connections that the HTTP server no longer tracks: websockets. They end
		// with their handlers.
		hijacked map[net.Conn]bool
	}
}

type webConnKey struct{}

// limitWebConns makes an HTTP server count its connections towards the limits.
func (s *Server) limitWebConns(web *http.Server) {
	limiter := &webConnLimiter{srv: s}
	limiter.mu.leave, limiter.mu.hijacked = map[net.Conn]func(){}, map[net.Conn]bool{}

	web.ConnState = limiter.onConnState
	web.ConnContext = func(ctx context.Context, c net.Conn) context.Context {
		return context.WithValue(ctx, webConnKey{}, c)
	}

	// The HTTP server never reports the end of a hijacked connection. So stop counting such a
	// connection when its handler returns. ConnContext has put the connection into the context of
	// the request for this purpose.
	next := web.Handler
	web.Handler = http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
		defer func() {
			if c, ok := r.Context().Value(webConnKey{}).(net.Conn); ok {
				limiter.releaseHijacked(c)
			}
		}()
		next.ServeHTTP(rw, r)
	})
}

// releaseHijacked stops counting a hijacked connection when its handler returns.
func (w *webConnLimiter) releaseHijacked(c net.Conn) {
	w.mu.Lock()
	hijacked := w.mu.hijacked[c]
	delete(w.mu.hijacked, c)
	w.mu.Unlock()
	if hijacked {
		w.releaseConn(c)
	}
}

// releaseConn stops counting a connection. It does nothing if the connection is not counted.
func (w *webConnLimiter) releaseConn(c net.Conn) {
	w.mu.Lock()
	leave := w.mu.leave[c]
	delete(w.mu.leave, c)
	w.mu.Unlock()
	if leave != nil {
		leave()
	}
}

// onConnState is the ConnState function of an http.Server. It counts a new connection towards the
// limits, or closes it if a limit is reached. It stops counting a connection when that is closed.
func (w *webConnLimiter) onConnState(c net.Conn, state http.ConnState) {
	switch state {
	case http.StateNew:
		leave, refused := w.srv.countConnection(c.RemoteAddr())
		if refused != "" {
			_ = c.Close() // the HTTP server's next read fails, and it ends the connection
			return
		}
		w.mu.Lock()
		defer w.mu.Unlock()
		w.mu.leave[c] = leave
	case http.StateHijacked:
		// No StateClosed will follow. Mark the connection, so that releaseHijacked stops counting
		// it when its handler returns.
		w.mu.Lock()
		defer w.mu.Unlock()
		w.mu.hijacked[c] = true
	case http.StateClosed:
		w.releaseConn(c)
	}
}

// throttledStream limits the rate of messages on a client's streams to the client's limit of
// requests per second. Messages have a count of their own, so that they do not reduce the number of
// requests. Above the limit the stream is throttled; a message is never refused, since that would
// end the stream.
type throttledStream struct {
	grpc.ServerStream
	srv    *Server
	opened bool // the first message was received; it is free, because opening the stream has counted
	client string
}

// throttleStream returns the stream with its messages limited by rate. The lease service limits
// keep-alives itself, because it knows how long each may wait.
func (s *Server) throttleStream(ss grpc.ServerStream, method string) grpc.ServerStream {
	if method == methodKeepAlive {
		return ss
	}
	return &throttledStream{ServerStream: ss, srv: s}
}

func (s *throttledStream) trySender() func(Marshaler) bool { return TrySender(s.ServerStream) }

// nextDelay counts a message and returns 0, or returns the time after which to try again.
func (s *throttledStream) nextDelay(now time.Time) time.Duration {
	rate := &s.srv.cfg.Live.Load().ClientLimits[limit.Requests]
	if !rate.IsSet() || !s.opened {
		s.opened = true
		return 0
	}
	if s.client == "" {
		s.client = ClientID(CallMetadataOf(s.Context()), s.srv.cfg.User)
	}
	return s.srv.cfg.Clients.Messages.AllowOrDelay(s.client, now, rate.For(s.client))
}

// RecvMsg implements grpc.ServerStream. It receives a message, but does not return it while the
// client is above its limit of messages per second.
func (s *throttledStream) RecvMsg(v any) error {
	if err := s.ServerStream.RecvMsg(v); err != nil {
		return err
	}

	refusalCounted := false
	for {
		wait := s.nextDelay(time.Now())
		if wait == 0 {
			return nil
		}

		// The message is only delayed, but the metric of the limit counts refusals. So count it as
		// one refusal, however long it waits.
		if !refusalCounted {
			refusalCounted = true
			s.srv.cfg.Clients.CountRefusal(limit.Requests, s.client)
		}

		timer := time.NewTimer(wait)
		select {
		case <-timer.C:
		case <-s.Context().Done():
			timer.Stop()
			return status.FromContextError(s.Context().Err()).Err()
		}
	}
}
