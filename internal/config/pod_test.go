package config

import (
	"net/url"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestCheckPod(t *testing.T) {
	join := []url.URL{{Scheme: "http", Host: "dolmen-0.dolmen-peers:2380"}}
	restore := Pod{UID: "u", RestorePoint: "p", RestoreFrom: "s3://bucket"}
	require.NoError(t, (&Config{Join: join, Pod: restore}).checkPod())
	require.NoError(t, (&Config{Join: join, Pod: Pod{Cluster: "data:1", Restored: "p"}}).checkPod(), "an older chart")

	for want, c := range map[string]*Config{
		"need --pod-uid":        {Join: join, Pod: Pod{Release: "dolmen"}},
		"and --join":            {Pod: restore},
		"as --pod-restore-from": {Join: join, Pod: Pod{UID: "u", RestorePoint: "p"}},
		"remove --wal-dir":      {Join: join, Pod: restore, WALDir: "log"},
	} {
		require.ErrorContains(t, c.checkPod(), want)
	}
}
