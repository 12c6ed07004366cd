package online

import (
	"crypto/tls"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/testkit/embedtest"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
	"github.com/dolmen-io/dolmen/internal/tools/accounts"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

func TestAuthApply(t *testing.T) {
	m, client := startMember(t, "--bcrypt-cost=4")
	at, dir := m.Endpoints()[0], t.TempDir()
	write := func(name, text string) string { return servertest.WriteFile(t, dir, name, []byte(text)) }
	revision := func() uint64 {
		status, err := client.AuthStatus(t.Context())
		require.NoError(t, err)
		return status.AuthRevision
	}
	const root = "users:\n  root: {roles: [root], password-file: root}\n"
	file := write("access.yaml", root+"  shop: {roles: [shop], password-file: shop}\n"+
		"roles:\n  shop: [{access: read, prefix: /shop/}]")

	write("root", "a\n")
	_, errs := run(t, at, command.StatusFailed, "auth", "apply", file, "--yes")
	require.Contains(t, errs, "access.yaml: line 3: ")
	run(t, at, statusDrifted, "auth", "apply", file, "--dry-run", "--keep-passwords")
	write("shop", "b")
	run(t, at, command.StatusFailed, "auth", "apply", file) // without an answer
	run(t, at, command.StatusUsage, "auth", "apply", "-")
	require.EqualValues(t, 1, revision())

	_, errs = run(t, at, statusDrifted, "auth", "apply", file, "--yes")
	require.Regexp(t, `Authentication is off.*"authentication: on".*"authentication: off"`, errs)
	run(t, at, statusDrifted, "auth", "apply", file, "--dry-run")
	_, err := client.AuthEnable(t.Context())
	require.NoError(t, err)
	before := revision()
	out, _ := run(t, at, command.StatusOK, "auth", "apply", file, "--user=root:a", "--json")
	require.JSONEq(t, `{"changes":[],"kept":[]}`, out)
	require.Equal(t, before, revision())

	// The caller's own password changes last.
	write("root", "c")
	write("shop", "d")
	run(t, at, command.StatusOK, "auth", "apply", file, "--user=root:a", "--dry-run", "--keep-passwords")
	out, _ = run(t, at, command.StatusOK, "auth", "apply", file, "--user=root:a", "--yes")
	require.Regexp(t, "^~ user shop: .*\n~ user root: .*\nChanges made: 2.\n$", out)
	_, errs = run(t, at, command.StatusFailed, "auth", "export", "--user=shop:d")
	require.Contains(t, errs, "permission denied")

	out, _ = run(t, at, command.StatusOK, "auth", "export", "--user=root:c")
	run(t, at, command.StatusOK, "auth", "apply", write("export.yaml", out), "--user=root:c", "--prune", "--dry-run")
	out, _ = run(t, at, command.StatusOK, "auth", "export", "--user=root:c", "--key=/other")
	require.Equal(t, "users:\n  root:\n    roles: [root]\nroles: {}\n", out)
	run(t, at, command.StatusUsage, "auth", "export", "--cert=app.crt", "--key=app.key")

	// Without a cluster key, no certificate ends.
	out, _ = run(t, at, command.StatusOK, "auth", "apply", write("less.yaml", root), "--user=root:c", "--dry-run")
	require.Contains(t, out, "only --prune removes:\n  - user shop\n  - role shop\n")
	_, errs = run(t, at, command.StatusFailed, "revoke", "shop", "--user=root:c")
	require.Contains(t, errs, errNoRevoker.Error())
}

func TestAuthApplyAuthentication(t *testing.T) {
	m, client := startMember(t, "--bcrypt-cost=4")
	at, dir := m.Endpoints()[0], t.TempDir()
	apply := func(status int, password, text string, flags ...string) string {
		t.Helper()
		servertest.WriteFile(t, dir, "root", []byte(password))
		file := servertest.WriteFile(t, dir, "access.yaml", []byte(text))
		out, errs := run(t, at, status, append([]string{"auth", "apply", file, "--yes"}, flags...)...)
		return out + errs
	}
	const root = "\nusers: {root: {roles: [root], password-file: root}}"

	require.Contains(t, apply(command.StatusFailed, "", "authentication: on"), "needs the user root")
	apply(command.StatusOK, "first", "authentication: off"+root)
	apply(statusDrifted, "second", "authentication: on"+root, "--dry-run")
	change(t, client, "open", "still")

	// The password that counts from now on is that of the file.
	require.Contains(t, apply(command.StatusOK, "second", "authentication: on"+root), "+ authentication: on\n")
	require.Contains(t, apply(statusDrifted, "second", "authentication: off"+root, "--user=root:second"),
		"never turns it off")
	_, err := client.Get(t.Context(), "open")
	require.ErrorIs(t, err, rpctypes.ErrUserEmpty)
}

// startWithTLS starts a member whose client URL has TLS, and returns that URL.
func startWithTLS(t *testing.T, flags ...string) string {
	url := "https://" + servertest.Address(t)
	peer := "https://" + servertest.Address(t)
	embedtest.Start(t, append(flags, "--bcrypt-cost=4", "--listen-client-urls="+url, "--advertise-client-urls="+url,
		"--listen-peer-urls="+peer, "--initial-advertise-peer-urls="+peer, "--name=a", "--initial-cluster=a="+peer)...)
	return url
}

// TestAuthApplyLeavesAnAdministrator: a certificate counts only if the member takes a user from it.
func TestAuthApplyLeavesAnAdministrator(t *testing.T) {
	dir, authority := t.TempDir(), servertest.NewAuthority(t, "ca")
	write := func(name, text string) string { return servertest.WriteFile(t, dir, name, []byte(text)) }
	ca := write("ca.crt", string(authority.PEM()))
	cert, key := authority.Issue("a", []string{"127.0.0.1"}).WriteFiles(dir, "a")
	served := []string{"--cert-file=" + cert, "--key-file=" + key, "--trusted-ca-file=" + ca, "--peer-auto-tls"}
	apply := func(at string, status int, user, text string, flags ...string) string {
		t.Helper()
		cert, key := authority.Issue(user, nil).WriteFiles(dir, user)
		out, errs := run(t, at, status, append([]string{"auth", "apply", write("access.yaml", text), "--yes",
			"--cacert=" + ca, "--cert=" + cert, "--key=" + key}, flags...)...)
		return out + errs
	}
	const on, root = "authentication: on\n", "users: {root: {roles: [root]}, app: {}}"

	t.Run("the member takes no user", func(t *testing.T) {
		at := startWithTLS(t, served...)
		require.Contains(t, apply(at, command.StatusFailed, "root", on+root), "lock out")

		// A root that was added without a password would ignore a mere change.
		apply(at, command.StatusOK, "root", "authentication: off\n"+root)
		write("password", "secret")
		withPassword := on + "users: {root: {roles: [root], password-file: password}}"
		apply(at, command.StatusOK, "root", withPassword)
		require.Contains(t, apply(at, command.StatusOK, "root", withPassword, "--user=root:secret"), "nothing to")
	})

	t.Run("the member takes the user", func(t *testing.T) {
		at := startWithTLS(t, append(served, "--client-cert-auth")...)
		require.Contains(t, apply(at, command.StatusFailed, "app", on+root), "lock out")
		apply(at, command.StatusOK, "root", on+root)
		require.Contains(t, apply(at, command.StatusOK, "root", on+root), "nothing to change")
	})
}

// TestExportedRevocationNamesItsKey: staging's file revokes nothing in production.
func TestExportedRevocationNamesItsKey(t *testing.T) {
	dir := t.TempDir()
	write := func(name, text string) string { return servertest.WriteFile(t, dir, name, []byte(text)) }
	newKey := func(name string) string {
		content, err := certs.NewClusterKey(time.Now())
		require.NoError(t, err)
		return "--cluster-key=" + write(name, string(content))
	}
	stagingKey, productionKey := newKey("staging.key"), newKey("production.key")
	staging, production := startWithTLS(t, stagingKey), startWithTLS(t, productionKey)
	claim, _ := run(t, staging, command.StatusOK, "revoke", "app", stagingKey)
	require.Contains(t, claim, "another program has signed keep working")
	export, _ := run(t, staging, command.StatusOK, "auth", "export", stagingKey)
	file := write("access.yaml", export)

	out, errs := run(t, production, command.StatusOK, "auth", "apply", file, "--yes", productionKey)
	require.Equal(t, "There is nothing to change.\n", out)
	require.Contains(t, errs, "The revocation for app is skipped")

	// A second cluster with staging's key gets it, and so does one that shows no keys.
	out, errs = run(t, startWithTLS(t, stagingKey), command.StatusOK, "auth", "apply", file, "--yes", stagingKey)
	require.Contains(t, out, "+ revocation")
	require.NotContains(t, errs, "revocation")
	open, _ := startMember(t)
	out, errs = run(t, open.Endpoints()[0], command.StatusOK, "auth", "apply", file, "--yes")
	require.Contains(t, out, "+ revocation")
	require.Contains(t, errs, "may be another cluster's")

	future := write("future.yaml", "revocations: {app: 2072-01-01T00:00:00Z}")
	_, errs = run(t, production, command.StatusFailed, "auth", "apply", future, "--yes", productionKey)
	require.Contains(t, errs, accounts.ErrFutureRevocation.Error())
}

// TestRevocationEndsOnlyByUnrevoke: neither a role's deletion nor a file lifts a revocation, and
// "certs unrevoke" revives no earlier certificate.
func TestRevocationEndsOnlyByUnrevoke(t *testing.T) {
	m, client := startMember(t)
	at, dir := m.Endpoints()[0], t.TempDir()
	write := func(name, text string) string { return servertest.WriteFile(t, dir, name, []byte(text)) }
	content, err := certs.NewClusterKey(time.Now())
	require.NoError(t, err)
	key, err := certs.ReadClusterKey(write("cluster.key", string(content)))
	require.NoError(t, err)
	issued := time.Now().Add(-time.Hour).UTC()
	files, err := key.IssueClient("app", "app", issued, time.Time{})
	require.NoError(t, err)
	keep := "--keep=" + write("app.crt", string(files.Cert))
	requireRevokedAt := func(want time.Time) {
		t.Helper()
		list, err := client.RoleList(t.Context())
		require.NoError(t, err)
		require.Equal(t, []string{auth.Revocation{Name: "app", Time: want}.Role()}, list.Roles)
	}

	// A file carries the revocation. One without it, or with an earlier one, changes nothing.
	revoked := issued.Add(time.Minute)
	file := "authentication: off\nusers: {}\nroles: {}\n"
	carrying := file + fmt.Sprintf("revocations:\n  app: %q\n", revoked.Format(time.RFC3339Nano))
	run(t, at, command.StatusOK, "auth", "apply", write("access.yaml", carrying), "--yes")
	out, _ := run(t, at, command.StatusOK, "auth", "export")
	require.Equal(t, carrying, out)
	for _, text := range []string{file, file + "revocations: {app: 2001-01-01T00:00:00Z}"} {
		run(t, at, command.StatusOK, "auth", "apply", write("access.yaml", text), "--prune", "--dry-run")
	}

	_, err = client.RoleDelete(t.Context(), auth.Revocation{Name: "app", Time: revoked}.Role())
	require.ErrorContains(t, err, "dolmen certs unrevoke")
	run(t, at, command.StatusUsage, "unrevoke", "app")
	run(t, at, command.StatusFailed, "unrevoke", "other", keep)
	run(t, at, command.StatusFailed, "unrevoke", "app", "--keep="+write("ca.crt", string(files.CA)))
	requireRevokedAt(revoked)

	for _, want := range []string{"work again", "is not revoked"} {
		out, _ = run(t, at, command.StatusOK, "unrevoke", "app", keep)
		require.Contains(t, out, want)
		requireRevokedAt(issued.Add(-time.Nanosecond))
	}
}

// TestRevokeReachesStandby: a revocation holds at the standby, also after a failover.
func TestRevokeReachesStandby(t *testing.T) {
	slowtest.Skip(t)
	content, err := certs.NewClusterKey(time.Now())
	require.NoError(t, err)
	dir := t.TempDir()
	path := servertest.WriteFile(t, dir, "cluster.key", content)
	key, err := certs.ReadClusterKey(path)
	require.NoError(t, err)
	keyFlag := "--cluster-key=" + path
	start := func(flags ...string) string { return startWithTLS(t, append(flags, keyFlag)...) }
	issue := func() (files certs.ClientFiles, works func(url string) bool) {
		files, err := key.IssueClient("app", "app", time.Now(), time.Time{})
		require.NoError(t, err)
		pair, err := tls.X509KeyPair(files.Cert, files.Key)
		require.NoError(t, err)
		cfg := &tls.Config{Certificates: []tls.Certificate{pair}, RootCAs: key.ClientConfig("").RootCAs}
		return files, func(url string) bool {
			transport := &http.Transport{TLSClientConfig: cfg, DisableKeepAlives: true}
			res, err := (&http.Client{Transport: transport}).Get(url + "/metrics")
			return err == nil && res.Body.Close() == nil
		}
	}
	primary := start()
	standby := start("--standby-of=" + primary)
	_, oldWorks := issue()
	require.True(t, oldWorks(standby))

	out, _ := run(t, primary, command.StatusOK, "revoke", "app", keyFlag)
	require.Contains(t, out, "No user has this name")
	files, newWorks := issue()
	require.False(t, oldWorks(primary))
	require.Eventually(t, func() bool { return !oldWorks(standby) }, time.Minute, 10*time.Millisecond)

	run(t, standby, command.StatusOK, "cluster", "take-over", "--yes", keyFlag)
	require.False(t, oldWorks(standby))
	require.True(t, newWorks(standby))
	out, _ = run(t, standby, command.StatusOK, "auth", "export",
		"--cacert="+servertest.WriteFile(t, dir, "ca.crt", files.CA),
		"--cert="+servertest.WriteFile(t, dir, "app.crt", files.Cert),
		"--cert-key="+servertest.WriteFile(t, dir, "app.key", files.Key))
	require.Contains(t, out, "authentication: off\nusers: {}\nroles: {}\nrevocations:\n  app: ")
}

// TestAskRevokers: etcd and members without a key ignore revocations, and the fastest clock counts.
func TestAskRevokers(t *testing.T) {
	serve := func(status int, page string) string {
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			w.WriteHeader(status)
			_, _ = w.Write([]byte(page))
		}))
		t.Cleanup(server.Close)
		return server.URL
	}
	revoking := func(ahead time.Duration) string {
		return serve(http.StatusOK, `{"revokes":true,"now":"`+time.Now().Add(ahead).Format(time.RFC3339Nano)+`"}`)
	}
	slow, fast := revoking(-time.Hour), revoking(time.Hour)
	etcd, keyless := serve(http.StatusNotFound, ""), serve(http.StatusOK, `{"dolmen":"1.6.0"}`)
	down := "http://" + servertest.Address(t)

	urls := []string{slow, fast, etcd, keyless, down}
	found := askRevokers(t.Context(), &remote.Access{Endpoints: []string{slow}}, urls)
	require.ElementsMatch(t, []string{slow, fast}, found.enforcing)
	require.ElementsMatch(t, []string{etcd, keyless}, found.ignoring)
	require.Equal(t, []string{down}, found.silent)
	require.InDelta(t, time.Hour, found.ahead, float64(time.Minute))
	require.Error(t, found.checkEnforced())
}

