package servertest

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"os/exec"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestMadeCertificatesAreSound verifies the created certificates with the standard library.
func TestMadeCertificatesAreSound(t *testing.T) {
	a := NewAuthority(t, "authority")
	require.Equal(t, t, a.TB())
	pair := a.Issue("name", []string{"127.0.0.1", "host"})
	_, err := pair.Certificate.Verify(x509.VerifyOptions{Roots: a.CertPool(), DNSName: "host"})
	require.NoError(t, err)
	require.NoError(t, pair.Certificate.VerifyHostname("127.0.0.1"))

	certFile, keyFile := pair.WriteFiles(t.TempDir(), "x")
	_, err = tls.LoadX509KeyPair(certFile, keyFile)
	require.NoError(t, err)
	require.True(t, x509.NewCertPool().AppendCertsFromPEM(a.PEM()))

	list, err := x509.ParseRevocationList(a.RevocationList(pair))
	require.NoError(t, err)
	require.NoError(t, list.CheckSignatureFrom(a.Certificate))
	require.Equal(t, pair.Certificate.SerialNumber, list.RevokedCertificateEntries[0].SerialNumber)
	require.Contains(t, string(a.RevocationListPEM()), "X509 CRL")

	require.Nil(t, a.ClientConfig(nil).GetClientCertificate)
	shown, err := a.ClientConfig(pair).GetClientCertificate(nil)
	require.NoError(t, err)
	require.Equal(t, pair.Certificate.Raw, shown.Certificate[0])
}

// TestAddress: no address is given twice, also not by the pool of another process.
func TestAddress(t *testing.T) {
	var other portPool
	seen := map[string]bool{}
	for range 50 * blockSize {
		theirs, err := other.take()
		require.NoError(t, err)
		for _, address := range []string{Address(t), theirs} {
			require.False(t, seen[address], address)
			seen[address] = true
		}
	}
}

// TestAddressInUse: a port on which another program listens is skipped.
func TestAddressInUse(t *testing.T) {
	var pool portPool
	require.NoError(t, pool.claimBlockLocked())
	next := pool.unused[0]
	if used, err := listen(next); err == nil { // otherwise it is in use already
		defer used.Close()
	}

	address, err := pool.take()
	require.NoError(t, err)
	require.NotEqual(t, fmt.Sprintf("127.0.0.1:%d", next), address)
}

// TestAddressWhileChildrenStart: the check of a port leaves no listener behind in a child process.
func TestAddressWhileChildrenStart(t *testing.T) {
	var running sync.WaitGroup
	t.Cleanup(running.Wait)
	running.Go(func() {
		for t.Context().Err() == nil {
			_ = exec.CommandContext(t.Context(), "true").Run() // the end of the test may kill it
		}
	})

	for range 50 * blockSize {
		l, err := net.Listen("tcp", Address(t))
		require.NoError(t, err)
		require.NoError(t, l.Close())
	}
}
