package datadir

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/bbolt"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
)

// unpackEtcd returns the options for a directory that the real etcd 3.5 has written.
func unpackEtcd(t *testing.T, archive, member string) Options {
	o, dir := testOptions(t, config.EngineMemory), t.TempDir()
	out, err := exec.Command("tar", "-xzf", "../server/testdata/released/"+archive+".tar.gz", "-C", dir).CombinedOutput()
	require.NoError(t, err, "%s", out)
	o.DataDir, o.DeferConversion = filepath.Join(dir, member), true

	// The archive lacks the zeros at the end of the log.
	segments, err := filepath.Glob(filepath.Join(WALDir(o.DataDir, ""), "*.wal"))
	require.NoError(t, err)
	require.NoError(t, os.Truncate(segments[len(segments)-1], 1<<20))
	return o
}

type fullVolume struct{ files.System }

func (fullVolume) Space(string) (size, free int64, err error) { return 1 << 30, 1 << 20, nil }

func TestInspectEtcd(t *testing.T) {
	o := unpackEtcd(t, "etcd-3.5.21", "a")
	running, err := bbolt.Open(newDirectory(o).memberPath(etcdDatabase), 0o600, nil)
	require.NoError(t, err)
	defer running.Close()

	found, err := InspectEtcd(t.Context(), o)
	require.NoError(t, err)
	require.Empty(t, found.Problems)
	require.Len(t, found.Members, 4)
	require.Equal(t, "3.5.0", found.ClusterVersion)
	require.NotZero(t, found.MemberID)

	full, withoutLog := o, o
	full.Files, withoutLog.WALDir = fullVolume{o.Files}, t.TempDir()
	for want, o := range map[error]Options{
		files.ErrNoRoom: full, ErrMismatch: withoutLog, etcdfile.ErrV2Keys: unpackEtcd(t, "etcd-v2", "v2log"),
	} {
		found, err := InspectEtcd(t.Context(), o)
		require.NoError(t, err)
		require.ErrorIs(t, errors.Join(found.Problems...), want)
	}

	_, err = InspectEtcd(t.Context(), testOptions(t, config.EngineMemory))
	require.ErrorIs(t, err, ErrNoEtcdData)
}

func TestPendingConversion(t *testing.T) {
	o := unpackEtcd(t, "etcd-3.5.21", "one")
	layout := NewLayout(o.Files, o.DataDir, "")

	full := o
	full.Files = fullVolume{o.Files}
	_, err := Open(t.Context(), full)
	require.ErrorIs(t, err, files.ErrNoRoom)
	require.NoDirExists(t, layout.Engine)
	require.NoFileExists(t, filepath.Join(layout.WAL, idFile))

	d, err := Open(t.Context(), o)
	require.NoError(t, err)
	require.FileExists(t, layout.EtcdDatabase)
	require.False(t, WasConverted(o.Files, o.DataDir))
	require.False(t, WasConverted(denied{o.Files, layout.Member}, o.DataDir))

	require.NoError(t, errors.Join(d.CommitConversion(), d.Close()))
	require.NoFileExists(t, layout.EtcdDatabase)
	require.DirExists(t, layout.Engine)
	require.True(t, WasConverted(o.Files, o.DataDir))
	_, err = InspectEtcd(t.Context(), o)
	require.ErrorIs(t, err, ErrBelongsToDolmen)
}