func TestAuthApplySeveralFiles(t *testing.T) {
	dir, shopDir := t.TempDir(), t.TempDir()
	write := func(name, text string) string { return servertest.WriteFile(t, dir, name, []byte(text)) }
	common := write("common.yaml", "authentication: off\nroles: {reader: [{access: read, prefix: /a/}]}")
	shop := servertest.WriteFile(t, shopDir, "shop.yaml", []byte("users: {shop: {roles: [reader], password-file: pw}}"))

	t.Run("a check needs neither a cluster nor passwords", func(t *testing.T) {
		nowhere := servertest.Address(t)
		out, _ := run(t, nowhere, command.StatusOK, "auth", "apply", common, shop, "--check", "--json")
		require.JSONEq(t, `{"users":1,"roles":1}`, out)

		for want, files := range map[string][]string{
			`shop.yaml: line 1: the role "reader" is not defined`: {shop},
			"the user shop is also in":                            {common, shop, write("a.yaml", "users: {shop: {}}")},
			"the role reader is also in":                          {common, write("b.yaml", "roles: {reader: []}")},
			"authentication is also in":                           {common, write("c.yaml", "authentication: on")},
			"needs the user root":                                 {write("d.yaml", "authentication: on")},
		} {
			_, errs := run(t, nowhere, command.StatusFailed, append([]string{"auth", "apply", "--check"}, files...)...)
			require.Contains(t, errs, want)
		}
	})

	t.Run("a user with a revocation is named when it is added", func(t *testing.T) {
		m, client := startMember(t, "--bcrypt-cost=4")
		servertest.WriteFile(t, shopDir, "pw", []byte("secret"))
		_, err := client.RoleAdd(t.Context(), auth.Revocation{Name: "shop", Time: time.Now()}.Role())
		require.NoError(t, err)

		out, _ := run(t, m.Endpoints()[0], command.StatusOK, "auth", "apply", common, shop, "--yes")
		require.Contains(t, out, "  dolmen certs client shop\n  dolmen certs unrevoke shop --keep FILE --endpoints")
		out, _ = run(t, m.Endpoints()[0], command.StatusOK, "auth", "apply", common, shop, "--prune")
		require.Equal(t, "There is nothing to change.\n", out)
	})
}

