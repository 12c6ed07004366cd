package revert_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/testkit/embedtest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
)

func newClient(t *testing.T, flags ...string) *revert.Client {
	client, err := clientv3.New(clientv3.Config{Endpoints: embedtest.Start(t, flags...).Endpoints()})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, client.Close()) })
	return &revert.Client{Client: client, Timeout: 20 * time.Second}
}

func put(t *testing.T, c *revert.Client, key, value string, options ...clientv3.OpOption) int64 {
	res, err := c.Put(t.Context(), key, value, options...)
	require.NoError(t, err)
	return res.Header.Revision
}

func remove(t *testing.T, c *revert.Client, key string, options ...clientv3.OpOption) int64 {
	res, err := c.Delete(t.Context(), key, options...)
	require.NoError(t, err)
	return res.Header.Revision
}

// compare returns one text for each change, as in "a/1: x -> y".
func compare(t *testing.T, c *revert.Client, k revert.Keys, from, to int64) (changes []string) {
	require.NoError(t, c.Compare(t.Context(), k, revert.State{Revision: from}, revert.State{Revision: to},
		func(ch revert.Change) error {
			changes = append(changes, fmt.Sprintf("%s: %s -> %s", ch.Key(), ch.Before.GetValue(), ch.After.GetValue()))
			return nil
		}))
	return changes
}

// undo finds the steps and writes them. It returns the keys that were skipped, each with the
// reason.
func undo(t *testing.T, u *revert.Undo) (result revert.Result, skipped []string) {
	list := func(s revert.Step) {
		if s.Skipped != "" {
			skipped = append(skipped, string(s.Key())+": "+s.Skipped)
		}
	}
	require.NoError(t, u.Steps(t.Context(), func(s revert.Step) error { list(s); return nil }))
	result, err := u.Write(t.Context(), list)
	require.NoError(t, err)
	require.NoError(t, u.Close())
	return result, skipped
}

func listVersions(t *testing.T, c *revert.Client, k revert.Keys) (versions []string, compacted int64) {
	compacted, err := c.ListVersions(t.Context(), k, revert.VersionOptions{}, func(e *clientv3.Event) error {
		versions = append(versions, fmt.Sprintf("%d %v %s=%s", e.Kv.ModRevision, e.Type, e.Kv.Key, e.Kv.Value))
		return nil
	})
	require.NoError(t, err)
	return versions, compacted
}

func TestCompare(t *testing.T) {
	c := newClient(t)
	put(t, c, "a/changed", "1")
	put(t, c, "a/deleted", "1")
	put(t, c, "a/rewritten", "1")
	put(t, c, "a/same", "1")
	from := put(t, c, "b", "1")
	put(t, c, "a/changed", "2")
	put(t, c, "a/created", "2")
	remove(t, c, "a/deleted")
	put(t, c, "a/rewritten", "1")
	put(t, c, "a/temporary", "2")
	remove(t, c, "a/temporary")
	to := put(t, c, "b", "2")
	require.Equal(t, []string{"a/changed: 1 -> 2", "a/created:  -> 2", "a/deleted: 1 -> "},
		compare(t, c, revert.WithPrefix("a/"), from, to))
	require.Equal(t, []string{"a/changed: 2 -> 1", "a/created: 2 -> ", "a/deleted:  -> 1"},
		compare(t, c, revert.WithPrefix("a/"), to, from))
	require.Equal(t, []string{"b: 1 -> 2"}, compare(t, c, revert.Keys{Start: "b"}, from, to))
	require.Len(t, compare(t, c, revert.WithPrefix(""), 1, to), 5)
	require.Empty(t, compare(t, c, revert.WithPrefix(""), to, to))

	_, err := c.Compact(t.Context(), to)
	require.NoError(t, err)
	err = c.Compare(t.Context(), revert.WithPrefix("a/"), revert.State{Revision: from}, revert.State{Revision: to}, nil)
	require.EqualError(t, err,
		fmt.Sprintf("revision %d has been compacted; the cluster has its history from revision %d on", from, to))
	_, compacted := c.ReadHeader(t.Context(), revert.WithPrefix("a/"), from)
	require.Equal(t, err, compacted)
	_, err = c.ReadHeader(t.Context(), revert.WithPrefix("a/"), to)
	require.NoError(t, err)
}

