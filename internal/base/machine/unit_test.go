package machine

import (
	"testing"
	"testing/fstest"

	"github.com/stretchr/testify/require"
)

func TestReadUnit(t *testing.T) {
	for groups, want := range map[string]string{
		"0::/system.slice/dolmen.service\n":                      "dolmen",
		"2:cpu:/\n1:name=systemd:/system.slice/etcd.service\n":   "etcd",
		"0::/system.slice/system-etcd.slice/etcd@a.service\n":    "etcd@a",
		"0::/user.slice/user@1.service/app.slice/etcd.service\n": "",
		"0::/system.slice/docker-1f.scope\n":                     "",
		"0::/\n":                                                 "",
	} {
		require.Equal(t, want, ReadUnit(fstest.MapFS{"proc/self/cgroup": {Data: []byte(groups)}}), groups)
	}
}
