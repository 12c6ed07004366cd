package repair

import (
	"cmp"
	"errors"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/tests/harness"
)

// repairedLine is what a member logs after the exchange of its engine.
const repairedLine = "repaired the engine with the files of another member"

// engineFiles are files that the engine of a data directory uses.
type engineFiles struct{ dir, largestTable, manifest string }

// findFiles returns the files of a member's engine. The member may run.
func findFiles(t *testing.T, dataDir string) engineFiles {
	t.Helper()
	const mayBeInUse = true
	dir := datadir.NewLayout(files.OS(), dataDir, "").Engine
	eng, err := engines.OpenReadOnly("pebble", dir, mayBeInUse)
	require.NoError(t, err)
	defer eng.Close()

	tables := engine.FindFileHolder(eng).ListTables()
	require.NotEmpty(t, tables)
	manifests, err := filepath.Glob(filepath.Join(dir, "MANIFEST-*"))
	require.NoError(t, err)
	largest := slices.MaxFunc(tables, func(a, b engine.Table) int { return cmp.Compare(a.Size, b.Size) })
	return engineFiles{dir: dir, largestTable: largest.Path, manifest: slices.Max(manifests)}
}

// flipBit flips a bit in the first half of a file.
func flipBit(path string, random *rand.Rand) error {
	content, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	at := random.IntN(len(content) / 2)
	_, err = f.WriteAt([]byte{content[at] ^ 1<<random.IntN(8)}, int64(at))
	return errors.Join(err, f.Sync(), f.Close())
}

// damage is something that happens to an engine.
type damage struct {
	name  string
	apply func(engineFiles, *rand.Rand) error
}

// listDamages returns the damages. The first one certainly needs a repair: after some others, the
// member may rebuild its engine from its own log.
func listDamages() []damage {
	return []damage{
		{"a deleted table", func(f engineFiles, _ *rand.Rand) error { return os.Remove(f.largestTable) }},
		{"a cut table", func(f engineFiles, r *rand.Rand) error { return os.Truncate(f.largestTable, r.Int64N(1000)) }},
		{"a flipped bit in a table", func(f engineFiles, r *rand.Rand) error { return flipBit(f.largestTable, r) }},
		{"a flipped bit in the manifest", func(f engineFiles, r *rand.Rand) error { return flipBit(f.manifest, r) }},
		{"a cut manifest", func(f engineFiles, r *rand.Rand) error { return os.Truncate(f.manifest, r.Int64N(100)) }},
		{"a deleted engine", func(f engineFiles, _ *rand.Rand) error { return os.RemoveAll(f.dir) }},
	}
}

// runCommand runs our program, and returns its output.
func runCommand(t *testing.T, args ...string) (string, error) {
	t.Helper()
	program, err := harness.DolmenPath()
	require.NoError(t, err)
	out, err := exec.CommandContext(t.Context(), program, args...).CombinedOutput()
	return string(out), err
}