// TestSavedState: keys of an archive may have the revisions of others in the cluster.
func TestSavedState(t *testing.T) {
	c := newClient(t)
	for _, key := range []string{"a/1", "a/2", "a/3"} { // revisions 2 to 4
		put(t, c, key, "new")
	}
	saved := revert.NewSavedKeys(t.TempDir())
	defer func() { require.NoError(t, saved.Close()) }()
	for i, value := range []string{"old", "new", "old"} {
		require.NoError(t, saved.Add(&mvccpb.KeyValue{
			Key:         fmt.Append(nil, "a/", 2*i),
			ModRevision: int64(i + 1),
			Value:       []byte(value),
		}))
	}
	u := &revert.Undo{
		Client:  c,
		Keys:    revert.WithPrefix("a/"),
		Preview: 4,
		Target:  revert.State{Revision: 9, Saved: saved},
	}
	result, _ := undo(t, u)
	require.Equal(t, revert.Result{Restored: 2, Deleted: 2, Transactions: 1, Revision: 5, Previous: 4}, result)
	require.Equal(t, []string{"a/0:  -> old", "a/1: new -> ", "a/3: new -> ", "a/4:  -> old"},
		compare(t, c, u.Keys, 4, 5))
	require.NoError(t, c.Compare(t.Context(), u.Keys, u.Target, revert.State{Revision: 5}, func(revert.Change) error {
		t.Fatal("the states differ")
		return nil
	}))
}

func TestIsOnlyPrefix(t *testing.T) {
	c := newClient(t)
	put(t, c, "app/config", "1") // revision 2
	remove(t, c, "app/config")
	put(t, c, "b", "1")
	put(t, c, "bc", "1") // revision 5
	for _, want := range []struct {
		key       string
		revisions []int64
		found     bool
	}{
		{"app/", []int64{2, 5}, true},
		{"app/", []int64{5}, false},
		{"app/config", []int64{2}, false},
		{"b", []int64{5}, false},
		{"b", []int64{2}, false},
		{"x", []int64{2}, false},
	} {
		found, err := c.IsOnlyPrefix(t.Context(), want.key, want.revisions...)
		require.NoError(t, err)
		require.Equal(t, want.found, found, want)
	}
}

// TestManyKeys: more keys than a page, a request for values or a transaction holds.
func TestManyKeys(t *testing.T) {
	slowtest.Skip(t)
	c := newClient(t)
	const keys = 2500
	var last int64
	for i := 0; i < keys; i += 100 {
		var puts []clientv3.Op
		for j := range 100 {
			puts = append(puts, clientv3.OpPut(fmt.Sprintf("a/%05d", i+j), strings.Repeat("x", 1000)))
		}
		res, err := c.Txn(t.Context()).Then(puts...).Commit()
		require.NoError(t, err)
		last = res.Header.Revision
	}
	put(t, c, "a/00000", strings.Repeat("y", 1_400_000))
	large := put(t, c, "a/01700", strings.Repeat("y", 1_400_000))
	deleted := remove(t, c, "a/", clientv3.WithPrefix())
	require.Len(t, compare(t, c, revert.WithPrefix("a/"), last, large), 2)
	require.Len(t, compare(t, c, revert.WithPrefix("a/"), last, deleted), keys)

	result, _ := undo(t, &revert.Undo{
		Client:  c,
		Keys:    revert.WithPrefix("a/"),
		Preview: deleted,
		Target:  revert.State{Revision: large},
	})
	require.Equal(t, keys, result.Restored)
	require.Greater(t, result.Transactions, keys/100)
	require.Empty(t, compare(t, c, revert.WithPrefix("a/"), large, result.Revision))
}

