package config

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
)

func parseWithKey(flags string) (*Config, error) {
	cfg, _, err := Parse(strings.Fields(flags), []string{`DOLMEN_CLUSTER_KEY="k"`}, engines.DescribeAll())
	cfg.Complete(func() (string, error) { return "10.1.2.3", nil })
	return cfg, err
}

func TestClusterKeyDefaults(t *testing.T) {
	for flags, want := range map[string]string{
		"":                                      "https://localhost:2379 https://localhost:2379 default=https://localhost:2380",
		"--name=a":                              "https://localhost:2379 https://localhost:2379 a=https://localhost:2380",
		"--name=a --listen-peer-urls=0.0.0.0:7": "https://localhost:2379 https://localhost:2379 a=https://10.1.2.3:7",
		"--image-defaults=dolmen":               "https://0.0.0.0:2379 https://10.1.2.3:2379 default=https://localhost:2380",
		"--join=a,b --client-cert-auth":         "https://0.0.0.0:2379 https://0.0.0.0:2379 ",
		"--join=a,b --image-defaults=dolmen":    "https://0.0.0.0:2379 https://0.0.0.0:2379 ",
	} {
		cfg, err := parseWithKey(flags + " --listen-metrics-urls=http://127.0.0.1:2381")
		require.NoError(t, err, flags)
		got := []string{joinURLs(cfg.ListenClientURLs), joinURLs(cfg.AdvertiseClientURLs), cfg.InitialCluster}
		require.Equal(t, want, strings.Join(got, " "), flags)
		require.Equal(t, "https", cfg.ListenPeerURLs[0].Scheme, flags)
		require.Equal(t, "k", cfg.PeerTLS.ClusterKey)
	}

	cfg, _, err := FromFile(File{Text: "cluster-key: k\ncluster-key-hosts: [lb]"}, engines.DescribeAll())
	require.NoError(t, err)
	require.Equal(t, "https://localhost:2379", joinURLs(cfg.ListenClientURLs))
	require.Contains(t, cfg.CertificateHosts(), "lb")
}

func TestClusterKeyRefusals(t *testing.T) {
	for _, flags := range []string{
		"--listen-peer-urls=http://localhost:2380", "--advertise-client-urls=https://a:1,http://a:2",
		"--listen-client-http-urls=http://127.0.0.1:1", "--join=http://a", "--initial-cluster=default=http://a:1",
		"--new-peer-urls=a=http://b", "--cert-file=c", "--peer-trusted-ca-file=c", "--auto-tls",
	} {
		_, err := parseWithKey(flags)
		flag, _, _ := strings.Cut(flags, "=")
		require.ErrorContains(t, err, "--cluster-key", flags)
		require.ErrorContains(t, err, flag)
	}

	_, _, err := Parse([]string{"--cluster-key-hosts=a"}, nil, engines.DescribeAll())
	require.ErrorContains(t, err, "needs --cluster-key")
}

func TestCertificateHosts(t *testing.T) {
	cfg, err := parseWithKey("--join=a,10.0.0.2 --new-peer-urls=x=c --cluster-key-hosts=https://LB.example.com:443/,*.d,::2")
	require.NoError(t, err)
	require.Subset(t, cfg.CertificateHosts(), []string{"a", "10.0.0.2", "c", "lb.example.com", "*.d", "::2"})

	for _, text := range []string{"a b", "a;b", "bücher.example"} {
		_, err := ParseHosts(text)
		require.Error(t, err, text)
	}
}

// A secret in a variable is often the content of a file.
func TestClusterKeyContentIsHidden(t *testing.T) {
	const content = "The key\n-----BEGIN PRIVATE KEY-----\nsecret"
	_, notices, err := Parse(nil, []string{"DOLMEN_CLUSTER_KEY=" + content}, engines.DescribeAll())
	require.ErrorIs(t, err, certs.ErrKeyAsName)
	for _, n := range notices {
		require.NotContains(t, fieldsText(n.Fields), "secret")
	}
	require.Equal(t, []string{"--cluster-key", hiddenPassword}, HidePasswords([]string{"--cluster-key", content}))
}

func TestOpenByDefault(t *testing.T) {
	const clientTLS, localClients = " --cert-file=c --key-file=k", " --listen-client-urls=127.0.0.1:1"
	for flags, want := range map[string]struct{ Clients, Peers string }{
		"":                           {},
		"--join=127.0.0.1":           {},
		"--join=a":                   {Clients: "http://0.0.0.0:2379", Peers: "http://0.0.0.0:2380"},
		"--join=a --cluster-key=k":   {},
		"--join=a" + clientTLS:       {Peers: "http://0.0.0.0:2380"},
		"--join=a" + localClients:    {Peers: "http://0.0.0.0:2380"},
		"--listen-peer-urls=[::]:7":  {Peers: "http://[::]:7"},
		"--listen-peer-urls=[::1]:7": {},

		"--listen-peer-urls=http://0.0.0.0:7":                   {},
		"--listen-metrics-urls=0.0.0.0:7":                       {},
		"--listen-client-http-urls=10.0.0.1:7":                  {Clients: "http://10.0.0.1:7"},
		"--join=a --listen-peer-urls=[::1]:7" + localClients:    {},
		"--image-defaults=dolmen":                               {Clients: "http://0.0.0.0:2379"},
		"--image-defaults=dolmen --cluster-key=k":               {},
		"--join=a --listen-peer-urls=http://[::]:7" + clientTLS: {},
	} {
		cfg, _, err := Parse(strings.Fields(flags), nil, engines.DescribeAll())
		require.NoError(t, err, flags)
		cfg.Complete(noHost)
		require.Equal(t, want, cfg.OpenByDefault, flags)
	}

	cfg, _, err := FromFile(File{Text: "listen-peer-urls: 0.0.0.0:7"}, engines.DescribeAll())
	require.NoError(t, err)
	require.Equal(t, "http://0.0.0.0:7", cfg.OpenByDefault.Peers)
}
