package certs

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
)

// errNoCertificate is the refusal of a client that shows none.
var errNoCertificate = errors.New("a certificate is required")

// CheckClient returns the error with which a listener would refuse a client that has this
// configuration, whatever its address is. It makes no connection.
func (s *Store) CheckClient(client *tls.Config) error {
	if !s.requiresClientCert() {
		return nil
	}
	shown, err := chainOf(client)
	if err != nil {
		return err
	}

	current := s.checkFiles()
	var roots *x509.CertPool // nil stands for the system's authorities
	if s.slots.trusted != noSlot {
		roots = current.authoritiesAt(s.slots.trusted).pool
	}
	verified, err := s.verify(shown, roots, x509.ExtKeyUsageClientAuth)
	if err != nil {
		return err
	}
	if err := s.checkNames(verified); err != nil {
		return err
	}
	return s.checkRevoked(current, shown, verified)
}

// CheckTrustOf returns the error with which a client that has this configuration would refuse the
// store's certificate, whatever host it connects to. It makes no connection.
func (s *Store) CheckTrustOf(client *tls.Config) error {
	_, err := s.verify(s.checkFiles().chainAt(s.slots.server), client.RootCAs, x509.ExtKeyUsageServerAuth)
	return err
}

// chainOf returns the certificates that a client shows, the leaf first.
func chainOf(client *tls.Config) (chain []*x509.Certificate, err error) {
	if client.GetClientCertificate == nil {
		return nil, errNoCertificate
	}
	pair, err := client.GetClientCertificate(&tls.CertificateRequestInfo{})
	if err != nil {
		return nil, err
	}
	if pair == nil || len(pair.Certificate) == 0 {
		return nil, errNoCertificate
	}

	for _, der := range pair.Certificate {
		cert, err := x509.ParseCertificate(der)
		if err != nil {
			return nil, err
		}
		chain = append(chain, cert)
	}
	return chain, nil
}

// verify verifies a chain as crypto/tls does, except for the host.
func (s *Store) verify(
	chain []*x509.Certificate, roots *x509.CertPool, usage x509.ExtKeyUsage,
) ([][]*x509.Certificate, error) {
	return chain[0].Verify(x509.VerifyOptions{
		Roots: roots, Intermediates: newAuthorities(chain[1:]).pool,
		KeyUsages: []x509.ExtKeyUsage{usage}, CurrentTime: s.cfg.Now(),
	})
}