func TestListVersions(t *testing.T) {
	c := newClient(t)
	a := revert.Keys{Start: "a"}
	versions, compacted := listVersions(t, c, a)
	require.Empty(t, versions)
	require.Zero(t, compacted)

	put(t, c, "a", "1") // revision 2
	put(t, c, "a", "2")
	remove(t, c, "a")
	put(t, c, "ab", "3")
	put(t, c, "a", "4")
	put(t, c, "c", "5")
	versions, compacted = listVersions(t, c, a)
	require.Equal(t, []string{"2 PUT a=1", "3 PUT a=2", "4 DELETE a=", "6 PUT a=4"}, versions)
	require.Zero(t, compacted)

	_, err := c.Compact(t.Context(), 3)
	require.NoError(t, err)
	versions, compacted = listVersions(t, c, a)
	require.Equal(t, []string{"3 PUT a=2", "4 DELETE a=", "6 PUT a=4"}, versions)
	require.Equal(t, int64(3), compacted)
	versions, _ = listVersions(t, c, revert.WithPrefix("a"))
	require.Equal(t, []string{"4 DELETE a=", "5 PUT ab=3", "6 PUT a=4"}, versions)

	versions = nil
	list := func(e *clientv3.Event) error { versions = append(versions, fmt.Sprint(e.Kv.ModRevision)); return nil }
	_, err = c.ListVersions(t.Context(), a, revert.VersionOptions{Older: func(compacted int64) error {
		versions = append(versions, fmt.Sprint("up to ", compacted))
		_, err := c.Compact(t.Context(), 5) // as it may happen while an archive is read
		return err
	}}, list)
	require.NoError(t, err)
	require.Equal(t, []string{"up to 3", "4", "6"}, versions)

	_, err = c.Compact(t.Context(), 7)
	require.NoError(t, err)
	versions, compacted = listVersions(t, c, a)
	require.Equal(t, []string{"6 PUT a=4"}, versions)
	require.Equal(t, int64(7), compacted)
}

// TestUndo: a key comes back unless it has changed since the preview or its lease has ended.
func TestUndo(t *testing.T) {
	c := newClient(t)
	var leases [2]clientv3.LeaseID
	for i := range leases {
		lease, err := c.Grant(t.Context(), 600)
		require.NoError(t, err)
		leases[i] = lease.ID
	}
	all := revert.WithPrefix("")
	for _, key := range []string{"busy", "changed", "deleted"} {
		put(t, c, key, "old")
	}
	put(t, c, "ended", "old", clientv3.WithLease(leases[0]))
	target := put(t, c, "leased", "old", clientv3.WithLease(leases[1]))
	_, err := c.Revoke(t.Context(), leases[0])
	require.NoError(t, err)
	put(t, c, "changed", "new")
	put(t, c, "created", "new")
	remove(t, c, "deleted")
	remove(t, c, "leased")
	preview := put(t, c, "busy", "new")

	put(t, c, "busy", "newer")
	result, skipped := undo(t,
		&revert.Undo{Client: c, Keys: all, Preview: preview, Target: revert.State{Revision: target}, Leased: true})
	require.ElementsMatch(t, []string{"busy: it has changed since the preview", "ended: its lease has ended"}, skipped)
	require.Equal(t, 3, result.Restored)
	require.Equal(t, 1, result.Deleted)
	require.Equal(t, 2, result.Skipped)
	require.Equal(t, []string{"busy: old -> newer", "ended: old -> "}, compare(t, c, all, target, result.Revision))
	res, err := c.Get(t.Context(), "leased")
	require.NoError(t, err)
	require.Equal(t, int64(leases[1]), res.Kvs[0].Lease)

	result, skipped = undo(t, &revert.Undo{
		Client:       c,
		Keys:         all,
		Preview:      result.Revision,
		Target:       revert.State{Revision: target},
		WithoutLease: true,
	})
	require.Empty(t, skipped)
	require.Equal(t, 2, result.Restored)
	result, _ = undo(t, &revert.Undo{
		Client:       c,
		Keys:         all,
		Preview:      result.Revision,
		Target:       revert.State{Revision: target},
		WithoutLease: true,
	})
	require.Equal(t, revert.Result{}, result, "there is nothing left to undo")
}

