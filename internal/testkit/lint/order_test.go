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
	`cmd testkit tools embed server standby api concurrency client rpc snapshots peers member consensus datadir backup
	etcdfile wal config audit protocol diagnosis kubernetes telemetry prefix state engine certs watch request base`)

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
