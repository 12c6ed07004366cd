package prefixes

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestLargerValuesMustFit(t *testing.T) {
	t.Parallel()
	m := newMember(t, "/a/=100KiB")
	m.apply(put("/a/1", 0), put("/a/2", 7), put("/a/3", 7))
	require.NoError(t, m.write(put("/a/1", 60<<10)))

	for _, refused := range ops(
		put("/a/2", 60<<10),
		txn(ops(put("/a/2", 30<<10), put("/a/3", 30<<10)), nil),
		txn(ops(put("/a/2", 1)), ops(txn(nil, ops(put("/a/2", 60<<10))))),
		txn(ops(put("/a/1", 1)), ops(put("/a/2", 60<<10))),
		txn(ops(put("/a/new", 30<<10), put("/a/2", 30<<10)), nil),
	) {
		require.EqualError(t, m.write(refused), "dolmen: prefix /a/ has no room for larger values within its limit of 100KiB: "+
			"it has 60 KiB without old revisions, and the request adds 60 KiB; delete or shrink values there, or raise --prefix-limits")
	}

	// Old revisions take no room from larger values.
	require.NoError(t, m.write(put("/a/1", 60<<10)))
	require.NoError(t, m.write(put("/a/2", 30<<10)))
	require.NoError(t, m.write(put("/a/1", 1)))
}

// creep enlarges the value of a key in small steps until that is refused, and returns its size. It
// compacts after each step.
func (m *testMember) creep(key string, size int) int {
	for ; m.write(put(key, size+100)) == nil; size += 100 {
		require.Less(m.t, size, 1<<20, "the value grows without end")
		m.compact()
	}
	return size
}

// TestSmallGrowth: Kubernetes can mark objects as deleted in a prefix of any size, but such updates
// cannot add up without end.
func TestSmallGrowth(t *testing.T) {
	t.Parallel()
	const limit = 64 << 10
	m := newMember(t, "/*/=64KiB")
	m.apply(put("/full/k", limit), put("/older/k", limit), put("/older/other", 2*limit))

	size := m.creep("/full/k", limit)
	require.InDelta(t, limit+limit/4+limit/32, size, 300)
	require.NoError(t, m.write(put("/full/k", size)), "the value does not grow")

	size = m.creep("/older/k", limit)
	require.InDelta(t, limit+limit/32, size, 100)

	// Each deletion makes room for further marks, but not for the size that it has freed.
	m.apply(put("/older/other", limit))
	m.compact()
	require.InDelta(t, size+limit/32, m.creep("/older/k", size), 100)
}

// TestAdviceKeepsHistory: a compaction that would free just enough for the request is not advised.
func TestAdviceKeepsHistory(t *testing.T) {
	t.Parallel()
	m := newMember(t, "/a/=100KiB")
	m.apply(put("/a/small", 2<<10), put("/a/small", 1))
	var err error
	for i := 0; err == nil; i++ {
		err = m.write(put(fmt.Sprint("/a/", i), 500))
	}
	require.ErrorContains(t, err, "; delete keys there and compact, or raise")
	require.False(t, m.row("/a/").GainsByCompaction())
}
