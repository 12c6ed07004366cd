package daemon

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"math"
	"net"
	"path/filepath"
	"runtime/debug"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"go.etcd.io/etcd/client/pkg/v3/tlsutil"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/machine"
	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/proxy"
)

const (
	// defaultRequestBytes is the default of --max-send-bytes, as in etcd. --max-send-bytes=0 means
	// clientRequestBytes, the limit of etcd's client.
	defaultRequestBytes = 3 << 19
	clientRequestBytes  = 2 << 20
	// userVariable is the environment variable for --user, which keeps the password out of the list
	// of processes.
	userVariable = "GRPC_PROXY_USER"
	// shutdownTimeout is the timeout for requests in flight after a signal.
	shutdownTimeout = 5 * time.Second
)

// proxyFlags are the flags of "grpc-proxy start", which are etcd's.
type proxyFlags struct {
	endpointFlags
	members         memberConnFlags
	clients         clientTLSFlags
	proxy           proxy.GRPCConfig
	listen, metrics string
	user            string
	debug           bool
	acceptOpen      bool
	leasingPrefix   string

	clusterKey, clusterKeyHosts string
}

// GRPCCommand returns the command "grpc-proxy".
func GRPCCommand(p *command.Process) *cobra.Command {
	var f proxyFlags
	start := &cobra.Command{
		Short: "Start the proxy",
		Long: `Serves clients on behalf of a cluster's members and forwards each call to one of them, over a few
shared connections. Clients keep their tokens and permissions. The proxy caches nothing, so it is never
behind the members.

It runs until a signal stops it. --metrics-addr and --listen-addr also serve /health and /metrics of the members, and
/proxy/health and /proxy/metrics of the proxy.`,
		Example: "  " + p.ProgramName() +
			" grpc-proxy start --endpoints=10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379 --listen-addr=0.0.0.0:23790\n" +
			"  " + p.ProgramName() +
			" grpc-proxy start --endpoints=https://10.0.0.1:2379 --cacert=ca.crt --cert-file=proxy.crt --key-file=proxy.key\n" +
			"  " + p.ProgramName() + " grpc-proxy start --endpoints=10.0.0.1:2379 --namespace=tenant-a/",
		RunE: func(cmd *cobra.Command, _ []string) error {
			f.user = cmp.Or(f.user, command.Getenv(p.Environ, userVariable))
			if err := f.readClusterKey(cmd.Flags(), p.Environ); err != nil {
				return err
			}
			if err := f.validateFlags(); err != nil {
				return err
			}
			level := "info"
			if f.debug {
				level = "debug"
			}
			hasEndpoints := cmd.Flags().Changed("endpoints")
			return serve(p, level, func(ctx context.Context, lg *zap.Logger) error {
				f.limitMemory(machine.ProcessMemory(), p.Environ)
				return f.run(ctx, lg, hasEndpoints)
			})
		},
	}
	f.addFlags(start.Flags())
	return newProxyCommand(p, "grpc-proxy", "Forward the calls of many clients over few connections", start)
}

