package certs

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"

	"github.com/dolmen-io/dolmen/internal/certs/pemfile"
)

// ReadKeyPair reads a certificate and its key, in all the forms that a Store accepts.
func ReadKeyPair(certFile, keyFile string) (*tls.Certificate, error) {
	if certFile == "" || keyFile == "" {
		return nil, fmt.Errorf("KeyFile and CertFile must both be present[key: %v, cert: %v]", keyFile, certFile)
	}
	cert, err := os.ReadFile(certFile)
	if err != nil {
		return nil, err
	}
	key, err := os.ReadFile(keyFile)
	if err != nil {
		return nil, err
	}

	pair, err := parseKeyPair([]string{certFile, keyFile}, [][]byte{cert, key})
	if err != nil {
		return nil, err
	}
	return pair.(*keyPair).tls, nil
}

// ReadAuthorities reads a file with trusted certificates, in all the forms that a Store accepts.
// For an empty file, the error is pemfile.ErrNoBlock.
func ReadAuthorities(path string) (all []*x509.Certificate, pool *x509.CertPool, err error) {
	content, err := os.ReadFile(path)
	if err != nil {
		return nil, nil, err
	}
	if all, err = pemfile.ParseCertificates(content); err != nil {
		return nil, nil, fmt.Errorf("%s: %w", path, err)
	}
	return all, newAuthorities(all).pool, nil
}
