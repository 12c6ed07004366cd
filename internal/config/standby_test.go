package config

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine/engines"
)

func TestStandbyAsPeopleWriteIt(t *testing.T) {
	cfg, _, err := Parse([]string{"--standby-of", ` "B1, HTTPS://b2:99/,::1," `, "--standby-user", `"root:a b"`, "--name=b"},
		nil, engines.DescribeAll())
	require.NoError(t, err)
	require.ElementsMatch(t, []string{"b1:2379", "https://b2:99", "[::1]:2379"}, cfg.Standby.Endpoints())
	require.Equal(t, "root:a b", cfg.Standby.Login())
}

func TestTyposHideStandbyPassword(t *testing.T) {
	file := func(text string) []string {
		path := filepath.Join(t.TempDir(), "dolmen.yaml")
		require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
		return []string{"--config-file", path}
	}
	for _, tc := range []struct{ args, environ []string }{
		{args: []string{"--standby-user", "root", "S3krit"}},
		{args: []string{"--standby-user=root:", "S3krit"}},
		{args: []string{"--standby-user", "=", "root:S3krit"}},
		{args: []string{"--standby-user root:S3krit"}},
		{args: []string{"--standby-user=S3krit"}},
		{args: []string{"--standby-of=https://root:S3krit@a1"}},
		{environ: []string{"DOLMEN_STANDBY_OF=root:S3krit@a1"}},
		{args: file("standby-user:\n  root: S3krit\n")},
		{args: file("standby-of: https://root:S3krit@a1\n")},
	} {
		_, notices, err := Parse(tc.args, tc.environ, engines.DescribeAll())
		require.ErrorContains(t, err, "standby-user")
		require.NotContains(t, fmt.Sprint(err, notices, HidePasswords(tc.args)), "S3krit")
	}
}
