package datadir

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// TestMakeRoom: a start on a full disk removes the segments before the checkpoint, but only if the
// engine has their entries.
func TestMakeRoom(t *testing.T) {
	eachEngine(t, func(t *testing.T, engineName string) {
		for _, applied := range []uint64{10, 90} {
			r := newRunning(t, engineName)
			r.write(100)
			fill(t, r.eng, applied)
			require.NoError(t, r.log.Checkpoint(90, 1, position(90).ConfState))
			r.stop()
			require.NoError(t, os.Mkdir(r.dir.memberPath(ReceivedDir), 0o700))
			segments, err := wal.SegmentFiles(files.OS(), r.dir.logDir)
			require.NoError(t, err)

			r.copy = r.dir.Options
			r.copy.Files, r.copy.WAL.MaxWALs = volumes{files.OS(), map[string]int64{"": 1 << 40}, nil}, 5
			_, _, last := r.openCopy()
			require.EqualValues(t, 100, last)
			require.Equal(t, applied < 90, files.Exists(files.OS(), segments[0].Path))
			require.NoDirExists(t, r.dir.memberPath(ReceivedDir))
		}
	})
}

// stopAtCheckpoint returns a stopped member whose engine and log have a checkpoint at index 90.
func stopAtCheckpoint(t *testing.T) *running {
	r := newRunning(t, "pebble")
	r.write(100)
	fill(t, r.eng, 90)
	require.NoError(t, r.log.Checkpoint(90, 1, position(90).ConfState))
	r.stop()
	r.copy = r.dir.Options
	r.copy.WAL.MaxWALs = 100
	return r
}

// TestMakeRoomForTheLog: the spare segments also go if only the volume of the log is full.
func TestMakeRoomForTheLog(t *testing.T) {
	r := stopAtCheckpoint(t)
	segments, err := wal.SegmentFiles(files.OS(), r.dir.logDir)
	require.NoError(t, err)

	r.copy.Files = volumes{files.OS(), map[string]int64{"": 1 << 40, walDir: 1 << 30}, map[string]int64{"": 1 << 39}}
	r.openCopy()
	require.NoFileExists(t, segments[0].Path)
}

// TestFullDiskKeepsTablesOfCutManifest: a manifest that has lost its end makes needed tables look
// obsolete. The refused start leaves them, so it helps to put the manifest back.
func TestFullDiskKeepsTablesOfCutManifest(t *testing.T) {
	r := stopAtCheckpoint(t)
	require.NoError(t, wal.Purge(r.dir.Logger, r.dir.logDir, 90, wal.Options{MaxWALs: 1}))
	manifest := filepath.Join(r.dir.memberPath(engineDir), "MANIFEST-000001")
	whole, err := os.ReadFile(manifest)
	require.NoError(t, err)
	require.NoError(t, os.Truncate(manifest, 60)) // within the record of the first table

	r.copy.Files = volumes{files.OS(), map[string]int64{"": 1 << 40}, nil}
	r.copy.Engines = engines.Opener{Free: r.copy.FreeBytes}
	_, _, err = r.tryCopy()
	require.ErrorIs(t, err, wal.ErrNoCheckpoint)

	require.NoError(t, os.WriteFile(manifest, whole, files.FileMode))
	applied, _, _ := r.openCopy()
	require.EqualValues(t, 90, applied)
}
