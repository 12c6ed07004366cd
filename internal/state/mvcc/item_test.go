package mvcc

import (
	"bytes"
	"fmt"
	"math"
	"testing"
	"unsafe"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/engine"
)

func TestVersionSize(t *testing.T) {
	require.EqualValues(t, 32, unsafe.Sizeof(version{}))
	require.EqualValues(t, 16, unsafe.Sizeof(item{}))
}

// TestVersionForms checks that a version gives the same facts before and after its bytes are
// evicted, and that the newest one keeps its key.
func TestVersionForms(t *testing.T) {
	for name, kv := range map[string]KeyValue{
		"small": {Key: []byte("a"), CreateRevision: 2, ModRevision: 7, Version: 3},
		"large": {
			Key:            bytes.Repeat([]byte("k"), 300),
			Value:          make([]byte, 70_000),
			CreateRevision: 1 << 40,
			ModRevision:    7,
			Version:        1 << 33,
			LeaseID:        math.MaxInt64,
		},
		"negative": {Key: []byte("a"), CreateRevision: 2, ModRevision: 7, Version: 3, LeaseID: -1},
	} {
		stored := kv.Encode()
		r := &valueCache{maxBytes: 100_000}
		v, err := newVersion(Revision{7, 5}, false, stored)
		require.NoError(t, err, name)
		require.True(t, r.tryReserve(v.size()))
		want := summary{create: kv.CreateRevision, ver: kv.Version, lease: kv.LeaseID}
		check := func(resident, keyed bool) {
			t.Helper()
			got, ok := v.residentKV()
			require.Equal(t, resident, ok)
			if ok {
				require.Equal(t, stored, got)
				require.Equal(t, int64(len(stored)), r.bytes.Load())
			} else {
				require.Zero(t, r.bytes.Load())
			}
			if keyed {
				require.Equal(t, kv.Key, newItem(v).key())
			}
			require.Equal(t, want, v.summary())
			require.Equal(t, int64(len(stored)), v.size())
			require.Equal(t, Revision{7, 5}, v.rev())
			require.False(t, v.tombstone())
		}
		check(true, true)
		require.EqualValues(t, len(stored), r.evictNewest(v))
		check(false, true)
		require.Zero(t, r.evictNewest(v), "it is cold")
		r.makeResident(v, stored[:1])
		check(false, true)
		r.makeResident(v, stored)
		check(true, true)
		r.makeResident(v, stored)
		check(true, true)
		it := &item{}
		it.addPast(v, r)
		check(false, false)
		past := it.past.Load().bytes()
		offset := uintptr(unsafe.Pointer(v.data.Load())) - uintptr(unsafe.Pointer(&past[0]))
		require.GreaterOrEqual(t, offset, uintptr(len(past)), "an overwritten version retains the past")
		r.makeResident(v, stored)
		require.Zero(t, r.evictNewest(v))
		check(false, false)
	}
}

func TestVersionsWithoutValue(t *testing.T) {
	r := &valueCache{}
	buried := (&KeyValue{Key: []byte("gone")}).Encode()
	v, err := newVersion(Revision{7, 5}, true, buried)
	require.NoError(t, err)
	require.Zero(t, r.evictNewest(v))
	require.Equal(t, summary{}, v.summary())
	require.EqualValues(t, len(buried), v.size())
	require.True(t, v.tombstone())
	_, ok := v.residentKV()
	require.False(t, ok)
	require.Equal(t, "gone", string(newItem(v).key()))
	moved, err := newVersion(Revision{9, 0}, false, nil)
	require.NoError(t, err)
	require.Zero(t, r.evictNewest(moved))
	(&item{}).addPast(moved, r)
	require.Equal(t, summary{create: 9, ver: 1}, moved.summary())
	require.Empty(t, newItem(moved).key())
	require.False(t, newItem(moved).exists())
}

// TestValuesBound checks that the limit is not exceeded, and that values for which there is no room
// stay cold.
func TestValuesBound(t *testing.T) {
	kv := (&KeyValue{Key: []byte("a"), Value: make([]byte, 100), CreateRevision: 2, ModRevision: 2,
		Version: 1}).Encode()
	r := &valueCache{maxBytes: 2*int64(len(kv)) - 1}
	var versions []*version
	for range 3 {
		v, err := newVersion(Revision{2, 0}, false, kv)
		require.NoError(t, err)
		r.bytes.Add(v.size())
		require.NotZero(t, r.evictNewest(v))
		versions = append(versions, v)
	}
	for _, v := range versions {
		r.makeResident(v, kv)
	}
	require.EqualValues(t, len(kv), r.bytes.Load())
	_, ok := versions[1].residentKV()
	require.False(t, ok)
}

