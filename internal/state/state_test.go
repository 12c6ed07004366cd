package state

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/memory"
	"github.com/dolmen-io/dolmen/internal/state/alarm"
	"github.com/dolmen-io/dolmen/internal/state/lease"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// replaceable is an engine whose content a snapshot replaces.
type replaceable struct{ engine.Engine }

// TestReload puts another member's newer state in the place of one that is read.
func TestReload(t *testing.T) {
	eng := &replaceable{openEngine(t)}
	s := open(t, eng)
	mustApply(t, s, `lease_grant:{ID:1 TTL:60}`, `put:{key:"a" value:"old" lease:1}`)
	s.LoadedLeases()
	old := s.AcquireView()

	other := open(t, openEngine(t))
	mustApply(t, other, `lease_grant:{ID:1 TTL:60}`, `put:{key:"a" value:"old" lease:1}`, `lease_revoke:{ID:1}`,
		`lease_grant:{ID:2 TTL:90}`, `put:{key:"b" value:"new" lease:2}`, `auth_role_add:{name:"r"}`,
		`alarm:{action:ACTIVATE memberID:1 alarm:NOSPACE}`)
	eng.Engine = other.eng
	view, err := s.Reload()
	require.NoError(t, err)
	require.Equal(t, uint64(7), view.Applied.Index)
	require.Equal(t, other.views.newest.Load().KV.CurrentRevision(), view.KV.CurrentRevision())
	require.Equal(t, other.QuotaBytes(), s.QuotaBytes())
	require.Equal(t, []string{"r"}, s.Users().RoleNames())
	require.True(t, s.Alarms().NoSpace)
	require.Equal(t, []string{"b"}, s.Leases().AttachedKeys(2))
	require.False(t, s.Leases().Exists(1))
	require.Equal(t, []lease.Change{{Kind: lease.Granted, Lease: lease.Lease{ID: 2, TTL: 90}}}, s.LoadedLeases())

	res, err := old.KV.Range(mvcc.RangeOptions{Key: []byte("a")})
	require.NoError(t, err)
	require.Len(t, res.KVs, 1, "who reads an older view goes on reading it")
	old.Release()
	turn := mustApply(t, s, `alarm:{action:DEACTIVATE memberID:1 alarm:NOSPACE}`, `put:{key:"c"}`)
	require.NoError(t, turn.Outcomes[1].Result.Err)
	require.NotEmpty(t, turn.AuthChanges, "tokens of before end")

	eng.Engine = openEngine(t)
	_, err = s.Reload()
	require.ErrorContains(t, err, "older")
}

// TestReloadLoadsNoValues: while a snapshot is loaded, only the values from before it take memory.
func TestReloadLoadsNoValues(t *testing.T) {
	const most = 1000
	cfg := testConfig
	cfg.LoadOptions.MaxValueBytes = most
	eng := &replaceable{openEngine(t)}
	s, err := Open(eng, cfg)
	require.NoError(t, err)

	other := open(t, openEngine(t))
	mustApply(t, other, fmt.Sprintf(`put:{key:"a" value:%q}`, strings.Repeat("v", 200)))
	eng.Engine = other.eng
	view, err := s.Reload()
	require.NoError(t, err)
	loaded, limit := view.KV.ResidentBytes()
	require.Zero(t, loaded)
	require.EqualValues(t, most, limit)

	res, err := view.Range(mvcc.RangeOptions{Key: []byte("a")})
	require.NoError(t, err)
	after, _ := view.KV.ResidentBytes()
	require.EqualValues(t, len(res.KVs[0]), after)
}

// TestViewsKeepTheirEngine: a view reads values that are not in memory from the engine that it is
// of, which stays open as long.
func TestViewsKeepTheirEngine(t *testing.T) {
	before := closedByTest(t)
	eng := engine.NewSwappable(before, engine.NopObserver{})
	s, err := Open(eng, Config{MinTTL: 1, LoadOptions: mvcc.LoadOptions{MaxValueBytes: 1}})
	require.NoError(t, err)
	mustApply(t, s, `put:{key:"a" value:"old"}`)
	v, other := s.AcquireView(), s.AcquireView()

	next := open(t, closedByTest(t))
	mustApply(t, next, `put:{key:"a" value:"new"}`, `put:{key:"a" value:"newer"}`, `compaction:{revision:3}`)
	closed := make(chan error, 1)
	eng.Replace(next.eng, func(err error) { closed <- err })
	_, err = s.Reload()
	require.NoError(t, err)
	for _, view := range []*View{v, other} {
		res, err := view.Range(mvcc.RangeOptions{Key: []byte("a")})
		require.NoError(t, err)
		require.Contains(t, string(res.KVs[0]), "old")
		require.Empty(t, closed)
		view.Release()
	}
	require.NoError(t, <-closed)
	_, err = before.Get([]byte("a"))
	require.ErrorIs(t, err, engine.ErrClosed)
	require.NoError(t, eng.Close())
}

