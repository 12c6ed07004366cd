package online

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// TestRefusedLogins: commands name the flag that they lack, and the way out for root.
func TestRefusedLogins(t *testing.T) {
	m, client := startMember(t, "--bcrypt-cost=4", "--strict-reconfig-check=false")
	must := func(_ any, err error) { require.NoError(t, err) }
	ctx, endpoint := t.Context(), m.Endpoints()[0]
	added, err := client.MemberAddAsLearner(ctx, []string{"http://127.0.0.2:0"}) // no server can listen there
	require.NoError(t, err)
	learner := fmt.Sprintf("%x", added.Member.ID)
	must(client.UserAdd(ctx, "root", "secret"))
	must(client.UserAdd(ctx, "app", "secret"))
	must(client.UserGrantRole(ctx, "root", "root"))
	must(client.AuthEnable(ctx))
	fail := func(args ...string) string {
		_, errs := run(t, endpoint, command.StatusFailed, args...)
		require.NotContains(t, errs, "no member answers")
		return errs
	}

	for _, args := range [][]string{
		{"cluster", "replace", learner}, {"cluster", "remove", learner}, {"migrate", "plan"}, {"history", "k"},
		{"top"}, {"backup", "status"},
	} {
		require.Regexp(t, `user name is empty; name [a-z ]+ with --user\n$`, fail(args...), args)
		require.Contains(t, fail(append(args, "--user=root:guess")...), "`dolmen reset-password`", args)
		require.NotContains(t, fail(append(args, "--user=app:guess")...), "reset-password", args)
	}
	require.Contains(t, fail("status", "--user=root:guess", "--command-timeout=1m"), "`dolmen reset-password`")
	require.Contains(t, fail("cluster", "remove", learner, "--user=app:secret"), "has the permission with --user")
	require.Contains(t, fail("mirror", "--from="+endpoint, "--to="+endpoint), "with --from-user or --to-user")
}
