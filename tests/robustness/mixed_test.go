package robustness

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// TestReplaceEtcd replaces three members of etcd by ours under load, one after the other, and then
// ours by etcd's. Members of both kinds lead, and send the snapshots from which the next one
// starts. An etcd before 3.7 lets no new member of its version into a cluster that was of a newer
// one; there ours go back in place.
func TestReplaceEtcd(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t, clusterOptions{
		kind:    harness.Etcd,
		members: 3,
		seed:    *seed,
		users:   true,
		args:    []string{"--bcrypt-cost=4"},
	})
	w.journal.losesTokens.Store(true)
	defer w.logProgress()()
	w.startLoad()
	w.awaitWrites(500) // more entries than the log keeps for members that lag
	first, err := w.etcds[0].Status(t.Context(), w.cluster.Members[0].Endpoint())
	require.NoError(t, err)
	// Its storage version equals its own version only some seconds after it has started.
	major, rest, _ := strings.Cut(first.Version, ".")
	minor, _, _ := strings.Cut(rest, ".")
	stores := major + "." + minor + ".0"
	sent := map[string]bool{}
	for _, kind := range []harness.Kind{harness.SubjectKind(), harness.Etcd} {
		if kind == harness.Etcd && stores != newestStorage {
			w.downgradeVersion(stores)
			for _, i := range w.otherMembers(nil) {
				w.convertToEtcd(i)
			}
			break
		}
		for _, old := range w.otherMembers(nil) {
			sent[w.replace(old, kind)] = true
		}
	}
	w.runFinalChecks()
	snapshots := []string{"etcd to dolmen", "dolmen to dolmen", "dolmen to etcd", "etcd to etcd"}
	if stores != newestStorage {
		snapshots = snapshots[:2]
	}
	for _, want := range snapshots {
		if !sent[want] {
			t.Errorf("no snapshot went from %s; there were %v", want, sent)
		}
	}
}

// replace puts a new member of a kind in the place of one: as a learner first, which gets the data
// from the newest member, and with a vote when it has caught up. It returns from which kind a
// snapshot went to which.
func (t *testCluster) replace(old int, kind harness.Kind) (sent string) {
	t.tb.Helper()
	members := t.otherMembers(nil)
	sender := members[len(members)-1]
	t.moveLeader(sender)
	before := t.snapshotsSent()
	t.cluster.Kind = kind
	i, id := t.join()
	t.promote(i, id)
	t.eventually("a line about the snapshot", func(context.Context) error {
		for from, n := range t.snapshotsSent() {
			if n > before[from] {
				sent = fmt.Sprintf("%v to %v", t.cluster.Members[from].Kind, kind)
				return nil
			}
		}
		return errors.New("no member says that it has sent one")
	})
	t.addClient(t.loading, t.etcds[i])
	t.watchMember(i)
	t.awaitWrites(50)
	t.compareHashes()

	status, err := t.etcds[old].Status(t.tb.Context(), t.cluster.Members[old].Endpoint())
	require.NoError(t.tb, err)
	t.remove(status.Header.MemberId)
	t.endMembers([]int{old}, (*harness.Server).Kill)
	t.cluster.MarkRemoved(old)
	t.removed[old] = true
	t.all.SetEndpoints(t.endpoints()...)
	t.awaitWrites(50)
	t.compareHashes()
	return sent
}

// newestStorage is the version of what etcd 3.7 stores.
const newestStorage = "3.7.0"

// convertToEtcd makes member i, one of ours, etcd's on its own data directory.
func (t *testCluster) convertToEtcd(i int) {
	t.tb.Helper()
	dolmen, err := harness.DolmenPath()
	require.NoError(t.tb, err)
	m := t.cluster.Members[i]
	t.endMembers([]int{i}, (*harness.Server).Stop)
	out, err := exec.CommandContext(t.tb.Context(), dolmen, "migrate", "back", "--data-dir", m.DataDir).CombinedOutput()
	require.NoError(t.tb, err, "%s", out)
	m.Kind = harness.Etcd
	t.restartMembers([]int{i})
	t.cluster.AwaitReady(i)
	t.awaitWrites(50)
	t.compareHashes()
}

// downgradeVersion makes the cluster of the version that members to come can read, if it is of a
// newer one.
func (t *testCluster) downgradeVersion(version string) {
	t.tb.Helper()
	for _, i := range t.otherMembers(nil) {
		t.eventually("version "+version+" of "+memberName(i), func(ctx context.Context) error {
			status, err := t.etcds[i].Status(ctx, t.cluster.Members[i].Endpoint())
			if err != nil || status.StorageVersion == version {
				return err
			}
			if !status.DowngradeInfo.GetEnabled() {
				if _, err := t.etcds[i].Downgrade(ctx, clientv3.DowngradeEnable, version); err != nil {
					return err
				}
			}
			return fmt.Errorf("it is %s", status.StorageVersion)
		})
	}
}

// snapshotsSent is how many snapshots each member has sent to others.
func (t *testCluster) snapshotsSent() map[int]int {
	all := map[int]int{}
	for _, i := range t.otherMembers(nil) {
		all[i] = strings.Count(t.cluster.Members[i].Log(), "sent database snapshot to writer")
	}
	return all
}

// moveLeader makes a member the leader.
func (t *testCluster) moveLeader(i int) {
	t.tb.Helper()
	t.eventually("leadership of "+memberName(i), func(ctx context.Context) error {
		status, err := t.etcds[i].Status(ctx, t.cluster.Members[i].Endpoint())
		if err != nil {
			return err
		}
		leader := t.findLeader()
		if leader == i {
			return nil
		}
		if leader < 0 {
			return fmt.Errorf("nobody leads")
		}
		_, err = t.etcds[leader].MoveLeader(ctx, status.Header.MemberId)
		if err == nil {
			err = fmt.Errorf("%s led", memberName(leader))
		}
		return err
	})
}

// compareHashes holds that all members have the same data at a revision that they have all reached.
func (t *testCluster) compareHashes() {
	t.tb.Helper()
	revision := t.journal.newest.Load()
	var first *clientv3.HashKVResponse
	for _, i := range t.otherMembers(nil) {
		t.eventually("the hash of "+memberName(i), func(ctx context.Context) error {
			hash, err := t.etcds[i].HashKV(ctx, t.cluster.Members[i].Endpoint(), revision)
			if err != nil {
				return err
			}
			if first == nil {
				first = hash
			}
			if hash.Hash != first.Hash || hash.CompactRevision != first.CompactRevision {
				return fmt.Errorf(
					"at revision %d it is %d after a compaction at %d, that of another %d after one at %d", revision,
					hash.Hash, hash.CompactRevision, first.Hash, first.CompactRevision)
			}
			return nil
		})
	}
}
