package wal

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

func overwrite(t *testing.T, path string, offset int64, content []byte) {
	t.Helper()
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	require.NoError(t, err)
	_, err = f.WriteAt(content, offset)
	require.NoError(t, errors.Join(err, f.Close()))
}

// TestScrubFindsWhatAStartRefuses flips a bit in each byte of a log with several segments.
func TestScrubFindsWhatAStartRefuses(t *testing.T) {
	smallSegments(t, 256)
	l, dir := create(t, Options{})
	defer l.Close()
	for i := uint64(1); i <= 5; i++ {
		require.NoError(t, l.Append(hardState(1, 1, i), entries(1, i, i)))
	}
	require.NoError(t, l.Scrub(io.Discard))

	all, err := SegmentFiles(files.OS(), dir)
	require.NoError(t, err)
	require.Greater(t, len(all), 1)
	all[len(all)-1].Bytes = l.appender.encoder.offset
	for _, s := range all {
		sound, err := os.ReadFile(s.Path)
		require.NoError(t, err)
		for at := range s.Bytes {
			overwrite(t, s.Path, at, []byte{sound[at] ^ 1<<(at%8)})
			if _, err := Inspect(dir, 0, Options{}); err != nil {
				require.ErrorIs(t, l.Scrub(io.Discard), ErrCorrupt, "byte %d of %s: %v", at, s.Path, err)
			}
			overwrite(t, s.Path, at, sound[at:at+1])
		}
	}
}

func TestScrubEndsAtTheSyncedOffset(t *testing.T) {
	smallSegments(t, 4096)
	l, dir := create(t, Options{})
	defer l.Close()
	require.NoError(t, l.Append(hardState(1, 1, 0), entries(1, 1, 3)))
	synced := l.appender.encoder.offset

	// An append that is under way looks like damage.
	overwrite(t, lastSegment(t, dir), synced, []byte("\x20\x00\x00\x00\x00\x00\x00\x00half of a record"))
	require.NoError(t, l.Scrub(io.Discard))

	// A start would take lost records at the end for a torn write.
	overwrite(t, lastSegment(t, dir), synced-40, make([]byte, 100))
	require.ErrorIs(t, l.Scrub(io.Discard), ErrCorrupt)
}

func TestDamagedSegmentIsReplaced(t *testing.T) {
	smallSegments(t, 4096)
	opts := Options{Retain: true} // it would keep all segments
	l, dir := create(t, opts)
	require.NoError(t, l.Append(hardState(1, 1, 3), entries(1, 1, 3)))
	damaged := lastSegment(t, dir)
	overwrite(t, damaged, 100, []byte("damage"))

	next := l.EndSegment()
	advance := func(index uint64) (isDone bool) {
		require.NoError(t, l.Append(hardState(1, 1, index), entries(1, index, index)))
		require.NoError(t, l.Checkpoint(index, 1, &raftpb.ConfState{Voters: []uint64{1}}))
		require.NoError(t, l.Release(1)) // as for a member that lags
		isDone, err := l.DeleteBefore(next)
		require.NoError(t, err)
		return isDone
	}
	require.False(t, advance(4), "this entry is in the old segment")
	require.False(t, advance(5), "a start would still read the old segment")
	require.FileExists(t, damaged)
	require.True(t, advance(6))
	require.NoError(t, l.Scrub(io.Discard))
	require.NoError(t, l.Close())

	left, err := filepath.Glob(filepath.Join(dir, "*.wal"))
	require.NoError(t, err)
	require.Len(t, left, 1)
	require.NoError(t, Verify(files.OS(), dir, 6))
	l, restored := open(t, dir, 6, opts)
	require.EqualValues(t, 1, restored.HardState.GetVote())
	require.NoError(t, errors.Join(l.Scrub(io.Discard), l.Close()))
}
