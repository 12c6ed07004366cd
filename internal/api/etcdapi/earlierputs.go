package etcdapi

import (
	"bytes"
	"slices"
	"sort"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// earlierPuts sums the puts that precede an operation in a branch of a transaction, by ranges of
// keys. A branch of n operations takes O(n log n) steps, and none if it has no range.
type earlierPuts struct {
	ops []*pb.RequestOp

	// before is the position of the present operation in ops. It must not decrease.
	before int

	// keys has the keys of all puts, sorted. sums is a Fenwick tree over keys, and has the sizes of the
	// puts in ops[:added]. Both are nil until the first put is added.
	keys  [][]byte
	sums  []int64
	added int
}

// bytesIn returns the size of the keys and values of the earlier puts in a range.
func (e *earlierPuts) bytesIn(key, end []byte) int64 {
	for ; e.added < e.before; e.added++ {
		if put := e.ops[e.added].GetRequestPut(); put != nil {
			e.add(put)
		}
	}

	// The keys of the range are adjacent in e.keys.
	first := e.search(key)
	count := sort.Search(len(e.keys)-first, func(i int) bool { return !mvcc.RangeContains(e.keys[first+i], key, end) })
	return e.sumBelow(first+count) - e.sumBelow(first)
}

func (e *earlierPuts) add(put *pb.PutRequest) {
	if e.keys == nil {
		for _, op := range e.ops {
			if other := op.GetRequestPut(); other != nil {
				e.keys = append(e.keys, other.GetKey())
			}
		}
		slices.SortFunc(e.keys, bytes.Compare)
		e.sums = make([]int64, len(e.keys))
	}

	for i := e.search(put.GetKey()); i < len(e.sums); i |= i + 1 {
		e.sums[i] += int64(len(put.GetKey()) + len(put.GetValue()))
	}
}

// search returns the position of the first of e.keys that is not below a key.
func (e *earlierPuts) search(key []byte) int {
	at, _ := slices.BinarySearchFunc(e.keys, key, bytes.Compare)
	return at
}

// sumBelow returns the size of the added puts with the first n keys.
func (e *earlierPuts) sumBelow(n int) (sum int64) {
	for ; n > 0; n &= n - 1 {
		sum += e.sums[n-1]
	}
	return sum
}
