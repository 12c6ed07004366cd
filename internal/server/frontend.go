package server

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/api/etcdapi"
	"github.com/dolmen-io/dolmen/internal/api/httpapi"
	"github.com/dolmen-io/dolmen/internal/api/locks"
	"github.com/dolmen-io/dolmen/internal/audit"
	"github.com/dolmen-io/dolmen/internal/backup/writer"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/config/limit"
	"github.com/dolmen-io/dolmen/internal/machine"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/rpc"
	"github.com/dolmen-io/dolmen/internal/server/metrics"
	"github.com/dolmen-io/dolmen/internal/state/alarm"
	"github.com/dolmen-io/dolmen/internal/telemetry"
)

// frontend holds the network-facing parts: the listeners, the gRPC server and the HTTP servers.
type frontend struct {
	*listeners
	rpc      *rpc.Server
	services *etcdapi.Services

	// coordination has the Lock and Election services.
	coordination *locks.Services

	// executor executes the calls that other members forward.
	executor *etcdapi.Executor

	// gateway calls the gRPC server through loopback. Both are nil without --enable-grpc-gateway.
	gateway  *httpapi.Gateway
	loopback io.Closer

	audit  *audit.Log
	tracer *telemetry.Tracer // nil if tracing is disabled
	top    *telemetry.TopTable

	handlers *httpapi.Handlers
	console  *servedConsole // nil without --console

	// peerServer serves HTTP on peer URLs.
	peerServer http.Server

	// serving has the goroutines of the listeners for clients and metrics, and servingPeers has
	// those of the peer listeners.
	serving, servingPeers sync.WaitGroup
}

// peerHeaderTimeout is the timeout for the header of a request on a peer URL.
const peerHeaderTimeout = time.Minute

// peerIdleTimeout is how long a connection on a peer URL stays open without a request. Members
// close their unused connections earlier, but the end of a silent connection never arrives.
const peerIdleTimeout = 2 * time.Minute

// openFrontend binds all addresses. It accepts no connection yet.
func openFrontend(cfg *config.Config, lg *zap.Logger) (f *frontend, err error) {
	f = &frontend{top: telemetry.NewTopTable(time.Now())}
	f.listeners, err = listen(cfg, lg)
	return f, err
}

// buildServers opens the audit log and the tracer. It then creates the gRPC server with its
// services, the executor of forwarded calls, and the HTTP handlers. All other parts of the member
// must exist. serveClients and servePeers start to serve.
func (f *frontend) buildServers(m *Member) (err error) {
	if err := m.openAudit(); err != nil {
		return err
	}
	if f.tracer, err = openTracer(&m.cfg.Tracing, f.lg); err != nil {
		return err
	}

	served := &servedMember{requests: m.requests, status: m.Status}
	backups := currentBackup{m.serving.backups, m}
	services := etcdapi.New(served, m.lessor, m.serving.operator, backups, m.serving.hub, etcdapi.Options{
		Live:           m.settings.live,
		SnapshotChunk:  m.cfg.SnapshotChunkBytes,
		ResponseBudget: m.serving.responseBudget,
		FreeMemory:     machine.SpareMemory,
		StrictReconfig: m.cfg.StrictReconfigCheck,
		Clients:        m.serving.clients,
		LeaseOwners:    m.serving.leaseOwners,
		Prefixes:       m.serving.prefixes,
		Stopping:       m.serving.stopping,
		Forwarder:      m.serving.forwarder,
		StrictSecurity: m.cfg.StrictSecurity,
		HasClientTLS:   m.cfg.ClientTLS.CertFile != "" || m.cfg.ClientTLS.AutoTLS,
	}, etcdapi.Credentials{
		Tokens:           m.users.tokens,
		Passwords:        m.users.passwords,
		CertificateNames: m.cfg.ClientTLS.ClientCertAuth,
	}, f.audit)
	f.services = services

	unary, stream := services.Interceptors()
	f.rpc, err = rpc.New(rpc.Config{
		Live:                 m.settings.live,
		MaxConnections:       machine.MaxConnections(machine.OpenFileLimit()),
		GRPCGo:               m.cfg.GRPC.Transport == config.TransportGRPCGo,
		MaxConcurrentStreams: m.cfg.GRPC.MaxConcurrentStreams,
		KeepAlive: rpc.KeepAlive{
			MinTime:  m.cfg.GRPC.KeepAliveMinTime,
			Interval: m.cfg.GRPC.KeepAliveInterval,
			Timeout:  m.cfg.GRPC.KeepAliveTimeout,
		},
		ElectionTimeout: m.cfg.ElectionTimeout,
		Clients:         m.serving.clients,
		Certificates:    f.ClientTLS,
		Reports: rpc.Reports{
			Tracer:           f.tracer,
			Top:              f.top,
			OnFinish:         m.metrics.RecordRPC,
			ExtensiveMetrics: m.cfg.Metrics == config.MetricsExtensive,
		},
		User:         services.User,
		Forwards:     m.forwardsToLeader,
		MovesWatches: m.serving.forwarder.IsMovingWatches,
		Logger:       f.lg,
		Registry:     f.registry,
		Membership:   m.requests.role,
		Unary:        unary,
		Stream:       stream,
	})
	if err != nil {
		return err
	}

	services.Register(f.rpc)
	services.RegisterNonBlocking(f.rpc)

	// f.coordination implements the services Lock and Election. These call the other services
	// within this process, so f.coordination also acts as a server on which those are registered.
	f.coordination = locks.New(f.lg, m.requests.proposer.CommitAsRoot)
	services.Register(f.coordination)
	f.coordination.Register(f.rpc) // serves Lock and Election to clients

	// The executor runs the calls that other members forward to this one. It must know whether the
	// client port requires a certificate. The port does so with a trusted CA even if
	// --client-cert-auth is off.
	needsCertificate := m.cfg.ClientTLS.ClientCertAuth || m.cfg.ClientTLS.TrustedCAFile != ""
	f.executor = etcdapi.NewExecutor(services, needsCertificate, m.storage.state.AppliedIndex, maxExecutedCalls())

	// Calls of Lock and Election can be forwarded too. NewExecutor has added the other services.
	f.coordination.Register(f.executor)

	return f.buildHandlers(m, services)
}

