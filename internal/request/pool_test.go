package request

import (
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestPool: an object from the pool has its zero value, whatever its last user has left in it. With
// the tag overwrite, a late reader of a released object finds nothing that it could take for data.
func TestPool(t *testing.T) {
	type inner struct {
		text  string
		list  [2]int64
		bytes []byte
	}
	type object struct {
		sync.Mutex
		inner
		next  *inner
		names []string
		done  bool
		state any
	}
	var p Pool[object]
	for range 100 {
		v := p.Acquire()
		require.Equal(t, &object{}, v)
		kept := &inner{text: "kept"}
		v.inner, v.next, v.names, v.done, v.state = inner{"text", [2]int64{1, 2}, []byte("bytes")}, kept,
			[]string{"a"}, true, 7
		buffer := v.bytes
		p.Release(v)
		require.Equal(t, "kept", kept.text, "it has other owners")
		require.Equal(t, "bytes", string(buffer))
		if overwrites {
			v.Lock() // it can be locked
			require.Nil(t, v.next)
			require.Nil(t, v.names)
			require.Nil(t, v.state)
			require.False(t, v.done)
			require.Negative(t, v.list[1])
			require.Contains(t, v.text+string(v.bytes), "released")
		}
	}
	b := []byte(strings.Repeat("x", 100))
	OverwriteBuffer(b)
	require.Equal(t, overwrites, !strings.Contains(string(b), "x"))
}

func TestRecycle(t *testing.T) {
	list := append(make([]*int, 0, 10), new(1), new(2))
	next := Recycle(list)
	require.Equal(t, []*int{nil, nil}, list, "it retains nothing")
	require.Empty(t, next)
	require.Equal(t, !overwrites, cap(next) == cap(list))
	require.Nil(t, Recycle(make([]int, 1, maxRecycled+1)))
}
