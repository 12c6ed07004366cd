package daemon

import (
	"bufio"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"io"
	"math"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"strconv"
	"syscall"
	"testing"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/rpc"
	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/testkit/embedtest"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/proxy"
)

// parseProxy returns what flags of grpc-proxy set.
func parseProxy(t *testing.T, args ...string) *proxyFlags {
	t.Helper()
	f, flags := &proxyFlags{}, pflag.NewFlagSet("", pflag.ContinueOnError)
	f.addFlags(flags)
	require.NoError(t, flags.Parse(args))
	require.NoError(t, f.validateFlags())
	return f
}

// TestProxyFlags: each flag that is a setting of the proxy's connections reaches the package that
// has its effect.
func TestProxyFlags(t *testing.T) {
	f := parseProxy(t, "--endpoints=a:1, b:2", "--endpoints-auto-sync-interval=1m", "--user=u:p:w",
		"--dial-keepalive-time=11s", "--dial-keepalive-timeout=12s",
		"--permit-without-stream", "--max-send-bytes=13", "--max-recv-bytes=14", "--grpc-keepalive-min-time=15s",
		"--grpc-keepalive-interval=16s",
		"--grpc-keepalive-timeout=17s", "--max-concurrent-streams=18", "--namespace=n", "--advertise-client-url=u",
		"--resolver-prefix=p",
		"--resolver-ttl=19", "--enable-pprof", "--experimental-serializable-ordering",
		"--experimental-enable-grpc-logging", "--debug",
		"--tls-min-version=TLS1.2", "--tls-max-version=TLS1.3",
		"--listen-cipher-suites=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256")
	members, err := f.members.clientConfig(zap.NewNop())
	require.NoError(t, err)
	require.Equal(t, []string{"a:1", "b:2"}, f.endpoints)
	require.Equal(t, clientv3.Config{DialKeepAliveTime: 11 * time.Second,
		DialKeepAliveTimeout: 12 * time.Second, PermitWithoutStream: true}, members)
	require.Equal(t, proxy.GRPCConfig{
		User:          "u",
		Password:      "p:w",
		SyncInterval:  time.Minute,
		RequestBytes:  13,
		ResponseBytes: 14,
		KeepAlive: rpc.KeepAlive{
			MinTime:  15 * time.Second,
			Interval: 16 * time.Second,
			Timeout:  17 * time.Second,
		},
		MaxConcurrentStreams: 18,
		Namespace:            "n",
		Registration:         proxy.Registration{URL: "u", Prefix: "p", TTL: 19},
		Pprof:                true,
		Ordered:              true,
		LogCalls:             true,
	}, f.proxy)
	require.Equal(t, certs.Config{MinVersion: tls.VersionTLS12, MaxVersion: tls.VersionTLS13,
		CipherSuites: []uint16{tls.TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256}}, f.clients.certs)

	f = parseProxy(t, "--max-send-bytes=0", "--max-recv-bytes=0") // etcd's client has limits of its own for these
	require.Equal(t, 2<<20, f.proxy.RequestBytes)
	require.Equal(t, math.MaxInt32, f.proxy.ResponseBytes)
	require.Nil(t, f.clients.certs.CipherSuites, "net/http takes an empty list for a choice")
}

// fakeResolver is a resolver with records of SRV, by service.
type fakeResolver map[string][]*net.SRV

var errNoRecord = errors.New("no such record")

func (r fakeResolver) LookupSRV(_ context.Context, service, _, _ string) (string, []*net.SRV, error) {
	if r[service] == nil {
		return "", nil, errNoRecord
	}
	return service, r[service], nil
}

func (fakeResolver) LookupNetIP(_ context.Context, _, host string) ([]netip.Addr, error) {
	a, err := netip.ParseAddr(host)
	return []netip.Addr{a}, err
}

