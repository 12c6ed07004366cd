package lint

import (
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// order has the folders of the program from top to bottom. A package imports packages of its own
// folder and of later ones.
var order = strings.Fields(
	`cmd testkit command pod swap embed server console proxy migrate repair standby mirror keyspace remote api rpc
	snapshots peers member consensus datadir backup etcdfile wal config audit diagnosis kubernetes telemetry machine
	when prefix state engine certs files socket deadline watch request concurrency lockqueue refusal units`)

func TestImportsFollowTheOrder(t *testing.T) {
	files, err := Load(filepath.Join("..", "..", ".."))
	require.NoError(t, err)
	folder := func(path string) int {
		name, _, _ := strings.Cut(strings.TrimPrefix(path, "internal/"), "/")
		place := slices.Index(order, name)
		require.GreaterOrEqual(t, place, 0, "%s has no place in the order", path)
		return place
	}
	for _, f := range files {
		for _, imported := range f.Imports() {
			path, ours := strings.CutPrefix(imported, module+"/")
			if ours && !f.IsTest() && folder(path) < folder(f.Package) {
				t.Errorf("%s imports %s, which is above it: hand the value over, or move the code", f.Path, path)
			}
		}
	}
}
