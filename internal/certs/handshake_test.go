package certs

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest/observer"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

// hosts is a Resolver with a fixed set of names.
type hosts map[string]string

func (h hosts) LookupAddr(_ context.Context, ip string) (names []string, err error) {
	for name, address := range h {
		if address == ip {
			names = append(names, name+".")
		}
	}
	return names, nil
}

func (h hosts) LookupHost(_ context.Context, name string) ([]string, error) {
	if h[name] == "" {
		return nil, errors.New("no such host")
	}
	return []string{h[name]}, nil
}

// fixture is a store with its directory of files and the authority that has signed the
// certificates.
type fixture struct {
	*Store
	ca   *servertest.Authority
	own  *servertest.Pair
	dir  string
	logs *observer.ObservedLogs
}

// The file names in a fixture's directory.
const caFile, crlFile = "ca.crt", "revoked.crl"

func newConfig(t *testing.T) (Config, *observer.ObservedLogs) {
	core, logs := observer.New(zapcore.DebugLevel)
	return Config{Role: "client", Logger: zap.New(core), Now: time.Now, Resolver: hosts{}}, logs
}

// open creates a store with a certificate for 127.0.0.1. change modifies its Config; files that it
// adds must exist.
func open(t *testing.T, change func(*fixture, *Config)) *fixture {
	t.Helper()
	f := &fixture{ca: servertest.NewAuthority(t, "authority"), dir: t.TempDir()}
	f.own = f.ca.Issue("server", []string{"127.0.0.1"})
	var cfg Config
	cfg, f.logs = newConfig(t)
	cfg.CertFile, cfg.KeyFile = f.own.WriteFiles(f.dir, "server")
	if change != nil {
		change(f, &cfg)
	}
	var err error
	f.Store, err = Open(cfg)
	require.NoError(t, err)
	return f
}

// trust requires client certificates of the fixture's authority.
func trust(f *fixture, cfg *Config) {
	cfg.TrustedCAFile = servertest.WriteFile(f.ca.TB(), f.dir, caFile, f.ca.PEM())
}

// shake connects a client to a server and returns the error of each side.
func shake(t *testing.T, server, client *tls.Config) (state tls.ConnectionState, serverErr, clientErr error) {
	t.Helper()
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer func() { require.NoError(t, ln.Close()) }()
	type result struct {
		state tls.ConnectionState
		err   error
	}
	served := make(chan result, 1)
	go func() {
		conn, err := ln.Accept()
		if err != nil {
			served <- result{err: err}
			return
		}
		secure := tls.Server(conn, server)
		err = secure.HandshakeContext(t.Context())
		if err == nil {
			_, err = secure.Write([]byte{1})
		}
		served <- result{secure.ConnectionState(), err}
		_ = secure.Close()
	}()
	conn, clientErr := tls.Dial("tcp", ln.Addr().String(), client)
	if clientErr == nil {
		// With TLS 1.3 a client learns of a refusal only when it reads. An accepted client reads
		// session tickets.
		var n int
		if n, clientErr = conn.Read(make([]byte, 1)); n == 1 {
			clientErr = nil // the connection may end after that
		}
		_ = conn.Close()
	}
	got := <-served
	return got.state, got.err, clientErr
}

// accepts fails the test unless the server accepts a client.
func (f *fixture) accepts(t *testing.T, client *tls.Config) tls.ConnectionState {
	t.Helper()
	state, serverErr, clientErr := shake(t, f.ServerConfig(false), client)
	require.NoError(t, serverErr)
	require.NoError(t, clientErr)
	return state
}

// refuses fails the test unless the server refuses a client with an error that has this text.
func (f *fixture) refuses(t *testing.T, client *tls.Config, text string) {
	t.Helper()
	_, serverErr, clientErr := shake(t, f.ServerConfig(false), client)
	require.ErrorContains(t, serverErr, text)
	require.Error(t, clientErr)
}

