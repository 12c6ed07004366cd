// Package proxy has the two proxies between clients and the members of a cluster.
//
// GRPCProxy replaces etcd's grpc-proxy. It forwards each call to a member as a call, and each
// stream as a stream. It caches no responses and does not merge watches. So a read is as fresh as
// the member's response, members check permissions, and watches, progress requests and leases
// behave as without a proxy. The proxy saves connections: it has two to each member, one for short
// calls and one for long-lasting ones.
//
// TCPProxy forwards TCP connections, as etcd's gateway does. It does not interpret the data, so TLS
// is end to end between clients and members.
package proxy

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"net/http"
	"path"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/rpc"
)

const (
	// minConnectBackoff and maxConnectBackoff are the shortest and longest pause between attempts
	// to connect to a member. With grpc-go's default of up to two minutes, a restarted member would
	// stay idle for that long.
	minConnectBackoff = 100 * time.Millisecond
	maxConnectBackoff = time.Second
	// connectTimeout limits one attempt to connect.
	connectTimeout = 5 * time.Second
	// leaderInterval is how often the server checks for a leader. It is long because the members do
	// this check.
	leaderInterval = time.Hour
)

// GRPCConfig configures a GRPCProxy.
type GRPCConfig struct {
	// Members configures the connections to the members.
	Members clientv3.Config

	// User and Password are for the requests of the proxy itself: for the member list, and to
	// register. Calls of clients do not use them. They are needed while authentication is on.
	User, Password string

	// RootTLS has root's certificate from the cluster key, and is nil without that key. The proxy
	// uses it to read the revocations for Certificates, and for its own requests if User is empty.
	RootTLS *tls.Config

	// EnforcesRevocations makes the proxy refuse the certificates that the cluster has revoked by
	// name. Without RootTLS, it reads the revocations with the certificate in Members.
	EnforcesRevocations bool

	// SyncInterval is how often the endpoints are updated from the member list; 0 means never.
	SyncInterval time.Duration

	// RequestBytes limits the size of a message to a member, and ResponseBytes the size of a
	// message from a member.
	RequestBytes, ResponseBytes int

	// Intake bounds the memory of the clients' requests. It may be nil; see rpc.Config.
	Intake *request.Intake

	// Namespace is a key prefix that the proxy adds in requests and removes in responses.
	Namespace string

	// Ordered ensures that serializable reads do not return an older revision than earlier
	// responses did.
	Ordered      bool
	Registration Registration

	// OpenTimeout is how long a call waits for a free stream to a member; 0 means 6 s.
	OpenTimeout time.Duration

	// MaxConcurrentStreams is the most concurrent calls of one client connection; 0 means no limit.
	MaxConcurrentStreams uint32
	KeepAlive            rpc.KeepAlive

	// Certificates decides which clients with TLS stay connected after a revocation. It may be nil.
	Certificates *certs.Store

	// Pprof serves /debug/pprof to clients.
	Pprof bool

	// LogCalls logs every request and response.
	LogCalls bool
	Logger   *zap.Logger
}

// Registration says how proxies appear in the member list that clients get.
type Registration struct {
	// URL is the URL of this proxy, which the member list has instead of the members. If it is
	// empty, clients get the members themselves.
	URL string

	// Prefix, if not empty, is the key prefix under which proxies register their URLs, with a lease
	// of TTL seconds. The member list then has all registered proxies.
	Prefix string
	TTL    int
}

// GRPCProxy forwards calls of clients to members.
type GRPCProxy struct {
	cfg             GRPCConfig
	client          *clientv3.Client
	longLivedClient *clientv3.Client // for long-lasting calls
	own             ownClient
	revocations     *revocations // nil without EnforcesRevocations
	rpc             *rpc.Server
	registry        *prometheus.Registry
	web             *http.Client // for the metrics of members

	stop       context.CancelFunc
	background sync.WaitGroup
}

