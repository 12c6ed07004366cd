package online

import (
	"fmt"
	"net/http"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/embed"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/testkit/embedtest"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

// writeConfigFile returns the flag for a configuration file with a client URL and further lines.
func writeConfigFile(t *testing.T, clientURL, more string) (flag string) {
	dir := t.TempDir()
	text := fmt.Sprintf(`
name: a
data-dir: %[1]s
storage-engine: memory
listen-client-urls: %[2]s
advertise-client-urls: %[2]s
listen-peer-urls: http://%[3]s
initial-advertise-peer-urls: http://%[3]s
initial-cluster: a=http://%[3]s
`, filepath.Join(dir, "data"), clientURL, servertest.Address(t))
	return "--config-file=" + servertest.WriteFile(t, dir, "dolmen.yaml", []byte(text+more))
}

func TestRevocationListInConfigFile(t *testing.T) {
	dir, authority := t.TempDir(), servertest.NewAuthority(t, "clients")
	cert, key := authority.Issue("member", []string{"127.0.0.1"}).WriteFiles(dir, "member")
	valid, revoked := authority.Issue("", nil), authority.Issue("", nil)
	url := "https://" + servertest.Address(t)
	embedtest.Start(t, writeConfigFile(t, url, fmt.Sprintf(
		"client-transport-security: {cert-file: %s, key-file: %s, trusted-ca-file: %s, crl-file: %s}", cert, key,
		servertest.WriteFile(t, dir, "ca.crt", authority.PEM()),
		servertest.WriteFile(t, dir, "ca.crl", authority.RevocationList(revoked)))))

	put := func(certificate *servertest.Pair) error {
		transport := &http.Transport{TLSClientConfig: authority.ClientConfig(certificate), DisableKeepAlives: true}
		client := http.Client{Transport: transport}
		res, err := client.Post(url+"/v3/kv/put", "application/json", strings.NewReader(`{"key":"YQ=="}`))
		if err != nil {
			return err
		}
		require.Equal(t, http.StatusOK, res.StatusCode)
		return res.Body.Close()
	}
	require.NoError(t, put(valid))
	require.Error(t, put(revoked), "a revoked certificate can write")
}

func TestRefusedConfigFileStartsNoMember(t *testing.T) {
	cfg := embed.NewConfig()
	cfg.DataDir = t.TempDir()
	cfg.Flags = []string{writeConfigFile(t, "http://"+servertest.Address(t), "trusted-ca-file: ca.crt")}
	_, err := embed.Start(t.Context(), cfg)
	require.ErrorIs(t, err, config.ErrUnprotected)
}
