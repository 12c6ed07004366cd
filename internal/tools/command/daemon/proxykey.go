package daemon

import (
	"errors"
	"fmt"
	"slices"

	"github.com/spf13/pflag"

	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/state/auth"
)

// readClusterKey completes and checks the proxy's flags for the cluster key. The key covers both
// sides or none: a proxy that admits clients without a certificate would lend them its own.
func (f *proxyFlags) readClusterKey(flags *pflag.FlagSet, environ []string) (err error) {
	others := []string{
		"cacert", "cert", "key", "insecure-skip-tls-verify",
		"cert-file", "key-file", "trusted-ca-file", "client-crl-file", "auto-tls",
	}
	other := slices.IndexFunc(others, flags.Changed)
	if other < 0 && !flags.Changed(config.ClusterKeyFlag) {
		_, f.clusterKey, err = config.LookupVariable(environ, config.ClusterKeyFlag)
	}

	switch {
	case err != nil:
		return err
	case f.clusterKey == "" && f.clusterKeyHosts != "":
		return errors.New("--cluster-key-hosts needs --cluster-key")
	case f.clusterKey == "":
		return nil
	case other >= 0:
		return fmt.Errorf("--cluster-key provides all certificates of the proxy; remove --%s, or the key", others[other])
	}

	hosts, err := config.ParseHosts(f.clusterKeyHosts)
	if err != nil {
		return fmt.Errorf("--cluster-key-hosts: %w", err)
	}
	for _, address := range []string{f.listen, f.metrics, f.proxy.Registration.URL} {
		own, _ := config.ParseHosts(address) // an address such as ":23790" has no host
		hosts = append(hosts, own...)
	}

	c := &f.clients.certs
	c.ClusterKeyFile, c.Hosts = f.clusterKey, append(hosts, certs.MachineHosts()...)
	return nil
}

// useClusterKey sets the certificates for the connections to members, if there is a cluster key.
// The one for the calls of clients names no user.
func (f *proxyFlags) useClusterKey() (err error) {
	if f.clusterKey == "" {
		return nil
	}
	if f.proxy.Members.TLS, err = certs.FollowClusterKey(f.clusterKey, ""); err != nil {
		return err
	}
	f.proxy.RootTLS, err = certs.FollowClusterKey(f.clusterKey, auth.RootUser)
	return err
}