// NewGRPC returns a proxy. It connects to the members at the first call, or at once if it has to
// register itself or to read revocations. The caller must call Shutdown even if the proxy never
// served.
func NewGRPC(cfg GRPCConfig) (*GRPCProxy, error) {
	cfg.Members.Logger = cfg.Logger.Named("client")

	// Besides the one that reads revocations, the proxy has three clients:
	//
	//   - p.own lists the members and registers the proxy. It logs in as cfg.User.
	//   - client forwards short calls.
	//   - longLivedClient forwards long-lasting calls.
	//
	// p.own is an ordinary clientv3 client, so its configuration is copied before the dial options
	// for forwarding are added.
	ownConfig := cfg.Members
	ownConfig.Username, ownConfig.Password = cfg.User, cfg.Password
	if cfg.RootTLS != nil && cfg.User == "" {
		ownConfig.TLS = cfg.RootTLS
	}

	// Add the dial options of the two clients that forward calls.
	cfg.Members.DialOptions = append(cfg.Members.DialOptions,
		grpc.WithConnectParams(grpc.ConnectParams{
			MinConnectTimeout: connectTimeout,
			Backoff: backoff.Config{
				BaseDelay:  minConnectBackoff,
				Multiplier: 1.6,
				Jitter:     0.2,
				MaxDelay:   maxConnectBackoff,
			},
		}),
		// clientv3's own interceptors would retry calls, and replace the API version that the
		// caller has sent.
		grpc.WithUnaryInterceptor(invokeOnce), grpc.WithStreamInterceptor(openOnce))

	// Short calls wait while no member can be reached, until the caller's deadline, like calls of
	// clientv3.
	shortConfig := cfg.Members
	shortConfig.DialOptions = append(slices.Clone(shortConfig.DialOptions),
		grpc.WithDefaultCallOptions(grpc.WaitForReady(true)))
	client, err := clientv3.New(shortConfig)
	if err != nil {
		return nil, fmt.Errorf("connect to the members: %w", err)
	}

	// Long-lasting calls fail at once if no member can be reached. longLivedConn limits how long
	// they wait for a free stream.
	longLivedClient, err := clientv3.New(cfg.Members)
	if err != nil {
		return nil, errors.Join(fmt.Errorf("connect to the members: %w", err), client.Close())
	}

	// Add the namespace to the calls that the proxy makes through the methods of client, such as
	// health checks. Forwarded calls bypass these methods; forwarder.rewrites adds it to them.
	useNamespace(client, cfg.Namespace)

	ctx, cancel := context.WithCancel(context.Background())
	p := &GRPCProxy{
		cfg:             cfg,
		client:          client,
		longLivedClient: longLivedClient,
		own:             ownClient{cfg: ownConfig},
		stop:            cancel,
		registry:        prometheus.NewRegistry(),
		// Requests for metrics are rare, and a connection that is kept for them could go silent.
		web: &http.Client{
			Transport: &http.Transport{TLSClientConfig: cfg.Members.TLS.Clone(), DisableKeepAlives: true},
		},
	}

	// The server's forwarder takes the revocations, so they must exist first.
	if err = p.connectForRevocations(shortConfig); err == nil {
		err = p.newServer()
	}
	if err != nil {
		cancel()
		return nil, errors.Join(err, p.disconnect())
	}

	if p.revocations != nil {
		p.background.Go(func() { p.revocations.follow(ctx) })
	}
	if cfg.Registration.Prefix != "" {
		p.background.Go(func() { p.keepRegistered(ctx) })
	}
	if cfg.Certificates != nil {
		p.background.Go(func() {
			deadline.Every(ctx, certs.CheckInterval, func(time.Time) { cfg.Certificates.CloseDistrusted() })
		})
	}
	if cfg.SyncInterval > 0 {
		p.background.Go(func() { p.followMembers(ctx) })
	}
	return p, nil
}

func invokeOnce(
	ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker,
	opts ...grpc.CallOption,
) error {
	return invoke(ctx, method, req, reply, cc, opts...)
}

func openOnce(
	ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, open grpc.Streamer,
	opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	return open(ctx, desc, cc, method, opts...)
}

// proxyMembership is the rpc.Membership of the proxy. It passes all checks, because the member that
// gets the call applies them.
type proxyMembership struct{}

func (proxyMembership) HasLeader() bool { return true }
func (proxyMembership) ServesAll() bool { return true }

