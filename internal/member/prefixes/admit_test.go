package prefixes

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

func TestLimitOnBytes(t *testing.T) {
	t.Parallel()
	m := newMember(t, "/*/=10KiB, /free/=unlimited")
	require.ErrorContains(t, m.write(put("/a/large", 11<<10)), "it has 0 B, and the request adds 11 KiB")
	for i := range 9 {
		require.NoError(t, m.write(put(fmt.Sprint("/a/", i), 1024)))
	}
	require.False(t, m.row("/a/").Full)
	require.EqualError(t, m.write(put("/a/new", 1024)), "dolmen: prefix /a/ has no room for new keys within its limit of 10KiB: "+
		"it has 9.3 KiB, and the request adds 1.1 KiB; delete keys there and compact, or raise --prefix-limits")
	require.True(t, m.row("/a/").Full)

	for _, other := range ops(put("/b/k", 1024), put("/free/k", 1<<20), put("compact_rev_key", 1<<20), remove("/a/8"),
		&pb.InternalRaftRequest{LeaseGrant: &pb.LeaseGrantRequest{ID: 1, TTL: 5}}) {
		require.NoError(t, m.write(other))
	}

	// The deleted key is an old revision, and so is the result of each update.
	for range 9 {
		require.NoError(t, m.write(put("/a/0", 1024)))
	}
	require.EqualError(t, m.write(put("/a/0", 1)), "dolmen: prefix /a/ has more old revisions than its limit of 10KiB: "+
		"they take 10 KiB; compact to remove all old revisions, or raise --prefix-limits")
	require.NoError(t, m.write(txn(ops(remove("/a/7")), nil)))

	m.compact()
	require.NoError(t, m.write(put("/a/new", 1024)))
	require.False(t, m.row("/a/").Full)
}

// TestOwnerCanCleanUp: a compaction lets updates pass, however much else the prefix has.
func TestOwnerCanCleanUp(t *testing.T) {
	t.Parallel()
	m := newMember(t, "/a/=1KiB:5keys")
	for i := range 100 {
		m.apply(put(fmt.Sprint("/a/gone/", i), 1), put(fmt.Sprint("/a/kept/", i), 1))
	}
	require.NoError(t, m.write(remove("/a/gone/")))
	require.ErrorContains(t, m.write(put("/a/kept/1", 1)), "old revisions")

	m.compact() // it keeps the tombstones of its revision, which alone exceed the limit
	require.NoError(t, m.write(put("/a/kept/1", 1)))
	require.ErrorContains(t, m.write(put("/a/gone/1", 1)), "no room for new keys")
}

func TestTransactions(t *testing.T) {
	t.Parallel()
	m := newMember(t, "/*/=3keys")
	m.apply(put("/a/1", 1), put("/a/2", 1))
	a1, a3, a4 := put("/a/1", 1), put("/a/3", 1), put("/a/4", 1)

	for _, refused := range ops(
		txn(ops(a3, put("/b/1", 1), a4), nil),
		txn(ops(a3), ops(a4)),
		txn(ops(remove("/a/")), ops(txn(nil, ops(a3, a4)))),
	) {
		require.EqualError(t, m.write(refused), "dolmen: prefix /a/ has no room for new keys within its limit of 3 keys: "+
			"it has 2, and the request adds 2; delete keys there, or raise --prefix-limits")
	}
	require.NoError(t, m.write(txn(ops(a3, put("/b/1", 1), a1, put("/b/2", 1)), ops(a1, a3))))
	require.Error(t, m.write(a4))
	require.NoError(t, m.write(remove("/a/1")))
	require.NoError(t, m.write(a4), "keys need no compaction")
}

func TestRate(t *testing.T) {
	t.Parallel()
	m := newMember(t, "/*/=10/s:1KiB")
	m.apply(put("/a/k", 1), put("/b/k", 1))
	admitted := func(req *pb.InternalRaftRequest) (n int) {
		for range 100 {
			if m.check(req, m.state.Users().Identity("")) == nil {
				n++
			}
		}
		return n
	}

	require.Zero(t, admitted(put("/a/large", 2000)))
	require.Equal(t, 10, admitted(put("/a/k", 1)), "requests that are too large do not count")
	require.EqualError(t, m.write(put("/a/k", 1)),
		"dolmen: prefix /a/ gets more writes than its limit of 10 a second; try again later, or raise --prefix-limits")
	require.Equal(t, 100, admitted(remove("/a/")))
	require.Equal(t, 10, admitted(txn(ops(put("/b/1", 1), put("/b/2", 1)), nil)), "a transaction counts once")

	m.now += 300 * time.Millisecond
	require.Equal(t, 3, admitted(put("/a/k", 1)))
	m.now += time.Hour
	require.Equal(t, 10, admitted(put("/b/k", 1)))
	require.Zero(t, admitted(txn(ops(put("/a/k", 1), put("/b/k", 1)), nil)))
	require.Equal(t, 10, admitted(put("/a/k", 1)), "transactions that another prefix refuses do not count")
}

