package daemon

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/proxy"
)

// defaultRetryDelay is the delay for --retry-delay=0, as in etcd.
const defaultRetryDelay = 5 * time.Minute

type gatewayFlags struct {
	endpointFlags
	listen, caFile string
	retryDelay     time.Duration
}

// GatewayCommand returns the command "gateway".
func GatewayCommand(p *command.Process) *cobra.Command {
	var f gatewayFlags
	start := &cobra.Command{
		Short: "Start the gateway",
		Long: `Forwards each TCP connection to a member of the cluster, so that clients on a machine need to know one local
address only. It does not inspect the traffic: TLS and authentication are between clients and members.

A member that cannot be reached gets no connections until it is back. The gateway runs until a signal stops it.`,
		Example: "  " + p.ProgramName() + " gateway start --endpoints=10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379\n" +
			"  " + p.ProgramName() + " gateway start --discovery-srv=example.com --listen-addr=127.0.0.1:2379",
		RunE: func(cmd *cobra.Command, _ []string) error {
			hasEndpoints := cmd.Flags().Changed("endpoints")
			return serve(p, "info", func(ctx context.Context, lg *zap.Logger) error {
				return f.run(ctx, lg, hasEndpoints)
			})
		},
	}
	flags := start.Flags()
	flags.StringVar(&f.listen, "listen-addr", "127.0.0.1:23790", "address to listen on for clients")
	f.addFlags(flags)
	flags.StringVar(&f.caFile, "trusted-ca-file", "",
		"CA bundle to verify the certificates of the members that --discovery-srv finds")
	flags.DurationVar(&f.retryDelay, "retry-delay", time.Minute,
		"how long to wait before retrying a member that cannot be reached")
	return newProxyCommand(p, "gateway", "Forward TCP connections to the members of a cluster", start)
}

// newProxyCommand returns the command of a proxy. Its only subcommand is start, which runs the
// proxy.
func newProxyCommand(p *command.Process, name, short string, start *cobra.Command) *cobra.Command {
	cmd := &cobra.Command{
		Use:     name + " COMMAND",
		Short:   short,
		Example: "  " + p.ProgramName() + " " + name + " start --endpoints=10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379",
		Args:    cobra.NoArgs,
		RunE:    func(cmd *cobra.Command, _ []string) error { return cmd.Help() },
	}
	start.Use, start.Args = "start", cobra.NoArgs
	cmd.AddCommand(start)
	return cmd
}

// run forwards connections until ctx ends. It refuses to start if it would forward to itself.
// hasEndpoints says that the user has set --endpoints, which the gateway uses if --discovery-srv
// finds no member.
func (f *gatewayFlags) run(ctx context.Context, lg *zap.Logger, hasEndpoints bool) error {
	if f.retryDelay < 0 {
		return fmt.Errorf("--retry-delay=%v must not be negative", f.retryDelay)
	}
	f.retryDelay = cmp.Or(f.retryDelay, defaultRetryDelay)

	targets, err := f.forwardTargets(ctx, lg, hasEndpoints)
	if err != nil {
		return err
	}

	ln, err := listenTCP(ctx, "listen-addr", f.listen)
	if err != nil {
		return err
	}
	own := ln.Addr().(*net.TCPAddr)
	if slices.ContainsFunc(targets, func(t *net.SRV) bool { return f.isListenAddress(ctx, own, t) }) {
		return errors.Join(fmt.Errorf("--listen-addr=%s is also an endpoint: the gateway would forward to itself",
			f.listen), ln.Close())
	}

	var addresses []string
	for _, t := range targets {
		addresses = append(addresses, net.JoinHostPort(t.Target, strconv.Itoa(int(t.Port))))
	}
	lg.Info("ready to proxy client requests", zap.Stringer("address", ln.Addr()), zap.Strings("endpoints", addresses))
	notifyReady(lg)
	return proxy.NewTCP(proxy.TCPConfig{Endpoints: targets, RetryDelay: f.retryDelay, Logger: lg}).Serve(ctx, ln)
}

