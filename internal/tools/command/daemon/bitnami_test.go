package daemon

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/config"
)

func TestHealthCheckArgs(t *testing.T) {
	const secure = "ALLOW_NONE_AUTHENTICATION=yes ETCD_ADVERTISE_CLIENT_URLS=https://a:1 "
	for _, test := range [][2]string{
		{"ETCD_ROOT_PASSWORD=a", "--user=root:a --endpoints=http://127.0.0.1:2379"},
		{"ETCD_ROOT_PASSWORD=a ETCDCTL_USER=b:c", "--endpoints=http://127.0.0.1:2379"},
		{ // valid only with a flag such as --election-timeout=5000
			"ETCD_ROOT_PASSWORD=a ETCD_HEARTBEAT_INTERVAL=500", "--user=root:a --endpoints=http://127.0.0.1:2379",
		},
		{secure + "ETCD_AUTO_TLS=true", "--endpoints=https://a:1 --insecure-skip-tls-verify=true"},
		{
			secure + "ETCD_CERT_FILE=c ETCD_KEY_FILE=k ETCD_TRUSTED_CA_FILE=ca",
			"--endpoints=https://a:1 --cert=c --key=k --cacert=ca",
		},
	} {
		args := HealthCheckArgs(strings.Fields("DOLMEN_IMAGE_DEFAULTS=bitnami " + test[0]))
		require.Equal(t, "endpoint health "+test[1], strings.Join(args, " "))
	}
}

func TestNoEmptyStoreBesideBitnamiData(t *testing.T) {
	newMember := func() string {
		dir := t.TempDir()
		require.NoError(t, os.MkdirAll(filepath.Join(dir, "member", "snap"), 0o700))
		require.NoError(t, os.WriteFile(filepath.Join(dir, "member", "snap", "db"), nil, 0o600))
		return dir
	}
	bitnami, empty, lg := newMember(), t.TempDir(), zap.NewNop()
	inImage := &config.Config{DataDir: empty, Image: config.Image{Volume: "/var/lib/dolmen"}}

	require.ErrorIs(t, checkBitnamiData(inImage, empty, bitnami, lg), errBesideBitnami)
	require.ErrorIs(t, checkBitnamiData(&config.Config{}, empty, bitnami, lg), errBesideBitnami)
	require.NoError(t, checkBitnamiData(&config.Config{DataDir: empty}, empty, bitnami, lg), "the operator's choice")
	require.NoError(t, checkBitnamiData(inImage, newMember(), bitnami, lg), "it has data of its own")
	require.NoError(t, checkBitnamiData(inImage, bitnami, bitnami, lg))
	require.NoError(t, checkBitnamiData(inImage, empty, t.TempDir(), lg))
}