// TestProxyDiscovery: --discovery-srv replaces --endpoints, and takes members without TLS only if
// --insecure-discovery says so.
func TestProxyDiscovery(t *testing.T) {
	records := fakeResolver{
		"etcd-client-ssl":     {{Target: "a.example.com.", Port: 1, Priority: 2}},
		"etcd-client":         {{Target: "b.example.com.", Port: 2}},
		"etcd-client-nowhere": {{Target: "c.example.com.", Port: 3}},
	}
	gateway := func(given bool, f gatewayFlags) (targets []net.SRV, err error) {
		f.domain, f.resolver = "example.com", records
		all, err := f.forwardTargets(t.Context(), zap.NewNop(), given)
		for _, one := range all {
			targets = append(targets, *one)
		}
		return targets, err
	}
	a, b := net.SRV{Target: "a.example.com", Port: 1, Priority: 2}, net.SRV{Target: "b.example.com", Port: 2}
	targets, err := gateway(false, gatewayFlags{})
	require.NoError(t, err)
	require.Equal(t, []net.SRV{a}, targets)
	targets, err = gateway(false, gatewayFlags{endpointFlags: endpointFlags{insecure: true}})
	require.NoError(t, err)
	require.Equal(t, []net.SRV{a, b}, targets)
	_, err = gateway(false, gatewayFlags{endpointFlags: endpointFlags{service: "nowhere"}})
	require.ErrorContains(t, err, "--insecure-discovery")
	targets, err = gateway(true,
		gatewayFlags{endpointFlags: endpointFlags{service: "nowhere", endpoints: []string{"http://1.2.3.4:5/"}}})
	require.NoError(t, err)
	require.Equal(t, []net.SRV{{Target: "1.2.3.4", Port: 5}}, targets)
	_, err = gateway(true, gatewayFlags{endpointFlags: endpointFlags{service: "absent"}})
	require.ErrorIs(t, err, errNoRecord)
}

// TestGatewayVerifiesMembers: with --trusted-ca-file a member that DNS lists gets connections only
// if one of the authorities has signed its certificate.
func TestGatewayVerifiesMembers(t *testing.T) {
	good, bad := servertest.NewAuthority(t, "good"), servertest.NewAuthority(t, "bad")
	member := func(a *servertest.Authority) *net.SRV {
		ln, err := tls.Listen("tcp", "127.0.0.1:0", &tls.Config{
			MinVersion:   tls.VersionTLS12,
			Certificates: []tls.Certificate{a.Issue("member", []string{"127.0.0.1"}).TLSCertificate()},
		})
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, ln.Close()) })
		go func() {
			for {
				conn, err := ln.Accept()
				if err != nil {
					return
				}
				_ = conn.(*tls.Conn).Handshake() // which the gateway may refuse
				_ = conn.Close()
			}
		}()
		return &net.SRV{Target: "127.0.0.1", Port: uint16(ln.Addr().(*net.TCPAddr).Port)}
	}
	trusted, foreign := member(good), member(bad)
	targets := func(records ...*net.SRV) ([]*net.SRV, error) {
		f := gatewayFlags{caFile: servertest.WriteFile(t, t.TempDir(), "ca.crt", good.PEM())}
		f.domain, f.resolver = "example.com", fakeResolver{"etcd-client-ssl": records}
		return f.forwardTargets(t.Context(), zap.NewNop(), false)
	}
	all, err := targets(trusted, foreign)
	require.NoError(t, err)
	require.Equal(t, []*net.SRV{trusted}, all)
	_, err = targets(foreign)
	require.ErrorContains(t, err, "--trusted-ca-file")
}

// TestGatewayToItself: a gateway that would forward to itself does not start.
func TestGatewayToItself(t *testing.T) {
	ln, err := (&net.ListenConfig{}).Listen(t.Context(), "tcp", "127.0.0.1:0")
	require.NoError(t, err)
	own := ln.Addr().(*net.TCPAddr)
	require.NoError(t, ln.Close())
	address := "127.0.0.1:" + strconv.Itoa(own.Port)
	v := commandtest.New(t, "dolmen", "gateway", "start", "--listen-addr="+address, "--endpoints="+address)
	require.Equal(t, command.Outcome{Status: 1}, v.Run(GatewayCommand(&v.Process)))
	require.Contains(t, v.Errs.String(), "the gateway would forward to itself")
}

// TestAutoTLS: --auto-tls makes a certificate in --data-dir, valid for --self-signed-cert-validity
// years, and keeps it.
func TestAutoTLS(t *testing.T) {
	dir := t.TempDir()
	f := parseProxy(t, "--auto-tls", "--self-signed-cert-validity=3", "--data-dir="+dir, "--listen-addr=127.0.0.1:1")
	_, err := f.clients.openCertificates(f.listen, zap.NewNop())
	require.NoError(t, err)
	pair := func() tls.Certificate {
		made, err := tls.LoadX509KeyPair(filepath.Join(dir, "fixtures", "proxy", "cert.pem"),
			filepath.Join(dir, "fixtures", "proxy", "key.pem"))
		require.NoError(t, err)
		return made
	}
	first := pair()
	require.WithinDuration(t, time.Now().AddDate(3, 0, 0), first.Leaf.NotAfter, 48*time.Hour)
	require.NoError(t, first.Leaf.VerifyHostname("127.0.0.1"))
	_, err = f.clients.openCertificates(f.listen, zap.NewNop())
	require.NoError(t, err)
	require.Equal(t, first.Certificate, pair().Certificate)
}