// TestAdviceNamesTheCluster: a printed command reaches the cluster of the context, and not the
// exported one.
func TestAdviceNamesTheCluster(t *testing.T) {
	m, _ := startMember(t, "--bcrypt-cost=4")
	at, dir := m.Endpoints()[0], t.TempDir()
	require.NoError(t, os.MkdirAll(dir+"/dolmen/contexts", 0o700))
	servertest.WriteFile(t, dir+"/dolmen/contexts", "prod.env", []byte("ETCDCTL_ENDPOINTS="+at))
	environ := []string{"XDG_CONFIG_HOME=" + dir, "ETCDCTL_ENDPOINTS=other:1", "PW=secret"}
	apply := func(word string, flags ...string) string {
		file := servertest.WriteFile(t, dir, "access.yaml",
			[]byte("authentication: "+word+"\nusers: {root: {roles: [root], password-env: PW}}"))
		_, output := runAnswering(t, AuthCommand, environ, nil,
			append([]string{"auth", "apply", file, "--yes", "--context=prod"}, flags...)...)
		return output
	}

	apply("on")
	require.Contains(t, apply("off", "--user=root:secret"),
		"`dolmen ctl auth disable --endpoints="+at+" --context=prod --user=root`")

	// A member's advice gets the flags too.
	_, output := runAnswering(t, ClusterCommand, environ, nil,
		"cluster", "follow", "--context=prod", "--user=root:secret")
	require.Contains(t, output, "`dolmen cluster follow a1,a2,a3 --endpoints="+at+" --context=prod --user=root`")
}
