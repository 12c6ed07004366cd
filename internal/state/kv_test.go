package state

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// TestKeysOfAMissingLease: data that was converted can have keys that name a lease which is not
// there. When it is granted, they are attached to it on every member, whether the member has
// started before the grant or after it.
func TestKeysOfAMissingLease(t *testing.T) {
	log := []string{
		`put:{key:"ignored" ignore_lease:true value:"new"}`, `put:{key:"taken"}`, `delete_range:{key:"deleted"}`,
		`lease_grant:{ID:7 TTL:60}`, `put:{key:"more" lease:7}`, `lease_grant:{ID:8 TTL:60}`,
		`put:{key:"moved" lease:8}`,
		`lease_revoke:{ID:7}`, `lease_grant:{ID:7 TTL:60}`,
	}
	for restart := range len(log) + 1 {
		eng := openEngine(t)
		var b engine.Batch
		for i, key := range []string{"deleted", "ignored", "kept", "moved", "taken"} {
			rev := mvcc.Revision{Main: int64(2 + i)}
			kv := mvcc.KeyValue{
				Key:            []byte(key),
				CreateRevision: rev.Main,
				ModRevision:    rev.Main,
				Version:        1,
				LeaseID:        7,
			}
			b.Put(rev.EngineKey(false), kv.Encode())
		}
		require.NoError(t, eng.Commit(&b))
		s := open(t, eng)
		for i, line := range log {
			if i == restart {
				s = open(t, eng)
			}
			if i == 7 {
				require.ElementsMatch(t, []string{"ignored", "kept", "more"}, s.Leases().AttachedKeys(7),
					"restarted before %d", restart)
			}
			turn := mustApply(t, s, line)
			require.NoError(t, turn.Outcomes[0].Result.Err)
		}
		require.Empty(t, s.Leases().AttachedKeys(7))
		v := s.AcquireView()
		res, err := v.Range(mvcc.RangeOptions{Key: []byte{0}, End: []byte{0}})
		require.NoError(t, err)
		require.Equal(t, "count 2 moved=/5.11.2!8 taken=/6.8.2", formatRange(&res))
		v.Release()
	}
}

// recordingReader is a ranger that notes how much it gave at most.
type recordingReader struct {
	rangeReader
	keys, bytes int
}

func (r *recordingReader) Range(o mvcc.RangeOptions) (mvcc.RangeResult, error) {
	res, err := r.rangeReader.Range(o)
	bytes := 0
	for _, kv := range res.KVs {
		bytes += len(kv)
	}
	r.keys, r.bytes = max(r.keys, len(res.KVs)), max(r.bytes, bytes)
	return res, err
}

// countingEngine counts the reads of values: lookups, and snapshots for scans.
type countingEngine struct {
	engine.Engine
	reads int
}

func (e *countingEngine) Get(key []byte) ([]byte, error) {
	e.reads++
	return e.Engine.Get(key)
}

func (e *countingEngine) Snapshot() (engine.Snapshot, error) {
	e.reads++
	return e.Engine.Snapshot()
}

// TestCompareOfManyKeys: a compare looks at every key of its range and holds a part of them at a
// time, and no values if it is not about them.
func TestCompareOfManyKeys(t *testing.T) {
	eng := &countingEngine{Engine: openEngine(t)}
	s, err := Open(eng, Config{MinTTL: 1, LoadOptions: mvcc.LoadOptions{MaxValueBytes: 1}})
	require.NoError(t, err)
	value := fmt.Sprintf("%0*d", 2000, 7)
	const n = 2*comparePageKeys + 2
	for i := range n {
		mustApply(t, s, fmt.Sprintf(`put:{key:"k%05d" value:"%s"}`, i, value))
	}
	mustApply(t, s, `lease_grant:{ID:5 TTL:60}`, fmt.Sprintf(`put:{key:"l" value:"%s" lease:5}`, value))
	v := s.AcquireView()
	defer v.Release()
	for _, tc := range []struct {
		compare string
		holds   bool
	}{
		{`key:"k" range_end:"m" target:VALUE result:EQUAL value:"` + value + `"`, true},
		{`key:"k" range_end:"m" target:VALUE result:GREATER value:"` + value + `"`, false},
		{`key:"k" range_end:"m" target:VERSION result:EQUAL version:1`, true},
		{`key:"k" range_end:"m" target:LEASE result:EQUAL`, false}, // the last one has one
		{`key:"k" range_end:"l" target:LEASE result:EQUAL`, true},
		{`key:"k" range_end:"m" target:CREATE result:GREATER create_revision:1`, true},
		{fmt.Sprintf(`key:"k" range_end:"m" target:MOD result:LESS mod_revision:%d`, n+2), false},
		{fmt.Sprintf(`key:"k" range_end:"m" target:MOD result:LESS mod_revision:%d`, n+3), true},
		{`key:"m" range_end:"n" target:VERSION result:EQUAL`, true},
		{`key:"m" range_end:"n" target:VALUE result:EQUAL`, false},
	} {
		t.Run(tc.compare[:min(60, len(tc.compare))], func(t *testing.T) {
			c := parseRequest(t, `txn:{compare:{`+tc.compare+`}}`).Txn.GetCompare()[0]
			eng.reads = 0
			w := &recordingReader{rangeReader: v.KV}
			holds, err := compareHolds(w, c)
			require.NoError(t, err)
			require.Equal(t, tc.holds, holds)
			require.LessOrEqual(t, w.keys, comparePageKeys)
			require.LessOrEqual(t, w.bytes, comparePageBytes)
			if c.GetTarget() != pb.Compare_VALUE {
				require.Zero(t, eng.reads, "values were read")
			} else if !strings.Contains(tc.compare, `"m" range_end`) {
				require.NotZero(t, eng.reads, "values are not in memory")
			}
		})
	}
}