// forwardTargets returns the members to which the gateway forwards connections: those that
// --discovery-srv finds, or else those of --endpoints. hasEndpoints says that the user has set
// --endpoints. If it is false, a discovery that finds no usable member is an error.
func (f *gatewayFlags) forwardTargets(
	ctx context.Context, lg *zap.Logger, hasEndpoints bool,
) (all []*net.SRV, err error) {
	found, err := f.discoverMembers(ctx, lg, hasEndpoints)
	if err != nil {
		return nil, err
	}
	if !f.insecure { // as in etcd, --insecure-discovery also accepts any certificate
		if found, err = filterVerified(ctx, lg, found, f.domain, f.caFile); err != nil {
			return nil, err
		}
	}

	for _, e := range found {
		all = append(all, e.SRV)
	}
	if len(all) > 0 {
		return all, nil
	}
	return f.parseEndpoints()
}

// parseEndpoints returns the addresses of --endpoints in the form of SRV records, which the proxy
// takes. An empty list is an error.
func (f *gatewayFlags) parseEndpoints() (all []*net.SRV, err error) {
	for _, endpoint := range f.endpoints {
		host, port, err := net.SplitHostPort(trimScheme(endpoint))
		if err != nil {
			return nil, fmt.Errorf("--endpoints: %q is not an address with a port, such as 10.0.0.1:2379: %w", endpoint,
				err)
		}
		number, err := strconv.ParseUint(port, 10, 16)
		if err != nil {
			return nil, fmt.Errorf("--endpoints: the port of %q is not a number: %w", endpoint, err)
		}
		all = append(all, &net.SRV{Target: host, Port: uint16(number)})
	}
	if len(all) == 0 {
		return nil, errors.New("--endpoints is empty: give the client addresses of the cluster's members")
	}
	return all, nil
}

// isListenAddress reports whether member resolves to own, the address at which the gateway listens.
// The gateway would then forward connections to itself. If own is 0.0.0.0 or ::, loopback addresses
// match too, but the machine's other addresses are not recognized.
func (f *gatewayFlags) isListenAddress(ctx context.Context, own *net.TCPAddr, member *net.SRV) bool {
	if int(member.Port) != own.Port {
		return false
	}
	addrs, err := f.resolver.LookupNetIP(ctx, "ip", member.Target)
	if err != nil {
		return false // the name may be known later, when a connection needs it
	}
	for _, a := range addrs {
		ip := net.IP(a.Unmap().AsSlice())
		if ip.Equal(own.IP) {
			return true
		}
		// A listener at 0.0.0.0 or :: also accepts connections to a loopback address.
		if own.IP.IsUnspecified() && ip.IsLoopback() {
			return true
		}
	}
	return false
}

// verifyTimeout limits the request for the certificate of one server.
const verifyTimeout = 5 * time.Second

// filterVerified connects to the members in found, and leaves out those whose certificate is not
// trusted, for example because it has expired or no authority in caFile has signed it. It returns
// an error if that removes all members. If caFile is empty, all members stay. A member without TLS
// stays, and so does one that does not answer, since it may come back. domain is only for the
// error.
func filterVerified(
	ctx context.Context, lg *zap.Logger, found []config.SRVEndpoint, domain, caFile string,
) (kept []config.SRVEndpoint, err error) {
	if caFile == "" || len(found) == 0 {
		return found, nil
	}
	_, pool, err := certs.ReadAuthorities(caFile)
	hasPlain := slices.ContainsFunc(found, func(e config.SRVEndpoint) bool { return !e.Secure })
	if err != nil && (pool == nil || !hasPlain) { // members without TLS need no CA
		return nil, fmt.Errorf("--trusted-ca-file: %w", err)
	}

	for _, e := range found {
		if e.Secure {
			if err := checkServerCertificate(ctx, e.Address(), pool); err != nil {
				lg.Warn(
					"ignoring a member that DNS lists: no CA in --trusted-ca-file has signed its certificate",
					zap.String("endpoint", e.URL()), zap.Error(err))
				continue
			}
		}
		kept = append(kept, e)
	}
	if len(kept) == 0 {
		return nil, fmt.Errorf("--trusted-ca-file=%s has no CA for any member that --discovery-srv=%s lists",
			caFile, domain)
	}
	return kept, nil
}

