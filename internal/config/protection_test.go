package config

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine/engines"
)

const (
	withCert    = " --cert-file=c --key-file=k"
	withClients = " --advertise-client-urls=http://a:1 --listen-client-urls="

	// unusedCA is how `karmadactl init` sets up the peer port.
	unusedCA = "--peer-client-cert-auth=false --peer-trusted-ca-file=ca --peer-cert-file=c --peer-key-file=k " +
		"--listen-peer-urls=http://0.0.0.0:2"
)

// checkWords returns the result of CheckProtections for flags and variables, and a file if its text
// is not empty.
func checkWords(t *testing.T, words, file string) error {
	if file != "" {
		words += " --config-file=" + mountFile(t, "a.yaml", file)
	}
	cfg, _, err := parseWords(words)
	require.NoError(t, err)
	cfg.Complete(noHost)
	return cfg.CheckProtections()
}

func TestProtectionsWithoutEffect(t *testing.T) {
	const section = "client-transport-security: {cert-file: c, key-file: k}\n"
	for _, test := range []struct{ words, file, names string }{
		{"--cluster-key=k", "name: a", "--cluster-key is ignored; set it as cluster-key"},
		{"DOLMEN_BACKUP_TO=/b", "name: a", "DOLMEN_BACKUP_TO"},
		{"--audit-level=all", "audit-level: auth", "--audit-level"},
		{"ETCD_CLIENT_CERT_AUTH=true", section, "client-transport-security.client-cert-auth"},
		{"", section + "trusted-ca-file: ca", "client-transport-security.trusted-ca-file"},
		{"", "client-transport-security: {ca-file: ca}", "client-transport-security.trusted-ca-file"},
		{"", "peer-transport-securty: {cert-file: c}\n" + section, "peer-transport-security.cert-file"},
		{"", "prefix-limit: /a/=1GiB", "set it as prefix-limits"},
		{"", "prefix-limit: {/a/: 1GiB}", "set it as prefix-limits"},
		{"", "backup: {to: /b}", "set it as backup-to"},
		{"", "name: a\n---\nprefix-limits:\n  - /a/=1GiB", "line 3"},
		{"DOLMEN_CLUSTER_KEY_FILE=k", "", "rename it to DOLMEN_CLUSTER_KEY"},
		{"ETCD_CLUSTER_KEY_FILE=k", "", "rename it to DOLMEN_CLUSTER_KEY"},
		{"", "cluster-key-file: k", "set it as cluster-key"},
		{"DOLMEN_CLUSTERKEY=k", "", "rename it to DOLMEN_CLUSTER_KEY"},

		{"--auto-tls --trusted-ca-file=ca" + withClients + "https://127.0.0.1:1", "", "--cert-file"},
		{"--peer-auto-tls --peer-client-cert-auth --listen-peer-urls=https://[::]:2", "", "--peer-cert-file"},
		{"--client-cert-auth" + withCert + withClients + "http://0.0.0.0:1", "", "--listen-client-urls"},
		{"--trusted-ca-file=ca" + withCert + withClients + "http://0.0.0.0:1", "", "--listen-client-urls"},
		{"--peer-client-cert-auth --listen-peer-urls=http://[::]:2", "", "--listen-peer-urls"},
		{"--client-cert-auth" + withCert + withClients + "https://0.0.0.0:1", "", "set --trusted-ca-file"},
		{"--peer-client-cert-auth --peer-cert-file=c --listen-peer-urls=https://[::]:2", "", "--peer-trusted-ca-file"},
		{"--client-cert-auth=false --trusted-ca-file=ca" + withClients + "0.0.0.0:1", "", "--listen-client-urls"},
		{unusedCA + " --join=a --insecure", "", "--listen-peer-urls"},
		{"--client-cert-auth --join=a --insecure", "", "--cert-file"},
		{"--client-cert-auth --image-defaults=dolmen", "", "--cert-file"},
		{"--image-defaults=dolmen --advertise-client-urls=http://a:1" + withCert, "", "--advertise-client-urls"},

		{"--audit-rules=/s/*=all", "", "write /s/=all"},
	} {
		t.Run(test.words+test.file, func(t *testing.T) {
			err := checkWords(t, test.words, test.file)
			require.ErrorIs(t, err, ErrUnprotected)
			require.ErrorContains(t, err, test.names)
		})
	}
}

