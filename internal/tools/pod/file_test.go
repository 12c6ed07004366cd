package pod

import (
	"bytes"
	"context"
	"net/http"
	"os"
	"path/filepath"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/backup/snapfile"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
)

// testFile is a snapshot file with its ID.
type testFile struct {
	data []byte
	id   snapfile.PointID
}

func newTestFile(t *testing.T, value string) testFile {
	r := commandtest.NewRecorder(t, commandtest.NewMemory(), 1)
	r.Apply(`put: {key: "k", value: "` + value + `"}`)
	return testFile{r.Snapshot(), snapfile.PointID{Hash: r.Now().Hash, Revision: r.Now().Revision, Bump: 1}}
}

func (f testFile) flag() string { return "--pod-restore-point=" + f.id.String() }

// upload gives the file to a pod, and returns its path there.
func (f testFile) upload(t *testing.T, cfg *config.Config) string {
	inbox := snapfile.Inbox{Dir: filepath.Dir(cfg.DataDir)}
	_, err := inbox.Receive(t.Context(), f.id, bytes.NewReader(f.data))
	require.NoError(t, err)
	return inbox.Path(f.id)
}

// TestFileIsRestoredOnce: a pod waits for its file, retains its old data, and frees the file's
// space. A second upload has no effect.
func TestFileIsRestoredOnce(t *testing.T) {
	t.Parallel()
	file := newTestFile(t, "a")
	cfg := testPods(t, 1, file.flag(), "--backup-to="+t.TempDir())[0]
	addFile(t, cfg, "old")

	other := newTestFile(t, "b").upload(t, cfg)
	prepareUntilLog(t, cfg, "waits for the snapshot file", func() {
		require.Equal(t, http.StatusOK, probe(t, cfg, "/livez"))
		require.Equal(t, http.StatusServiceUnavailable, probe(t, cfg, "/readyz"))
	})
	require.NoFileExists(t, other)

	path := file.upload(t, cfg)
	require.NotZero(t, prepare(t, cfg).volume.readCluster())
	require.FileExists(t, cfg.DataDir+".before-"+file.id.String()+"/old")
	require.NoFileExists(t, path)

	addFile(t, cfg, "new")
	file.upload(t, cfg)
	prepare(t, cfg)
	require.FileExists(t, cfg.DataDir+"/new")
	require.NoFileExists(t, path)
}

// TestFileIsCopied: a pod copies the file from another one. Neither restores other data that has
// the right name.
func TestFileIsCopied(t *testing.T) {
	t.Parallel()
	file := newTestFile(t, "a")
	pods := testPods(t, 3, file.flag())
	require.NoError(t, os.WriteFile(file.upload(t, pods[2]), newTestFile(t, "b").data, 0o600))

	prepareUntilLog(t, pods[2], "failed to read the point", func() {
		prepareUntilLog(t, pods[1], "failed to read the point", func() {})
		file.upload(t, pods[2])
		prepareUntilLog(t, pods[1], "waits for others", func() {})
	})

	// The copy outlasts a restart, and the pod that got the upload is not needed any more.
	var running sync.WaitGroup
	defer running.Wait()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	running.Go(func() { _, _ = Prepare(ctx, pods[1], zap.NewNop(), "") })
	prepareUntilLog(t, pods[0], "waits for others", func() {})
}

// TestFileRepeatsNoRevisions: the record or the backup can rule out an ID. A fresh one needs no
// second upload.
func TestFileRepeatsNoRevisions(t *testing.T) {
	t.Parallel()
	file, archived := newTestFile(t, "a"), t.TempDir()
	commandtest.NewDirRecorder(t, archived, 1).Record(30)

	for _, witness := range []string{"--pod-restored=" + file.id.String(), "--backup-to=" + archived} {
		cfg := testPods(t, 1, file.flag(), witness)[0]
		file.upload(t, cfg)
		require.False(t, prepare(t, cfg).volume.hasData(), witness)
		require.Equal(t, config.ClusterExisting, cfg.InitialClusterState)

		fresh := file.id
		fresh.Bump = 1000
		cfg.Pod.RestorePoint = fresh.String()
		require.True(t, prepare(t, cfg).volume.hasData(), witness)
	}
}
