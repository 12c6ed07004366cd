//go:build outages

package integration

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// onEach runs a test on etcd and on ours, at the same time.
func onEach(t *testing.T, test func(t *testing.T, kind harness.Kind)) {
	t.Parallel()
	kinds := []harness.Kind{harness.Etcd}
	if harness.SubjectKind() != harness.Etcd {
		kinds = append(kinds, harness.SubjectKind())
	}
	for _, kind := range kinds {
		t.Run(kind.String(), func(t *testing.T) {
			t.Parallel()
			test(t, kind)
		})
	}
}

// awaitLeader returns which member leads, when all of the given members agree on it.
func awaitLeader(t *testing.T, c *harness.Cluster, members ...int) (leader int) {
	t.Helper()
	require.Eventually(t, func() bool {
		leaders, at := map[uint64]bool{}, -1
		for _, i := range members {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			status, err := clientOf(t, c.Members[i].Endpoint()).Status(ctx, c.Members[i].Endpoint())
			cancel()
			if err != nil || status.Leader == 0 {
				return false
			}
			leaders[status.Leader] = true
			if status.Leader == status.Header.MemberId {
				at = i
			}
		}
		leader = at
		return len(leaders) == 1 && at >= 0
	}, testDeadline, 20*time.Millisecond)
	return leader
}

// writeKeys puts n keys, each with its own name as the value, and returns when all are
// acknowledged.
func writeKeys(t *testing.T, c *clientv3.Client, prefix string, n int) {
	t.Helper()
	for i := range n {
		key := fmt.Sprintf("%s%d", prefix, i)
		_, err := c.Put(testContext(t), key, key)
		require.NoError(t, err)
	}
}

// requireKeys asks for the keys that writeKeys has put.
func requireKeys(t *testing.T, c *clientv3.Client, prefix string, n int) {
	t.Helper()
	got, err := c.Get(testContext(t), prefix, clientv3.WithPrefix())
	require.NoError(t, err)
	var want, found []string
	for i := range n {
		want = append(want, fmt.Sprintf("%s%d", prefix, i))
	}
	for _, kv := range got.Kvs {
		require.Equal(t, string(kv.Key), string(kv.Value))
		found = append(found, string(kv.Key))
	}
	require.ElementsMatch(t, want, found)
}