// TestWindow: only what changed between two revisions is taken back, unless it changed again later.
func TestWindow(t *testing.T) {
	c := newClient(t)
	for _, key := range []string{"a/again", "a/changed", "a/deleted", "a/later", "a/recreated", "a/twice"} {
		put(t, c, key, "1")
	}
	begin := put(t, c, "a/untouched", "1")
	for _, key := range []string{"a/again", "a/changed", "a/created"} {
		put(t, c, key, "2")
	}
	for _, key := range []string{"a/deleted", "a/recreated"} {
		remove(t, c, key)
	}
	end := remove(t, c, "a/twice")
	for _, key := range []string{"a/again", "a/later", "a/new", "a/recreated", "a/twice"} {
		put(t, c, key, "3")
	}
	preview := remove(t, c, "a/twice") // it exists neither at the end of the window nor now
	for _, saved := range []bool{false, true} {
		u := &revert.Undo{
			Client:  c,
			Keys:    revert.WithPrefix("a/"),
			Preview: preview,
			Target:  revert.State{Revision: begin},
			Window: &revert.Window{
				End: revert.State{Revision: end}, ListDeleted: func(ctx context.Context, fn func([]byte)) error {
					compacted, err := c.ListDeleted(ctx, revert.WithPrefix("a/"), end, preview, fn)
					require.Zero(t, compacted)
					return err
				}},
		}
		if saved {
			u.Preview = put(t, c, "b", "")
			u.Window.End.Saved = revert.NewSavedKeys(t.TempDir())
			defer func() { require.NoError(t, u.Window.End.Saved.Close()) }()
			res, err := c.Get(t.Context(), "a/", clientv3.WithPrefix(), clientv3.WithRev(end))
			require.NoError(t, err)
			for _, kv := range res.Kvs {
				require.NoError(t, u.Window.End.Saved.Add(kv))
			}
		}
		result, skipped := undo(t, u)
		require.Equal(t, []string{
			"a/again: " + revert.ChangedAgain, "a/recreated: " + revert.ChangedAgain, "a/twice: " + revert.ChangedAgain,
		}, skipped)
		if saved { // the first round has written everything
			require.Equal(t, revert.Result{Skipped: 3}, result)
			continue
		}
		require.Equal(t, 2, result.Restored)
		require.Equal(t, 1, result.Deleted)
		require.Equal(t, []string{"a/changed: 2 -> 1", "a/created: 2 -> ", "a/deleted:  -> 1"},
			compare(t, c, u.Keys, preview, result.Revision))
	}
}

// TestUndoLeaseEnds: a lease may end between the preview and the write.
func TestUndoLeaseEnds(t *testing.T) {
	for _, withoutLease := range []bool{false, true} {
		c := newClient(t)
		lease, err := c.Grant(t.Context(), 600)
		require.NoError(t, err)
		put(t, c, "a", "old")
		target := put(t, c, "leased", "old", clientv3.WithLease(lease.ID))
		preview := remove(t, c, "\x00", clientv3.WithFromKey())
		u := &revert.Undo{Client: c, Keys: revert.WithPrefix(""), Preview: preview,
			Target: revert.State{Revision: target}, WithoutLease: withoutLease,
			Leased: true}
		steps := 0
		require.NoError(t, u.Steps(t.Context(), func(s revert.Step) error {
			steps++
			require.Empty(t, s.Skipped)
			return nil
		}))
		require.Equal(t, 2, steps)
		_, err = c.Revoke(t.Context(), lease.ID)
		require.NoError(t, err)
		var skipped []string
		result, err := u.Write(t.Context(), func(s revert.Step) { skipped = append(skipped, s.Skipped) })
		require.NoError(t, err)
		if withoutLease {
			require.Equal(t, 2, result.Restored)
			require.Empty(t, skipped)
		} else {
			require.Equal(t, 1, result.Restored)
			require.Equal(t, []string{revert.LeaseEndedLate}, skipped)
		}
	}
}

// lastSecond says of each lease that it has less than a second left.
type lastSecond struct{ clientv3.Lease }

