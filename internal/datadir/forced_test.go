package datadir

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

func TestForceRecord(t *testing.T) {
	dir, fsys := t.TempDir(), files.OS()
	got, err := ReadForceRecord(fsys, dir)
	require.NoError(t, err)
	require.Equal(t, ForceRecord(""), got)
	require.Error(t, RemoveForceRecord(fsys, dir), "there is none")
	for record, interrupted := range map[ForceRecord]bool{
		ForceFollowed:  false,
		ForceRefused:   false,
		ForceBehind:    false,
		ForceBegun:     true,
		ForceSuspended: true,
	} {
		require.NoError(t, record.Write(fsys, dir))
		got, err = ReadForceRecord(fsys, dir)
		require.NoError(t, err)
		require.Equal(t, record, got)
		require.Equal(t, interrupted, got.Interrupted())
	}
	require.NoError(t, RemoveForceRecord(fsys, dir))

	require.NoError(t, os.Mkdir(ForceRecordPath(dir), 0o700))
	_, err = ReadForceRecord(fsys, dir)
	require.ErrorContains(t, err, "read the outcome of --force-new-cluster")
	require.ErrorContains(t, ForceBegun.Write(fsys, dir), "record the outcome of --force-new-cluster")
}

// releasedForceFile returns a file FORCED as an earlier release has written it.
func releasedForceFile(t *testing.T, name string) []byte {
	content, err := os.ReadFile(filepath.Join("testdata", "forced", name))
	require.NoError(t, err)
	return content
}

func TestReleasedForceRecords(t *testing.T) {
	for name, want := range map[string]ForceRecord{
		"empty":     ForceFollowed,
		"followed":  ForceFollowed,
		"refused":   ForceRefused,
		"behind":    ForceBehind,
		"begun":     ForceBegun,
		"suspended": ForceSuspended,
		// These releases advised sed -i 's/ and was then refused//'.
		"suspended-edited": ForceBegun,
	} {
		dir := t.TempDir()
		require.NoError(t, os.WriteFile(ForceRecordPath(dir), releasedForceFile(t, name), 0o600))
		got, err := ReadForceRecord(files.OS(), dir)
		require.NoError(t, err)
		require.Equal(t, want, got, name)
	}
}

func TestUnknownForceRecordForcesNothing(t *testing.T) {
	for _, content := range []string{"\n", "begun", "--force-new-cluster has"} {
		require.Equal(t, ForceFollowed, decodeForceRecord([]byte(content)), content)
	}
}

// TestForceRecordAfterRollback: earlier releases recognize a record only by their own bytes.
func TestForceRecordAfterRollback(t *testing.T) {
	for _, record := range []ForceRecord{ForceFollowed, ForceRefused, ForceBehind, ForceBegun, ForceSuspended} {
		dir := t.TempDir()
		require.NoError(t, record.Write(files.OS(), dir))
		content, err := os.ReadFile(ForceRecordPath(dir))
		require.NoError(t, err)
		require.Equal(t, releasedForceFile(t, string(record)), content)
	}
}
