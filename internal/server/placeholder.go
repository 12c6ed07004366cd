package server

import (
	"crypto/tls"
	"errors"
	"net"
	"net/http"
	"slices"
	"sync"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/server/listeners"
)

// placeholderTimeout limits the requests that a Placeholder sends and receives.
const placeholderTimeout = 2 * time.Second

// Placeholder uses the peer URLs and the metrics URLs of a member that is not open yet, with the
// member's certificates. It must be closed before the member is opened.
type Placeholder struct {
	// Client asks other members.
	Client *peers.Client

	servers []*http.Server
	serving sync.WaitGroup
}

// OpenPlaceholder binds the peer URLs and the metrics URLs of cfg, but not the client URLs, and serves
// them in the background. peer handles the requests at the peer URLs, with TLS where a URL asks for
// it. metrics handles those at the metrics URLs, always without TLS.
func OpenPlaceholder(cfg *config.Config, lg *zap.Logger, peer, metrics http.Handler) (*Placeholder, error) {
	withoutClients := *cfg
	withoutClients.ListenClientURLs, withoutClients.ListenClientHTTPURLs = nil, nil
	l, err := listeners.Bind(&withoutClients, fileSystem(cfg), lg)
	if err != nil {
		return nil, err
	}
	if err := l.LoadCertificates(&withoutClients, peers.SystemNetwork); err != nil {
		return nil, errors.Join(err, l.Close())
	}

	for _, bound := range l.Metrics {
		bound.Secure = false
	}
	s := servePlaceholder(l, placeholderHandlers{peer: peer, metrics: metrics})
	s.Client = peers.NewClient(lg, placeholderTimeout, l.PeerDialer)
	return s, nil
}

// placeholderHandlers are the handlers for each kind of URL.
type placeholderHandlers struct{ peer, metrics, client http.Handler }

// servePlaceholder serves listeners whose certificates are loaded. The result has no Client.
func servePlaceholder(l *listeners.Set, h placeholderHandlers) *Placeholder {
	s := &Placeholder{}
	for _, bound := range l.PeerListeners() {
		if bound.TLS != nil {
			bound.Listener = tls.NewListener(bound.Listener, bound.TLS)
		}
		s.serve(bound.Listener, h.peer)
	}
	for _, bound := range l.Metrics {
		s.serve(l.WithClientTLS(bound), h.metrics)
	}
	for _, bound := range slices.Concat(l.Client, l.ClientHTTP) {
		s.serve(l.WithClientTLS(bound), h.client)
	}
	return s
}

func (s *Placeholder) serve(l net.Listener, handler http.Handler) {
	server := &http.Server{
		Handler: handler, ReadHeaderTimeout: placeholderTimeout, ErrorLog: zap.NewStdLog(zap.NewNop()),
	}
	s.servers = append(s.servers, server)
	s.serving.Go(func() { _ = server.Serve(l) }) // it closes l, and ends with http.ErrServerClosed
}

// Close releases the addresses, and closes all connections.
func (s *Placeholder) Close() error {
	var errs []error
	for _, server := range s.servers {
		errs = append(errs, server.Close())
	}
	s.serving.Wait()
	if s.Client != nil {
		s.Client.CloseIdleConnections()
	}
	return errors.Join(errs...)
}
