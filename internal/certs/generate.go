package certs

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"math/big"
	"net"
	"path/filepath"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

const (
	certName, keyName = "cert.pem", "key.pem"
	// year is 365 days, as in etcd.
	year = 365 * 24 * time.Hour
	// serialBits is the size of random serial numbers; RFC 5280 allows 159 bits.
	serialBits = 128
)

// GenerateSelfSigned creates a self-signed certificate for --auto-tls. It writes the certificate
// and its key to cert.pem and key.pem in dir, and returns their absolute paths. hosts are those of
// the listen URLs, with or without a port, and years is the validity.
//
// If dir already has a usable pair that has not expired, it is kept, even if hosts have changed.
func GenerateSelfSigned(
	fsys files.System, dir string, hosts []string, years uint, now time.Time, lg *zap.Logger,
) (certFile, keyFile string, err error) {
	if years == 0 {
		// The text is etcd's.
		return "", "", errors.New("selfSignedCertValidity is invalid,it should be greater than 0")
	}

	if dir, err = filepath.Abs(dir); err != nil {
		return "", "", fmt.Errorf("generate a certificate: %w", err)
	}
	certFile, keyFile, found := FindSelfSigned(dir, now)
	if found {
		return certFile, keyFile, nil
	}

	expiry := now.Add(time.Duration(years) * year)
	lg.Warn("automatically generate certificates", zap.Time("certificate-validity-bound-not-after", expiry))
	certPEM, keyPEM, err := createSelfSigned(hosts, now, expiry)
	if err != nil {
		return "", "", fmt.Errorf("generate a certificate: %w", err)
	}

	if err := files.MkdirAllOwned(dir, 0o700); err != nil {
		return "", "", fmt.Errorf("generate a certificate: %w", err)
	}
	for _, file := range []struct {
		kind, path string
		content    []byte
	}{{"key", keyFile, keyPEM}, {"cert", certFile, certPEM}} {
		if err := files.WriteFrom(fsys, file.path, bytes.NewReader(file.content)); err != nil {
			return "", "", fmt.Errorf("generate a certificate: %w", err)
		}
		lg.Info("created "+file.kind+" file", zap.String("path", file.path))
	}
	return certFile, keyFile, nil
}

// isUsablePair reports whether the pair of an earlier start is complete and has not expired.
func isUsablePair(certFile, keyFile string, now time.Time) bool {
	pair, err := tls.LoadX509KeyPair(certFile, keyFile)
	return err == nil && pair.Leaf != nil && now.Before(pair.Leaf.NotAfter)
}

// createSelfSigned returns a new certificate and its key in PEM. The certificate has the same
// properties as one of etcd.
func createSelfSigned(hosts []string, now, expiry time.Time) (certPEM, keyPEM []byte, err error) {
	serial, err := rand.Int(rand.Reader, new(big.Int).Lsh(big.NewInt(1), serialBits))
	if err != nil {
		return nil, nil, err
	}
	template := &x509.Certificate{
		SerialNumber:          serial,
		Subject:               pkix.Name{Organization: []string{"etcd"}},
		NotBefore:             now,
		NotAfter:              expiry,
		KeyUsage:              x509.KeyUsageKeyEncipherment | x509.KeyUsageDigitalSignature | x509.KeyUsageCRLSign,
		ExtKeyUsage:           []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
		BasicConstraintsValid: true,
		IsCA:                  true,
	}
	addHosts(template, hosts)

	pair, err := sign(template, nil)
	if err != nil {
		return nil, nil, err
	}
	keyDER, err := x509.MarshalECPrivateKey(pair.PrivateKey.(*ecdsa.PrivateKey))
	if err != nil {
		return nil, nil, err
	}
	return encodeCertificate(pair.Leaf), pem.EncodeToMemory(&pem.Block{Type: "EC PRIVATE KEY", Bytes: keyDER}), nil
}

// addHosts adds the names and IP addresses of the hosts to a certificate.
func addHosts(template *x509.Certificate, hosts []string) {
	for _, hostport := range hosts {
		host, _, err := net.SplitHostPort(hostport)
		if err != nil {
			host = hostport // there is no port
		}
		if ip := net.ParseIP(host); ip != nil {
			template.IPAddresses = append(template.IPAddresses, ip)
		} else if host != "" && !slices.Contains(template.DNSNames, host) {
			template.DNSNames = append(template.DNSNames, host)
		}
	}
}

// FindSelfSigned returns the files of GenerateSelfSigned, and reports whether they are usable.
func FindSelfSigned(dir string, now time.Time) (certFile, keyFile string, found bool) {
	certFile, keyFile = filepath.Join(dir, certName), filepath.Join(dir, keyName)
	return certFile, keyFile, isUsablePair(certFile, keyFile, now)
}