func TestVersionLimits(t *testing.T) {
	_, err := newVersion(Revision{1, math.MaxUint32}, true, nil)
	require.NoError(t, err)
	_, err = newVersion(Revision{1, math.MaxUint32 + 1}, true, nil)
	require.ErrorIs(t, err, errTooLarge)
}

func (kv *KeyValue) proto() *mvccpb.KeyValue {
	return &mvccpb.KeyValue{
		Key:            kv.Key,
		Value:          kv.Value,
		CreateRevision: kv.CreateRevision,
		ModRevision:    kv.ModRevision,
		Version:        kv.Version,
		Lease:          kv.LeaseID,
	}
}

func TestEncodeIsProtobuf(t *testing.T) {
	for _, kv := range []KeyValue{
		{},
		{Key: []byte("k")},
		{Key: []byte("k"), Value: []byte("v"), CreateRevision: 5, ModRevision: 5, Version: 1},
		{
			Key:            make([]byte, 300),
			Value:          make([]byte, 70000),
			CreateRevision: 1 << 40,
			ModRevision:    1 << 62,
			Version:        127,
			LeaseID:        -1,
		},
	} {
		want, err := proto.MarshalOptions{Deterministic: true}.Marshal(kv.proto())
		require.NoError(t, err)
		got := kv.Encode()
		require.Equal(t, string(want), string(got))
		require.Equal(t, len(got), cap(got), "the allocation is not of the exact size")
	}
}

func FuzzDecodeKeyValue(f *testing.F) {
	f.Add((&KeyValue{Key: []byte("k"), Value: []byte("v"), CreateRevision: 5, ModRevision: 5, Version: 1,
		LeaseID: -3}).Encode())
	f.Add([]byte{0xa, 5, 'x'})
	f.Fuzz(func(t *testing.T, b []byte) {
		kv, err := DecodeKeyValue(b)
		var want mvccpb.KeyValue
		if perr := proto.Unmarshal(b, &want); perr != nil {
			return // protobuf refuses more than we do, a misplaced group for example
		}
		require.NoError(t, err)
		require.True(t, proto.Equal(&mvccpb.KeyValue{
			Key: want.Key, Value: want.Value, CreateRevision: want.CreateRevision, ModRevision: want.ModRevision,
			Version: want.Version, Lease: want.Lease,
		}, kv.proto()))
	})
}

func TestParseEngineKey(t *testing.T) {
	for _, r := range []Revision{{1, 0}, {1 << 50, 1 << 40}} {
		for _, tombstone := range []bool{false, true} {
			got, gotTomb, err := ParseEngineKey(r.EngineKey(tombstone))
			require.NoError(t, err)
			require.Equal(t, r, got)
			require.Equal(t, tombstone, gotTomb)
		}
	}
	for name, k := range map[string][]byte{
		"short":     make([]byte, 16),
		"separator": make([]byte, 17),
		"mark":      append(Revision{1, 1}.EngineKey(false), 'x'),
		"negative":  append([]byte{0xff}, Revision{1, 1}.EngineKey(false)[1:]...),
	} {
		_, _, err := ParseEngineKey(k)
		require.Error(t, err, name)
	}
}

// TestCanceledRange checks that a range stops early when Canceled returns true.
func TestCanceledRange(t *testing.T) {
	s, err := Load(openEngine(t), LoadOptions{})
	require.NoError(t, err)
	batch := &engine.Batch{}
	s.BeginTurn(batch, 0)
	for i := range 3 * keysPerCancelCheck {
		txn := s.BeginTxn()
		_, err := txn.Put(fmt.Appendf(nil, "%08d", i), nil, 0)
		require.NoError(t, err)
		txn.End()
	}
	require.NoError(t, s.eng.Commit(batch))
	v := s.Publish()
	asked := 0
	o := RangeOptions{Key: []byte{0}, End: []byte{0}, Canceled: func() bool { asked++; return asked == 2 }}
	_, err = v.Range(o)
	require.ErrorIs(t, err, ErrCanceled)
	require.Equal(t, 2, asked)
	o.Canceled = func() bool { asked++; return false }
	res, err := v.Range(o)
	require.NoError(t, err)
	require.Len(t, res.KVs, 3*keysPerCancelCheck)
	require.Greater(t, asked, 100, "also while values are gathered")
}