func (lastSecond) TimeToLive(
	_ context.Context, id clientv3.LeaseID, _ ...clientv3.LeaseOption,
) (*clientv3.LeaseTimeToLiveResponse, error) {
	return &clientv3.LeaseTimeToLiveResponse{ID: id, TTL: 0, GrantedTTL: 600}, nil
}

// TestUndoInLastSecondOfLease: the owner can still renew such a lease, so its key is not made permanent.
func TestUndoInLastSecondOfLease(t *testing.T) {
	c := newClient(t)
	lease, err := c.Grant(t.Context(), 600)
	require.NoError(t, err)
	target := put(t, c, "lock", "held", clientv3.WithLease(lease.ID))
	preview := remove(t, c, "lock")

	c.Lease = lastSecond{c.Lease}
	result, skipped := undo(t, &revert.Undo{
		Client: c, Keys: revert.WithPrefix(""), Preview: preview, Target: revert.State{Revision: target},
		WithoutLease: true,
	})
	require.Zero(t, result.Restored)
	require.Len(t, skipped, 1)
}

// TestUndoAfterCompaction: the old values may be gone from the cluster when they are written. Many
// are in a file, of which nothing is left.
func TestUndoAfterCompaction(t *testing.T) {
	slowtest.Skip(t)
	for _, keys := range []int{3, 12} { // of which the second do not fit into memory
		c := newClient(t)
		large := strings.Repeat("x", 1_000_000)
		var target int64
		for i := range keys {
			target = put(t, c, fmt.Sprintf("a/%02d", i), large+fmt.Sprint(i))
		}
		put(t, c, "a/new", "new")
		preview := remove(t, c, "a/0", clientv3.WithPrefix())
		u := &revert.Undo{
			Client:  c,
			Keys:    revert.WithPrefix("a/"),
			Preview: preview,
			Target:  revert.State{Revision: target},
			Dir:     t.TempDir(),
		}
		require.NoError(t, u.Steps(t.Context(), func(revert.Step) error { return nil }))
		entries, err := os.ReadDir(u.Dir)
		require.NoError(t, err)
		require.Empty(t, entries)
		_, err = c.Compact(t.Context(), put(t, c, "b", "later"), clientv3.WithCompactPhysical())
		require.NoError(t, err)
		result, err := u.Write(t.Context(), nil)
		require.NoError(t, err)
		require.NoError(t, u.Close())
		require.Equal(t, min(keys, 10), result.Restored)
		require.Equal(t, 1, result.Deleted)
		res, err := c.Get(t.Context(), "a/", clientv3.WithPrefix())
		require.NoError(t, err)
		require.Len(t, res.Kvs, keys)
		for i, kv := range res.Kvs {
			require.True(t, string(kv.Value) == large+fmt.Sprint(i), "key %s", kv.Key)
		}
	}
}

// TestNoRoomForPreview: without a place for the old values nothing is written, and the error says
// what to do.
func TestNoRoomForPreview(t *testing.T) {
	c := newClient(t)
	var target int64
	for i := range 5 {
		target = put(t, c, fmt.Sprint("a/", i), strings.Repeat("x", 1_000_000))
	}
	preview := remove(t, c, "a/", clientv3.WithPrefix())
	u := &revert.Undo{
		Client:  c,
		Keys:    revert.WithPrefix("a/"),
		Preview: preview,
		Target:  revert.State{Revision: target},
		Dir:     filepath.Join(t.TempDir(), "missing"),
	}
	err := u.Steps(t.Context(), func(revert.Step) error { return nil })
	require.ErrorContains(t, err, "--scratch-dir chooses another directory")
	require.NoError(t, u.Close())
}

// TestFewOperations: a cluster may accept fewer operations in a transaction than by default.
func TestFewOperations(t *testing.T) {
	for _, most := range []int{1, 7} {
		c := newClient(t, fmt.Sprint("--max-txn-ops=", most))
		var target, last int64
		for i := range 50 {
			target = put(t, c, fmt.Sprintf("a/%02d", i), "old")
		}
		for i := range 50 {
			last = put(t, c, fmt.Sprintf("a/%02d", i), "new")
		}
		require.Len(t, compare(t, c, revert.WithPrefix("a/"), target, last), 50)
		result, _ := undo(t, &revert.Undo{
			Client:  c,
			Keys:    revert.WithPrefix("a/"),
			Preview: last,
			Target:  revert.State{Revision: target},
		})
		require.Equal(t, 50, result.Restored)
	}
}