// startProxy starts a proxy that serves clients at the returned address. stop ends it by a signal.
func startProxy(
	t *testing.T, newCommand func(*command.Process) *cobra.Command, args ...string,
) (address string, stop func()) {
	args = append([]string{args[0], "start", "--listen-addr=127.0.0.1:0"}, args[1:]...)
	c := commandtest.New(t, "dolmen", args...)
	signals := make(chan os.Signal)
	c.StopSignals = func() <-chan os.Signal { return signals }
	log, written := io.Pipe()
	c.Stderr = written
	ended := make(chan command.Outcome, 1)
	go func() { ended <- c.Run(newCommand(&c.Process)) }()
	return servedAt(t, log), func() {
		signals <- syscall.SIGTERM
		require.Equal(t, command.Outcome{Signal: syscall.SIGTERM}, <-ended)
	}
}

// TestServeProxy has a client write through each proxy, which a signal then ends.
func TestServeProxy(t *testing.T) {
	endpoint := embedtest.Start(t).Endpoints()[0]
	for name, newCommand := range map[string]func(*command.Process) *cobra.Command{
		"gateway":    GatewayCommand,
		"grpc-proxy": GRPCCommand,
	} {
		t.Run(name, func(t *testing.T) {
			address, stop := startProxy(t, newCommand, name, "--endpoints="+endpoint)
			client, err := clientv3.New(clientv3.Config{
				Endpoints:   []string{address},
				DialTimeout: time.Minute,
				Logger:      zap.NewNop(),
			})
			require.NoError(t, err)
			_, err = client.Put(t.Context(), name, "")
			require.NoError(t, err)
			require.NoError(t, client.Close())
			stop()
		})
	}
}

// TestPlainMetrics: clients are served with TLS also if the metrics are not.
func TestPlainMetrics(t *testing.T) {
	address, stop := startProxy(t, GRPCCommand, "grpc-proxy", "--endpoints=127.0.0.1:1", "--auto-tls",
		"--metrics-addr=http://127.0.0.1:0")
	conn, err := (&tls.Dialer{Config: &tls.Config{InsecureSkipVerify: true}}).DialContext(t.Context(), "tcp", address)
	require.NoError(t, err)
	require.NoError(t, conn.Close())
	stop()
}

// TestProxyClosesRevokedConnections: a revocation also ends the connections that are open.
func TestProxyClosesRevokedConnections(t *testing.T) {
	ca, dir := servertest.NewAuthority(t, "authority"), t.TempDir()
	cert, key := ca.Issue("proxy", []string{"127.0.0.1"}).WriteFiles(dir, "proxy")
	address, stop := startProxy(t, GRPCCommand, "grpc-proxy", "--endpoints=127.0.0.1:1", "--cert-file="+cert,
		"--key-file="+key,
		"--trusted-ca-file="+servertest.WriteFile(t, dir, "ca.crt", ca.PEM()),
		"--client-crl-file="+servertest.WriteFile(t, dir, "crl", ca.RevocationList()))
	defer stop()

	alice := ca.Issue("alice", nil)
	conn, err := tls.Dial("tcp", address, ca.ClientConfig(alice))
	require.NoError(t, err)
	defer conn.Close()
	require.NoError(t, conn.SetDeadline(time.Now().Add(30*time.Second)))
	_, err = io.WriteString(conn, "GET /none HTTP/1.1\r\nHost: proxy\r\n\r\n")
	require.NoError(t, err)
	_, err = conn.Read(make([]byte, 1))
	require.NoError(t, err)

	servertest.WriteFile(t, dir, "crl", ca.RevocationList(alice))
	_, err = io.ReadAll(conn)
	require.NotErrorIs(t, err, os.ErrDeadlineExceeded)
}

// servedAt reads a log up to the line that has the address for clients, and drops the rest.
func servedAt(t *testing.T, log io.Reader) string {
	lines := bufio.NewScanner(log)
	for lines.Scan() {
		var line struct{ Address string }
		require.NoError(t, json.Unmarshal(lines.Bytes(), &line))
		if line.Address != "" {
			go func() { _, _ = io.Copy(io.Discard, log) }()
			return line.Address
		}
	}
	t.Fatal("the log has no address")
	return ""
}
