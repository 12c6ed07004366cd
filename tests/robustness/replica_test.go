package robustness

import (
	"context"
	"errors"
	"math/rand/v2"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// theReplica is the number of the read replica beside three voters.
const theReplica = 3

// TestReplicaFaults: the voters grant and end leases during each fault of a read replica, and the
// replica's clients get no wrong response.
func TestReplicaFaults(t *testing.T) {
	skipUnlessNamed(t)
	withOwnDisks(t, func(size int64) {
		w := newTestCluster(t, clusterOptions{
			kind: harness.Dolmen, members: 3, replicas: 1, seed: *seed, diskSize: size, peerTLS: true,
		})
		w.startLoad()

		rng := rand.New(rand.NewPCG(*seed, 0))
		for _, f := range faults() {
			hit := strike{fault: f, whom: "the replica", victims: []int{theReplica}}
			w.runStep(faultStep{strikes: []strike{hit}, lasts: time.Second}, rng)
			w.eventually("a lease at the replica", func(ctx context.Context) error {
				_, err := w.etcds[theReplica].Grant(ctx, 1)
				return err
			})
		}
		w.runFinalChecks()
	})
}

// TestCutOffReplica: a read replica tells its clients that it has lost the voters, and still
// serves serializable reads, also after a restart.
func TestCutOffReplica(t *testing.T) {
	skipUnlessNamed(t)
	const noticeTime = 5 * time.Second
	w := newTestCluster(t, clusterOptions{
		kind: harness.Dolmen, members: 3, replicas: 1,
		args: []string{"--heartbeat-interval=100", "--election-timeout=1000"}, // the defaults
	})
	replica, etcd := w.cluster.Members[theReplica], w.etcds[theReplica]
	requireValue := func(want string, options ...clientv3.OpOption) {
		t.Helper()
		var got *clientv3.GetResponse
		w.eventually("a read at the replica", func(ctx context.Context) (err error) {
			got, err = etcd.Get(ctx, "k", options...)
			return err
		})
		require.Len(t, got.Kvs, 1)
		require.Equal(t, want, string(got.Kvs[0].Value))
	}
	awaitReadiness := func(want int) {
		t.Helper()
		w.eventually("/readyz of the replica", func(context.Context) error {
			response, err := replica.HTTPClient().Get(replica.URL() + "/readyz")
			if err != nil {
				return err
			}
			defer response.Body.Close()
			if response.StatusCode != want {
				return errors.New(response.Status)
			}
			return nil
		})
	}

	w.eventually("a write at the replica", w.put(theReplica, "before"))
	awaitReadiness(http.StatusOK)
	ctx, cancel := context.WithTimeout(t.Context(), conditionTimeout)
	defer cancel()
	events := etcd.Watch(clientv3.WithRequireLeader(ctx), "k", clientv3.WithCreatedNotify())
	require.True(t, (<-events).Created)

	w.network.partition([]string{memberName(theReplica)}, []string{memberName(0), memberName(1), memberName(2)})
	w.network.cutUnknown()
	cut := time.Now()
	w.eventually("a write at a voter", w.put(0, "meanwhile"))
	last := <-events
	require.ErrorIs(t, last.Err(), rpctypes.ErrNoLeader)
	t.Log("the watch has ended after", time.Since(cut))
	awaitReadiness(http.StatusServiceUnavailable)
	t.Log("/readyz has failed after", time.Since(cut))
	require.Less(t, time.Since(cut), noticeTime)
	requireValue("before", clientv3.WithSerializable())

	for _, end := range []func(){replica.Stop, replica.Kill} {
		end()
		w.cluster.StartNoWait(theReplica)
		requireValue("before", clientv3.WithSerializable())
		awaitReadiness(http.StatusServiceUnavailable)
	}

	w.network.heal()
	awaitReadiness(http.StatusOK)
	requireValue("meanwhile")
}
