package certs

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"

	"github.com/dolmen-io/dolmen/internal/base/input"
	"github.com/dolmen-io/dolmen/internal/certs/pemfile"
)

// ReadKeyPair reads a certificate and its key, in all the forms that a Store or etcd's client
// accepts.
func ReadKeyPair(certFile, keyFile string) (*tls.Certificate, error) {
	if certFile == "" || keyFile == "" {
		return nil, fmt.Errorf("KeyFile and CertFile must both be present[key: %v, cert: %v]", keyFile, certFile)
	}
	cert, err := input.ReadFile(certFile)
	if err != nil {
		return nil, err
	}
	key, err := input.ReadFile(keyFile)
	if err != nil {
		return nil, err
	}

	pair, err := parseKeyPair([]string{certFile, keyFile}, [][]byte{cert, key})
	if err != nil {
		if plain, plainErr := tls.X509KeyPair(cert, key); plainErr == nil { // it skips damaged blocks
			return &plain, nil
		}
		return nil, err
	}
	return pair.(*keyPair).tls, nil
}

// ReadAuthorities reads a file with trusted certificates, in all the forms that a Store or etcd's
// client accepts.
//
// For a readable file without a usable certificate, it returns an empty pool beside the error,
// because such a file does no harm to a caller that verifies no server. For an empty file, that
// error is pemfile.ErrNoBlock.
func ReadAuthorities(path string) (all []*x509.Certificate, pool *x509.CertPool, err error) {
	content, err := input.ReadFile(path)
	if err != nil {
		return nil, nil, err
	}
	if all, err = pemfile.FindCertificates(content); err != nil {
		return nil, x509.NewCertPool(), fmt.Errorf("%s: %w", path, err)
	}
	return all, newAuthorities(all).pool, nil
}