// addFlags defines the flags. Their names and defaults are those of etcd's grpc-proxy.
func (f *proxyFlags) addFlags(flags *pflag.FlagSet) {
	f.endpointFlags.addFlags(flags)
	f.members.addFlags(flags)
	f.clients.addFlags(flags)
	flags.StringVar(&f.clusterKey, config.ClusterKeyFlag, "",
		"the members' cluster key (or DOLMEN_CLUSTER_KEY), for TLS to members and clients; clients need "+
			"certificates issued from this key")
	flags.StringVar(&f.clusterKeyHosts, "cluster-key-hosts", "",
		"further names and addresses for the proxy's certificate from --cluster-key")
	flags.BoolVar(&f.acceptOpen, "accept-open", false,
		"serve clients that the members might refuse: those without a certificate although the proxy has --cert, "+
			"and those with a revoked one unless it has --cluster-key")
	d := config.Default().GRPC
	flags.StringVar(&f.listen, "listen-addr", "127.0.0.1:23790", "address to listen on for clients")
	flags.StringVar(&f.metrics, "metrics-addr", "", "URL to serve metrics and health at, besides --listen-addr")
	flags.DurationVar(&f.proxy.SyncInterval, "endpoints-auto-sync-interval", 0,
		"how often to update the endpoints from the member list (0 means never)")
	flags.StringVar(&f.user, "user", "", "user of the proxy itself, as name:password (or "+userVariable+
		"), to read the member list and to register while authentication is on")
	flags.StringVar(&f.proxy.Registration.URL, "advertise-client-url", "127.0.0.1:23790",
		"address that the proxy returns in the member list; if empty, the proxy returns the real members")
	flags.StringVar(&f.proxy.Registration.Prefix, "resolver-prefix", "",
		"key prefix under which proxies register; the same for all proxies")
	flags.IntVar(&f.proxy.Registration.TTL, "resolver-ttl", 0,
		"seconds after which the registration of a failed proxy expires")
	flags.StringVar(&f.proxy.Namespace, "namespace", "", "prefix added to the keys of all client requests")
	flags.BoolVar(&f.proxy.Pprof, "enable-pprof", false, "serve profiles at /debug/pprof/")
	flags.IntVar(&f.proxy.RequestBytes, "max-send-bytes", defaultRequestBytes,
		"maximum size of a request to a member, in bytes")
	flags.IntVar(&f.proxy.ResponseBytes, "max-recv-bytes", math.MaxInt32,
		"maximum size of a response from a member, in bytes")
	flags.DurationVar(&f.proxy.KeepAlive.MinTime, "grpc-keepalive-min-time", d.KeepAliveMinTime,
		"minimum interval between a client's pings")
	flags.DurationVar(&f.proxy.KeepAlive.Interval, "grpc-keepalive-interval", d.KeepAliveInterval,
		"idle time after which the proxy pings a client (0 disables pings)")
	flags.DurationVar(&f.proxy.KeepAlive.Timeout, "grpc-keepalive-timeout", d.KeepAliveTimeout,
		"how long a client may take to answer a ping")
	flags.Uint32Var(&f.proxy.MaxConcurrentStreams, "max-concurrent-streams", math.MaxUint32,
		"maximum number of concurrent calls on a client connection")
	flags.BoolVar(&f.proxy.Ordered, "experimental-serializable-ordering", false,
		"serializable reads never return an older revision than before")
	flags.StringVar(&f.leasingPrefix, "experimental-leasing-prefix", "",
		"no effect: every read is answered by a member")
	flags.BoolVar(&f.proxy.LogCalls, "experimental-enable-grpc-logging", false,
		"log every request and response, without passwords and tokens")
	flags.BoolVar(&f.debug, "debug", false, "log at level debug")
}

// validateFlags refuses flags that contradict each other. It also splits --user into name and
// password, and replaces size limits of 0 or less by the limits of etcd's client.
func (f *proxyFlags) validateFlags() error {
	r := f.proxy.Registration
	switch {
	case r.Prefix != "" && r.TTL < 1:
		return fmt.Errorf("--resolver-prefix needs a --resolver-ttl of 1 or more, not %d", r.TTL)
	case r.Prefix == "" && r.TTL > 0:
		return errors.New("--resolver-ttl is for --resolver-prefix; give both or neither")
	case r.Prefix != "" && r.URL == "":
		return errors.New("--resolver-prefix needs an --advertise-client-url to register")
	case strings.HasPrefix(f.metrics, "https://") && !f.clients.auto && f.clients.certs.CertFile+f.clusterKey == "":
		return fmt.Errorf("--metrics-addr=%s needs a certificate: --cert-file and --key-file, or --auto-tls", f.metrics)
	case f.lendsCertificate() && !f.acceptOpen:
		return fmt.Errorf("%w: every client that reaches %s would get in with the proxy's --cert. Give "+
			"--trusted-ca-file with --cert-file and --key-file, or add --accept-open if only trusted clients reach it",
			errOpenProxy, f.listen)
	}

	var hasPassword bool
	f.proxy.User, f.proxy.Password, hasPassword = strings.Cut(f.user, ":")
	if f.user != "" && !hasPassword {
		return errors.New("--user has no password; give name:password")
	}

	if f.proxy.RequestBytes <= 0 {
		f.proxy.RequestBytes = clientRequestBytes
	}
	if f.proxy.ResponseBytes <= 0 {
		f.proxy.ResponseBytes = math.MaxInt32
	}
	return f.clients.validateFlags()
}