// newServer sets g.rpc to a server whose services forward each call to a member. It also registers
// the metrics of the process.
func (g *GRPCProxy) newServer() (err error) {
	g.registry.MustRegister(collectors.NewGoCollector(),
		collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))

	// The proxy logs no request as slow, and does not know how many operations the members allow.
	limits := live.Settings{MaxRequestBytes: g.cfg.RequestBytes, MaxTxnOps: math.MaxInt, SlowRequest: math.MaxInt64}
	c := rpc.Config{
		Live:                 live.New(limits),
		Intake:               g.cfg.Intake,
		MaxConcurrentStreams: g.cfg.MaxConcurrentStreams,
		KeepAlive:            g.cfg.KeepAlive,
		ElectionTimeout:      leaderInterval,
		Certificates:         g.cfg.Certificates,
		Logger:               g.cfg.Logger,
		Registry:             g.registry,
		Membership:           proxyMembership{},
	}
	if g.cfg.LogCalls {
		c.Unary, c.Stream = []grpc.UnaryServerInterceptor{g.logUnary}, []grpc.StreamServerInterceptor{g.logStream}
	}
	if g.rpc, err = rpc.New(c); err != nil {
		return err
	}

	f := &forwarder{
		members:   g.client.ActiveConnection(),
		longLived: newLongLivedConn(g.longLivedClient.ActiveConnection(), g.cfg.OpenTimeout, g.cfg.Logger),
		options: []grpc.CallOption{
			grpc.MaxCallSendMsgSize(g.cfg.RequestBytes), grpc.MaxCallRecvMsgSize(g.cfg.ResponseBytes),
			rpc.WithExactBuffers(),
		},
		decodeAll:   g.cfg.LogCalls,
		revocations: g.revocations,
	}

	// Ordered needs the rewrites even without a namespace. It compares the revisions in responses,
	// and a rewrite makes the forwarder decode a method's messages. The rewrites for Ordered also
	// make each RangeStream linearizable.
	if g.cfg.Namespace != "" || g.cfg.Ordered {
		f.rewrites = namespace(g.cfg.Namespace).rewrites(g.cfg.Ordered)
	}
	if g.cfg.Ordered {
		f.order = &revisionOrder{}
	}
	if g.cfg.Registration.URL != "" {
		f.listMembers = g.listProxies
	}

	for _, service := range forwardedServices() {
		desc, err := f.forwardingDesc(service)
		if err != nil {
			return err
		}
		g.rpc.RegisterService(desc, f)
	}
	return nil
}

// Serve serves clients on a listener until Shutdown, or until the listener fails. It closes the
// listener. secure is the TLS configuration, nil for connections without TLS.
func (g *GRPCProxy) Serve(ln net.Listener, secure *tls.Config) error {
	return g.rpc.Serve(rpc.Endpoint{
		Listener: ln,
		Plain:    secure == nil,
		TLS:      secure,
		GRPC:     true,
		Handler:  g.httpHandler(g.cfg.Pprof),
	})
}

// ServeMetrics is Serve for an endpoint that has only metrics and health.
func (g *GRPCProxy) ServeMetrics(ln net.Listener, secure *tls.Config) error {
	return g.rpc.Serve(rpc.Endpoint{
		Listener:  ln,
		Plain:     secure == nil,
		TLS:       secure,
		Handler:   g.httpHandler(false),
		Unlimited: true,
	})
}

// Shutdown removes the registration of the proxy, ends streams, waits for other calls until ctx
// ends, and closes the connections to members.
func (g *GRPCProxy) Shutdown(ctx context.Context) error {
	// When ctx ends, closing the connections ends the wait for members that do not respond.
	defer context.AfterFunc(ctx, func() { _ = g.disconnect() })()

	g.stop()
	g.background.Wait()
	err := g.rpc.Shutdown(ctx)
	return errors.Join(err, g.disconnect())
}

// disconnect closes the connections to members.
func (g *GRPCProxy) disconnect() (err error) {
	for _, c := range g.openClients() {
		if closing := c.Close(); !errors.Is(closing, context.Canceled) { // Canceled is what Close returns normally
			err = errors.Join(err, closing)
		}
	}
	return err
}

