package config

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine/engines"
)

const inBitnami = "DOLMEN_IMAGE_DEFAULTS=bitnami "

// parseWords parses the flags and variables in a line.
func parseWords(line string) (*Config, Notices, error) {
	var args, environ []string
	for word := range strings.SplitSeq(line, " ") {
		if strings.HasPrefix(word, "-") {
			args = append(args, word)
		} else {
			environ = append(environ, word)
		}
	}
	return Parse(args, environ, engines.DescribeAll())
}

func mountFile(t *testing.T, name, content string) string {
	path := filepath.Join(t.TempDir(), name)
	require.NoError(t, os.WriteFile(path, []byte(content), 0o600))
	return path
}

func TestImageDefaults(t *testing.T) {
	const own, open = "--image-defaults=dolmen ", inBitnami + "ALLOW_NONE_AUTHENTICATION=yes "
	for _, test := range [][2]string{
		{"", " localhost:2379 localhost:2379"},
		{own, "/var/lib/dolmen/data 0.0.0.0:2379 localhost:2379"},
		{own + "ETCD_DATA_DIR=", "/var/lib/dolmen/data 0.0.0.0:2379 localhost:2379"},
		{own + "ETCD_DATA_DIR=/d DOLMEN_ADVERTISE_CLIENT_URLS=http://a:1", "/d 0.0.0.0:2379 a:1"},
		{own + "ETCD_LISTEN_CLIENT_URLS=http://[::]:2379", "/var/lib/dolmen/data [::]:2379 localhost:2379"},
		{open, "/bitnami/etcd/data 0.0.0.0:2379 127.0.0.1:2379"},
		{open + "ETCD_DATA_DIR=/d --advertise-client-urls=http://a:1", "/bitnami/etcd/data 0.0.0.0:2379 a:1"},
		{open + "ETCD_DATA_DIR=/d DOLMEN_DATA_DIR=/e", "/e 0.0.0.0:2379 127.0.0.1:2379"},
		{open + "ETCD_DATA_DIR=/d --data-dir=/e", "/e 0.0.0.0:2379 127.0.0.1:2379"},
	} {
		cfg, _, err := parseWords(test[0])
		require.NoError(t, err, test[0])
		got := cfg.DataDir + " " + cfg.ListenClientURLs[0].Host + " " + cfg.AdvertiseClientURLs[0].Host
		require.Equal(t, test[1], got, test[0])
	}
}

func TestWarningOfLostDefaults(t *testing.T) {
	const inImage = "DOLMEN_IN_IMAGE=dolmen "
	const listens = "--advertise-client-urls=http://a:1 --listen-client-urls="
	for words, warns := range map[string]bool{
		inImage + "--auto-compaction-mode=size":                   true,
		inImage + "--data-dir=/d":                                 true,
		inImage + "--name=a --image-defaults=dolmen":              false,
		inImage + listens + "http://0.0.0.0:2379":                 false,
		inImage + listens + "http://127.0.0.1:2379":               false,
		inImage + "--join=a,b,c --cluster-key=k":                  false,
		inImage + "--config-file=" + mountFile(t, "a", "name: a"): false,
		"--auto-compaction-mode=size":                             false,
	} {
		cfg, notices, err := parseWords(words)
		require.NoError(t, err, words)
		require.Equal(t, strings.HasPrefix(words, inImage), cfg.Image.Volume == "/var/lib/dolmen", words)

		text := fmt.Sprint(notices)
		require.Equal(t, warns, strings.Contains(text, "add --image-defaults=dolmen"), words)
		require.NotContains(t, text, "DOLMEN_IN_IMAGE")
	}
}

// TestReleasedImageArguments compares the defaults with the arguments of the released image.
func TestReleasedImageArguments(t *testing.T) {
	const released = "--data-dir=/var/lib/dolmen/data --listen-client-urls=http://0.0.0.0:2379 --advertise-client-urls=http://localhost:2379 "
	for _, variables := range []string{
		"", "ETCD_NAME=a", "DOLMEN_JOIN=a,b,c DOLMEN_EXPECT=3", "ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379",
		"ETCD_CONFIG_FILE=" + mountFile(t, "a.yaml", "name: a"), "ETCD_CFG_NAME=a ETCD_ON_K8S=yes",
	} {
		want, _, err := parseWords(released + variables)
		require.NoError(t, err)
		got, _, err := parseWords("--image-defaults=dolmen " + variables)
		require.NoError(t, err)
		want.engines, got.engines = nil, nil
		want.ignoredFlags, got.ignoredFlags = nil, nil // they only lead to warnings
		got.OpenByDefault = want.OpenByDefault         // the arguments have "http" written out
		got.Image = want.Image
		require.Equal(t, want, got, variables)
	}
}

