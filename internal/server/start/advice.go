package start

import (
	"cmp"
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// Contact is a member to which an operator can send a command.
type Contact struct {
	Member membership.Member

	// HasUsers says that the cluster requires authentication.
	HasUsers bool
}

// Command returns a dolmen command line for the log, between backticks. It includes the flags that
// are needed to reach the contact from the machine of the member that cfg describes.
func (c Contact) Command(cfg *config.Config, words ...string) string {
	words = slices.Concat([]string{"dolmen"}, words)
	if len(c.Member.ClientURLs) > 0 {
		endpoint := c.Member.ClientURLs[0]
		words = append(words, "--endpoints="+endpoint)
		if strings.HasPrefix(endpoint, "https:") {
			words = append(words, clientTLSFlags(cfg)...)
		}
	}
	if c.HasUsers && cfg.ClusterKey() == "" { // with the key, a command acts as root
		words = append(words, "--user=root")
	}
	return "`" + display.ShellLine(words...) + "`"
}

// clientTLSFlags returns the TLS flags with which a command on this machine can reach the client
// port of another member. It derives them from the TLS settings of this member, and so assumes that
// the other members have the same CA and the same rules for clients.
func clientTLSFlags(cfg *config.Config) (flags []string) {
	own := cfg.ClientTLS
	if own.ClusterKey != "" {
		return []string{"--cluster-key=" + absolute(own.ClusterKey)}
	}

	// First the flag for verifying the other member. With AutoTLS and no configured certificate, a
	// member generates a self-signed one, which no CA can verify. If the client port has no trusted
	// CA, that of the peer port may do. A wrong one would override the operator's ETCDCTL_CACERT.
	switch peerCA := cfg.PeerTLS.TrustedCAFile; {
	case own.AutoTLS && !own.HasCertificate():
		flags = append(flags, "--insecure-skip-tls-verify")
	case own.TrustedCAFile != "":
		flags = append(flags, "--cacert="+absolute(own.TrustedCAFile))
	case peerCA != "" && !certs.IsFromOtherAuthority(own.CertFile, peerCA):
		flags = append(flags, "--cacert="+absolute(peerCA))
	}

	// If the client port requires a certificate, the command presents this member's: the one for
	// outgoing connections (ClientCertFile), or else the server's.
	if own.HasCertificate() && own.RequiresCertificate() {
		flags = append(flags,
			"--cert="+absolute(cmp.Or(own.ClientCertFile, own.CertFile)),
			"--key="+absolute(cmp.Or(own.ClientKeyFile, own.KeyFile)))
	}
	return flags
}

// absolute returns a path that does not depend on the operator's working directory, if possible.
func absolute(path string) string {
	if full, err := filepath.Abs(path); err == nil {
		return full
	}
	return path
}

// findContact returns a voter other than absent, and prefers the one that has answered. It asks the
// voters, because the list does not show that one is down or has lost its data too. If none answers
// at its stored URL, the result is the first one.
func (s Starter) findContact(ctx context.Context, c runningCluster, absent uint64) Contact {
	answered, _ := memberAt(c.members, c.url)
	isUnusable := func(m membership.Member) bool { return m.ID == absent || m.IsLearner || !m.HasRun() }
	voters := slices.DeleteFunc(slices.Concat([]membership.Member{answered}, c.members), isUnusable)
	i := slices.IndexFunc(voters, func(m membership.Member) bool {
		other, err := s.askMember(ctx, m)
		return err == nil && other.id == c.id && other.listComplete
	})
	return Contact{Member: append(voters, answered)[max(i, 0)], HasUsers: c.hasUsers}
}

// AddWayBack adds the command that returns the data directory to etcd to the error of a member, if
// the directory was converted. It returns nil for nil.
func AddWayBack(cfg *config.Config, err error) error {
	if err == nil || !datadir.WasConverted(files.OS(), cfg.DataDir) {
		return err
	}
	if cfg.IsEmbedded {
		return fmt.Errorf("%w; Dolmen has converted the data directory, so before you start etcd on it again, "+
			"call MigrateBack of Dolmen's package etcd/embed", err)
	}
	command := []string{"dolmen", "migrate", "back", "--data-dir", absolute(cfg.DataDir)}
	if cfg.WALDir != "" {
		command = append(command, "--wal-dir", absolute(cfg.WALDir))
	}
	return fmt.Errorf("%w; Dolmen has converted the data directory, so before you start etcd on it again, run: %s",
		err, display.ShellLine(command...))
}
