//go:build outages

package standby

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"net"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/site"
)

const (
	roundTrip = 100 * time.Millisecond
	// patience limits each wait for something that must happen.
	patience = 2 * time.Minute
	// attemptTimeout limits one attempt within such a wait.
	attemptTimeout = 15 * time.Second

	outsideAddress = "203.0.113.1"
	rootPassword   = "secret"
)

// world has two sites and the link between them. Each test has its own, with the same addresses.
type world struct {
	t    testing.TB
	a, b *cluster
	link *site.Link
	// outside is the network of clients and commands, at outsideAddress. It always reaches both
	// sites, without delay.
	outside site.Network
	http    *http.Client // connects from outside

	// secure sets the following.
	tls         *tls.Config
	serverFlags []string
	accessFlags []string

	hasPeerTLS bool // for new members
}

// newWorld creates two sites without members.
func newWorld(t testing.TB) *world { return newWorldApart(t, roundTrip) }

// newWorldApart is newWorld with another round trip between the sites.
func newWorldApart(t testing.TB, roundTrip time.Duration) *world {
	t.Helper()
	w := &world{t: t, outside: newNetwork(t)}
	w.a = &cluster{w: w, name: "a", subnet: "192.0.2.", network: newNetwork(t)}
	w.b = &cluster{w: w, name: "b", subnet: "198.51.100.", network: newNetwork(t)}
	const linkDevice = "wan"
	w.link = site.NewLink(t, linkDevice, w.a.network, w.b.network, roundTrip)
	w.http = &http.Client{Transport: &http.Transport{DialContext: w.outside.Dial}, Timeout: attemptTimeout}
	t.Cleanup(w.http.CloseIdleConnections)

	w.shell(w.outside, "ip address add %s dev lo", outsideAddress)
	for _, c := range []*cluster{w.a, w.b} {
		w.shell(w.outside, `ip link add name site-%[1]s type veth peer name outside netns %[2]s
			ip link set dev site-%[1]s up
			ip route add %[3]s/24 dev site-%[1]s src %[4]s`, c.name, c.network, c.address(0), outsideAddress)
		// All addresses in a subnet of the loopback device are local.
		w.shell(c.network, `ip address add %[1]s/24 dev lo
			ip link set dev outside up
			ip route add %[2]s dev outside src %[1]s
			ip link set dev %[3]s txqueuelen 10000 up
			ip route add %[4]s/24 dev %[3]s src %[1]s`,
			c.address(1), outsideAddress, linkDevice, c.other().address(0))
	}
	return w
}

// newPair returns a world in which b is the standby of a. Each has n members of Dolmen.
func newPair(t testing.TB, n int, flags ...string) *world {
	t.Helper()
	w := newWorld(t)
	w.a.found(dolmenProgram(t), n, flags...)
	w.b.foundStandby(n, flags...)
	return w
}

func newNetwork(t testing.TB) site.Network {
	t.Helper()
	network, remove, err := site.NewNetwork()
	require.NoError(t, err)
	t.Cleanup(remove)
	return network
}

// shell runs commands in a network. They must all succeed.
func (w *world) shell(network site.Network, format string, args ...any) {
	w.t.Helper()
	network.Run(w.t, format, args...)
}

// secure makes all later members demand TLS with client certificates. Clients, commands and
// standbys then log in as root, whom the test must create.
func (w *world) secure() {
	hosts := []string{"127.0.0.1"} // for a load balancer
	for n := 1; n < 10; n++ {
		hosts = append(hosts, w.a.address(n), w.b.address(n))
	}
	forAYear := func(c *x509.Certificate) { c.NotAfter = time.Now().AddDate(1, 0, 0) } // or status warns
	dir, authority := w.t.TempDir(), servertest.NewAuthority(w.t, "both sites", forAYear)
	pair := authority.Issue("machine", hosts, forAYear)
	cert, key := pair.WriteFiles(dir, "machine")
	ca := servertest.WriteFile(w.t, dir, "ca.crt", authority.PEM())

	w.tls = authority.ClientConfig(pair)
	w.http.Transport.(*http.Transport).TLSClientConfig = w.tls.Clone()
	w.serverFlags = []string{"--trusted-ca-file=" + ca, "--cert-file=" + cert, "--key-file=" + key,
		"--client-cert-auth", "--bcrypt-cost=4"}
	w.accessFlags = []string{"--cacert=" + ca, "--cert=" + cert, "--key=" + key, "--user=root:" + rootPassword}
}

// clientConfig returns the configuration of a client in the outside network.
func (w *world) clientConfig(urls ...string) clientv3.Config {
	config := clientv3.Config{Endpoints: urls, TLS: w.tls, DialTimeout: attemptTimeout, Logger: zap.NewNop()}
	config.DialOptions = []grpc.DialOption{
		grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			return w.outside.Dial(ctx, "tcp", address)
		}),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: 200 * time.Millisecond, Multiplier: 1, MaxDelay: time.Second},
			MinConnectTimeout: attemptTimeout,
		}),
	}
	if w.tls != nil {
		config.Username, config.Password = "root", rootPassword
	}
	return config
}

// connect returns a new client, which is closed when the test ends.
func (w *world) connect(urls ...string) (client *clientv3.Client) {
	w.t.Helper()
	w.await("a client connects", func(context.Context) (err error) {
		client, err = clientv3.New(w.clientConfig(urls...))
		return err
	})
	w.t.Cleanup(func() { client.Close() })
	return client
}

// await repeats attempt until it returns nil.
func (w *world) await(what string, attempt func(context.Context) error) {
	w.t.Helper()
	for began := time.Now(); ; deadline.Sleep(w.t.Context(), 100*time.Millisecond) {
		ctx, cancel := context.WithTimeout(w.t.Context(), attemptTimeout)
		err := attempt(ctx)
		cancel()
		if err == nil {
			return
		}
		if time.Since(began) > patience {
			w.t.Fatalf("waited in vain until %s: %v", what, err)
		}
	}
}

// program returns the result of a function like harness.EtcdPath.
func program(t testing.TB, build func() (string, error)) string {
	t.Helper()
	path, err := build()
	require.NoError(t, err)
	return path
}

func dolmenProgram(t testing.TB) string { return program(t, harness.DolmenPath) }
