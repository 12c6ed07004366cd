package online

import (
	"fmt"
	"net"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

func TestLs(t *testing.T) {
	m, client := startMember(t, "--bcrypt-cost=4")
	at := m.Endpoints()[0]
	for _, key := range []string{"/app/config", "/app/jobs/1", "/app/jobs/2/a", "/app/\x1b", "/secret/a"} {
		change(t, client, key, "value")
	}
	lease, err := client.Grant(t.Context(), 1000)
	require.NoError(t, err)
	_, err = client.Put(t.Context(), "/app/lock", "", clientv3.WithLease(lease.ID))
	require.NoError(t, err)
	list := func(args ...string) string {
		out, _ := run(t, at, command.StatusOK, append([]string{"ls"}, args...)...)
		return strings.TrimPrefix(strings.Join(strings.Fields(out), " "), "KEYS SIZE LEASE NAME ")
	}

	require.Equal(t, "5 - - /app/ 1 - - /secret/", list())
	require.Equal(t, fmt.Sprintf(`- 5 B - "/app/\x1b" - 5 B - /app/config 2 - - /app/jobs/ - 0 B %016x /app/lock`,
		lease.ID), list("/app"))
	require.Equal(t, `{"key":"/app/jobs/1","folder":false,"keys":1,"size":5} `+
		`{"key":"/app/jobs/2/","folder":true,"keys":1}`,
		list("/app/jobs/", "--json"))
	require.Empty(t, list("/none"))

	// A level of several pages has each entry once.
	const entries = levelPage + 100
	for first := 0; first < entries; first += 100 {
		var puts []clientv3.Op
		for i := first; i < first+100; i++ {
			puts = append(puts, clientv3.OpPut(fmt.Sprint("/secret/many/", i, strings.Repeat("/", i%2)), ""))
		}
		_, err := client.Txn(t.Context()).Then(puts...).Commit()
		require.NoError(t, err)
	}
	require.Equal(t, entries, strings.Count(list("/secret/many/"), "/secret/many/"))

	// A user sees what its roles allow.
	addUsers(t, m, "shop")
	require.Equal(t, "5 - - /app/", list("--user=shop:shop"))
	_, errs := run(t, at, command.StatusFailed, "ls", "/secret/", "--user=shop:shop")
	require.Contains(t, errs, "permission denied")
}

func TestCompleteNames(t *testing.T) {
	m, client := startMember(t, "--bcrypt-cost=4")
	for _, key := range []string{"/app/config", "/app/jobs/1", "/app/$(date)", "/secret/a"} {
		change(t, client, key, "value")
	}
	addUsers(t, m, "shop")
	complete := func(endpoint, line string) string {
		c := commandtest.New(t, "dolmen")
		p := &c.Process
		p.Environ = []string{"ETCDCTL_ENDPOINTS=" + endpoint}
		root := p.NewRootCommand()
		root.AddCommand(EditCommand(p), UndoCommand(p), CtlCommand(p))
		AddCompletions(p, root)
		names, directive := completeArgs(root, strings.Split(line, " "))
		if directive&cobra.ShellCompDirectiveNoSpace != 0 {
			names = append(names, "...")
		}
		return strings.Join(names, " ")
	}

	for line, want := range map[string]string{
		"edit --user=shop:shop /":              "/app/ ...",
		"edit --user=shop:shop /app/":          "/app/config /app/jobs/ ...",
		"ctl get --user=shop:shop /app/c":      "/app/config",
		"ctl put --user=shop:shop /app/k /":    "",
		"undo --user=root:root --prefix /s":    "/secret/ ...",
		"undo --user=root:root --by s":         "shop",
		"ctl --user=root:root user passwd ":    "root shop",
		"edit --user=shop /":                   "", // it must not ask for the password
		"edit --user=shop:shop --context=no /": "",
	} {
		require.Equal(t, want, complete(m.Endpoints()[0], line), line)
	}

	// It gives up on a silent member, long before the timeouts of the command.
	silent, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer silent.Close()
	require.Empty(t, complete(silent.Addr().String(), "edit --user=a:b --dial-timeout=1h --command-timeout=1h /"))
}