// putLargest puts the largest value that a cluster with this limit accepts.
func putLargest(t *testing.T, c *revert.Client, key string, limit int) (revision int64) {
	for n := limit; ; n-- {
		res, err := c.Put(t.Context(), key, strings.Repeat("x", n))
		if err == nil {
			return res.Header.Revision
		}
		require.ErrorIs(t, err, rpctypes.ErrRequestTooLarge)
	}
}

// TestValueAtRequestLimit: a put takes a larger value than a transaction with a condition. The keys
// after it are restored too.
func TestValueAtRequestLimit(t *testing.T) {
	c := newClient(t, "--max-request-bytes=4000")
	put(t, c, "a/0", "old")
	putLargest(t, c, "a/1", 4000)
	for i := range 5 {
		put(t, c, fmt.Sprint("a/2", i), "old")
	}
	long := "a/3" + strings.Repeat("k", 3000) // which a transaction would have twice
	target := put(t, c, "a/4", "old")
	put(t, c, long, "new")
	deleted := remove(t, c, "a/", clientv3.WithPrefix())
	put(t, c, "a/0", "new")
	preview := put(t, c, long, "new")
	result, skipped := undo(t, &revert.Undo{
		Client:  c,
		Keys:    revert.WithPrefix("a/"),
		Preview: preview,
		Target:  revert.State{Revision: target},
	})
	require.Empty(t, skipped)
	require.Equal(t, 8, result.Restored)
	require.Equal(t, 1, result.Deleted)
	require.Equal(t, deleted+2, result.Previous)
	require.Empty(t, compare(t, c, revert.WithPrefix("a/"), target, result.Revision))
}

// changingKV changes a key just before it is put.
type changingKV struct {
	clientv3.KV
	change func()
}

func (kv changingKV) Do(ctx context.Context, op clientv3.Op) (clientv3.OpResponse, error) {
	if op.IsPut() {
		kv.change()
	}
	return kv.KV.Do(ctx, op)
}

// TestChangeAtRequestLimit: without a condition, a change of another client can be replaced. The
// error says where it is.
func TestChangeAtRequestLimit(t *testing.T) {
	c := newClient(t, "--max-request-bytes=4000")
	target := putLargest(t, c, "a", 4000) // revision 2
	preview := put(t, c, "a", "new")
	direct := c.KV
	u := &revert.Undo{
		Client:  c,
		Keys:    revert.Keys{Start: "a"},
		Preview: preview,
		Target:  revert.State{Revision: target},
	}
	require.NoError(t, u.Steps(t.Context(), func(revert.Step) error { return nil }))
	c.KV = changingKV{direct, func() {
		_, err := direct.Put(t.Context(), "a", "newer")
		require.NoError(t, err)
	}}
	_, err := u.Write(t.Context(), nil)
	require.EqualError(t, err,
		`the key "a" was changed at the same moment, and that change was replaced at revision 5; to see it, read the key at revision 4`)
	require.NoError(t, u.Close())
}

// TestTooLargeValues: values that the cluster does not accept, from an archive or from before its
// limit was lowered, are skipped alone.
func TestTooLargeValues(t *testing.T) {
	c := newClient(t, "--max-request-bytes=4000")
	saved := revert.NewSavedKeys(t.TempDir())
	defer func() { require.NoError(t, saved.Close()) }()
	for i, size := range []int{1, 5000, 2, 1 << 20, 3} { // a member reads no message of the fourth size
		require.NoError(t, saved.Add(&mvccpb.KeyValue{
			Key:         fmt.Append(nil, "a/", i),
			ModRevision: 9,
			Value:       make([]byte, size),
		}))
	}
	result, skipped := undo(t, &revert.Undo{
		Client:  c,
		Keys:    revert.WithPrefix("a/"),
		Preview: 1,
		Target:  revert.State{Revision: 9, Saved: saved},
	})
	require.Equal(t, []string{"a/1: " + revert.TooLarge, "a/3: " + revert.TooLarge}, skipped)
	require.Equal(t, 3, result.Restored)
}