var errOpenProxy = errors.New("the proxy would be more open than its members")

// lendsCertificate reports whether other machines can use the proxy's certificate without one of
// their own.
func (f *proxyFlags) lendsCertificate() bool {
	host, _, err := net.SplitHostPort(trimScheme(f.listen))
	isLocal := err == nil && config.IsLoopback(host)
	return f.members.certFile != "" && f.clients.certs.TrustedCAFile == "" && !isLocal
}

// limitMemory fits the requests in flight and Go's heap to the memory of the process, as a member
// does by default.
func (f *proxyFlags) limitMemory(has machine.Memory, environ []string) {
	budget := machine.DivideMemory(0, has)
	f.proxy.Intake = request.NewIntake(budget)

	const usesMalloc = false
	if limit := memoryLimit(budget, usesMalloc, has, environ); limit > 0 {
		debug.SetMemoryLimit(limit)
	}
}

// run serves clients until ctx ends. hasEndpoints says that the user has set --endpoints, which the
// proxy uses if --discovery-srv finds no member.
func (f *proxyFlags) run(ctx context.Context, lg *zap.Logger, hasEndpoints bool) error {
	if f.leasingPrefix != "" {
		lg.Warn("setting has no effect", zap.String("flag", "experimental-leasing-prefix"),
			zap.String("reason", "every read is answered by a member"))
	}

	found, err := f.discoverMembers(ctx, lg, hasEndpoints)
	if err != nil {
		return err
	}
	if len(found) > 0 { // members that DNS lists replace --endpoints
		f.endpoints = make([]string, len(found))
		for i, e := range found {
			f.endpoints[i] = e.URL()
		}
	}

	if f.proxy.Members, err = f.members.clientConfig(lg); err != nil {
		return err
	}
	f.proxy.Members.Endpoints = f.endpoints
	if err := f.useClusterKey(); err != nil {
		return err
	}

	if f.proxy.Certificates, err = f.clients.openCertificates(f.listen, lg); err != nil {
		return err
	}
	f.proxy.EnforcesRevocations = f.clusterKey != "" || (f.proxy.Certificates.TrustsClusterKey() && !f.acceptOpen)
	var clientTLS *tls.Config // stays nil if the proxy serves without TLS
	if f.proxy.Certificates != nil {
		const checkAddress = false // a client's certificate need not match the client's address
		clientTLS = f.proxy.Certificates.ServerConfig(checkAddress, "h2", "http/1.1")
	}

	ln, serving, err := f.openListeners(ctx, clientTLS)
	if err != nil {
		return err
	}

	f.proxy.Logger = lg
	grpcProxy, err := proxy.NewGRPC(f.proxy)
	if err != nil {
		return errors.Join(err, ln.Close())
	}
	lg.Info("started gRPC proxy", zap.Stringer("address", ln.Addr()), zap.Strings("endpoints", f.endpoints))
	notifyReady(lg)
	return serveUntil(ctx, grpcProxy, serving)
}

// openListeners listens at --listen-addr, and at --metrics-addr if that is set. It returns the
// listener for clients, and for each listener a function that serves it. clientTLS is nil for
// a proxy without TLS. The metrics use it only if their URL has the scheme https.
func (f *proxyFlags) openListeners(
	ctx context.Context, clientTLS *tls.Config,
) (clients net.Listener, serving []func(*proxy.GRPCProxy) error, err error) {
	ln, err := listenTCP(ctx, "listen-addr", f.listen)
	if err != nil {
		return nil, nil, err
	}
	serving = append(serving, func(p *proxy.GRPCProxy) error { return p.Serve(ln, clientTLS) })
	if f.metrics == "" {
		return ln, serving, nil
	}

	metrics, err := listenTCP(ctx, "metrics-addr", f.metrics)
	if err != nil {
		return nil, nil, errors.Join(err, ln.Close())
	}
	var metricsTLS *tls.Config
	if strings.HasPrefix(f.metrics, "https://") {
		metricsTLS = clientTLS
	}
	serving = append(serving, func(p *proxy.GRPCProxy) error { return p.ServeMetrics(metrics, metricsTLS) })
	return ln, serving, nil
}

