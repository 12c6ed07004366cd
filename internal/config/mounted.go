package config

import (
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// HostPathFunc returns the path at which this process finds a file of a member in a container.
type HostPathFunc func(name string) (string, error)

// ParseMounted is Parse for a caller outside the member's container. It reads the configuration
// file and the password file at their host paths. The paths in the result remain the member's.
func ParseMounted(
	args, environ []string, engines engine.Descriptions, hostPath HostPathFunc,
) (*Config, Notices, error) {
	t := newOptionTable(defaultWith(engines))
	if t.flags.Parse(t.joinBooleans(args)) != nil || t.flags.NArg() > 0 {
		return Parse(args, environ, engines) // it explains the error
	}
	env := environment{values: map[string]string{}}
	env.load(environ)

	// Of two values for a flag or a variable, the later one counts.
	if path, err := t.filePath(&env); err == nil && path != "" {
		if path, err = hostPath(path); err != nil {
			return Default(), nil, err
		}
		args = slices.Concat(args, []string{"--config-file=" + path})
	}
	if variable, path, err := env.lookup(rootPasswordFileName); err == nil && path != "" {
		if path, err = hostPath(trimQuotes(path)); err != nil {
			return Default(), nil, err
		}
		environ = slices.Concat(environ, []string{variable + "=" + path})
	}
	return Parse(args, environ, engines)
}

// UseHostPaths replaces the paths of the data, the raft log and the TLS files by their host paths.
func (c *Config) UseHostPaths(hostPath HostPathFunc) (err error) {
	paths := []*string{&c.DataDir, &c.WALDir}
	for _, t := range []*TLS{&c.ClientTLS, &c.PeerTLS} {
		paths = append(paths, &t.CertFile, &t.KeyFile, &t.ClientCertFile, &t.ClientKeyFile)
		paths = append(paths, &t.TrustedCAFile, &t.CRLFile, &t.ClusterKey)
	}
	for _, path := range paths {
		if *path == "" {
			continue
		}
		if *path, err = hostPath(*path); err != nil {
			return err
		}
	}
	return nil
}

// BitnamiImageVariable is set in the replacement of Bitnami's image, and selects its rules.
const BitnamiImageVariable = prefixDolmen + "IMAGE_DEFAULTS=" + imageBitnami

// HasBitnamiVariables reports whether environ has a variable that only Bitnami's image reads.
func HasBitnamiVariables(environ []string) bool {
	return slices.ContainsFunc(environ, func(pair string) bool {
		name, value, _ := strings.Cut(pair, "=")
		isLogin := name == rootPasswordVariable || name == rootPasswordFileVariable || name == allowNoneVariable
		return value != "" && (isLogin || strings.HasPrefix(name, "ETCD_CFG_") || bitnamiSwitches()[name] != "")
	})
}

// IsBitnamiConfigPath reports whether Bitnami's image looks for configuration files at a path.
func IsBitnamiConfigPath(path string) bool { return strings.HasPrefix(path+"/", bitnamiConfigDir+"/") }