// checkServerCertificate connects to a server and returns why its certificate is not trusted. The
// result is nil if the certificate is trusted. It is also nil if the connection fails before a
// certificate arrives, for example because the server is down.
func checkServerCertificate(ctx context.Context, address string, trusted *x509.CertPool) (verifyErr error) {
	ctx, cancel := context.WithTimeout(ctx, verifyTimeout)
	defer cancel()
	dialer := tls.Dialer{Config: &tls.Config{
		InsecureSkipVerify: true, //nolint:gosec // the chain is verified below; a gateway's clients check the name
		VerifyConnection: func(cs tls.ConnectionState) error {
			// crypto/tls calls this function only if the server has sent a certificate. The first
			// one is the server's own, and the others are intermediate authorities.
			chain := x509.VerifyOptions{Roots: trusted, Intermediates: x509.NewCertPool()}
			for _, c := range cs.PeerCertificates[1:] {
				chain.Intermediates.AddCert(c)
			}
			_, verifyErr = cs.PeerCertificates[0].Verify(chain)
			return verifyErr
		},
	}}

	// An error of the connection itself is ignored: only VerifyConnection sets verifyErr.
	if conn, err := dialer.DialContext(ctx, "tcp", address); err == nil {
		_ = conn.Close() // only the certificate was needed
	}
	return verifyErr
}

// trimScheme returns an address without its scheme.
func trimScheme(address string) string {
	if _, rest, found := strings.Cut(address, "://"); found {
		address = rest
	}
	return strings.TrimSuffix(address, "/")
}

// listenTCP listens at an address that may have a scheme. Errors name the flag with the address.
func listenTCP(ctx context.Context, flag, address string) (net.Listener, error) {
	ln, err := (&net.ListenConfig{}).Listen(ctx, "tcp", trimScheme(address))
	if err != nil {
		return nil, fmt.Errorf("--%s=%s: %w", flag, address, err)
	}
	return ln, nil
}

// endpointFlags are the flags with the addresses of the members, or with the domain that lists
// them.
type endpointFlags struct {
	endpoints       []string
	domain, service string
	insecure        bool
	resolver        config.SRVResolver
}

// addFlags defines the flags. Their names are etcd's.
func (f *endpointFlags) addFlags(flags *pflag.FlagSet) {
	f.resolver = net.DefaultResolver
	flags.StringSliceVar(&f.endpoints, "endpoints", []string{"127.0.0.1:2379"},
		"client addresses of the cluster's members")
	command.AllowSpaces(flags, "endpoints")
	flags.StringVar(&f.domain, "discovery-srv", "",
		"domain whose SRV records list the members, instead of --endpoints")
	flags.StringVar(&f.service, "discovery-srv-name", "", "suffix of the service's name in those records")
	flags.BoolVar(&f.insecure, "insecure-discovery", false, "accept SRV records of members without TLS, too")
}

// discoverMembers returns the members that DNS lists for --discovery-srv, or none without this
// flag. It leaves out members without TLS unless --insecure-discovery is set. If no member is left,
// it returns an error, unless the user has set --endpoints (hasEndpoints): then the caller uses
// those.
func (f *endpointFlags) discoverMembers(
	ctx context.Context, lg *zap.Logger, hasEndpoints bool,
) ([]config.SRVEndpoint, error) {
	if f.domain == "" {
		return nil, nil
	}
	found, err := config.LookUpSRV(ctx, f.resolver, f.domain, f.service)
	if err != nil {
		return nil, fmt.Errorf("--discovery-srv: %w", err)
	}

	var used []config.SRVEndpoint
	for _, e := range found {
		if !e.Secure && !f.insecure {
			lg.Warn("ignoring a member that DNS lists without TLS; give --insecure-discovery to accept it",
				zap.String("endpoint", e.URL()))
			continue
		}
		lg.Info("found a member in SRV records", zap.String("domain", f.domain), zap.String("endpoint", e.URL()))
		used = append(used, e)
	}

	if len(used) == 0 && !hasEndpoints {
		return nil, fmt.Errorf(
			"--discovery-srv: %s lists no member with TLS; give --insecure-discovery to accept those without", f.domain)
	}
	return used, nil
}
