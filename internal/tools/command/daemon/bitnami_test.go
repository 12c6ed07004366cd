package daemon

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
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