func TestHandshakes(t *testing.T) {
	const (
		noCertificate = "tls: client didn't provide a certificate"
		badAuthority  = "x509: certificate signed by unknown authority"
		notAllowed    = "client certificate authentication failed"
	)
	trusting := func(more func(*Config)) func(*fixture, *Config) {
		return func(f *fixture, cfg *Config) {
			trust(f, cfg)
			if more != nil {
				more(cfg)
			}
		}
	}
	as := func(cn string, hosts ...string) func(*fixture) *tls.Config {
		return func(f *fixture) *tls.Config { return f.ca.ClientConfig(f.ca.Issue(cn, hosts)) }
	}
	nobody := func(f *fixture) *tls.Config { return f.ca.ClientConfig(nil) }
	stranger := func(f *fixture) *tls.Config {
		return f.ca.ClientConfig(servertest.NewAuthority(t, "another").Issue("stranger", nil))
	}
	expired := func(f *fixture) *tls.Config {
		return f.ca.ClientConfig(f.ca.Issue("late", nil, func(c *x509.Certificate) {
			c.NotAfter = time.Now().Add(-time.Minute)
		}))
	}
	version := func(v uint16) func(*fixture) *tls.Config {
		return func(f *fixture) *tls.Config {
			cfg := f.ca.ClientConfig(nil)
			cfg.MinVersion, cfg.MaxVersion = v, v
			return cfg
		}
	}
	suite := func(id uint16) func(*fixture) *tls.Config {
		return func(f *fixture) *tls.Config {
			cfg := version(tls.VersionTLS12)(f)
			cfg.CipherSuites = []uint16{id}
			return cfg
		}
	}
	addressed := []string{"127.0.0.1"}
	for name, test := range map[string]struct {
		server       func(*fixture, *Config)
		client       func(*fixture) *tls.Config
		checkAddress bool
		refused      string // "" if it is accepted
	}{
		"nobody is asked":                {nil, nobody, false, ""},
		"a certificate nobody asked for": {nil, stranger, false, ""},
		"a good certificate":             {trusting(nil), as("a"), false, ""},
		"no certificate":                 {trusting(nil), nobody, false, noCertificate},
		"another authority":              {trusting(nil), stranger, false, badAuthority},
		"expired":                        {trusting(nil), expired, false, "x509: certificate has expired"},
		"the system's authorities": {
			func(_ *fixture, cfg *Config) { cfg.ClientCertAuth = true }, as("a"), false, badAuthority},
		"the system's authorities, none shown": {
			func(_ *fixture, cfg *Config) { cfg.ClientCertAuth = true }, nobody, false, noCertificate},

		"an allowed name": {trusting(func(c *Config) { c.AllowedCNs = []string{"a", "b"} }), as("b"), false, ""},
		"a name not allowed": {trusting(func(c *Config) { c.AllowedCNs = []string{"a", "b"} }), as("c"),
			false, notAllowed},
		"an allowed host": {trusting(func(c *Config) { c.AllowedHostnames = []string{"x", "y.z"} }),
			as("a", "*.z"), false, ""},
		"a host not allowed": {trusting(func(c *Config) { c.AllowedHostnames = []string{"x"} }), as("x", "y"),
			false, notAllowed},
		"names without demand": {func(_ *fixture, c *Config) { c.AllowedCNs = []string{"a"} }, nobody, false, ""},

		"its address":           {trusting(nil), as("a", addressed...), true, ""},
		"no address at all":     {trusting(nil), as("a"), true, ""},
		"nobody has no address": {nil, nobody, true, ""},
		"another address": {trusting(nil), as("a", "127.0.0.9"), true,
			"x509: certificate is valid for 127.0.0.9, not 127.0.0.1"},
		"addresses do not count": {trusting(nil), as("a", "127.0.0.9"), false, ""},
		"another name": {trusting(nil), as("a", "b.test"), true,
			`tls: "127.0.0.1" does not match any of DNSNames ["b.test"] (no such host)`},
		"its name": {trusting(func(c *Config) { c.Resolver = hosts{"a.test": "127.0.0.1"} }),
			as("a", "a.test"), true, ""},

		"TLS 1.2": {nil, version(tls.VersionTLS12), false, ""},
		"TLS 1.3": {nil, version(tls.VersionTLS13), false, ""},
		"below the lowest": {func(_ *fixture, c *Config) { c.MinVersion = tls.VersionTLS13 }, version(tls.VersionTLS12),
			false, "unsupported versions"},
		"above the highest": {func(_ *fixture, c *Config) { c.MaxVersion = tls.VersionTLS12 },
			version(tls.VersionTLS13), false,
			"unsupported versions"},
		"TLS 1.1": {nil, version(tls.VersionTLS11), false, "unsupported versions"},
		"a listed suite": {
			func(_ *fixture, c *Config) { c.CipherSuites = []uint16{tls.TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256} },
			suite(tls.TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256), false, ""},
		"a suite not listed": {
			func(_ *fixture, c *Config) { c.CipherSuites = []uint16{tls.TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256} },
			suite(tls.TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384), false, "no cipher suite supported"},
	} {
		t.Run(name, func(t *testing.T) {
			f := open(t, test.server)
			_, serverErr, clientErr := shake(t, f.ServerConfig(test.checkAddress, "h2"), test.client(f))
			if test.refused == "" {
				require.NoError(t, serverErr)
				require.NoError(t, clientErr)
				return
			}
			require.ErrorContains(t, serverErr, test.refused)
			require.Error(t, clientErr)
		})
	}
}