// servePeers starts to accept connections of other members. Until startParts has started the
// member, the handlers refuse most of their requests.
func (f *frontend) servePeers(m *Member) {
	f.peerServer.ReadHeaderTimeout = peerHeaderTimeout
	f.peerServer.IdleTimeout = peerIdleTimeout

	// Each listener below is wrapped in an rpc.LimitListener. At its limit, that listener evicts
	// connections that have sent no request yet. So the server must report those that have.
	rpc.ReportEstablished(&f.peerServer)

	// rafthttp aborts a connection by a panic, after it has logged the reason. The server's own log
	// is discarded, because it would report that panic as well.
	f.peerServer.ErrorLog = log.New(io.Discard, "", 0)

	countEvicted := func(address string) { m.serving.clients.CountRefusal(limit.SilentConnections, address) }
	for _, l := range f.Peer {
		ln := peers.LimitWrites(l)
		ln = rpc.NewLimitListener(ln, machine.MaxConnections(machine.OpenFileLimit()), countEvicted)
		if l.Secure {
			checkAddress := !m.cfg.PeerTLS.SkipClientSANVerification
			tlsConfig := f.PeerTLS.ServerConfig(checkAddress, protocolHTTP2, protocolHTTP1)
			ln = rpc.NewTLSListener(ln, tlsConfig, f.PeerTLS, f.lg, "peer")
		}
		f.goServe(&f.servingPeers, m, l, func() error { return ignoreClosed(f.peerServer.Serve(ln)) })
	}
}

// serveClients starts to serve all listeners except those for peers. It serves metrics and the gRPC
// requests of the console at once, and clients as soon as the member is ready. It does not block.
func (f *frontend) serveClients(m *Member) {
	f.serveConsole(m)
	for _, l := range f.Metrics {
		// As in etcd, a listener for metrics checks that a client's address matches its
		// certificate, unless a flag turns that off. The listeners for clients never check it.
		checkAddress := !m.cfg.ClientTLS.SkipClientSANVerification
		ep := rpc.Endpoint{
			Listener:  l,
			Plain:     l.Plain,
			Handler:   f.handlers.Metrics,
			Unlimited: true,
			TLS:       f.ClientTLSConfig(l, checkAddress, protocolHTTP2, protocolHTTP1),
		}
		f.goServe(&f.serving, m, l, func() error { return f.rpc.Serve(ep) })
	}

	for _, l := range f.ClientHTTP {
		f.serveWhenReady(m, l, "http", rpc.Endpoint{
			Listener: l,
			Plain:    l.Plain,
			Handler:  f.handlers.Client,
			TLS:      f.ClientTLSConfig(l, anyClientAddress, protocolHTTP2, protocolHTTP1),
		})
	}

	for _, l := range f.Client {
		// With --listen-client-http-urls, the other client URLs serve only gRPC.
		if len(f.ClientHTTP) > 0 {
			f.serveWhenReady(m, l, "grpc", rpc.Endpoint{
				Listener: l,
				Plain:    l.Plain,
				GRPC:     true,
				TLS:      f.ClientTLSConfig(l, anyClientAddress, protocolHTTP2),
			})
			continue
		}
		f.serveWhenReady(m, l, "grpc+http", rpc.Endpoint{
			Listener: l,
			Plain:    l.Plain,
			GRPC:     true,
			Handler:  f.handlers.Client,
			TLS:      f.ClientTLSConfig(l, anyClientAddress, protocolHTTP2, protocolHTTP1),
		})
	}
}

