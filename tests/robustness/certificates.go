package robustness

import (
	"crypto/tls"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

// peerCertificates are the files with which the members of a cluster talk TLS to each other. All
// members share them.
type peerCertificates struct {
	tb        testing.TB
	authority *servertest.Authority
	dir       string
}

func newPeerCertificates(tb testing.TB) *peerCertificates {
	tb.Helper()
	c := &peerCertificates{tb: tb, authority: servertest.NewAuthority(tb, "authority of the peers"), dir: tb.TempDir()}
	servertest.WriteFile(tb, c.dir, "ca.crt", c.authority.PEM())
	c.renew()
	return c
}

// pairFile has the certificate and its key. With two files, a member that starts during a renewal
// could read a key that belongs to another certificate.
func (c *peerCertificates) pairFile() string { return filepath.Join(c.dir, "peer.pem") }

// args returns the flags of a member.
func (c *peerCertificates) args() []string {
	return []string{
		"--peer-cert-file=" + c.pairFile(), "--peer-key-file=" + c.pairFile(),
		"--peer-trusted-ca-file=" + filepath.Join(c.dir, "ca.crt"), "--peer-client-cert-auth",
	}
}

// renew replaces the certificate and the key of the members.
func (c *peerCertificates) renew() {
	c.tb.Helper()
	pair := c.authority.Issue("member", []string{"127.0.0.1"})
	next := servertest.WriteFile(c.tb, c.dir, "next.pem", slices.Concat(pair.PEM, pair.KeyPEM))
	if err := os.Rename(next, c.pairFile()); err != nil {
		c.tb.Fatal(err)
	}
}

// proxyConfig returns the configuration of a proxy as a server and as a client. In both roles it
// verifies the certificate of the member.
func (c *peerCertificates) proxyConfig() *tls.Config {
	cfg := c.authority.ClientConfig(nil)
	cfg.Certificates = []tls.Certificate{c.authority.Issue("proxy", []string{"127.0.0.1"}).TLSCertificate()}
	cfg.ServerName = "127.0.0.1"
	cfg.ClientCAs, cfg.ClientAuth = c.authority.CertPool(), tls.RequireAndVerifyClientCert
	return cfg
}
