package online

import (
	"errors"
	"fmt"
	"os"
	"slices"

	"github.com/spf13/cobra"

	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// needsNoMember reports whether a command of etcdctl works without a cluster.
func needsNoMember(cmd *cobra.Command) bool {
	names := []string{"version", "help", "options", "completion", "restore", cobra.ShellCompRequestCmd}
	return slices.Contains(names, cmd.Name())
}

// applyCertificates gives a command of etcdctl a certificate from the cluster key, if its flags or
// variables name one. It reports whether they do. Otherwise it converts the certificate files, if
// etcdctl cannot read them.
func applyCertificates(p *command.Process, cmd *cobra.Command) (hasKey bool, err error) {
	defer func() { cmd.SilenceUsage = cmd.SilenceUsage || err != nil }()

	if needsNoMember(cmd) {
		return false, nil
	}

	if err := convertCertificates(cmd.Flags(), readDestination(cmd.Flags())); err != nil {
		return false, err
	}

	a, err := readAccess(copyAccessFlags(cmd.Flags()), p.Environ)
	if errors.Is(err, errKeyBesideFiles) {
		return false, err
	}
	if err != nil {
		return false, nil //nolint:nilerr // the command reports other mistakes in etcdctl's words
	}
	if a.ClusterKey == "" {
		return false, convertCertificates(cmd.Flags(), a)
	}

	key, err := certs.ReadClusterKey(a.ClusterKey)
	if err != nil {
		return false, err
	}
	issued, err := key.IssueOwn(a.KeyUser)
	if err != nil {
		return false, err
	}

	contents := map[string][]byte{"cacert": issued.CA, "cert": issued.Cert, "key": issued.Key}
	if err := setFileFlags(cmd.Flags(), contents); err != nil {
		return false, fmt.Errorf("--cluster-key: %w; use the files of `dolmen certs client root` instead", err)
	}

	// The files now stand for the key.
	_ = os.Unsetenv("ETCDCTL_CLUSTER_KEY") // it fails only for an invalid name
	if f := cmd.Flags().Lookup(config.ClusterKeyFlag); f != nil {
		f.Changed = false
	}
	return true, nil
}
