package config

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine/engines"
)

func TestRemovedFunctionsWithData(t *testing.T) {
	t.Chdir(t.TempDir())
	log := filepath.Join("default.etcd", "member", "wal")
	require.NoError(t, os.MkdirAll(log, 0o700))
	require.NoError(t, os.WriteFile(filepath.Join(log, "0.wal"), nil, 0o600))

	for name, value := range map[string]string{
		"enable-v2": "true", "experimental-enable-v2v3": "/v2", "proxy": "readonly", "discovery": "http://127.0.0.1/x",
	} {
		_, variable := variableNames(name)
		require.NoError(t, os.WriteFile("etcd.yml", []byte(name+": "+value), 0o600))
		for _, way := range []struct{ args, environ []string }{
			{args: []string{"--" + name + "=" + value}},
			{environ: []string{variable + "=" + value}},
			{args: []string{"--config-file=etcd.yml"}},
		} {
			_, _, err := Parse(way.args, way.environ, engines.DescribeAll())
			require.NoError(t, err, way)
		}
	}
}
