package volume

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestMain(m *testing.M) {
	ServeIfAsked()
	os.Exit(m.Run())
}

// A busy machine can only make the read slower, so the test has no upper bound for it.
func TestVolume(t *testing.T) {
	for _, device := range []string{"/dev/fuse", "/dev/loop-control"} {
		f, err := os.OpenFile(device, os.O_RDWR, 0)
		if err != nil {
			t.Skip("a volume needs root, FUSE and loop devices:", err)
		}
		require.NoError(t, f.Close())
	}
	if _, err := exec.LookPath("mkfs.ext4"); err != nil || testing.Short() {
		t.Skip("formats a file system with mkfs.ext4")
	}

	parent := t.TempDir()
	v, err := New(filepath.Join(parent, "volume"))
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, v.Close()) })
	path, data := filepath.Join(v.Dir, "file"), bytes.Repeat([]byte("0123456789"), 200_000)
	require.NoError(t, os.WriteFile(path, data, 0o600))
	require.NoError(t, v.Remount())

	require.NoError(t, v.SetLimits(Limits{MBPerSecond: 10}))
	before, err := v.ReadCounts()
	require.NoError(t, err)
	began := time.Now()
	got, err := os.ReadFile(path)
	require.NoError(t, err)
	require.GreaterOrEqual(t, time.Since(began), 200*time.Millisecond-burst)
	require.True(t, bytes.Equal(data, got))
	after, err := v.ReadCounts()
	require.NoError(t, err)
	require.GreaterOrEqual(t, after.Since(before).ReadBytes, float64(len(data)))

	require.NoError(t, v.Close())
	left, err := os.ReadDir(parent)
	require.NoError(t, err)
	require.Empty(t, left)
}
