package server

import (
	"crypto/x509"
	"fmt"
	"os"
	"time"

	"go.uber.org/zap"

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
	c := &Certificate{Roots: x509.NewCertPool()}
	var err error
	if c.File, c.KeyFile, err = certs.GenerateSelfSigned(dir, []string{"127.0.0.1"}, 1, time.Now(),
		zap.NewNop()); err != nil {
		return nil, err
	}
	text, err := os.ReadFile(c.File)
	if err != nil {
		return nil, err
	}
	if !c.Roots.AppendCertsFromPEM(text) {
		return nil, fmt.Errorf("%s has no certificate", c.File)
	}
	return c, nil
}