// TestShortResponses: a cluster may limit its responses to less than several values take.
func TestShortResponses(t *testing.T) {
	c := newClient(t, "--max-response-bytes=2M")
	var target int64
	for i := range 20 {
		target = put(t, c, fmt.Sprintf("a/%02d", i), strings.Repeat("x", 400_000))
	}
	deleted := remove(t, c, "a/", clientv3.WithPrefix())
	require.Len(t, compare(t, c, revert.WithPrefix("a/"), target, deleted), 20)
}

// countingKV counts the requests of a client, and finds the largest response to a transaction.
type countingKV struct {
	clientv3.KV
	lacksStreams      bool
	requests, largest int
}

func (kv *countingKV) Do(ctx context.Context, op clientv3.Op) (clientv3.OpResponse, error) {
	kv.requests++
	res, err := kv.KV.Do(ctx, op)
	kv.largest = max(kv.largest, proto.Size((*pb.TxnResponse)(res.Txn())))
	return res, err
}

func (kv *countingKV) GetStream(
	ctx context.Context, key string, options ...clientv3.OpOption,
) (clientv3.GetStreamChan, error) {
	if kv.requests++; kv.lacksStreams {
		return nil, errors.ErrUnsupported
	}
	return kv.KV.GetStream(ctx, key, options...)
}

// TestLargeAfterSmall: many small values do not lead to a request for as many large ones.
func TestLargeAfterSmall(t *testing.T) {
	const small, large, size = 1100, 300, 50_000
	c := newClient(t)
	var last int64
	for i := range small + large {
		last = put(t, c, fmt.Sprintf("%04d", i), strings.Repeat("x", 1+i/small*size))
	}
	for lacksStreams, limit := range map[bool]int{false: 20 * size, true: 125 * size} {
		kv, keys := &countingKV{KV: c.KV, lacksStreams: lacksStreams}, 0
		counted := &revert.Client{Client: &clientv3.Client{KV: kv}, Timeout: c.Timeout}
		require.NoError(t, counted.ReadAll(t.Context(), revert.WithPrefix(""), last, func(kv *mvccpb.KeyValue) error {
			require.Len(t, kv.Value, 1+keys/small*size)
			keys++
			return nil
		}))
		require.Equal(t, small+large, keys)
		require.Less(t, kv.largest, limit)
	}
}

// TestRoundTrips: keys that lie close together are read in pages, each with its own values.
func TestRoundTrips(t *testing.T) {
	const keys = 3000
	c := newClient(t)
	write := func(step int, value string) (revision int64) {
		for first := 0; first < keys; first += 100 {
			var puts []clientv3.Op
			for i := first; i < first+100; i++ {
				if i%step == 0 {
					puts = append(puts, clientv3.OpPut(fmt.Sprintf("a/%04d", i), fmt.Sprintf("%s%04d", value, i)))
				}
			}
			res, err := c.Txn(t.Context()).Then(puts...).Commit()
			require.NoError(t, err)
			revision = res.Header.Revision
		}
		return revision
	}
	from, to := write(1, "old"), write(3, "new")
	kv := &countingKV{KV: c.KV}
	c.KV = kv

	for _, tc := range []struct {
		from              int64
		changes, requests int
	}{{1, keys, 17}, {from, keys / 3, 26}} {
		changes := 0
		kv.requests = 0
		require.NoError(t, c.Compare(t.Context(), revert.WithPrefix("a/"), revert.State{Revision: tc.from},
			revert.State{Revision: to}, func(c revert.Change) error {
				number := string(c.Key()[len("a/"):])
				require.Equal(t, number, string(c.After.Value[len("new"):]))
				require.True(t, c.Before == nil || string(c.Before.Value) == "old"+number)
				changes++
				return nil
			}))
		require.Equal(t, tc.changes, changes)
		require.LessOrEqual(t, kv.requests, tc.requests)
	}
}
