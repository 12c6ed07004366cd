package wal

import (
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

// TestDirectoryIsGone: the log notices that its directory is gone, does not fail at the end of a
// segment, and has all entries if the directory returns.
func TestDirectoryIsGone(t *testing.T) {
	smallSegments(t, 4096)
	l, dir := create(t, Options{MaxWALs: 1})
	for first := uint64(1); first < 400; first += 100 {
		require.NoError(t, l.Append(hardState(1, 1, first), entries(1, first, first+99)))
	}
	require.NoError(t, l.Checkpoint(400, 1, &raftpb.ConfState{Voters: []uint64{1}}))
	require.NoError(t, l.Release(400))
	require.Eventually(t, func() bool {
		left, err := findSegments(files.OS(), dir)
		return err == nil && left[0].seq > 0
	}, time.Minute, time.Millisecond)
	require.NoError(t, l.CheckFiles(), "the log has deleted a segment itself")

	require.NoError(t, os.Rename(dir, dir+".moved"))
	require.ErrorIs(t, l.CheckFiles(), files.ErrGone)
	for first := uint64(401); first < 600; first += 50 {
		require.NoError(t, l.Append(nil, entries(1, first, first+49)))
	}
	require.True(t, l.IsGone())

	require.NoError(t, os.Rename(dir+".moved", dir))
	require.NoError(t, l.Append(nil, entries(1, 601, 601)))
	require.False(t, l.IsGone())
	require.NoError(t, l.CheckFiles())
	require.NoError(t, l.Close())

	l, restored := open(t, dir, 400, Options{})
	require.Len(t, restored.Entries, 201)
	require.NoError(t, os.Remove(lastSegment(t, dir)))
	require.ErrorIs(t, l.CheckFiles(), files.ErrGone)
	require.NoError(t, l.Close())
}

// BenchmarkLook measures the system call that an append makes at most once in each lookInterval.
func BenchmarkLook(b *testing.B) {
	l, _ := create(b, Options{})
	for b.Loop() {
		l.appender.anchors.look()
	}
	require.NoError(b, l.Close())
}