// serveUntil runs the functions in serving, which serve one listener each, until ctx ends or one of
// them returns. Then it shuts the proxy down, and waits for all of them. It returns the error that
// has ended the serving, unless that is context.Canceled, joined with any error of the shutdown.
func serveUntil(ctx context.Context, grpcProxy *proxy.GRPCProxy, serving []func(*proxy.GRPCProxy) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)

	// The first function that returns ends ctx, with its error as the cause.
	var listeners sync.WaitGroup
	for _, serve := range serving {
		listeners.Go(func() { cancel(serve(grpcProxy)) })
	}

	<-ctx.Done()
	err := context.Cause(ctx) // the error of a listener, or Canceled after a normal stop
	if errors.Is(err, context.Canceled) {
		err = nil
	}

	// ctx has ended, so the shutdown needs a context of its own.
	shutdownCtx, stop := context.WithTimeout(context.Background(), shutdownTimeout)
	defer stop()
	err = errors.Join(err, grpcProxy.Shutdown(shutdownCtx))
	listeners.Wait()
	return err
}

// memberConnFlags are the flags of the connections to members.
type memberConnFlags struct {
	caFile, certFile, keyFile string
	skipVerify                bool
	pingTime, pingTimeout     time.Duration
	pingIdle                  bool
}

// addFlags defines the flags. Their names and defaults are those of etcd's grpc-proxy.
func (f *memberConnFlags) addFlags(flags *pflag.FlagSet) {
	flags.StringVar(&f.certFile, "cert", "", "certificate to present to members; it must not have a common name")
	flags.StringVar(&f.keyFile, "key", "", "private key for --cert")
	flags.StringVar(&f.caFile, "cacert", "", "CA bundle to verify the certificates of members")
	flags.BoolVar(&f.skipVerify, "insecure-skip-tls-verify", false, "accept any certificate of members; for tests")
	flags.DurationVar(&f.pingTime, "dial-keepalive-time", 30*time.Second,
		"idle time after which the proxy pings a member (0 disables pings)")
	flags.DurationVar(&f.pingTimeout, "dial-keepalive-timeout", config.Default().GRPC.KeepAliveTimeout,
		"how long a member may take to answer a ping")
	flags.BoolVar(&f.pingIdle, "permit-without-stream", false, "ping members even while no calls are active")
}

// clientConfig returns the configuration of the client with which the proxy connects to the
// members. It uses TLS if one of the TLS flags is set.
func (f *memberConnFlags) clientConfig(lg *zap.Logger) (clientv3.Config, error) {
	c := clientv3.Config{
		DialKeepAliveTime:    f.pingTime,
		DialKeepAliveTimeout: f.pingTimeout,
		PermitWithoutStream:  f.pingIdle,
	}
	if f.caFile == "" && f.certFile == "" && f.keyFile == "" && !f.skipVerify {
		return c, nil
	}

	access := remote.Access{CACert: f.caFile, Cert: f.certFile, Key: f.keyFile, SkipVerify: f.skipVerify}
	secure, err := access.TLSConfig()
	if err != nil {
		return c, err
	}

	// Members would take a common name for the user of every client.
	if name := access.FindImpliedUser(); name != "" {
		return c, fmt.Errorf("use --cacert, --cert and --key: cert has non empty Common Name (%s): %s", name, f.certFile)
	}

	if f.skipVerify {
		lg.Warn("--insecure-skip-tls-verify: the certificates of members are not verified")
	}
	c.TLS = secure
	return c, nil
}

