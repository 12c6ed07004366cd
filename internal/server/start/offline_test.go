package start

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestLostJoin(t *testing.T) {
	remote, local := Candidate{Place: Place{URL: "http://10.0.0.1:2380"}}, Candidate{Place: Place{URL: "http://[::1]:1"}}
	check := func(c Candidate, flags string) error {
		return newLockedStarter(t, t.TempDir(), flags).checkKeepsJoin(c)
	}

	require.ErrorIs(t, check(remote, ""), ErrLostJoin)
	require.NoError(t, check(remote, "--join=10.0.0.2"))
	require.NoError(t, check(remote, "--listen-peer-urls=http://0.0.0.0:2380"))
	require.NoError(t, check(remote, "--force-new-cluster"))
	require.NoError(t, check(local, ""))
	require.NoError(t, check(Candidate{}, ""))
}

func TestPublicKeyIsRefused(t *testing.T) {
	dir := t.TempDir()
	if !isPublic(os.TempDir()) {
		t.Skip("other users cannot reach the temporary directory")
	}
	key := filepath.Join(dir, "key")
	require.NoError(t, os.WriteFile(key, nil, 0o600))
	require.NoError(t, os.Chmod(key, 0o644))
	cfg := newLockedStarter(t, t.TempDir(), "--cluster-key="+key).Config
	const onMachine, inContainer = false, true

	require.NoError(t, CheckKeyIsPrivate(cfg, onMachine), "its directory is private")

	require.NoError(t, os.Chmod(filepath.Dir(dir), 0o755))
	require.NoError(t, os.Chmod(dir, 0o755))
	require.ErrorIs(t, CheckKeyIsPrivate(cfg, onMachine), ErrKeyIsPublic)
	require.NoError(t, CheckKeyIsPrivate(cfg, inContainer))

	require.NoError(t, os.Chmod(key, 0o640))
	require.NoError(t, CheckKeyIsPrivate(cfg, onMachine))
}