// goServe serves a listener in a goroutine of group. An error of serve stops the member.
func (f *frontend) goServe(group *sync.WaitGroup, m *Member, l *listener, serve func() error) {
	group.Go(func() {
		if err := serve(); err != nil {
			m.life.fail(fmt.Errorf("listener failed: %s: %w", l.URL.String(), err))
		}
	})
}

// serveWhenReady starts a goroutine that serves clients at the listener l as soon as the member is
// ready. ep says how to serve them. If the member stops first, the goroutine closes the listener.
// traffic names the protocols for log lines.
func (f *frontend) serveWhenReady(m *Member, l *listener, traffic string, ep rpc.Endpoint) {
	f.goServe(&f.serving, m, l, func() error {
		// A listener with HTTP answers `dolmen status` even before the member is ready.
		if ep.Handler != nil {
			ep.Listener = f.answerStatusUntilReady(m, l)
		}
		select {
		case <-m.life.ready:
		case <-m.life.stopping:
			return ep.Listener.Close()
		}

		fields := []zap.Field{zap.String("traffic", traffic), zap.String("address", l.Addr().String())}
		f.lg.Info("ready to serve client requests", fields...)
		if l.Plain {
			f.lg.Info("serving client traffic insecurely; this is strongly discouraged!", fields...)
		}
		if l.Secure {
			f.lg.Info("serving client traffic securely", fields...)
		}
		if ep.Handler != nil {
			f.logConsole(l)
		}

		return f.rpc.Serve(ep)
	})
}

// endSlowResponses ends responses that clients read too slowly, if other requests wait for memory.
func (m *Member) endSlowResponses(ctx context.Context) error {
	m.serving.responseBudget.Run(ctx, m.lg)
	return nil
}

func ignoreClosed(err error) error {
	if errors.Is(err, http.ErrServerClosed) {
		return nil
	}
	return err
}

// peerShutdownTimeout is the timeout for requests of other members when this one stops.
const peerShutdownTimeout = time.Second

// shutdownClients refuses new requests of clients and waits for those in flight. It cuts them off
// when ctx ends.
func (f *frontend) shutdownClients(ctx context.Context) error {
	f.closeConsole()
	f.coordination.Stop()
	err := f.rpc.Shutdown(ctx)
	f.executor.Drain(ctx)
	err = errors.Join(err, f.closeGateway(), closeTracer(f.tracer))
	f.serving.Wait()
	return err
}

// shutdownPeers stops serving other members. It cuts off requests that do not end within
// peerShutdownTimeout.
func (f *frontend) shutdownPeers() {
	ctx, cancel := context.WithTimeout(context.Background(), peerShutdownTimeout)
	defer cancel()
	if err := f.peerServer.Shutdown(ctx); err != nil {
		_ = f.peerServer.Close()
	}
	f.servingPeers.Wait()
}

// close closes the listeners and servers of a member that has never served clients, because its
// start has failed.
func (f *frontend) close() error {
	errs := []error{f.listeners.Close()}
	if f.rpc != nil {
		ctx, cancel := context.WithCancel(context.Background())
		cancel() // there are no requests to wait for
		_ = f.rpc.Shutdown(ctx)
		errs = append(errs, f.closeGateway())
	}
	errs = append(errs, closeTracer(f.tracer))
	return errors.Join(errs...)
}

