package integration

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// TestSeal: a cluster is sealed once no member of etcd is in it. Until then it brings up members of
// etcd, from then on only ours.
func TestSeal(t *testing.T) {
	t.Parallel()
	dolmen, err := harness.DolmenPath()
	require.NoError(t, err)
	cluster := harness.StartCluster(t, harness.Dolmen, 1, harness.ClusterOptions{Options: harness.Options{
		Args: []string{"--snapshot-count=50", "--snapshot-catchup-entries=10"}}})
	leader := cluster.Members[0]
	c := clientOf(t, leader.Endpoint())
	seal := func() string {
		return runCommand(t, nil, dolmen, "ctl", "--endpoints="+leader.Endpoint(), "cluster", "seal", "--yes")
	}
	learner := func(kind harness.Kind) (i int, id uint64) {
		cluster.Kind = kind
		i, url := cluster.PrepareMember()
		added, err := c.MemberAddAsLearner(t.Context(), []string{url})
		require.NoError(t, err)
		cluster.StartNoWait(i)
		return i, added.Member.ID
	}
	sealed := func() string {
		res, err := leader.HTTPClient().Get(leader.URL() + "/dolmen/version")
		require.NoError(t, err)
		defer res.Body.Close()
		body, err := io.ReadAll(res.Body)
		require.NoError(t, err)
		return string(bytes.TrimSpace(body))
	}

	for i := range 100 {
		_, err := c.Put(t.Context(), fmt.Sprint("k", i), strings.Repeat("v", i))
		require.NoError(t, err)
	}
	guest, id := learner(harness.Etcd)
	cluster.AwaitReady(guest)
	require.Contains(t, cluster.Members[guest].Log(), "applied snapshot")
	refused := seal()
	require.Contains(t, refused, "the cluster cannot be sealed: member m1 is a member of etcd, replace it first")
	require.Contains(t, refused, "exit status 1")
	require.Contains(t, sealed(), `"sealed":false`)
	_, err = c.MemberRemove(t.Context(), id)
	require.NoError(t, err)
	cluster.MarkRemoved(guest)

	for range 2 {
		require.Contains(t, seal(), "The cluster is sealed")
		require.Contains(t, sealed(), `"sealed":true`)
	}
	own, id := learner(harness.Dolmen)
	cluster.AwaitReady(own)
	require.Contains(t, cluster.Members[own].Log(), "received a snapshot of another member")
	ctx, cancel := context.WithTimeout(t.Context(), testDeadline)
	defer cancel()
	got, err := clientOf(t, cluster.Members[own].Endpoint()).Get(ctx, "k99", clientv3.WithSerializable())
	require.NoError(t, err)
	require.Equal(t, strings.Repeat("v", 99), string(got.Kvs[0].Value))
	_, err = c.MemberRemove(ctx, id)
	require.NoError(t, err)
	cluster.MarkRemoved(own)

	late, _ := learner(harness.Etcd)
	require.Eventually(t, func() bool {
		return strings.Contains(leader.Log(), "the cluster is sealed: member ")
	}, testDeadline, 50*time.Millisecond)
	_, err = c.Put(ctx, "k", "the cluster serves")
	require.NoError(t, err)
	cluster.Members[late].Kill()
}
