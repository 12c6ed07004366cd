package console_test

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// awaitHealth waits until the overview has a level of health and a headline, and returns the page.
func (b *browser) awaitHealth(level, headline string) (page string) {
	b.t.Helper()
	require.EventuallyWithT(b.t, func(c *assert.CollectT) {
		_, page = b.request(http.MethodGet, "overview", "")
		_, health, _ := strings.Cut(page, `<div id="overview">`)
		assert.Regexp(c, `(?s)^\s*<section class="health `+level+`">.*?<h1>`+headline+`</h1>`, health)
	}, time.Minute, 100*time.Millisecond)
	return page
}

// TestOutage stops one member after the other. The overview tells each state, and users still read
// the keys that their roles allow.
func TestOutage(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	flags := []string{"--console=write", "--initial-cluster-token=<shop>"}
	members, c := startServing(t, flags, flags, flags)
	enableUsers(t, c)
	alice, root := members[0].browse("alice"), members[0].browse("root")
	require.Contains(t, members[0].browse("").get(http.StatusForbidden, ""), `name="to" value="overview"`)

	unseen := members[0].browse("")
	unseen.post(http.StatusOK, "sign-in", "name", "alice", "password", "secret", "to", "overview")

	page := alice.awaitHealth("warning", "Needs attention")
	require.Contains(t, page, "expires in less than a day", "the certificates of tests do")
	require.Contains(t, page, "Cluster &lt;shop&gt;")
	require.Equal(t, []string{"m0", "m1", "m2"}, findAll(page, `</svg><b>(\w+)</b>`))
	require.Contains(t, alice.get(http.StatusOK, "keys"), "Your roles let you read")

	lease, err := c.Grant(t.Context(), 3600)
	require.NoError(t, err)
	_, err = c.Put(t.Context(), "/app/leased", "", clientv3.WithLease(lease.ID))
	require.NoError(t, err)
	_, err = c.Put(t.Context(), "/other/leased", "", clientv3.WithLease(lease.ID))
	require.NoError(t, err)

	require.NoError(t, members[2].Stop(t.Context()))
	page = root.awaitHealth("warning", "1 of 3 members down")
	require.Equal(t, []string{"m2"}, findAll(page, `(?s)<li class="critical">.*?<b>(\w+)</b>`))

	require.NoError(t, members[1].Stop(t.Context()))
	require.Contains(t, root.awaitHealth("critical", "No majority"), "Voters that answer: 1 of 3.")
	require.Contains(t, alice.get(http.StatusOK, "leases"), "Leases in all: 1")
	for address, shows := range map[string]string{
		"keys": "Your roles let you read", "key?key=/app/a": "value of alice", "versions?key=/app/a": "value of alice",
		"search?text=value": "/app/a", "leases": "/app/leased",
	} {
		page := alice.get(http.StatusOK, address)
		require.Contains(t, page, shows, address)
		require.Contains(t, page, "Possibly stale", address)
		require.NotRegexp(t, `/other|href="(edit|new|delete|import)`, page, address)
	}
	require.NotContains(t, alice.get(http.StatusForbidden, "key?key=/other"), "value of root")

	// This session does not know the user's roles, which only a majority tells.
	require.Contains(t, unseen.get(http.StatusBadGateway, "keys"), "no majority of the members answers")
}

// TestFullQuota: the overview shows the data against the quota.
func TestFullQuota(t *testing.T) {
	endpoint, c := newCluster(t, "--quota-backend-bytes=1000000", "--backup-to=file://"+t.TempDir(),
		"--prefix-limits=/small/=100KiB")
	put(t, c, "/small/a", strings.Repeat("a", 50<<10))
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("")
	require.Regexp(t, `% of the quota of 977 KiB`, b.awaitHealth("good", "Healthy"))

	require.EventuallyWithT(t, func(collect *assert.CollectT) {
		_, err := c.Put(t.Context(), "/large", strings.Repeat("a", 200_000))
		assert.ErrorIs(collect, err, rpctypes.ErrNoSpace)
	}, time.Minute, 10*time.Millisecond)
	page := b.awaitHealth("full", "Quota is full")
	require.Contains(t, page, "alarm disarm")
	require.Regexp(t, `keys\?prefix=%2Fsmall%2F">/small/<.*50% of 100KiB`, page)
	require.Regexp(t, `Up to date| behind`, page)
}

// TestLostCluster: the overview needs no connection, even if the flags name a user.
func TestLostCluster(t *testing.T) {
	for _, user := range []string{"", "root:secret"} {
		b := startConsole(t, "--endpoints="+servertest.Address(t), "--user="+user)
		b.open("")
		require.NotContains(t, b.awaitHealth("lost", "No member answers"), "secret")
		require.Contains(t, b.post(http.StatusBadGateway, "sign-in", "name", "alice", "password", "x"),
			"no member answers")
	}
}

// TestExpiringClientCertificate: the name in a certificate stays text.
func TestExpiringClientCertificate(t *testing.T) {
	t.Parallel()
	members, _ := startServing(t, []string{"--console=write"})
	page := members[0].browse("<i>app").awaitHealth("warning", "Needs attention")
	require.Regexp(t, `certificate expires in less than 30 days \(.*&lt;i\\*&gt;app`, page)
	require.NotRegexp(t, `<i\\*>app`, page)
}
