package compat

import (
	"bufio"
	"io"
	"net/http"
	"os/exec"
	"strings"
	"syscall"
	"testing"

	"github.com/coder/websocket"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// watchAndLeave opens a watch over a websocket, and closes it.
func watchAndLeave(t *testing.T, s *harness.Server) {
	//nolint:bodyclose // the library has closed it
	conn, _, err := websocket.Dial(t.Context(), "ws://"+s.Endpoint()+"/v3/watch", nil)
	require.NoError(t, err)
	require.NoError(t, conn.Write(t.Context(), websocket.MessageText, []byte(`{"create_request":{"key":"YQ=="}}`)))
	_, answer, err := conn.Read(t.Context())
	require.NoError(t, err)
	require.Contains(t, string(answer), "created")
	require.NoError(t, conn.Close(websocket.StatusNormalClosure, ""))
}

// TestClientsLogNoErrors: a client that leaves, or sends nonsense, is no error of the member.
func TestClientsLogNoErrors(t *testing.T) {
	s := harness.Start(t, harness.Dolmen, harness.Options{})
	for range 20 {
		watchAndLeave(t, s)
	}
	resp, err := http.Post("http://"+s.Endpoint()+"/v3/lease/keepalive", "", strings.NewReader("nonsense"))
	require.NoError(t, err)
	require.NoError(t, resp.Body.Close())

	s.Stop()
	log, err := io.ReadAll(s.Process().Follow())
	require.NoError(t, err)
	require.Contains(t, string(log), "shutting down")
	require.NotContains(t, string(log), `"level":"error"`)
}

// TestOnlyFIPS: a member serves although Go refuses SHA-1.
func TestOnlyFIPS(t *testing.T) {
	watchAndLeave(t, harness.Start(t, harness.Dolmen, harness.Options{Env: []string{"GODEBUG=fips140=only"}}))
}

// TestProxiesOutliveTheirLog: the reader of the log has gone when a proxy logs its signal.
func TestProxiesOutliveTheirLog(t *testing.T) {
	dolmen, err := harness.DolmenPath()
	require.NoError(t, err)
	member := harness.Start(t, harness.Dolmen, harness.Options{})
	for _, name := range []string{"gateway", "grpc-proxy"} {
		cmd := exec.CommandContext(t.Context(), dolmen, name, "start", "--endpoints="+member.Endpoint(),
			"--listen-addr="+harness.Addresses(t, 1)[0])
		log, err := cmd.StderrPipe()
		require.NoError(t, err)
		require.NoError(t, cmd.Start())
		for lines := bufio.NewScanner(log); !strings.Contains(lines.Text(), "successfully notified"); {
			require.True(t, lines.Scan(), name)
		}

		require.NoError(t, log.Close())
		require.NoError(t, cmd.Process.Signal(syscall.SIGTERM))
		_ = cmd.Wait() // the state has the result
		require.Equal(t, syscall.SIGTERM, cmd.ProcessState.Sys().(syscall.WaitStatus).Signal(), name)
	}
}
