package engines_test

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/testkit/enginetest"
)

// TestNeededFiles: an engine misses the files that a restart needs, but neither its lock nor files
// that it has given up.
func TestNeededFiles(t *testing.T) {
	kinds := map[string][]string{"pebble": {"*.sst", "MANIFEST-*", "marker.manifest.*"}, "memory": {"checkpoint-*"}}
	if engines.DescribeAll().CheckAvailable("rocksdb") == nil {
		kinds["rocksdb"] = []string{"*.sst", "MANIFEST-*", "CURRENT"}
	}
	for name, patterns := range kinds {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			for round := range 4 {
				e, err := engines.Open(name, dir, engine.Options{Retain: true, Fatal: func(err error) { t.Error(err) }})
				require.NoError(t, err)
				needed := e.(interface{ NeededFiles() *files.Needed }).NeededFiles()
				require.NoError(t, os.Remove(filepath.Join(dir, "LOCK")))
				for i := range 3 * (1 - round%2) { // each second round has only files of an earlier run
					enginetest.Put(t, e, "key", fmt.Sprint(round, i))
					require.NoError(t, e.Flush())
					require.NoError(t, e.(engine.Compactor).Compact())
				}
				require.NoError(t, needed.Check())

				for _, pattern := range patterns {
					paths, err := filepath.Glob(filepath.Join(dir, pattern))
					require.NoError(t, err)
					newest, away := paths[len(paths)-1], filepath.Join(dir, "away")
					require.NoError(t, os.Rename(newest, away))
					require.ErrorIs(t, needed.Check(), files.ErrGone, newest)
					require.NoError(t, os.Rename(away, newest))
					require.NoError(t, needed.Check())
				}
				require.NoError(t, e.Close())
			}
		})
	}
}