// clientTLSFlags are the flags of TLS between clients and the proxy.
type clientTLSFlags struct {
	certs                  certs.Config
	cipherSuites           []string
	minVersion, maxVersion string
	auto                   bool
	dataDir                string
	selfSignedValidity     uint
}

// addFlags defines the flags. Their names and defaults are those of etcd's grpc-proxy.
func (t *clientTLSFlags) addFlags(flags *pflag.FlagSet) {
	flags.StringVar(&t.certs.CertFile, "cert-file", "", "certificate to present to clients")
	flags.StringVar(&t.certs.KeyFile, "key-file", "", "private key for --cert-file")
	flags.StringVar(&t.certs.TrustedCAFile, "trusted-ca-file", "",
		"CA bundle to verify client certificates; each client must present one")
	flags.StringVar(&t.certs.CRLFile, "client-crl-file", "", "revocation list (CRL) for client certificates")
	flags.StringSliceVar(&t.cipherSuites, "listen-cipher-suites", nil,
		"TLS cipher suites for clients (Go's default if empty)")
	flags.StringVar(&t.minVersion, "tls-min-version", "TLS1.2", "minimum TLS version for clients: TLS1.2 or TLS1.3")
	flags.StringVar(&t.maxVersion, "tls-max-version", "",
		"maximum TLS version for clients: TLS1.2 or TLS1.3 (Go's default if empty)")
	flags.BoolVar(&t.auto, "auto-tls", false, "serve clients with a generated certificate")
	flags.UintVar(&t.selfSignedValidity, "self-signed-cert-validity", 1,
		"validity of the generated certificate, in years")
	flags.StringVar(&t.dataDir, "data-dir", "default.proxy",
		"directory for the generated certificate; nothing else is written")
}

// validateFlags refuses flags that contradict each other. It also reads the TLS versions and cipher
// suites into t.certs.
func (t *clientTLSFlags) validateFlags() (err error) {
	if t.auto && t.selfSignedValidity == 0 {
		return errors.New("--auto-tls needs a --self-signed-cert-validity of 1 or more years")
	}

	if t.certs.MinVersion, err = tlsutil.GetTLSVersion(t.minVersion); err != nil {
		return fmt.Errorf("--tls-min-version: %w", err)
	}
	if t.certs.MaxVersion, err = tlsutil.GetTLSVersion(t.maxVersion); err != nil {
		return fmt.Errorf("--tls-max-version: %w", err)
	}

	hasMaxVersion := t.certs.MaxVersion != 0
	if hasMaxVersion && t.certs.MinVersion > t.certs.MaxVersion {
		return fmt.Errorf("--tls-min-version=%s is above --tls-max-version=%s", t.minVersion, t.maxVersion)
	}

	if len(t.cipherSuites) == 0 {
		return nil // Go's default applies
	}
	if t.certs.CipherSuites, err = tlsutil.GetCipherSuites(t.cipherSuites); err != nil {
		return fmt.Errorf("--listen-cipher-suites: %w", err)
	}
	return nil
}

// openCertificates returns the certificates with which the proxy serves clients, or nil if it
// serves without TLS. --auto-tls counts only if the flags name no certificate, key or CA file. It
// then generates a certificate for address, at which the proxy listens.
func (t *clientTLSFlags) openCertificates(address string, lg *zap.Logger) (*certs.Store, error) {
	c := t.certs
	if c.CertFile == "" && c.KeyFile == "" && c.TrustedCAFile == "" && c.ClusterKeyFile == "" {
		if !t.auto {
			return nil, nil
		}
		var err error
		c.CertFile, c.KeyFile, err = certs.GenerateSelfSigned(files.OS(), filepath.Join(t.dataDir, "fixtures", "proxy"),
			[]string{trimScheme(address)}, t.selfSignedValidity, time.Now(), lg)
		if err != nil {
			return nil, fmt.Errorf("--auto-tls: %w", err)
		}
	}

	c.Role, c.Logger, c.Now, c.Resolver = "client", lg, time.Now, net.DefaultResolver
	return certs.Open(c)
}
