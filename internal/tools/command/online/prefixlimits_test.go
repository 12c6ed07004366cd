package online

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc/metadata"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// TestCommandsNameDroppedLimit: status and top print the rule that keeps a limit, until the rules
// say that the drop is meant.
func TestCommandsNameDroppedLimit(t *testing.T) {
	const keeping, waiving = "/noisy/=1MiB:100/s", "/noisy/=100/s:unlimited-bytes"
	commands := [][]string{{"status"}, {"top", "--prefixes"}, {"top", "--prefixes", "--json"}}

	m, _ := startMember(t, "--prefix-limits=/*/=1MiB, /noisy/=100/s")
	for _, args := range commands {
		_, out, _ := call(t, m.Endpoints()[0], args...)
		require.Contains(t, out, keeping, args)
		require.Contains(t, out, waiving, args)
	}

	m, _ = startMember(t, "--prefix-limits=/*/=1MiB, "+waiving)
	for _, args := range commands {
		_, out, _ := call(t, m.Endpoints()[0], args...)
		require.NotContains(t, out, "drop", args)
	}
}

// TestRefusalAndStatusAgree: both advise a compaction only if it frees much of the prefix.
func TestRefusalAndStatusAgree(t *testing.T) {
	for oldBytes, compacts := range map[int]bool{4 << 10: false, 100 << 10: true} {
		m, client := startMember(t, "--prefix-limits=/a/=200KiB")
		_, err := client.Put(t.Context(), "/a/0", strings.Repeat("v", oldBytes))
		require.NoError(t, err)
		for i := 0; err == nil; i++ {
			_, err = client.Put(t.Context(), fmt.Sprint("/a/", i), strings.Repeat("v", 2<<10))
		}
		require.ErrorContains(t, err, "no room for new keys")
		require.Equal(t, compacts, strings.Contains(err.Error(), "; compact to remove"), "%v", err)

		status, out, _ := call(t, m.Endpoints()[0], "status", "--command-timeout=1m")
		require.NotEqual(t, command.StatusOK, status)
		require.Equal(t, compacts, strings.Contains(out, "compact --physical"), out)
	}
}

// TestLimitsByUser: beside a team at its limits, the requests of other users are never refused.
func TestLimitsByUser(t *testing.T) {
	m, _ := startMember(t, "--bcrypt-cost=4", "--max-client-requests=shop=5",
		"--max-client-leases=1,k8s=unlimited,web=2", "--max-client-watches=1,k8s=unlimited,web=2")
	users := addUsers(t, m, "shop", "k8s", "web", "other")

	refused := 0
	for range 200 {
		if _, err := users["shop"].Get(t.Context(), "/app/k"); err != nil {
			require.ErrorContains(t, err, "more than 5 a second")
			refused++
		}
		_, err := users["k8s"].Get(t.Context(), "/app/k")
		require.NoError(t, err)
	}
	require.Positive(t, refused)

	// A proxy sends the tokens of both users over one connection.
	anonymous, err := clientv3.New(clientv3.Config{Endpoints: m.Endpoints(), Logger: zap.NewNop()})
	require.NoError(t, err)
	defer anonymous.Close()
	shared := pb.NewKVClient(anonymous.ActiveConnection())
	refusals := map[string]int{}
	contexts := map[string]context.Context{}
	for _, user := range []string{"shop", "k8s"} {
		login, err := anonymous.Authenticate(t.Context(), user, user)
		require.NoError(t, err)
		contexts[user] = metadata.AppendToOutgoingContext(t.Context(), "token", login.Token)
	}
	for range 200 {
		for user, ctx := range contexts {
			if _, err := shared.Range(ctx, &pb.RangeRequest{Key: []byte("/app/k")}); err != nil {
				refusals[user]++
			}
		}
	}
	require.Positive(t, refusals["shop"])
	require.Zero(t, refusals["k8s"])

	for user, want := range map[string]int{"other": 1, "web": 2, "k8s": 4} {
		leases, watches := 0, 0
		for range 4 {
			if _, err := users[user].Grant(t.Context(), 100); err == nil {
				leases++
			}
			if res := <-users[user].Watch(t.Context(), "/app/k", clientv3.WithCreatedNotify()); res.Err() == nil {
				watches++
			}
		}
		require.Equal(t, []int{want, want}, []int{leases, watches}, user)
	}
}

// TestUserSeesOwnUsage: a user sees only its own prefixes, and only the metrics URLs list all.
func TestUserSeesOwnUsage(t *testing.T) {
	metricsURL := "http://" + servertest.Address(t)
	m, _ := startMember(t, "--bcrypt-cost=4", "--prefix-limits=/*/=1MiB", "--listen-metrics-urls="+metricsURL)
	users, at := addUsers(t, m, "shop"), m.Endpoints()[0]
	for _, key := range []string{"/app/a", "/app/b", "/secret/a"} {
		change(t, users["root"], key, "v")
	}
	scrape := func(url string) string {
		res, err := http.Get(url + "/metrics")
		require.NoError(t, err)
		defer res.Body.Close()
		text, err := io.ReadAll(res.Body)
		require.NoError(t, err)
		return string(text)
	}

	out, _ := run(t, at, command.StatusOK, "top", "--prefixes", "--user=shop:shop")
	require.Regexp(t, `(?s)you may read: 1\n.*/app/ .* 2 .*1MiB\n$`, out)
	require.NotContains(t, out, "secret")
	run(t, at, command.StatusFailed, "top", "--prefixes")

	require.Contains(t, scrape(metricsURL), `dolmen_prefix_keys{prefix="/app/"} 2`)
	require.Contains(t, scrape(metricsURL), `dolmen_prefix_bytes{prefix="/secret/"}`)
	require.NotContains(t, scrape("http://"+strings.TrimPrefix(at, "http://")), "/secret/")
}

// TestSlowedTeam: a low rate delays ls, and status names a limit that is for no user.
func TestSlowedTeam(t *testing.T) {
	m, _ := startMember(t, "--bcrypt-cost=4", "--max-client-requests=shop=40,shpo=5")
	users, at := addUsers(t, m, "shop"), m.Endpoints()[0]
	for i := range 30 {
		change(t, users["root"], fmt.Sprintf("/app/%02d/k", i), "v")
	}

	out, _ := run(t, at, command.StatusOK, "ls", "/app/", "--user=shop:shop")
	require.Contains(t, out, "/app/29/")

	_, out, _ = call(t, at, "status", "--user=root:root")
	require.Contains(t, out, `"shpo"`)
}
