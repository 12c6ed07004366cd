package backend

import (
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/past"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
)

// TestConsoleCommandLine: the command that a page shows names the key of the page, or there is
// none.
func TestConsoleCommandLine(t *testing.T) {
	c, err := newSession(&past.Connection{
		Access: &remote.Access{Endpoints: []string{"a:1", "b:1"}},
		Client: &revert.Client{Client: &clientv3.Client{}},
	}, nil)
	require.NoError(t, err)
	begin := "dolmen ctl get --endpoints=a:1,b:1"
	require.Equal(t, begin+" k", c.Command("ctl get", "k"))
	require.Equal(t, begin+" 'a b'", c.Command("ctl get", "a b"))
	require.Equal(t, begin+" -- -k", c.Command("ctl get", "-k"))
	require.Equal(t, begin+` $'a\x01\x27'`, c.Command("ctl get", "a\x01'"))
	require.Empty(t, c.Command("ctl get", "a\x00"))
	require.Empty(t, c.Command("ctl watch", "-k"))
	c.Username, c.Password, c.tlsFlags = "alice", "secret", " --cacert=ca.crt"
	require.Equal(t, begin+" --cacert=ca.crt --user=alice k", c.Command("ctl get", "k"))
}