// TestVerifiedChain: a connection has the verified chain, from which authentication reads the user.
func TestVerifiedChain(t *testing.T) {
	f := open(t, trust)
	state := f.accepts(t, f.ca.ClientConfig(f.ca.Issue("alice", nil)))
	require.Equal(t, "alice", state.VerifiedChains[0][0].Subject.CommonName)
}

func TestRevocation(t *testing.T) {
	for name, write := range map[string]func(*servertest.Authority, ...*servertest.Pair) []byte{
		"DER": (*servertest.Authority).RevocationList,
		"PEM": (*servertest.Authority).RevocationListPEM,
		"two lists in PEM": func(a *servertest.Authority, revoked ...*servertest.Pair) []byte {
			return slices.Concat(a.RevocationListPEM(), a.RevocationListPEM(revoked...))
		},
	} {
		t.Run(name, func(t *testing.T) {
			f := open(t, func(f *fixture, cfg *Config) {
				trust(f, cfg)
				cfg.CRLFile = servertest.WriteFile(t, f.dir, crlFile, write(f.ca))
			})
			good, bad := f.ca.Issue("good", nil), f.ca.Issue("bad", nil, func(c *x509.Certificate) {
				c.SerialNumber.SetInt64(0xabcdef)
			})
			f.accepts(t, f.ca.ClientConfig(bad))
			servertest.WriteFile(t, f.dir, crlFile, write(f.ca, bad))
			f.refuses(t, f.ca.ClientConfig(bad), "transport: certificate serial abcdef revoked")
			f.accepts(t, f.ca.ClientConfig(good))
		})
	}
}

// TestResumption: a TLS session cannot be resumed if the files have changed so that a new handshake
// would fail.
func TestResumption(t *testing.T) {
	for name, change := range map[string]func(f *fixture, pair *servertest.Pair){
		"authority": func(f *fixture, _ *servertest.Pair) {
			servertest.WriteFile(f.ca.TB(), f.dir, caFile, servertest.NewAuthority(f.ca.TB(), "next").PEM())
		},
		"revocation": func(f *fixture, pair *servertest.Pair) {
			servertest.WriteFile(f.ca.TB(), f.dir, crlFile, f.ca.RevocationList(pair))
		},
	} {
		for _, version := range []uint16{tls.VersionTLS12, tls.VersionTLS13} {
			t.Run(name+" "+tls.VersionName(version), func(t *testing.T) {
				f := open(t, func(f *fixture, cfg *Config) {
					trust(f, cfg)
					cfg.CRLFile = servertest.WriteFile(t, f.dir, crlFile, f.ca.RevocationList())
				})
				pair := f.ca.Issue("a", nil)
				server, client := f.ServerConfig(false), f.ca.ClientConfig(pair)
				client.MaxVersion, client.ClientSessionCache = version, tls.NewLRUClientSessionCache(1)
				for i := range 2 {
					state, serverErr, clientErr := shake(t, server, client)
					require.NoError(t, errors.Join(serverErr, clientErr))
					require.Equal(t, i == 1, state.DidResume)
				}
				change(f, pair)
				_, serverErr, _ := shake(t, server, client)
				require.Error(t, serverErr)
			})
		}
	}
}