// TestRefusalNeedsRights: a user learns the usage only with rights on the whole prefix. A user
// without rights learns nothing, and does not use up the rate.
func TestRefusalNeedsRights(t *testing.T) {
	t.Parallel()
	m := newMember(t, "/*/=1keys:1/s")
	m.apply(put("/a/k", 1))
	for name, keys := range map[string][2]string{
		"owner": {"/a/", "/a0"}, "guest": {"/a/guest/", "/a/guest0"}, "stranger": {"/b/", "/b0"}, "root": {"/", "0"},
	} {
		m.apply(
			&pb.InternalRaftRequest{
				AuthUserAdd: &pb.AuthUserAddRequest{Name: name, Options: &authpb.UserAddOptions{NoPassword: true}},
			},
			&pb.InternalRaftRequest{AuthRoleAdd: &pb.AuthRoleAddRequest{Name: name}},
			&pb.InternalRaftRequest{AuthUserGrantRole: &pb.AuthUserGrantRoleRequest{User: name, Role: name}},
			&pb.InternalRaftRequest{AuthRoleGrantPermission: &pb.AuthRoleGrantPermissionRequest{
				Name: name,
				Perm: &authpb.Permission{PermType: authpb.WRITE, Key: []byte(keys[0]), RangeEnd: []byte(keys[1])},
			}})
	}
	m.apply(&pb.InternalRaftRequest{AuthEnable: &pb.AuthEnableRequest{}})
	users := m.state.Users()
	require.True(t, users.Enabled())
	admit := func(user, key string) error { return m.check(put(key, 1), users.Identity(user)) }

	require.ErrorContains(t, admit("owner", "/a/guest/k"), "limit of 1 keys: it has 1,")
	require.ErrorContains(t, admit("guest", "/a/guest/k"), "limit of 1 keys; delete")
	require.NoError(t, admit("stranger", "/a/guest/k"))
	require.NoError(t, admit("stranger", "/a/k"))
	granted := users.Identity("stranger")
	granted.Revision++ // another member knows newer permissions, and has issued the token
	require.ErrorContains(t, m.check(put("/a/guest/k", 1), granted), "limit of 1 keys; delete")
	require.NoError(t, admit("owner", "/a/k"))
	require.ErrorContains(t, admit("root", "/a/k"), "more writes")
}

// BenchmarkPut measures the check and the counting of one put, among 1,000 prefixes.
func BenchmarkPut(b *testing.B) {
	for name, rules := range map[string]string{"no rules": "", "rules": "/*/=1TiB:1000000000/s"} {
		b.Run(name, func(b *testing.B) {
			m := newMember(b, rules)
			begun := time.Now()
			m.uptime = func() time.Duration { return time.Since(begun) }
			requests := make([]*pb.InternalRaftRequest, 1000)
			for i := range requests {
				requests[i] = put(fmt.Sprintf("/tenant-%d/objects/key", i), 256)
			}
			tab, users := m.current.Load(), m.state.Users()

			b.ReportAllocs()
			for i := 0; b.Loop(); i++ {
				req := requests[i%len(requests)]
				if err := m.check(req, users.Identity("")); err != nil {
					b.Fatal(err)
				}
				tab.Count(req.Put.Key, mvcc.Usage{Bytes: 300, OldBytes: 300}, int64(i))
			}
		})
	}
}

// BenchmarkCount measures the count of a million keys, as after a start.
func BenchmarkCount(b *testing.B) {
	m := newMember(b, "/*/=1GiB")
	for tenant := range 1000 {
		var puts []*pb.InternalRaftRequest
		for i := range 1000 {
			puts = append(puts, put(fmt.Sprintf("/tenant-%d/objects/%d", tenant, i), 1))
		}
		m.apply(puts...)
	}
	for b.Loop() {
		m.StateReplaced()
		m.finishCount()
	}
}

// TestAdviceFits: a refusal advises only steps that make room for the request.
func TestAdviceFits(t *testing.T) {
	t.Parallel()
	m := newMember(t, "/a/=10KiB,/k/=1keys")
	require.ErrorContains(t, m.write(put("/a/large", 11<<10)), "; write less data there, or raise")
	require.ErrorContains(t, m.write(txn(ops(put("/k/1", 1), put("/k/2", 1)), nil)), "; write fewer keys there, or raise")

	require.NoError(t, m.write(put("/a/1", 6<<10)))
	require.NoError(t, m.write(remove("/a/")))
	require.ErrorContains(t, m.write(put("/a/2", 6<<10)), "; compact to remove all old revisions, or raise")
	m.compact()
	require.NoError(t, m.write(put("/a/2", 6<<10)))
}
