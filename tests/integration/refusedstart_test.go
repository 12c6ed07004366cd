package integration

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// runRefused runs a member in dir that is expected not to start, and returns its output and status.
func runRefused(t *testing.T, dir string, env []string, args ...string) (string, int) {
	program, err := harness.DolmenPath()
	require.NoError(t, err)

	const free = "http://127.0.0.1:0"
	cmd := exec.Command(program, slices.Concat([]string{"--data-dir=data"}, harness.URLFlags(free, free), args)...)
	cmd.Dir, cmd.Env = dir, env
	m := harness.NewMember(t, "refused")
	m.Launch(cmd)
	require.Error(t, m.Await(), "the member is ready")
	require.Error(t, m.Wait())
	return m.Log(), m.Process().ExitStatus()
}

// TestStatusForTheUnit: the packaged unit restarts a member only if waiting can help. Scripts and
// other units always see status 1.
func TestStatusForTheUnit(t *testing.T) {
	t.Parallel()
	source := t.TempDir()
	data := filepath.Join(source, "data")
	server := harness.Start(t, harness.Dolmen, harness.Options{Engine: "pebble", DataDir: data})
	require.NoError(t, os.CopyFS(filepath.Join(source, "old"), os.DirFS(filepath.Join(data, "member", "wal"))))
	_, err := pb.NewKVClient(server.Dial()).Put(t.Context(), &pb.PutRequest{Key: []byte("key")})
	require.NoError(t, err)
	server.Stop()

	tls := []string{"--listen-client-urls=https://127.0.0.1:0", "--cert-file=pem", "--key-file=pem"}
	for _, tc := range []struct {
		name, mishap, says string
		args               []string
		status             int
	}{
		{"damaged log", "echo nonsense | tee data/member/wal/*.wal", "damaged", nil, 78},
		{"damaged engine", "rm data/member/engine/marker.manifest*", "corrupt", nil, 78},
		{"rolled-back log", "cp old/*.wal data/member/wal", "ends at index", nil, 78},
		{"invalid certificate", "echo nonsense >pem", "PEM", tls, 78},
		{"certificate that is yet to be issued", "true", "no such file", tls, 1},
		{"certificate that is yet to be written", ": >pem", "PEM", tls, 1},
	} {
		t.Run(tc.name, func(t *testing.T) {
			cmd := exec.Command("sh", "-c", `cp -r --sparse=always "$0"/* . && `+tc.mishap, source)
			cmd.Dir = t.TempDir()
			require.NoError(t, cmd.Run())

			for asked, want := range map[string]int{"": 1, "78": tc.status} {
				output, status := runRefused(t, cmd.Dir, []string{"RESTART_PREVENT_EXIT_STATUS=" + asked}, tc.args...)
				require.Contains(t, output, tc.says)
				require.Equal(t, want, status, output)
			}
		})
	}
}

// TestFileAtSocketPath: a mistyped socket URL does not cost a file.
func TestFileAtSocketPath(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	path := filepath.Join(dir, "notes:0")
	require.NoError(t, os.WriteFile(path, []byte("content"), 0o600))
	output, status := runRefused(t, dir, []string{"RESTART_PREVENT_EXIT_STATUS=78"},
		"--name=a", "--listen-client-urls=unix://notes:0")

	content, err := os.ReadFile(path)
	require.NoError(t, err)
	require.Equal(t, "content", string(content))
	require.Contains(t, output, "is not a socket")
	require.Equal(t, 78, status)
}