func TestRootPassword(t *testing.T) {
	for _, variables := range []string{
		"ETCD_ROOT_PASSWORD=sesame#1",
		"ETCD_ROOT_PASSWORD=sesame#1\r ALLOW_NONE_AUTHENTICATION=yes",
		"ETCD_ROOT_PASSWORD=other ETCD_ROOT_PASSWORD_FILE=" + mountFile(t, "secret", "\ufeffsesame#1\r\n"),
		"ETCD_ROOT_PASSWORD=sesame#1 ETCD_CONFIG_FILE=" + mountFile(t, "a.yaml", "name: a"),
		"ETCD_ROOT_PASSWORD=sesame#1 ETCD_START_FROM_SNAPSHOT=No ETCD_CFG_NAME= ETCD_CLUSTER_DOMAIN=a",
	} {
		cfg, notices, err := parseWords(inBitnami + variables)
		require.NoError(t, err, variables)
		require.Equal(t, RootPassword{Initial: "sesame#1"}, cfg.RootPassword)
		require.NotContains(t, fmt.Sprint(notices), "sesame")

		cfg, notices, err = parseWords(variables)
		require.NoError(t, err, variables)
		require.Equal(t, RootPassword{Initial: "sesame#1", WasIgnored: true}, cfg.RootPassword)
		require.NotContains(t, fmt.Sprint(notices), "sesame")
	}
}

func TestBitnamiRefusals(t *testing.T) {
	for _, test := range [][2]string{
		{"ALLOW_NONE_AUTHENTICATION=", "root has no password"},
		{"ALLOW_NONE_AUTHENTICATION=no ETCD_ROOT_PASSWORD=", "root has no password"},
		{"ETCD_ROOT_PASSWORD_FILE=sesame", "no such file"},
		{"ETCD_ROOT_PASSWORD_FILE=" + mountFile(t, "secret", "\n"), "is empty"},
		{"ETCD_ROOT_PASSWORD_FILE=" + mountFile(t, "secret", "sesame\nsesame"), "one line"},
		{"ETCD_ROOT_PASSWORD=" + strings.Repeat("sesame", 13), "72 bytes"},
		{"ETCD_CFG_CLIENT_CERT_AUTH=true", "rename it to ETCD_CLIENT_CERT_AUTH"},
		{"ETCD_CFG_CLIENT_CERT_FILE=a", "rename it to ETCD_CERT_FILE"},
		{"ETCD_CFG_OTHER=sesame", "etcd --help"},
		{"ETCD_CLIENT_CERT_AUTH_FILE=a", "set ETCD_CLIENT_CERT_AUTH to"},
		{"ETCD_START_FROM_SNAPSHOT=YES", "snapshot restore"},
		{"ETCD_DISASTER_RECOVERY=1", "DOLMEN_BACKUP_TO"},
		{"ETCD_INITIAL_CLUSTER=a,b,c", "a=http://a:2380"},
		{"ETCD_ON_K8S=true", "Dolmen's chart"},
		{"ETCD_DATA_DIR=" + filepath.Dir(mountFile(t, "member", "")), "set DOLMEN_DATA_DIR="},
		{"DOLMEN_IMAGE_DEFAULTS=other", "must be one of"},
	} {
		_, notices, err := parseWords(inBitnami + "ALLOW_NONE_AUTHENTICATION=\"Yes\"\r " + test[0])
		require.ErrorContains(t, err, test[1])
		require.NotContains(t, err.Error(), "\n", "there is one reason")
		require.NotContains(t, fmt.Sprint(notices, err), "sesame")
	}
}

func TestMountedFiles(t *testing.T) {
	file := mountFile(t, "etcd.yaml", "")
	require.ErrorContains(t, checkMountedFiles(filepath.Dir(file), ""), "ETCD_CONFIG_FILE="+file)
	require.NoError(t, checkMountedFiles(filepath.Dir(file), file))
	require.NoError(t, checkMountedFiles(filepath.Dir(mountFile(t, "ca.crt", "")), ""))
}
