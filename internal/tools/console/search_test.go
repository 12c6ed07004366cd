package console

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/folders"
)

// countingKV has sorted keys, and adds up how many keys a member of etcd would count for the
// requests.
type countingKV struct {
	clientv3.KV
	keys              []string
	counted, requests int
	// perRequest and perKey are the times that a request takes: a fixed one, and one for each key
	// that it counts.
	perRequest, perKey time.Duration
}

func (c *countingKV) Get(_ context.Context, key string, options ...clientv3.OpOption) (*clientv3.GetResponse, error) {
	op := clientv3.OpGet(key, options...)
	first, _ := slices.BinarySearch(c.keys, key)
	end, _ := slices.BinarySearch(c.keys, string(op.RangeBytes()))
	if string(op.RangeBytes()) == folders.FirstKey {
		end = len(c.keys)
	}
	c.counted, c.requests = c.counted+end-first, c.requests+1
	time.Sleep(c.perRequest + time.Duration(end-first)*c.perKey)
	res := &clientv3.GetResponse{Count: int64(end - first), More: end-first > int(op.Limit())}
	for _, key := range c.keys[first:min(end, first+int(op.Limit()))] {
		res.Kvs = append(res.Kvs, &mvccpb.KeyValue{Key: []byte(key)})
	}
	return res, nil
}

// TestScanIsLinear: a scan visits each key once, with few requests. Ranges up to the last key would
// count each of these keys 25 times.
func TestScanIsLinear(t *testing.T) {
	slowtest.Skip(t)
	random := rand.New(rand.NewPCG(1, 2))
	for name, newKey := range map[string]func(i int) string{
		"numbers": func(i int) string { return fmt.Sprintf("/a/%07d", i) },
		"bytes": func(i int) string {
			return string([]byte{byte(255 - random.IntN(64)), byte(i), byte(i >> 8), byte(i >> 16)})
		},
		"folders": func(i int) string {
			return fmt.Sprintf("/%d/%s/%x", i%13, strings.Repeat("long", 20), random.Uint64())
		},
	} {
		c := &countingKV{}
		for i := range 50 * scanNames {
			c.keys = append(c.keys, newKey(i))
		}
		slices.Sort(c.keys)
		var visited []string
		visit := func(kv *mvccpb.KeyValue) bool {
			visited = append(visited, string(kv.Key))
			return len(visited)%(11*scanNames+1) == 0
		}
		for s, isDone := (&scan{}), false; !isDone; {
			var err error
			s = &scan{visit: visit, from: s.from, shared: s.shared} // all that the address of the next page has
			isDone, err = s.run(t.Context(), &tree{Tree: folders.Tree{Client: c, Ranges: []folders.Range{{}}}}, "")
			require.NoError(t, err)
		}
		require.True(t, slices.Equal(c.keys, visited), name)
		require.Less(t, c.counted, 12*len(c.keys), name)
		require.Less(t, c.requests, 250, name)
	}
}

// TestScanPauses: a scan keeps a member busy for a third of the time. It pauses less after a slow
// request.
func TestScanPauses(t *testing.T) {
	for takes, busyShare := range map[time.Duration]float64{time.Millisecond: 0.35, 50 * time.Millisecond: 0.74} {
		for _, withValues := range []bool{false, true} {
			synctest.Test(t, func(t *testing.T) {
				b := &countingKV{perRequest: takes}
				for i := range 50 * scanNames {
					b.keys = append(b.keys, fmt.Sprintf("%07d", i))
				}
				s, began := &scan{withValues: withValues, visit: func(*mvccpb.KeyValue) bool { return false }},
					time.Now()
				isDone, err := s.run(t.Context(), &tree{Tree: folders.Tree{Client: b, Ranges: []folders.Range{{}}}}, "")
				require.NoError(t, err)
				require.False(t, isDone)
				require.InDelta(t, busyShare, float64(b.requests)*takes.Seconds()/time.Since(began).Seconds(), 0.05)
			})
		}
	}
}
