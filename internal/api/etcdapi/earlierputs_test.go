package etcdapi

import (
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// TestEarlierPuts compares the sums with those of a scan, for single keys and for closed, open and
// inverted ranges.
func TestEarlierPuts(t *testing.T) {
	t.Parallel()
	random := rand.New(rand.NewPCG(1, 2))
	newKey := func() []byte { return []byte{byte(random.IntN(6)), byte(random.IntN(6))}[:1+random.IntN(2)] }

	for size := range 60 {
		ops := make([]*pb.RequestOp, size)
		for i := range ops {
			ops[i] = &pb.RequestOp{}
			if random.IntN(3) > 0 {
				put := &pb.PutRequest{Key: newKey(), Value: make([]byte, random.IntN(100))}
				ops[i].Request = &pb.RequestOp_RequestPut{RequestPut: put}
			}
		}

		earlier := earlierPuts{ops: ops}
		for ; earlier.before < size; earlier.before += random.IntN(3) {
			key, end := newKey(), [][]byte{nil, {0}, newKey()}[random.IntN(3)]
			var want int64
			for _, op := range ops[:earlier.before] {
				if put := op.GetRequestPut(); put != nil && mvcc.RangeContains(put.GetKey(), key, end) {
					want += int64(len(put.GetKey()) + len(put.GetValue()))
				}
			}
			require.Equal(t, want, earlier.bytesIn(key, end), "from %v to %v", key, end)
		}
	}
}