// TestFailedReloadLetsGo: an engine that holds no state can be closed, and so can the one that it
// has replaced.
func TestFailedReloadLetsGo(t *testing.T) {
	eng := engine.NewSwappable(closedByTest(t), engine.NopObserver{})
	s, err := Open(eng, Config{MinTTL: 1})
	require.NoError(t, err)
	mustApply(t, s, `put:{key:"a"}`)
	v := s.AcquireView()
	eng.Replace(closedByTest(t), func(err error) { require.NoError(t, err) })
	_, err = s.Reload()
	require.ErrorContains(t, err, "older")
	v.Release()
	s.Close()
	require.NoError(t, eng.Close())
}

func closedByTest(t *testing.T) engine.Engine {
	eng, err := memory.Open(t.TempDir(), memory.Options{})
	require.NoError(t, err)
	return eng
}

var errDisk = errors.New("disk is gone")

// brokenEngine is an engine whose calls fail when told to.
type brokenEngine struct {
	engine.Engine
	commit, get, snapshot bool
}

func (b *brokenEngine) Commit(batch *engine.Batch) error {
	if b.commit {
		return errDisk
	}
	return b.Engine.Commit(batch)
}

func (b *brokenEngine) Get(key []byte) ([]byte, error) {
	if b.get {
		return nil, errDisk
	}
	return b.Engine.Get(key)
}

func (b *brokenEngine) Snapshot() (engine.Snapshot, error) {
	if b.snapshot {
		return nil, errDisk
	}
	return b.Engine.Snapshot()
}

func TestEngineFailureIsNoRejection(t *testing.T) {
	for _, tc := range []struct {
		name  string
		spoil func(*brokenEngine)
		entry string
	}{
		{"commit", func(b *brokenEngine) { b.commit = true }, `put:{key:"a"}`},
		{"range", func(b *brokenEngine) { b.get = true }, `range:{key:"a" revision:2}`},
		{"range in txn", func(b *brokenEngine) { b.get = true }, `txn:{success:{request_range:{key:"a" revision:2}}}`},
	} {
		t.Run(tc.name, func(t *testing.T) {
			eng := &brokenEngine{Engine: openEngine(t)}
			s := open(t, eng)
			mustApply(t, s, `put:{key:"a" value:"1"}`, `put:{key:"a" value:"2"}`)
			before := s.AcquireView()
			defer before.Release()
			tc.spoil(eng)
			turn, err := s.Apply(entries(t, s.Applied(), []string{tc.entry}))
			require.ErrorIs(t, err, errDisk)
			if turn != nil {
				require.Nil(t, turn.View)
			}
			after := s.AcquireView()
			defer after.Release()
			require.Same(t, before, after, "a failed turn was published")
		})
	}
	t.Run("remove", func(t *testing.T) {
		eng := &brokenEngine{Engine: openEngine(t)}
		s := open(t, eng)
		mustApply(t, s, `put:{key:"a" value:"1"}`, `put:{key:"a" value:"2"}`, `compaction:{revision:3}`)
		eng.commit = true
		_, err := s.RemoveCompacted(10, true)
		require.ErrorIs(t, err, errDisk)
	})
	t.Run("read", func(t *testing.T) {
		eng := &brokenEngine{Engine: openEngine(t)}
		s := open(t, eng)
		mustApply(t, s, `put:{key:"a" value:"1"}`, `put:{key:"a" value:"2"}`)
		eng.get, eng.snapshot = true, true
		v := s.AcquireView()
		defer v.Release()
		res := v.ReadTxn(parseRequest(t, `txn:{success:{request_range:{key:"a" revision:2}}}`).Txn, nil, nil)
		require.ErrorIs(t, res.Err, errDisk)
		require.ErrorIs(t, s.ReadEvents(1, 3, []byte("a"), nil, nil), errDisk)
		_, err := Open(eng, testConfig)
		require.ErrorIs(t, err, errDisk)
	})
}

