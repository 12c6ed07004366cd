package console_test

import (
	"bufio"
	"io"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// TestLiveViewLosesAccess: a live view ends when its certificate is revoked or its user is deleted.
func TestLiveViewLosesAccess(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	dir := t.TempDir()
	list := servertest.WriteFile(t, dir, "crl", servertest.NewAuthority(t, "other").RevocationList())
	members, c := startServing(t, []string{"--console=read", "--client-crl-file=" + list})
	enableUsers(t, c)
	m := members[0]
	open := func(b *browser) io.Reader {
		b.Timeout = time.Minute
		res, err := b.Get(b.base + "events?prefix=/app/")
		require.NoError(t, err)
		t.Cleanup(func() { res.Body.Close() })
		require.Equal(t, http.StatusOK, res.StatusCode)
		events := bufio.NewReader(res.Body)
		_, err = events.ReadString('\n')
		require.NoError(t, err)
		return events
	}

	pair, revoked := m.authority.Issue("alice", nil), m.browse("alice")
	revoked.Transport.(*http.Transport).TLSClientConfig = m.authority.ClientConfig(pair)
	byPassword := m.browse("")
	byPassword.post(http.StatusOK, "sign-in", "name", "alice", "password", "secret")
	first, second, third := open(revoked), open(m.browse("alice")), open(byPassword)

	servertest.WriteFile(t, dir, "crl", m.authority.RevocationList(pair))
	_, err := io.ReadAll(first)
	require.Error(t, err)
	require.NotContains(t, err.Error(), "Timeout")

	_, err = c.UserDelete(t.Context(), "alice")
	require.NoError(t, err)
	for _, events := range []io.Reader{second, third} {
		rest, err := io.ReadAll(events)
		require.NoError(t, err)
		require.Regexp(t, "permission denied|password", string(rest))
	}
}

// TestSessionEndsWithItsPassword: after a password change, each page leads to the form to sign in,
// and a live view shows no later value.
func TestSessionEndsWithItsPassword(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	members, c := startServing(t, []string{"--console=read"})
	enableUsers(t, c)
	_, err := c.UserGrantRole(t.Context(), "alice", "root")
	require.NoError(t, err)
	signIn := func() *browser {
		b := members[0].browse("")
		b.Timeout = time.Minute
		b.post(http.StatusOK, "sign-in", "name", "alice", "password", "secret")
		b.get(http.StatusOK, "overview") // the session now has a token for the pages of members
		return b
	}
	browsers := map[string]*browser{}
	for _, page := range []string{"overview", "cluster", "load", "backup", "keys"} {
		browsers[page] = signIn()
	}
	watching := signIn()
	live, err := watching.Get(watching.base + "events?prefix=/app/")
	require.NoError(t, err)
	defer live.Body.Close()

	_, err = c.UserChangePassword(t.Context(), "alice", "another")
	require.NoError(t, err)
	_, err = c.Put(t.Context(), "/app/later", "v")
	require.NoError(t, err)
	events, err := io.ReadAll(live.Body)
	require.NoError(t, err)
	require.NotContains(t, string(events), "/app/later")
	require.Contains(t, string(events), "data-sign-in")
	for page, b := range browsers {
		require.Contains(t, b.get(http.StatusForbidden, page), `name="password"`, page)
	}

	// The sessions have forgotten the old password.
	_, err = c.UserChangePassword(t.Context(), "alice", "secret")
	require.NoError(t, err)
	browsers["live"] = watching
	for _, b := range browsers {
		b.get(http.StatusForbidden, "keys")
	}
}