// buildHandlers registers the metrics of the member, and creates the JSON gateway and the HTTP
// handlers.
func (f *frontend) buildHandlers(m *Member, services *etcdapi.Services) error {
	if err := m.metrics.Register(f.registry, m.metricSources(services)); err != nil {
		return err
	}
	if err := f.openGateway(m); err != nil {
		return err
	}

	// runID is new at each start. On the status page, it tells two members with the same ID apart.
	runID := rand.Text()

	// The log level debug also turns the profiles on, except with --strict-security.
	servesPprof := m.cfg.EnablePprof || (f.lg.Core().Enabled(zap.DebugLevel) && !m.cfg.StrictSecurity)

	h, err := httpapi.New(httpapi.Config{
		HealthConfig: httpapi.HealthConfig{
			Alarms:       m.alarms,
			HasLeader:    m.requests.role.KnowsLeader,
			IsLearner:    m.requests.role.IsLearner,
			Probe:        m.probe,
			ProbeTimeout: m.settings.requestTimeout,
			Checks:       m.healthChecks(),
		},
		AccessConfig: httpapi.AccessConfig{
			CORS:          m.cfg.CORS,
			HostWhitelist: m.cfg.HostWhitelist,
			NamesInCertificates: func() bool {
				return m.cfg.ClientTLS.ClientCertAuth && m.storage.state.Users().Enabled()
			},
		},
		Versions: m.reportedVersions,
		Logger:   f.lg,
		Registry: f.registry,
		Process:  prometheus.DefaultGatherer,
		Vars: map[string]func() any{
			"raft.status":           func() any { return m.cons.Status() },
			"file_descriptor_limit": func() any { return machine.OpenFileLimit() },
		},
		Top:            func() any { return m.topPage(f.top) },
		AuthorizeAdmin: services.AuthorizeAdminPath,
		Backup:         &httpapi.Backup{Status: func() any { return m.archiving.status() }, Now: m.archiving.takeFull},
		Status:         func(r *http.Request) any { return m.statusPage(r, services, runID) },
		Prefixes:       &httpapi.Prefixes{Page: func() any { return m.prefixPage() }, AreSecret: m.hasUsers},
		Revisions:      m.history,
		Pprof:          servesPprof,
		Gateway:        f.gateway,

		GuardsDebugPaths: m.cfg.StrictSecurity,
	})
	if err != nil {
		return err
	}

	f.handlers, f.peerServer.Handler = h, m.peerHandler(h.Peer, services)
	return nil
}

// metricSources returns the parts of the member from which metrics are read.
func (m *Member) metricSources(services *etcdapi.Services) metrics.Sources {
	s := metrics.Sources{
		Config:        m.serving.operator.Config,
		FeatureGates:  &m.cfg.FeatureGates,
		Memory:        m.settings.memory,
		Role:          m.requests.role,
		Proposer:      m.requests.proposer,
		Quota:         m.requests.quota,
		Applier:       m.applier,
		Engine:        m.storage.eng,
		DatabaseSizes: m.storage.databaseSizes,
		Hub:           m.serving.hub,
		Clients:       m.serving.clients,
		Responses:     m.serving.responseBudget,
		Audit:         m.frontend.audit,
		Collectors: slices.Concat(
			services.Collectors(),
			m.serving.prefixes.Collectors(),
			[]prometheus.Collector{m.monitors.versions.Metric(), m.monitors.clocks.metric},
			writer.NewMetrics(m.archiving.status),
		),
	}
	if m.peering.network != nil { // it is nil only in tests
		s.Transport, s.SnapshotReceiver = m.peering.network.transport, m.peering.network.receiver
	}
	return s
}

// openGateway creates the JSON gateway, unless the flags disable it. The gRPC services must be
// registered before.
func (f *frontend) openGateway(m *Member) error {
	if !m.cfg.EnableGRPCGateway {
		return nil
	}
	conn, err := f.rpc.DialLoopback()
	if err != nil {
		return err
	}

	f.loopback = conn
	f.gateway, err = httpapi.NewGateway(httpapi.GatewayConfig{
		Conn:            conn,
		MaxMessageBytes: func() int { return rpc.MaxMessageBytes(m.settings.live.Load()) },
		ResponseBudget:  m.serving.responseBudget,
	})
	return err
}

// closeGateway closes the JSON gateway and its connection, if there is one.
func (f *frontend) closeGateway() error {
	if f.gateway != nil {
		f.gateway.Close()
	}
	if f.loopback != nil {
		return f.loopback.Close()
	}
	return nil
}

// alarms returns the raised alarms.
func (m *Member) alarms() []alarm.Alarm { return m.storage.state.Alarms().Alarms }

// probe checks for the health pages whether a read of a client would succeed now. serializable has
// the same meaning as in a Range request.
func (m *Member) probe(ctx context.Context, serializable bool) error {
	v, err := m.requests.reader.Read(ctx, !serializable)
	if err != nil {
		return errors.New(etcdapi.ErrorText(err))
	}
	v.Release()
	return nil
}

// reportedVersions returns the versions that clients and other members see.
func (m *Member) reportedVersions() httpapi.Versions {
	v := m.storage.state.AcquireView()
	defer v.Release()
	return httpapi.Versions{
		Server:  serverVersion,
		Cluster: v.Members.ClusterVersion(),
		Storage: m.monitors.versions.StorageVersion(),
		Sealed:  v.Members.Sealed(),
	}
}
