package harness

import (
	"testing"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

// TLSFiles has the certificates of a TLS server and its clients. Authority has signed the server's
// certificate, which is valid for 127.0.0.1 and localhost, and signs those of clients. With
// --client-cert-auth, the common names of client certificates are user names.
type TLSFiles struct {
	Authority *servertest.Authority
	// Args are the server's flags --cert-file and --key-file; CAFile is for --trusted-ca-file.
	Args   []string
	CAFile string
	// Dir is where the files are.
	Dir string
}

// NewTLSFiles creates an authority and a server certificate. The files are removed when the test
// ends.
//
//	s := harness.NewTLSFiles(t)
//	server := harness.Start(t, harness.SubjectKind(), harness.Options{
//		TLS:  s.Authority.Client(s.Authority.Issue("root", nil)),
//		Args: s.ArgsWithClients(),
//	})
func NewTLSFiles(tb testing.TB) *TLSFiles {
	tb.Helper()
	s := &TLSFiles{Authority: servertest.NewAuthority(tb, "test authority"), Dir: tb.TempDir()}
	certFile, keyFile := s.Authority.Issue("server", []string{"127.0.0.1", "localhost"}).WriteFiles(s.Dir, "server")
	s.Args = []string{"--cert-file=" + certFile, "--key-file=" + keyFile}
	s.CAFile = servertest.WriteFile(tb, s.Dir, "ca.crt", s.Authority.PEM())
	return s
}

// ArgsWithClients returns the flags of a server that requires client certificates.
func (t *TLSFiles) ArgsWithClients() []string {
	return append(t.Args[:len(t.Args):len(t.Args)], "--trusted-ca-file="+t.CAFile, "--client-cert-auth")
}
