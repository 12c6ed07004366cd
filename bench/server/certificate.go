package server

import (
	"crypto/x509"
	"fmt"
	"os"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/certs"
)

// Certificate is a certificate for 127.0.0.1, with its key.
type Certificate struct {
	File, KeyFile string
	// Roots has the authority that clients must trust: the certificate itself.
	Roots *x509.CertPool
}

// NewCertificate creates a certificate in a directory.
func NewCertificate(dir string) (*Certificate, error) {
	c := &Certificate{}
	var err error
	if c.File, c.KeyFile, err = certs.GenerateSelfSigned(files.OS(), dir, []string{"127.0.0.1"}, 1, time.Now(),
		zap.NewNop()); err != nil {
		return nil, err
	}
	c.Roots, err = ReadRoots(c.File)
	return c, err
}

// ReadRoots returns the authorities in a file.
func ReadRoots(path string) (*x509.CertPool, error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(text) {
		return nil, fmt.Errorf("%s has no certificate", path)
	}
	return roots, nil
}
