package folders

import (
	"context"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/testkit/embedtest"
)

func TestRanges(t *testing.T) {
	require.Equal(t, []Range{{"a", "a\x00"}, {"b", "f"}, {"x", ""}}, joinRanges([]Range{
		ParseRange("x", "\x00"), ParseRange("c", "d"), ParseRange("a", ""), ParseRange("b", "d"), ParseRange("d", "f"),
		ParseRange("y", "z"),
	}))
	require.Equal(t, Range{"b", "c"}, Range{"b", ""}.Intersect(Range{"a", "c"}))
	require.True(t, Range{"d", ""}.Intersect(Range{"a", "c"}).EndsBefore("d"))
	require.Equal(t, Range{"\xff", ""}, WithPrefix("\xff"))
	require.Equal(t, Range{FirstKey, ""}, WithPrefix(""))
}

// countingKV counts the keys that a client receives.
type countingKV struct {
	clientv3.KV
	keys int
}

func (kv *countingKV) Get(
	ctx context.Context, key string, options ...clientv3.OpOption,
) (*clientv3.GetResponse, error) {
	res, err := kv.KV.Get(ctx, key, options...)
	if err == nil {
		kv.keys += len(res.Kvs)
	}
	return res, err
}

// TestListSkipsFolders: neither a list nor a count reads all keys of a folder.
func TestListSkipsFolders(t *testing.T) {
	client, err := embedtest.Start(t).Client()
	require.NoError(t, err)
	defer client.Close()
	const many = 4 * RequestKeys
	for i := range many {
		_, err := client.Put(t.Context(), fmt.Sprint("/many/", i), "")
		require.NoError(t, err)
	}
	last, err := client.Put(t.Context(), "/z", "")
	require.NoError(t, err)
	kv := &countingKV{KV: client}
	tree := &Tree{Client: kv, Ranges: []Range{{}}, Separator: "/"}

	entries, next, err := tree.List(t.Context(), "/", "", 10)
	require.NoError(t, err)
	count, err := tree.Count(t.Context(), "/many/")
	require.NoError(t, err)

	require.Equal(t, []Entry{{Key: "/many/", IsFolder: true}, {Key: "/z", Revision: last.Header.Revision}}, entries)
	require.Empty(t, next)
	require.EqualValues(t, many, count)
	require.Equal(t, RequestKeys+1, kv.keys)
}
