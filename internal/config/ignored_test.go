package config

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine/engines"
)

// TestEverySettingHasKey: a member with a configuration file can have all that a flag can set.
func TestEverySettingHasKey(t *testing.T) {
	for _, o := range newOptionTable(Default()).options {
		if o.group != "Other" { // these flags choose the file or the image, or do nothing
			require.NotEmpty(t, o.key, "--%s", o.Name)
		}
	}
}

// parseBeside parses flags and variables beside a configuration file. It also returns the names of
// those that a notice calls ignored.
func parseBeside(t *testing.T, file string, args, environ []string) (cfg *Config, ignored []string, err error) {
	path := filepath.Join(t.TempDir(), "conf.yml")
	require.NoError(t, os.WriteFile(path, []byte(file), 0o600))
	cfg, notices, err := Parse(append(args, "--config-file", path), environ, engines.DescribeAll())
	for _, n := range notices {
		require.NotContains(t, fieldsText(n.Fields), "hunter2")
		if strings.HasPrefix(n.Message, "a flag or variable is ignored") {
			ignored = append(ignored, n.Fields[0].String)
		}
	}
	return cfg, ignored, err
}

func TestIgnoredFlagsAreNamed(t *testing.T) {
	_, ignored, err := parseBeside(t, "name: a\nlog-level: debug\nbackup-keep: 60m",
		[]string{
			"--name=a", "--backup-keep=1h", "--image-defaults=dolmen", // these lose nothing
			"--log-level=info", "--peer-crl-file=crl", "--experimental-memory-mlock",
		},
		[]string{
			"DOLMEN_NAME=a", "ETCD_VERSION=3", "ETCD_PORT=1", "DOLMEN_CORS=",
			"ETCD_CLIENT_CERT_AUTH=true", "DOLMEN_DISCOVERY_PASSWORD=hunter2", "DOLMEN_MAX_WATCHES=many",
		})
	require.NoError(t, err)
	require.Equal(t, []string{
		"--experimental-memory-mlock", "--log-level", "--peer-crl-file",
		"ETCD_CLIENT_CERT_AUTH", "DOLMEN_DISCOVERY_PASSWORD", "DOLMEN_MAX_WATCHES",
	}, ignored)

	// The ignored flag may be the reason for an error.
	_, ignored, err = parseBeside(t, "audit-keep: 90d", []string{"--audit-log=a.log"}, nil)
	require.Error(t, err)
	require.Equal(t, []string{"--audit-log"}, ignored)
}

// TestNewKeysLeaveOldFilesAlone: files have had these lines without effect, as they have in etcd.
func TestNewKeysLeaveOldFilesAlone(t *testing.T) {
	const old = "client-crl-file: a\npeer-crl-file: b\nraft-read-timeout: 1m\nraft-write-timeout: x\n" +
		"discovery-fallback: proxy\n"
	cfg, _, err := parseBeside(t, old, nil, nil)
	require.NoError(t, err)
	require.Empty(t, differences(cfg))

	cfg, _, err = parseBeside(t, "socket-options: {raft-read-timeout: 1m, raft-write-timeout: 1s}", nil, nil)
	require.NoError(t, err)
	require.Equal(t, "raft-read-timeout = 1m0s\n", differences(cfg), "5s is the least")
}
