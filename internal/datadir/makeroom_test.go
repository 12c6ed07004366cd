package datadir

import (
	"os"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/files"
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