func TestHarmlessSettingsStart(t *testing.T) {
	// Many guides for Kubernetes have such a file.
	const copied = `
enable-v2: true
discovery-fallback: proxy
client-transport-security: {ca-file: ca, trusted-ca-file: ca, cert-file: c, key-file: k, auto-tls: true}
peer-transport-security: {trusted-ca-file: ca, cert-file: c, key-file: k, peer-client-cert-auth: true}`

	const demands = "--client-cert-auth --trusted-ca-file=ca" + withCert
	for _, test := range [][2]string{
		{withClients + "http://0.0.0.0:1"},
		{withCert + withClients + "http://0.0.0.0:1"},
		{demands},
		{unusedCA},
		{"--client-cert-auth=false --trusted-ca-file=ca" + withClients + "http://0.0.0.0:1"},
		{demands + withClients + "http://0.0.0.0:1,https://0.0.0.0:1"},
		{demands + " ETCD_AUTO_TLS=true" + withClients + "https://0.0.0.0:1"},
		{"--trusted-ca-file=ca --listen-metrics-urls=https://[::]:2" + withCert + withClients + "http://0.0.0.0:1"},
		{"ETCD_PEER_CA_FILE=ca DOLMEN_SERVICE_HOST=a DOLMEN_PEERS_PORT=1 DOLMEN_BACKUP_PORT=1 DOLMEN_PORT=1"},
		{"ETCD_AUTO_TLS=true --snapshot-count=5 --cors=* --client-cert-auth=false", copied},
		{"--backup-to=/b", "backup-to: /b\nsnapshot_cuont: 5\nprefix-limit:\n---\nname: a"},
	} {
		require.NoError(t, checkWords(t, test[0], test[1]), test)
	}
}

func TestImageUsesItsCertificate(t *testing.T) {
	const own = "--image-defaults=dolmen"
	for words, want := range map[string]string{
		own + withCert:               "https://0.0.0.0:2379 https://10.1.2.3:2379",
		own + " --auto-tls":          "https://0.0.0.0:2379 https://10.1.2.3:2379",
		own + withCert + " --join=a": "https://0.0.0.0:2379 https://0.0.0.0:2379",

		own + withCert + " --listen-client-urls=http://0.0.0.0:2379": "http://0.0.0.0:2379 http://10.1.2.3:2379",
		inBitnami + "ALLOW_NONE_AUTHENTICATION=yes" + withCert:       "https://0.0.0.0:2379 https://127.0.0.1:2379",
	} {
		cfg, _, err := parseWords(words)
		require.NoError(t, err, words)
		cfg.Complete(func() (string, error) { return "10.1.2.3", nil })
		require.Equal(t, want, joinURLs(cfg.ListenClientURLs)+" "+joinURLs(cfg.AdvertiseClientURLs), words)
		require.Equal(t, strings.HasPrefix(want, "https"), cfg.Image.AddsTLS, words)
	}
}

func TestAuditLogImpliesLevel(t *testing.T) {
	for words, want := range map[string]string{
		"--audit-log=a.log":                    "write",
		"DOLMEN_AUDIT_LOG=stdout":              "write",
		"--audit-log=a.log --audit-level=none": "none",
		"--audit-rules=/a/=all":                "none",

		"--config-file=" + mountFile(t, "a.yaml", "audit-log: a.log"): "write",
	} {
		cfg, _, err := parseWords(words)
		require.NoError(t, err)
		require.Equal(t, want, cfg.Audit.Level, words)
	}
}

func TestReloadRefusesMisspelledProtection(t *testing.T) {
	running, _, err := FromFile(File{"a.yaml", "prefix-limits: /a/=1GiB"}, engines.DescribeAll())
	require.NoError(t, err)
	wanted, _, err := FromFile(File{"a.yaml", "prefix-limit: /a/=2GiB"}, engines.DescribeAll())
	require.NoError(t, err)
	_, _, _, err = running.MergeFile(wanted)
	require.ErrorIs(t, err, ErrUnprotected)
}
