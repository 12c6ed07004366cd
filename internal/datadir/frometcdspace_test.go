package datadir

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// TestRoomToServe uses a volume with segments of 1 MiB and a reserve of 3 MiB. etcd's segments have
// 2 MiB.
func TestRoomToServe(t *testing.T) {
	for name, c := range map[string]struct {
		logged, spare int
		needed        int64
	}{
		"stopped":              {0, 0, 4 * mib},
		"killed":               {0, 2 * mib, 2 * mib},
		"the first write cuts": {3 * mib / 2, 0, 9 * mib / 2},
	} {
		t.Run(name, func(t *testing.T) {
			disk := volumes{files.OS(), map[string]int64{"": 16 * mib}, map[string]int64{}}
			d := newDirectory(Options{Files: disk, DataDir: t.TempDir()})
			require.NoError(t, os.MkdirAll(d.memberDir, 0o700))
			log, err := wal.Create(zap.NewNop(), d.logDir, wal.Metadata{NodeID: 1}, wal.Options{SegmentBytes: 2 * mib})
			require.NoError(t, err)
			entry := &raftpb.Entry{Index: new(uint64(1)), Term: new(uint64(1)), Data: make([]byte, c.logged)}
			require.NoError(t, log.Append(nil, []*raftpb.Entry{entry}))
			require.NoError(t, log.Close())
			require.NoError(t, os.WriteFile(filepath.Join(d.logDir, "1.tmp"), make([]byte, c.spare), 0o600))

			const margin = 4 << 10
			disk.free[""] = c.needed + margin
			require.NoError(t, d.checkRoomToServe())
			disk.free[""] = c.needed - margin
			require.ErrorIs(t, d.checkRoomToServe(), files.ErrNoRoom)

			require.NoError(t, d.removeSpareSegments())
			require.Empty(t, d.findSpareSegments())
		})
	}
}

func TestLimitToRoom(t *testing.T) {
	for name, want := range map[string][]int64{"pebble": {100, 100, 100}, "memory": {100, 200, 300}} {
		t.Run(name, func(t *testing.T) {
			eng, err := engines.Opener{}.Open(name, t.TempDir(), nil)
			require.NoError(t, err)
			defer eng.Close()

			var asked []int64
			limited := LimitToRoom(eng, func(bytes int64) error {
				if asked = append(asked, bytes); len(asked) == 3 {
					return files.ErrNoRoom
				}
				return nil
			})
			put := func(key string) error {
				var b engine.Batch
				b.Put([]byte(key), make([]byte, 99))
				return limited.Commit(&b)
			}
			require.NoError(t, put("a"))
			require.NoError(t, put("b"))
			require.ErrorIs(t, put("c"), files.ErrNoRoom)
			require.Equal(t, want, asked)
			_, err = eng.Get([]byte("c"))
			require.ErrorIs(t, err, engine.ErrNotFound)
		})
	}
}