func TestApplyRefuses(t *testing.T) {
	conf := &raftpb.ConfChange{
		Type:    raftpb.ConfChangeAddNode.Enum(),
		NodeId:  new(uint64(1)),
		Context: []byte(`{"id":1}`),
	}
	for _, tc := range []struct {
		name    string
		entries []Entry
		says    string
		is      error
	}{
		{"gap", []Entry{{Index: 2}}, "entry 2 follows entry 0", nil},
		{"repeated", []Entry{{Index: 1}, {Index: 1}}, "entry 1 follows entry 1", nil},
		{"change not last", []Entry{{Index: 1, ConfChange: conf}, {Index: 2}}, "membership change", nil},
		{"garbage", []Entry{{Index: 1, Term: 4, Data: []byte("\x0a\xff")}}, "entry 1 of term 4: not a request", nil},
		{"bad context", []Entry{{Index: 1, ConfChange: &raftpb.ConfChange{
			Type: raftpb.ConfChangeAddNode.Enum(), NodeId: new(uint64(1)), Context: []byte("{"),
		}}}, "", membership.ErrCorrupt},
		{"bad version", []Entry{{Index: 1, Request: parseRequest(t, `cluster_version_set:{ver:"new"}`)}}, "",
			membership.ErrCorrupt},
		{"bad downgrade", []Entry{{Index: 1, Request: parseRequest(t, `downgrade_info_set:{enabled:true ver:"old"}`)}},
			"", membership.ErrCorrupt},
		{"stranger", []Entry{{Index: 1, Request: parseRequest(t, `cluster_member_attr_set:{member_ID:8}`)}}, "",
			membership.ErrNotFound},
	} {
		t.Run(tc.name, func(t *testing.T) {
			s := open(t, openEngine(t))
			turn, err := s.Apply(tc.entries)
			require.ErrorContains(t, err, tc.says)
			if tc.is != nil {
				require.ErrorIs(t, err, tc.is)
			}
			require.Nil(t, turn)
		})
	}
}

func TestOpenRefusesDamage(t *testing.T) {
	for name, tc := range map[string]struct {
		key, value []byte
		is         error
	}{
		"short position":     {appliedKey, make([]byte, 15), engine.ErrCorrupt},
		"bad configuration":  {appliedKey, append(make([]byte, 16), 0xff), engine.ErrCorrupt},
		"revision":           {make([]byte, 3), nil, mvcc.ErrCorrupt},
		"value":              {mvcc.Revision{Main: 2}.EngineKey(false), []byte{0xff}, mvcc.ErrCorrupt},
		"alarm":              {engine.TableKey(engine.TableAlarm, []byte{0xff}), nil, alarm.ErrCorrupt},
		"member":             {engine.TableKey(engine.TableMember, []byte("1")), []byte("{"), membership.ErrCorrupt},
		"lease":              {engine.TableKey(engine.TableLease, []byte("1")), []byte("x"), nil},
		"scheduled revision": {engine.TableKey(engine.TableMeta, []byte("scheduledCompactRev")), []byte("x"), nil},
	} {
		t.Run(name, func(t *testing.T) {
			eng := openEngine(t)
			var b engine.Batch
			b.Put(tc.key, tc.value)
			require.NoError(t, eng.Commit(&b))
			_, err := Open(eng, testConfig)
			require.Error(t, err)
			if tc.is != nil {
				require.ErrorIs(t, err, tc.is)
			}
		})
	}
}

// TestKeyOfUnknownLease checks that a key whose lease does not exist, as in data imported from
// elsewhere, is treated as a key without a lease.
func TestKeyOfUnknownLease(t *testing.T) {
	eng := openEngine(t)
	var b engine.Batch
	kv := mvcc.KeyValue{Key: []byte("a"), CreateRevision: 2, ModRevision: 2, Version: 1, LeaseID: 7}
	b.Put(mvcc.Revision{Main: 2}.EngineKey(false), kv.Encode())
	require.NoError(t, eng.Commit(&b))
	s := open(t, eng)
	turn := mustApply(t, s, `put:{key:"a" value:"2"}`, `delete_range:{key:"a"}`, `put:{key:"a" ignore_lease:true}`)
	require.NoError(t, turn.Outcomes[0].Result.Err)
	require.NoError(t, turn.Outcomes[1].Result.Err)
	require.ErrorIs(t, turn.Outcomes[2].Result.Err, ErrKeyNotFound)
}

