// Package servertest picks addresses for servers that tests start, and makes certificate
// authorities, certificates and revocation lists for them.
package servertest

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// Authority is a certificate authority. It belongs to one test.
type Authority struct {
	Certificate *x509.Certificate

	tb  testing.TB
	key *ecdsa.PrivateKey
}

// NewAuthority creates an authority with a common name. changes modify the template before it is
// signed.
func NewAuthority(tb testing.TB, name string, changes ...func(*x509.Certificate)) *Authority {
	tb.Helper()
	a := &Authority{tb: tb, key: newKey(tb)}
	template := &x509.Certificate{
		SerialNumber:          newSerial(tb),
		Subject:               pkix.Name{CommonName: name},
		NotBefore:             time.Now().Add(-time.Hour),
		NotAfter:              time.Now().Add(24 * time.Hour),
		KeyUsage:              x509.KeyUsageCertSign | x509.KeyUsageCRLSign,
		BasicConstraintsValid: true,
		IsCA:                  true,
	}
	for _, change := range changes {
		change(template)
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, &a.key.PublicKey, a.key)
	require.NoError(tb, err)
	a.Certificate, err = x509.ParseCertificate(der)
	require.NoError(tb, err)
	return a
}

func newKey(tb testing.TB) *ecdsa.PrivateKey {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	require.NoError(tb, err)
	return key
}

// newSerial returns a random serial number. Numbers must be unique across authorities, because a
// revocation applies to certificates of all of them.
func newSerial(tb testing.TB) *big.Int {
	serial, err := rand.Int(rand.Reader, new(big.Int).Lsh(big.NewInt(1), 64))
	require.NoError(tb, err)
	return serial
}

// IssueAuthority creates an intermediate authority with a common name.
func (a *Authority) IssueAuthority(name string) *Authority {
	a.tb.Helper()
	pair := a.Issue(name, nil, func(c *x509.Certificate) {
		c.IsCA, c.BasicConstraintsValid, c.KeyUsage = true, true, a.Certificate.KeyUsage
	})
	return &Authority{
		Certificate: pair.Certificate,
		tb:          a.tb,
		key:         pair.TLSCertificate().PrivateKey.(*ecdsa.PrivateKey),
	}
}

// PEM returns the authority's certificate in PEM.
func (a *Authority) PEM() []byte { return encodePEM("CERTIFICATE", a.Certificate.Raw) }

// CertPool returns a pool that has only this authority.
func (a *Authority) CertPool() *x509.CertPool {
	pool := x509.NewCertPool()
	pool.AddCert(a.Certificate)
	return pool
}

// Issue returns a new certificate for servers and clients. Hosts are DNS names and IP addresses;
// changes modify the template before it is signed.
func (a *Authority) Issue(commonName string, hosts []string, changes ...func(*x509.Certificate)) *Pair {
	a.tb.Helper()
	template := &x509.Certificate{
		SerialNumber: newSerial(a.tb),
		Subject:      pkix.Name{CommonName: commonName},
		NotBefore:    time.Now().Add(-time.Hour),
		NotAfter:     time.Now().Add(12 * time.Hour),
		KeyUsage:     x509.KeyUsageDigitalSignature,
		ExtKeyUsage:  []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}
	for _, host := range hosts {
		if ip := net.ParseIP(host); ip != nil {
			template.IPAddresses = append(template.IPAddresses, ip)
		} else {
			template.DNSNames = append(template.DNSNames, host)
		}
	}
	for _, change := range changes {
		change(template)
	}
	key := newKey(a.tb)
	der, err := x509.CreateCertificate(rand.Reader, template, a.Certificate, &key.PublicKey, a.key)
	require.NoError(a.tb, err)
	parsed, err := x509.ParseCertificate(der)
	require.NoError(a.tb, err)
	keyDER, err := x509.MarshalPKCS8PrivateKey(key)
	require.NoError(a.tb, err)
	return &Pair{
		tb:          a.tb,
		Certificate: parsed,
		PEM:         encodePEM("CERTIFICATE", der),
		KeyPEM:      encodePEM("PRIVATE KEY", keyDER),
	}
}

// RevocationList returns a list, in DER, that revokes the certificates.
func (a *Authority) RevocationList(revoked ...*Pair) []byte {
	a.tb.Helper()
	list := &x509.RevocationList{
		Number: big.NewInt(time.Now().UnixNano()), ThisUpdate: time.Now(), NextUpdate: time.Now().Add(time.Hour),
	}
	for _, p := range revoked {
		list.RevokedCertificateEntries = append(list.RevokedCertificateEntries,
			x509.RevocationListEntry{SerialNumber: p.Certificate.SerialNumber, RevocationTime: time.Now()})
	}
	der, err := x509.CreateRevocationList(rand.Reader, list, a.Certificate, a.key)
	require.NoError(a.tb, err)
	return der
}

// RevocationListPEM returns the list of RevocationList in PEM.
func (a *Authority) RevocationListPEM(revoked ...*Pair) []byte {
	return encodePEM("X509 CRL", a.RevocationList(revoked...))
}

// ClientConfig returns the configuration of a client that trusts the authority. The client shows
// the certificate, unless it is nil.
func (a *Authority) ClientConfig(certificate *Pair) *tls.Config {
	cfg := &tls.Config{RootCAs: a.CertPool(), MinVersion: tls.VersionTLS12}
	if certificate != nil {
		own := certificate.TLSCertificate()
		// With the field Certificates, crypto/tls would leave out a certificate whose authority is
		// not in the server's list.
		cfg.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &own, nil }
	}
	return cfg
}

// Pair is a certificate and its key.
type Pair struct {
	Certificate *x509.Certificate
	PEM, KeyPEM []byte

	tb testing.TB
}

// TLSCertificate returns the pair as a tls.Certificate.
func (p *Pair) TLSCertificate() tls.Certificate {
	p.tb.Helper()
	pair, err := tls.X509KeyPair(p.PEM, p.KeyPEM)
	require.NoError(p.tb, err)
	return pair
}

// WriteFiles writes the pair to <dir>/<name>.crt and <name>.key and returns both paths.
func (p *Pair) WriteFiles(dir, name string) (certFile, keyFile string) {
	p.tb.Helper()
	return WriteFile(p.tb, dir, name+".crt", p.PEM), WriteFile(p.tb, dir, name+".key", p.KeyPEM)
}

// WriteFile writes a file and returns its path.
func WriteFile(tb testing.TB, dir, name string, content []byte) string {
	tb.Helper()
	path := filepath.Join(dir, name)
	require.NoError(tb, os.WriteFile(path, content, 0o600))
	return path
}

func encodePEM(kind string, der []byte) []byte {
	return pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der})
}

// TB returns the test that the authority belongs to.
func (a *Authority) TB() testing.TB { return a.tb }
