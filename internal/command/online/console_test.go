package online

import (
	"bufio"
	"context"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/command"
	"github.com/dolmen-io/dolmen/internal/command/revert"
)

// TestConsoleServe opens the printed address, and ends the console.
func TestConsoleServe(t *testing.T) {
	output, stdout := io.Pipe()
	c := &consoleCall{Process: &command.Process{Stdout: stdout}, listen: "127.0.0.1:0", access: &access{endpoints: []string{"127.0.0.1:1"}}}
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() { ended <- c.serve(ctx) }()
	lines := bufio.NewScanner(output)
	require.True(t, lines.Scan())
	require.Equal(t, "Open this address in a browser:", lines.Text())
	require.True(t, lines.Scan())
	address := strings.TrimSpace(lines.Text())
	go func() { _, _ = io.Copy(io.Discard, output) }() // the address for another browser
	client := http.Client{CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }}
	response, err := client.Get(address)
	require.NoError(t, err)
	require.NoError(t, response.Body.Close())
	require.NotEmpty(t, response.Cookies(), "the key opens a session")
	cancel()
	require.NoError(t, <-ended)
}

func TestConsoleURL(t *testing.T) {
	for _, test := range []struct{ listen, url, want string }{
		{"localhost:2388", "", "http://127.0.0.1:41/"},
		{"0.0.0.0:0", "", "http://localhost:41/"},
		{"node1:2388", "", "http://node1:41/"},
		{"localhost:2388", "https://example.com/console", "https://example.com/console/"},
	} {
		c := &consoleCall{listen: test.listen, url: test.url}
		u, err := c.findURL(&net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 41})
		require.NoError(t, err)
		require.Equal(t, test.want, u.String())
	}
	_, err := (&consoleCall{url: "example.com"}).findURL(nil)
	require.ErrorContains(t, err, "--url=example.com is no URL")
}

// TestConsoleCommandLine: the command that a page shows names the key of the page, or there is none.
func TestConsoleCommandLine(t *testing.T) {
	c := &consoleCluster{pastClient: &pastClient{access: &access{endpoints: []string{"a:1", "b:1"}}, Client: &revert.Client{Client: &clientv3.Client{}}}}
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
