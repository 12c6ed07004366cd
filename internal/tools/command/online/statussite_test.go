package online

import (
	"context"
	"encoding/json"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/embed"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/testkit/embedtest"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// awaitStatus waits until "dolmen status" prints a pattern, and returns its output in one line.
func awaitStatus(t *testing.T, endpoint, pattern string, flags ...string) (out string) {
	t.Helper()
	require.EventuallyWithT(t, func(c *assert.CollectT) {
		_, out, _ = call(t, endpoint, append([]string{"status"}, flags...)...)
		out = strings.Join(strings.Fields(out), " ")
		assert.Regexp(c, pattern, out)
	}, time.Minute, 200*time.Millisecond)
	return out
}

// startGuardedSource starts a member whose user root has the password "secret".
func startGuardedSource(t *testing.T) *embed.Member {
	m, client := startMember(t, "--initial-cluster-token=source", "--bcrypt-cost=4")
	_, err := client.UserAdd(t.Context(), "root", "secret")
	require.NoError(t, err)
	_, err = client.UserGrantRole(t.Context(), "root", "root")
	require.NoError(t, err)
	_, err = client.AuthEnable(t.Context())
	require.NoError(t, err)
	return m
}

// TestStatusOfSites: both sites show the lag, and a standby without its source has healthy members.
func TestStatusOfSites(t *testing.T) {
	slowtest.Skip(t)
	const root = "--user=root:secret"
	source := startGuardedSource(t)
	a := source.Endpoints()[0]
	b := embedtest.Start(t, "--standby-of="+a, "--standby-user=root:secret").Endpoints()[0]
	const current = ` cluster \w+: 0 revisions and \d+ ms behind; last contact \d+ ms ago`
	awaitStatus(t, a, "Its standby is"+current, root)
	awaitStatus(t, b, "standby of"+current, root)

	require.NoError(t, source.Close(t.Context()))
	awaitStatus(t, b, "dolmen cluster take-over --accept-data-loss --endpoints="+b+" --user=root ", root)

	out, _ := run(t, b, command.StatusFailed, "status", "--json", "--command-timeout=30s")
	require.NotContains(t, out, strings.TrimPrefix(a, "http://"), "the client is anonymous")
	var page struct {
		Members []struct{ Serves bool }
		Site    protocol.SitePage
	}
	require.NoError(t, json.Unmarshal([]byte(out), &page))
	require.True(t, page.Members[0].Serves)
	require.Greater(t, page.Site.Standby.LagSeconds, 1.0)
}

// TestStatusOfNewStandby: a standby that gets no first copy says why, and is alive but not ready.
func TestStatusOfNewStandby(t *testing.T) {
	slowtest.Skip(t)
	url, probes := "http://"+servertest.Address(t), "http://"+servertest.Address(t)
	cfg := embed.NewConfig()
	cfg.DataDir, cfg.StorageEngine = t.TempDir(), embed.EngineMemory
	cfg.Flags = []string{
		"--standby-of=" + startGuardedSource(t).Endpoints()[0], "--standby-user=root:wrong",
		"--listen-client-urls=" + url, "--advertise-client-urls=" + url, "--listen-metrics-urls=" + probes,
	}
	ended := make(chan error, 1)
	go func() {
		_, err := embed.Start(t.Context(), cfg)
		ended <- err
	}()
	t.Cleanup(func() { require.ErrorIs(t, <-ended, context.Canceled) })

	out := awaitStatus(t, url, `waiting for a copy.* until it has a copy of its source \(.*invalid user ID or password`)
	require.NotRegexp(t, "linearizable|replace|force-new-cluster|take-over", out)
	for path, want := range map[string]int{"/livez": http.StatusOK, "/readyz": http.StatusServiceUnavailable} {
		res, err := http.Get(probes + path)
		require.NoError(t, err)
		require.NoError(t, res.Body.Close())
		require.Equal(t, want, res.StatusCode, path)
	}
}