func TestCallingServers(t *testing.T) {
	for name, test := range map[string]struct {
		change  func(*fixture, *Config)
		refused string
	}{
		"trusted":                   {trust, ""},
		"not trusted":               {nil, "x509: certificate signed by unknown authority"},
		"trusting anybody":          {func(_ *fixture, c *Config) { c.TrustAnyServer = true }, ""},
		"by the name that all have": {func(f *fixture, c *Config) { trust(f, c); c.ServerName = "127.0.0.1" }, ""},
		"not by that name": {func(f *fixture, c *Config) { trust(f, c); c.ServerName = "cluster.test" },
			"wanted to match cluster.test"},
		"an allowed name": {func(f *fixture, c *Config) { trust(f, c); c.AllowedCNs = []string{"server"} }, ""},
		"a name not allowed": {func(f *fixture, c *Config) { trust(f, c); c.AllowedCNs = []string{"x"} },
			"client certificate authentication failed"},
	} {
		t.Run(name, func(t *testing.T) {
			f := open(t, test.change)
			client := f.ClientConfig()
			if client.ServerName == "" {
				client.ServerName = "127.0.0.1"
			}
			server := &tls.Config{Certificates: []tls.Certificate{f.own.TLSCertificate()}, MinVersion: tls.VersionTLS12}
			_, _, err := shake(t, server, client)
			if test.refused == "" {
				require.NoError(t, err)
			} else {
				require.ErrorContains(t, err, test.refused)
			}
		})
	}
}

// TestShownCertificate: a client shows its own certificate if one is configured, otherwise the
// server's, and always the newest version.
func TestShownCertificate(t *testing.T) {
	for _, own := range []bool{false, true} {
		f := open(t, func(f *fixture, cfg *Config) {
			trust(f, cfg)
			if own {
				cfg.ClientCertFile, cfg.ClientKeyFile = f.ca.Issue("client", nil).WriteFiles(f.dir, "client")
			}
		})
		shown := func(client *tls.Config) string {
			client.ServerName = "127.0.0.1"
			return f.accepts(t, client).PeerCertificates[0].Subject.CommonName
		}
		client := f.ClientConfig()
		if !own {
			require.Equal(t, "server", shown(client))
			continue
		}
		require.Equal(t, "client", shown(client))
		f.ca.Issue("renewed", nil).WriteFiles(f.dir, "client")
		require.Equal(t, "renewed", shown(client))
		require.Equal(t, "renewed", shown(f.LoopbackConfig()))
	}
}

func TestLoopback(t *testing.T) {
	f := open(t, trust)
	f.accepts(t, f.LoopbackConfig())
	f.ca.Issue("renewed", []string{"elsewhere"}).WriteFiles(f.dir, "server")
	f.accepts(t, f.LoopbackConfig())
	other := open(t, trust)
	_, _, err := shake(t, other.ServerConfig(false), f.LoopbackConfig())
	require.ErrorIs(t, err, errNotOwnCertificate)
}

func TestCheckAddress(t *testing.T) {
	resolver := hosts{"a.one.test": "10.0.0.1", "b.test": "10.0.0.2"}
	ca := servertest.NewAuthority(t, "authority")
	for _, test := range []struct {
		ip      string
		hosts   []string
		refused string
	}{
		{"10.0.0.1", nil, ""},
		{"10.0.0.1", []string{"10.0.0.1"}, ""},
		{"10.0.0.1", []string{"10.0.0.2"}, "x509: certificate is valid for 10.0.0.2, not 10.0.0.1"},
		{"10.0.0.1", []string{"10.0.0.2", "a.one.test"}, ""},
		{"10.0.0.1", []string{"*.one.test"}, ""},
		{"10.0.0.1", []string{"*.two.test"}, `tls: "10.0.0.1" does not match any of DNSNames ["*.two.test"]`},
		{"10.0.0.2", []string{"unknown.test", "b.test"}, ""},
		{"10.0.0.3", []string{"b.test"}, `tls: "10.0.0.3" does not match any of DNSNames ["b.test"]`},
		{"10.0.0.3", []string{"b.test", "c.test"},
			`tls: "10.0.0.3" does not match any of DNSNames ["b.test" "c.test"] (no such host)`},
	} {
		err := checkAddress(t.Context(), resolver, ca.Issue("x", test.hosts).Certificate, test.ip)
		if test.refused == "" {
			require.NoError(t, err, "%v", test)
		} else {
			require.EqualError(t, err, test.refused, "%v", test)
		}
	}
}

// TestSocketFile: the address check is skipped for unix sockets.
func TestSocketFile(t *testing.T) {
	f := open(t, nil)
	leaf := f.ca.Issue("x", []string{"10.0.0.1"}).Certificate
	require.NoError(t, f.checkAddress(t.Context(), leaf, &net.UnixAddr{Name: "@", Net: "unix"}))
}
