package history

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

// users returns the users of revisions 1 to n, and "?" for unknown ones.
func users(x *WriterIndex, n int64) (all []string) {
	for revision := int64(1); revision <= n; revision++ {
		user := "?"
		if w := x.Find(revision); w != nil {
			user = w.User
		}
		all = append(all, user)
	}
	return all
}

func TestIndex(t *testing.T) {
	x := &WriterIndex{}
	x.Skip(1) // what the member had at its start
	for i, user := range []string{"a", "a", "b", "", "b"} {
		x.Add(int64(i+2), protocol.Writer{User: user})
	}
	x.Skip(6)
	x.Skip(7)
	x.Add(9, protocol.Writer{User: "c"})
	require.Equal(t, []string{"?", "a", "a", "b", "", "b", "?", "?", "c", "?"}, users(x, 10))

	path := filepath.Join(t.TempDir(), "WRITERS")
	require.NoError(t, x.Save(files.OS(), path))
	loaded := &WriterIndex{}
	require.NoError(t, loaded.Load(files.OS(), path))
	require.Equal(t, users(x, 10), users(loaded, 10))

	x.Add(3, protocol.Writer{User: "d"}) // a crashed member applies it again
	require.Equal(t, []string{"?", "a", "d", "?", "?"}, users(x, 5))
	x.Cut(2) // what a copied directory has is older
	require.Equal(t, []string{"?", "a", "?", "?", "?"}, users(x, 5))
	x.Add(3, protocol.Writer{User: "d"})
	x.Forget()
	x.Add(4, protocol.Writer{User: "e"})
	require.Equal(t, []string{"?", "?", "?", "e"}, users(x, 4))
}

// TestLimit: the newest writers stay.
func TestLimit(t *testing.T) {
	x := &WriterIndex{Limit: 4}
	for i := range int64(5) {
		x.Add(i+1, protocol.Writer{User: string(rune('a' + i))})
	}
	require.Equal(t, []string{"?", "?", "c", "d", "e"}, users(x, 5))
}

func TestFile(t *testing.T) {
	path := filepath.Join(t.TempDir(), "WRITERS")
	x := &WriterIndex{}
	require.NoError(t, x.Load(files.OS(), path))
	x.Add(1, protocol.Writer{})
	require.NoError(t, x.Save(files.OS(), path))
	require.NoFileExists(t, path, "there are no users")
	for _, content := range []string{"", "{", `{"last":9,"spans":[{"first":5},{"first":4}]}`} {
		require.NoError(t, os.WriteFile(path, []byte(content), 0o600))
		require.ErrorContains(t, x.Load(files.OS(), path), path)
	}
}

// TestOf: the leader ends leases in the name of root.
func TestOf(t *testing.T) {
	by := func(user string) *pb.RequestHeader { return &pb.RequestHeader{Username: user} }
	require.Equal(t, protocol.Writer{}, WriterOf(&pb.InternalRaftRequest{}))
	require.Equal(t, protocol.Writer{User: "root"}, WriterOf(&pb.InternalRaftRequest{Header: by("root")}))
	require.Equal(t, protocol.Writer{LeaseEnded: true},
		WriterOf(&pb.InternalRaftRequest{Header: by("root"), LeaseRevoke: &pb.LeaseRevokeRequest{}}))
	require.Equal(t, protocol.Writer{User: "alice", LeaseEnded: true},
		WriterOf(&pb.InternalRaftRequest{Header: by("alice"), LeaseRevoke: &pb.LeaseRevokeRequest{}}))
}

// TestSaveReplacedWriter: the file gets a new writer of a revision that it has already.
func TestSaveReplacedWriter(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "WRITERS")
	var x, loaded WriterIndex
	for _, user := range []string{"alice", "bob"} {
		x.Add(2, protocol.Writer{User: user})
		require.Error(t, x.Save(files.OS(), filepath.Join(path, "missing", "WRITERS")))
		require.NoError(t, x.Save(files.OS(), path))
		require.NoError(t, loaded.Load(files.OS(), path))
		require.Equal(t, user, loaded.Find(2).User)
	}
}
