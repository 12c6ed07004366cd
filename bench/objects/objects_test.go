package objects

import (
	"bytes"
	"compress/flate"
	"testing"

	"github.com/stretchr/testify/require"
)

func compressionRatio(t *testing.T, value []byte) float64 {
	t.Helper()
	var out bytes.Buffer
	w, err := flate.NewWriter(&out, flate.DefaultCompression)
	require.NoError(t, err)
	_, err = w.Write(value)
	require.NoError(t, err)
	require.NoError(t, w.Close())
	return float64(len(value)) / float64(out.Len())
}

func TestPods(t *testing.T) {
	t.Parallel()
	var size, ratio float64
	for n := 0; n < workloads*replicas; n += replicas {
		pod := AppendPod(nil, n, 0)
		require.GreaterOrEqual(t, len(pod), smallestPod)
		require.LessOrEqual(t, len(pod), largestPod)
		require.Negative(t, bytes.Compare(PodKey(n), PodKey(n+1)))
		size += float64(len(pod)) / workloads
		ratio += compressionRatio(t, pod) / workloads
	}
	require.InEpsilon(t, 8000, size, 0.05)
	// The values and managed fields of the pod and of the node in the test data of Kubernetes'
	// structured-merge-diff compress by 2.9 and 3.2.
	require.InDelta(t, 3, ratio, 0.5)
}

func TestVersions(t *testing.T) {
	t.Parallel()
	for _, appendObject := range []func([]byte, int, int) []byte{AppendPod, AppendLease} {
		object := appendObject(nil, 1, 1)
		require.Equal(t, "a"+string(object), string(appendObject([]byte("a"), 1, 1)))
		require.NotEqual(t, object, appendObject(nil, 2, 1))
		require.NotEqual(t, object, appendObject(nil, 1, 2))
		require.Len(t, appendObject(nil, 1, 2), len(object))
	}
	require.InEpsilon(t, 500, len(AppendLease(nil, 0, 0)), 0.1)
	require.Len(t, AppendPods([]byte("a"), 30_000, 1, 1), 30_001)
	require.NotEqual(t, LeaseKey(1), LeaseKey(2))
}

func TestCluster(t *testing.T) {
	c := ClusterOfSize(16e6)
	keys, stored := map[string]bool{}, 0
	for i := range c.Keys() {
		key, value := c.Object(i)
		keys[string(key)], stored = true, stored+len(value)
	}
	require.Len(t, keys, c.Keys())
	require.InEpsilon(t, 16e6, stored, 0.05)

	const updates = 5000
	updated := 0
	for i := range updates {
		key, value := c.Update(i)
		require.True(t, keys[string(key)], "an update creates %s", key)
		updated += len(value)
	}
	require.InEpsilon(t, 2800, updated/updates, 0.05)
}
