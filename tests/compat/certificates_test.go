package compat

import (
	"testing"

	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/tests/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// certified is a caller with a client certificate of a common name.
func (r *realm) certified(secure *harness.TLSFiles, name string, pairs ...string) caller {
	return caller{
		name:     "certificate of " + name,
		conn:     r.dialAs(secure, name),
		metadata: func(*realm) []string { return pairs },
	}
}

func (r *realm) dialAs(secure *harness.TLSFiles, name string) *grpc.ClientConn {
	return r.server.DialAs(secure.Authority.ClientConfig(secure.Authority.Issue(name, nil)))
}

// TestCertificates: with --client-cert-auth the common name of a client's certificate is a user,
// unless a token says something else.
func TestCertificates(t *testing.T) {
	t.Parallel()
	secure := harness.NewTLSFiles(t)
	nameless := secure.Authority.ClientConfig(secure.Authority.Issue("", nil))
	for _, user := range []string{
		"root", "reader", "writer", "foreign", "open", "joined", "roleless", "deleted", "nopassword",
		"no such user", "",
	} {
		t.Run(user, func(t *testing.T) {
			compare(t, harness.Options{TLS: nameless, Args: append(secure.ArgsWithClients(), cheapPasswords)},
				func(r *Recorder) {
					w := newRealm(r)
					c := w.certified(secure, user)
					if user == "root" && r.role.isFollower() {
						// The leader does not believe the user that a follower names. etcd asks it
						// again until the request times out, and Dolmen returns its refusal.
						c.omitted = pb.Cluster_MemberPromote_FullMethodName
					}
					w.tryAll(c)
				})
		})
	}
	t.Run("with tokens", func(t *testing.T) {
		compare(t, harness.Options{TLS: nameless, Args: append(secure.ArgsWithClients(), cheapPasswords)},
			func(r *Recorder) {
				w := newRealm(r)
				reader, root := w.token("reader"), w.token("root")
				for _, user := range []string{"root", "reader"} {
					for _, pairs := range [][]string{
						{"token", "nonsense"}, {"token", "abcdefghijklmnop.3"}, {"token", ""},
						{"authorization", "nonsense"}, {"authorization", ""},
						{"token", reader}, {"token", root}, {"grpcgateway-accept", "application/json"},
						{"grpcgateway-accept", "application/json", "token", root},
					} {
						c := w.certified(secure, user, pairs...)
						c.name += " and " + pairs[0]
						w.tryOne(c)
					}
				}
				bad := w.certified(secure, "root", "token", "nonsense")
				bad.name += " and a bad token"
				w.tryAll(bad)
			})
	})
}

// TestCertificatesWithoutAuth: without --client-cert-auth, the common name of a client's
// certificate is no user name.
func TestCertificatesWithoutAuth(t *testing.T) {
	secure := harness.NewTLSFiles(t)
	root := secure.Authority.ClientConfig(secure.Authority.Issue("root", nil))
	args := append([]string{"--trusted-ca-file=" + secure.CAFile, cheapPasswords}, secure.Args...)
	compare(t, harness.Options{TLS: root, Args: args}, func(r *Recorder) {
		w := newRealm(r)
		w.tryOne(w.certified(secure, "root"))
		w.tryOne(w.certified(secure, "reader"))
	})
}