// callLog logs the messages of one call in the format of etcd's proxy.
type callLog struct{ *zap.Logger }

// newCallLog returns the log for a call of a method. Its lines name the service, the method and the
// address of the client.
func (g *GRPCProxy) newCallLog(ctx context.Context, method string) callLog {
	lg := g.cfg.Logger.With(zap.String("grpc.service", path.Dir(method)[1:]),
		zap.String("grpc.method", path.Base(method)))
	if peer := rpc.CallMetadataOf(ctx).Peer(); peer != nil && peer.Addr != nil {
		lg = lg.With(zap.Stringer("peer.address", peer.Addr))
	}
	return callLog{lg}
}

func (l callLog) logRequest(m any, err error) {
	l.Info("received payload logged as grpc.request.content field",
		zap.String("grpc.request.content", redactedJSON(m, err)),
		zap.NamedError("grpc.request.error", err))
}

func (l callLog) logResponse(m any, err error) {
	l.Info("returned response payload logged as grpc.response.content field",
		zap.String("grpc.response.content", redactedJSON(m, err)),
		zap.NamedError("grpc.response.error", err))
}

// redactedJSON returns the message m as JSON for the log, with passwords and tokens hidden. It does
// not change m. If m cannot be encoded, the log gets the text of the encoder's error instead.
//
// err is the result of receiving, producing or sending m. If err is not nil, m may be missing or
// incomplete, so redactedJSON returns "". It also returns "" if m is not a protobuf message.
func redactedJSON(m any, err error) string {
	message, ok := m.(proto.Message)
	if err != nil || !ok {
		return ""
	}

	message = proto.Clone(message)
	fields := message.ProtoReflect()
	fields.Range(func(field protoreflect.FieldDescriptor, _ protoreflect.Value) bool {
		switch field.Name() {
		case "password", "hashedPassword", "token":
			fields.Set(field, protoreflect.ValueOfString("(hidden)"))
		}
		return true
	})

	text, err := protojson.Marshal(message)
	if err != nil {
		return err.Error()
	}
	return string(text)
}

// logUnary is the server interceptor that logs unary calls.
func (g *GRPCProxy) logUnary(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
) (any, error) {
	lg := g.newCallLog(ctx, info.FullMethod)
	lg.logRequest(req, nil)
	resp, err := handler(ctx, req)
	lg.logResponse(resp, err)
	return resp, err
}

func (g *GRPCProxy) logStream(
	srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler,
) error {
	return handler(srv, &loggedStream{ServerStream: ss, log: g.newCallLog(ss.Context(), info.FullMethod)})
}

type loggedStream struct {
	grpc.ServerStream
	log callLog
}

// RecvMsg receives a request and logs it. It does not log io.EOF, which is only the end of the
// requests.
func (s *loggedStream) RecvMsg(m any) error {
	err := s.ServerStream.RecvMsg(m)
	if !errors.Is(err, io.EOF) {
		s.log.logRequest(m, err)
	}
	return err
}

func (s *loggedStream) SendMsg(m any) error {
	err := s.ServerStream.SendMsg(m)
	s.log.logResponse(m, err)
	return err
}

// useMessageTypes makes the rewrite decode the messages of a method into their own types. Only the
// log needs that.
func (r *rewrite) useMessageTypes(service, method string) error {
	found, err := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(service + "." + method))
	if err != nil {
		return fmt.Errorf("describe %s.%s: %w", service, method, err)
	}
	described := found.(protoreflect.MethodDescriptor)
	if r.newRequest, err = findConstructor(described.Input().FullName()); err != nil {
		return err
	}
	r.newResponse, err = findConstructor(described.Output().FullName())
	return err
}

// findConstructor returns a function that creates empty messages of the type with a name.
func findConstructor(name protoreflect.FullName) (func() proto.Message, error) {
	kind, err := protoregistry.GlobalTypes.FindMessageByName(name)
	if err != nil {
		return nil, fmt.Errorf("describe %s: %w", name, err)
	}
	return func() proto.Message { return kind.New().Interface() }, nil
}
