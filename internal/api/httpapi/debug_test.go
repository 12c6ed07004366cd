package httpapi

import (
	"context"
	"errors"
	"net/http"
	"os"
	"testing"

	"github.com/stretchr/testify/require"
)

// A program that embeds a member does not hide the secrets in its os.Args itself.
func TestDebugPathsShowNoSecrets(t *testing.T) {
	original := os.Args
	t.Cleanup(func() { os.Args = original })
	os.Args = []string{"program", "--name=a", "--initial-cluster-token", "hunter2", "--db=postgres://u:hunter2@h"}

	f := newFixture(t, &member{}, func(c *Config) { c.Pprof = true })
	require.Contains(t, do(f.Client, "GET", "/debug/vars").Body.String(),
		`"cmdline": ["program","--name=a","--initial-cluster-token","***","--db=postgres://***@h"],`)
	require.Equal(t, "program\x00--name=a\x00--initial-cluster-token\x00***\x00--db=postgres://***@h",
		do(f.Client, "GET", "/debug/pprof/cmdline").Body.String())
}

func TestGuardedDebugPaths(t *testing.T) {
	for guards, want := range map[bool]int{false: http.StatusOK, true: http.StatusForbidden} {
		f := newFixture(t, &member{}, func(c *Config) {
			c.Pprof, c.GuardsDebugPaths = true, guards
			c.AuthorizeAdmin = func(context.Context, string, string) error { return errors.New("permission denied") }
		})
		for _, path := range []string{"/debug/vars", "/debug/pprof/", "/debug/pprof/heap", "/debug/pprof/cmdline"} {
			require.Equal(t, want, do(f.Client, "GET", path).Code, path)
		}
	}
}
