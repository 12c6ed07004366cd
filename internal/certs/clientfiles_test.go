package certs

import (
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/certs/pemfile"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

// TestFilesOfClients: a client reads the files that etcd's client reads, and trusts no certificate
// that the operator has disabled.
func TestFilesOfClients(t *testing.T) {
	dir := t.TempDir()
	authority := servertest.NewAuthority(t, "first")
	first, other := string(authority.PEM()), string(servertest.NewAuthority(t, "other").PEM())
	certFile, keyFile := authority.Issue("client", nil).WriteFiles(dir, "client")
	cert, err := os.ReadFile(certFile)
	require.NoError(t, err)
	prefixLines := func(prefix string) string { return prefix + strings.ReplaceAll(other, "\n", "\n"+prefix) + "\n" }

	for name, test := range map[string]struct {
		appended    string
		trusted     int
		suitsMember bool
	}{
		"commented out":   {prefixLines("# "), 1, true},
		"other comments":  {prefixLines("// "), 1, false},
		"indented":        {prefixLines("  "), 1, true},
		"byte order mark": {"\uFEFF" + other, 2, true},
		"truncated":       {other[:100], 1, false},
		"old block type":  {strings.ReplaceAll(other, "CERTIFICATE", "X509 CERTIFICATE"), 2, true},
	} {
		t.Run(name, func(t *testing.T) {
			all, _, err := ReadAuthorities(servertest.WriteFile(t, dir, "ca", []byte(first+test.appended)))
			require.NoError(t, err)
			require.Len(t, all, test.trusted)
			require.Equal(t, "first", all[0].Subject.CommonName)

			pair, err := ReadKeyPair(servertest.WriteFile(t, dir, "cert", []byte(string(cert)+test.appended)), keyFile)
			require.NoError(t, err)
			require.Equal(t, "client", pair.Leaf.Subject.CommonName)

			_, err = pemfile.ParseCertificates([]byte(first + test.appended))
			require.Equal(t, test.suitsMember, err == nil, err)
		})
	}

	_, pool, err := ReadAuthorities(servertest.WriteFile(t, dir, "ca", []byte(other[:100])))
	require.ErrorContains(t, err, "damaged or incomplete")
	require.NotNil(t, pool)
}
