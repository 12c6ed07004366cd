package online

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/migration/inplace/launch"
)

func TestSwapPlanPassesItsSources(t *testing.T) {
	c := commandtest.New(t, "dolmen", strings.Fields("migrate plan --env --env-file a,b --volume x:/y -- --name a")...)
	c.Environ = []string{"ETCD_NAME=a"}
	check := func(_ context.Context, from launch.Sources) (fmt.Stringer, int) {
		require.Equal(t, launch.Sources{
			Args: []string{"--name", "a"}, Environ: c.Environ, InheritsEnviron: true, EnvFiles: []string{"a,b"},
			Mounts: []launch.Mount{{Host: "x", Container: "/y"}},
		}, from)
		return &strings.Builder{}, 3
	}
	require.Equal(t, 3, c.Run(MigrateCommand(&c.Process, check)).Status)
	require.Empty(t, c.Errs.String())
}

func TestSwapPlanRefusesMixedUses(t *testing.T) {
	for line, want := range map[string]string{
		"plan.yaml":                "--file plan.yaml",
		"--env -f plan.yaml":       "leave out --file",
		"--env etcd.env":           "after --",
		"--manifest=":              "--manifest is empty",
		"--manifest a -- --name=a": "the manifest has etcd's command line",
		"--env --volume /data":     "HOST-PATH:CONTAINER-PATH",
	} {
		_, errs := run(t, "", command.StatusUsage, strings.Fields("migrate plan "+line)...)
		require.Contains(t, errs, want)
	}
	manifest := servertest.WriteFile(t, t.TempDir(), "etcd.yaml", []byte("kind: Pod"))
	_, errs := run(t, "", command.StatusFailed, "migrate", "plan", "-f", manifest)
	require.Contains(t, errs, "--manifest")
}
