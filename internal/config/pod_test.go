package config

import (
	"net/url"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine/engines"
)

func TestCheckPod(t *testing.T) {
	join := []url.URL{{Scheme: "http", Host: "dolmen-0.dolmen-peers:2380"}}
	restore := Pod{UID: "u", RestorePoint: "p", RestoreFrom: "s3://bucket"}
	require.NoError(t, (&Config{Join: join, Pod: restore}).checkPod())

	for want, c := range map[string]*Config{
		"need --pod-uid":        {Join: join, Pod: Pod{Release: "dolmen"}},
		"and --join":            {Pod: restore},
		"as --pod-restore-from": {Join: join, Pod: Pod{UID: "u", RestorePoint: "p"}},
		"remove --wal-dir":      {Join: join, Pod: restore, WALDir: "log"},
	} {
		require.ErrorContains(t, c.checkPod(), want)
	}
}

func TestPodPassword(t *testing.T) {
	parse := func(path string) (*Config, error) {
		cfg, _, err := Parse([]string{
			"--pod-uid=u", "--join=127.0.0.1", "--expect=1", "--pod-root-password-file=" + path,
		}, nil, engines.DescribeAll())
		return cfg, err
	}

	cfg, err := parse(mountFile(t, "password", "sesame\n"))
	require.NoError(t, err)
	require.Equal(t, RootPassword{Initial: "sesame"}, cfg.RootPassword)

	settings := "{pod-uid: u, join: 127.0.0.1, expect: 1, pod-root-password-file: " + cfg.Pod.RootPasswordFile + "}"
	cfg, _, err = Parse([]string{"--config-file=" + mountFile(t, "a.yaml", settings)}, nil, engines.DescribeAll())
	require.NoError(t, err)
	require.Equal(t, "sesame", cfg.RootPassword.Initial)

	// A member that started with one of these would be open.
	for want, path := range map[string]string{
		"rootPassword.key": t.TempDir() + "/missing",
		"is empty":         mountFile(t, "password", "\n"),
		"one line":         mountFile(t, "password", "open\nsesame"),
	} {
		_, err := parse(path)
		require.ErrorContains(t, err, want)
	}
}
