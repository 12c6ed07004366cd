package online

import (
	"bufio"
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/testkit/embedtest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/console/backend"
)

// TestConsoleServe opens the printed address while the cluster is down, and ends the console.
func TestConsoleServe(t *testing.T) {
	output, stdout := io.Pipe()
	warnings, stderr := io.Pipe()
	down := httptest.NewServer(nil)
	down.Close()
	c := &consoleCall{
		Process: &command.Process{Stdout: stdout, Stderr: stderr},
		listen:  "127.0.0.1:0",
		cluster: backend.Standalone{Access: &remote.Access{Endpoints: []string{down.URL}}},
	}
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

	cause := "no member answers at " + down.URL + " (connection refused)"
	warning, err := bufio.NewReader(warnings).ReadString('\n')
	require.NoError(t, err)
	require.Contains(t, warning, cause)
	for name, status := range map[string]int{"keys": http.StatusBadGateway, "cluster": http.StatusOK} {
		request, err := http.NewRequest(http.MethodGet, strings.Split(address, "?")[0]+name, nil)
		require.NoError(t, err)
		request.AddCookie(response.Cookies()[0])
		page, err := client.Do(request)
		require.NoError(t, err)
		text, err := io.ReadAll(page.Body)
		require.NoError(t, errors.Join(err, page.Body.Close()))
		require.Equal(t, status, page.StatusCode)
		require.Contains(t, string(text), cause[1:])
		require.Equal(t, name == "keys", strings.Contains(string(text), "See what is wrong with the cluster"))
	}
	cancel()
	require.NoError(t, <-ended)
}

// TestConsoleWarnings: the console names each wrong endpoint with the cause, and a wrong password.
func TestConsoleWarnings(t *testing.T) {
	member := embedtest.Start(t, "--bcrypt-cost=4").Endpoints()[0]
	warn := func(a remote.Access) string {
		var out strings.Builder
		a.DialTimeout = time.Minute
		c := &consoleCall{Process: &command.Process{Stderr: &out}, cluster: backend.Standalone{Access: &a}}
		c.warnOfAccess(t.Context())
		return out.String()
	}
	peer := httptest.NewServer(http.NotFoundHandler())
	defer peer.Close()
	address := peer.Listener.Addr().String()
	for endpoint, cause := range map[string]string{
		"127.0.0.1":          "it has no port",
		"htp://" + address:   "its scheme is unknown",
		address:              peer.URL + " has no metrics: it may be a peer URL",
		"https://" + address: "it has no TLS",
	} {
		a := remote.Access{Endpoints: []string{endpoint}, User: "root", Password: "secret"}
		require.Contains(t, warn(a), "Warning: no member answers at "+endpoint+" ("+cause)
		_, err := (&backend.Standalone{Access: &a}).Connect(nil, "", "")
		require.ErrorContains(t, err, cause)
	}
	require.Equal(t, 1, strings.Count(warn(remote.Access{Endpoints: []string{member, address}}), "Warning"))

	c, err := clientv3.New(clientv3.Config{Endpoints: []string{member}})
	require.NoError(t, err)
	defer func() { require.NoError(t, c.Close()) }()
	do := func(_ any, err error) { require.NoError(t, err) }
	do(c.UserAdd(t.Context(), "root", "secret"))
	do(c.UserGrantRole(t.Context(), "root", "root"))
	do(c.AuthEnable(t.Context()))
	require.Empty(t, warn(remote.Access{Endpoints: []string{member}, User: "root", Password: "secret"}))
	require.Contains(t, warn(remote.Access{Endpoints: []string{member}, User: "root", Password: "wrong"}),
		member+" refuses the user root")
}

func TestConsoleListen(t *testing.T) {
	for flag, want := range map[string]string{
		":1":              ":1",
		"http://a:1":      "a:1",
		"http://[::1]:1/": "[::1]:1",
		"https://a:1":     "",
		"http://a:1/b":    "",
		"http://":         "",
	} {
		address, err := parseListen(flag)
		require.Equal(t, want, address)
		require.Equal(t, want == "", err != nil, flag)
	}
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