func TestDurableApplied(t *testing.T) {
	eng := openEngine(t)
	a, err := DurableApplied(eng)
	require.NoError(t, err)
	require.Zero(t, a.Index)
	s := open(t, eng)
	mustApply(t, s, `empty`, `put:{key:"a"}`)
	require.NoError(t, eng.Flush())
	mustApply(t, s, `put:{key:"a"}`)
	a, err = DurableApplied(eng)
	require.NoError(t, err)
	require.EqualValues(t, 2, a.Index)
	require.EqualValues(t, 3, s.Applied().Index)
	require.EqualValues(t, -1, s.FinishedCompaction())
	mustApply(t, s, `compaction:{revision:2}`)
	for s.RemovalDue() {
		_, err := s.RemoveCompacted(1, true)
		require.NoError(t, err)
	}
	require.EqualValues(t, 2, open(t, eng).FinishedCompaction())
}

// TestMetrics counts as etcd does; tests/compat compares the two.
func TestMetrics(t *testing.T) {
	s := open(t, openEngine(t))
	for _, tc := range []struct {
		line                                   string
		ranges, puts, deletes, txns, sizeOfPut int64
	}{
		{`put:{key:"a" value:"12"}`, 0, 1, 0, 0, 3},
		{`put:{key:"a" value:"1" prev_kv:true}`, 1, 1, 0, 1, 2},
		{`put:{key:"a" ignore_value:true}`, 1, 1, 0, 1, 2},
		{`put:{key:"none" ignore_value:true}`, 1, 0, 0, 0, 0},
		{`put:{key:"a" lease:99}`, 0, 0, 0, 0, 0},
		{`txn:{success:{request_range:{key:"a"}} success:{request_put:{key:"b" value:"1"}}}`, 1, 1, 0, 1, 2},
		{`txn:{compare:{key:"a" result:GREATER} success:{request_put:{key:"b" value:"1"}}}`, 1, 1, 0, 0, 2},
		{
			`txn:{compare:{key:"a" result:GREATER} compare:{key:"b" result:GREATER} success:{request_put:{key:"b" value:"1" prev_kv:true}}}`, 4, 1, 0, 2, 2,
		},
		{`txn:{success:{request_txn:{compare:{key:"a" result:GREATER} success:{request_delete_range:{key:"z"}}}}}`,
			1, 0, 1, 0, 0},
		{`delete_range:{key:"a" range_end:"z" prev_kv:true}`, 1, 0, 1, 1, 0},
		{`lease_grant:{ID:1 TTL:60}`, 0, 0, 0, 0, 0},
		{`txn:{success:{request_put:{key:"l" lease:1}} success:{request_put:{key:"m" lease:1}}}`, 0, 2, 0, 1, 2},
		{`lease_revoke:{ID:1}`, 0, 0, 2, 1, 0},
	} {
		w := s.Metrics()
		before := []int64{w.Ranges.Load(), w.Puts.Load(), w.Deletes.Load(), w.Txns.Load(), w.PutBytes.Load()}
		mustApply(t, s, tc.line)
		require.Equal(t, []int64{tc.ranges, tc.puts, tc.deletes, tc.txns, tc.sizeOfPut}, []int64{
			w.Ranges.Load() - before[0], w.Puts.Load() - before[1], w.Deletes.Load() - before[2],
			w.Txns.Load() - before[3],
			w.PutBytes.Load() - before[4],
		}, tc.line)
	}
	v, w := s.AcquireView(), s.Metrics()
	defer v.Release()
	ranges, txns := w.Ranges.Load(), w.Txns.Load()
	require.NoError(t, v.ReadTxn(parseRequest(t, `txn:{compare:{key:"a"} success:{request_range:{key:"a"}}}`).Txn,
		nil, nil).Err)
	require.Equal(t, []int64{2, 1}, []int64{w.Ranges.Load() - ranges, w.Txns.Load() - txns})
}

func TestRequestKind(t *testing.T) {
	for line, want := range map[string]string{
		`put:{}`:          "Put",
		`txn:{}`:          "Txn",
		`delete_range:{}`: "DeleteRange",
		`lease_grant:{}`:  "LeaseGrant",
		`lease_revoke:{}`: "LeaseRevoke",
		`header:{ID:1} auth_user_change_password:{}`: "AuthUserChangePassword",
		`ID:3 cluster_member_attr_set:{}`:            "ClusterMemberAttrSet",
		`range:{}`:                                   "Range",
		`compaction:{}`:                              "Compaction",
		`downgrade_info_set:{}`:                      "DowngradeInfoSet",
	} {
		require.Equal(t, want, RequestKind(parseRequest(t, line)), line)
	}
	require.Equal(t, "Unknown", RequestKind(&pb.InternalRaftRequest{}))
}
