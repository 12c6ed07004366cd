package robustness

import (
	"context"
	"errors"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/testkit/slowdisk"
	"github.com/dolmen-io/dolmen/tests/harness"
)

// TestStuckLeaderAmongEtcds: a leader whose engine cannot commit hands over to a member of etcd.
func TestStuckLeaderAmongEtcds(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t, clusterOptions{
		kind: harness.Etcd, kinds: []harness.Kind{harness.Dolmen}, members: 3, args: []string{"--snapshot-count=10000"},
	})
	status, err := w.etcds[0].Status(t.Context(), w.cluster.Members[0].Endpoint())
	require.NoError(t, err)
	w.eventually("the first member leads", func(ctx context.Context) error {
		leader := w.findLeader()
		if leader < 0 {
			return errors.New("there is no leader")
		}
		_, err := w.etcds[leader].MoveLeader(ctx, status.Header.MemberId)
		return err
	})

	// The leader can commit until its memtables are full.
	w.disks.all[0].HoldSyncs(slowdisk.Tables)
	value := strings.Repeat("v", 1<<20)
	for range 32 {
		w.eventually("a put", func(ctx context.Context) error {
			_, err := w.etcds[1].Put(ctx, "k", value)
			return err
		})
	}

	w.checkLeaseEnds(1)
	require.NotZero(t, w.findLeader())
}
