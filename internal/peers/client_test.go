package peers

import (
	"crypto/tls"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/lease"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

const testPatience = 30 * time.Second

// serveVersion serves the version of a member on a unix socket with the given name in the test's
// directory.
func serveVersion(t *testing.T, socket string, secure *tls.Config) {
	ln, err := net.Listen("unix", socket)
	require.NoError(t, err)
	if secure != nil {
		ln = tls.NewListener(ln, secure)
	}
	server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintf(w, `{"etcdserver":%q,"etcdcluster":"3.7.0"}`, r.URL.Path)
	})}
	done := make(chan struct{})
	go func() {
		defer close(done)
		_ = server.Serve(ln)
	}()
	t.Cleanup(func() {
		require.NoError(t, server.Close())
		<-done
	})
}

// TestQuestionsOverSockets: members with unix sockets as peer URLs can be asked for their versions.
// Otherwise the cluster would never get a version.
func TestQuestionsOverSockets(t *testing.T) {
	t.Chdir(t.TempDir())
	ca := servertest.NewAuthority(t, "authority")
	pair := ca.Issue("server", []string{"localhost"})
	cfg := certs.Config{
		Role:     "peer",
		Files:    certs.Files{TrustedCAFile: servertest.WriteFile(t, ".", "ca.crt", ca.PEM())},
		Logger:   zap.NewNop(),
		Now:      time.Now,
		Resolver: net.DefaultResolver,
	}
	cfg.CertFile, cfg.KeyFile = pair.WriteFiles(".", "server")
	store, err := certs.Open(cfg)
	require.NoError(t, err)
	serveVersion(t, "localhost:1", nil)
	serveVersion(t, "localhost:2", store.ServerConfig(false))

	for _, certificates := range []*certs.Store{nil, store} {
		c := NewClient(zap.NewNop(), testPatience,
			NewDialer(zap.NewNop(), SystemNetwork, certificates, netip.Addr{}))
		server, cluster, err := c.Versions(t.Context(), []string{"unix://localhost:3", "unix://localhost:1"})
		require.NoError(t, err)
		require.Equal(t, "/version", server)
		require.Equal(t, "3.7.0", cluster)
	}
	c := NewClient(zap.NewNop(), testPatience,
		NewDialer(zap.NewNop(), SystemNetwork, store, netip.Addr{}))
	_, cluster, err := c.Versions(t.Context(), []string{"unixs://localhost:2"})
	require.NoError(t, err)
	require.Equal(t, "3.7.0", cluster)
	_, _, err = NewClient(zap.NewNop(), testPatience, nil).Versions(t.Context(), []string{"unixs://localhost:2"})
	require.Error(t, err, "its authority is not known")
}

// TestInWhoseNameAMemberAsks: the leader trusts the user name that another member sends only if the
// members authenticate each other with certificates. The leader's refusal is returned as the error.
func TestInWhoseNameAMemberAsks(t *testing.T) {
	ca := servertest.NewAuthority(t, "authority")
	dir := t.TempDir()
	cfg := certs.Config{
		Role:     "peer",
		Files:    certs.Files{TrustedCAFile: servertest.WriteFile(t, dir, "ca.crt", ca.PEM())},
		Logger:   zap.NewNop(),
		Now:      time.Now,
		Resolver: net.DefaultResolver,
	}
	cfg.CertFile, cfg.KeyFile = ca.Issue("member", []string{"127.0.0.1"}).WriteFiles(dir, "member")
	store, err := certs.Open(cfg)
	require.NoError(t, err)
	for _, certificates := range []*certs.Store{store, nil} {
		asked := make(chan auth.ForwardedCaller, 1)
		server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			asked <- administrator(r)
			http.Error(w, rpctypes.ErrorDesc(rpctypes.ErrGRPCUserEmpty), http.StatusInternalServerError)
		}))
		scheme := "http://"
		if certificates != nil {
			scheme, server.Listener = "https://", tls.NewListener(server.Listener, certificates.ServerConfig(false))
		}
		server.Start()
		t.Cleanup(server.Close)
		leader := membership.Member{PeerURLs: []string{scheme + server.Listener.Addr().String()}}
		for _, by := range []auth.ForwardedCaller{{User: "Jürgen\n"}, {Token: "t.1"}, {}} {
			_, err = NewClient(zap.NewNop(), testPatience,
				NewDialer(zap.NewNop(), SystemNetwork, certificates, netip.Addr{}),
			).Promote(t.Context(), leader, 7, by)
			require.Equal(t, rpctypes.ErrGRPCUserEmpty, err)
			if certificates == nil {
				by.User = ""
			}
			require.Equal(t, by, <-asked)
		}
	}
}

// TestConnectionsAreKept: members that forward requests of many clients open no connection for each
// request.
func TestConnectionsAreKept(t *testing.T) {
	const clients, rounds = 100, 20
	for _, network := range []string{"tcp", "unix"} {
		t.Run(network, func(t *testing.T) {
			t.Chdir(t.TempDir())
			ln, err := net.Listen(network, "localhost:0")
			require.NoError(t, err)
			url := "http://" + ln.Addr().String()
			if network == "unix" {
				url = "unix://localhost:0"
			}
			var opened, arrived atomic.Int64
			all := make(chan struct{}, clients)
			server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
				if arrived.Add(1)%clients == 0 { // all are in flight at the same time
					for range clients {
						all <- struct{}{}
					}
				}
				<-all
				http.Error(w, leaseNotFound, http.StatusNotFound)
			}))
			server.Listener = ln
			server.Config.ConnState = func(_ net.Conn, state http.ConnState) {
				if state == http.StateNew {
					opened.Add(1)
				}
			}
			server.Start()
			defer server.Close()
			c := NewClient(zap.NewNop(), testPatience, nil)
			defer c.CloseIdleConnections()
			for range rounds {
				var asking sync.WaitGroup
				for range clients {
					asking.Go(func() {
						_, err := c.TimeToLive(t.Context(), membership.Member{PeerURLs: []string{url}}, 7, true)
						assert.ErrorIs(t, err, lease.ErrNotFound)
					})
				}
				asking.Wait()
			}
			require.LessOrEqual(t, opened.Load(), int64(clients))
		})
	}
}
