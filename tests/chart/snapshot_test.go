//go:build chart

package chart

import (
	"context"
	"encoding/json"
	"fmt"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	core "k8s.io/api/core/v1"

	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/tests/harness"
)

const (
	// snapshotSection is the section of restorePage whose commands startFromSnapshot runs.
	snapshotSection = "From a snapshot file"
	// etcdKeys is the number of keys in etcd's snapshot. Each has a MiB, the limit of a Secret.
	etcdKeys = 24

	// A login hashes the password, which can take seconds while many members share few processors.
	asRoot = " --user=root:secret --dial-timeout=30s --command-timeout=30s"
)

// filePointID matches the point ID of a snapshot file.
var filePointID = regexp.MustCompile(`file-[0-9a-f]{8}\.\d+\.\d+`)

// startFromSnapshot installs a release from a snapshot of etcd, and later restores it from one of
// its own, with the commands of the page. The value stays set meanwhile.
func startFromSnapshot(r *release) {
	blocks := readBlocks(r.t, restorePage)[snapshotSection]
	require.Len(r.t, blocks, 3)
	verify, install, restore := blocks[0], blocks[1], blocks[2]
	follow := func(block string) (point string) {
		point = filePointID.FindString(r.run(verify + block))
		r.history = append(r.history, r.values("restore.point="+point))
		return point
	}

	r.saveEtcdSnapshot(false)
	first := follow(install)
	r.requireHealthy()
	r.requireEtcdKeys(3, "")
	r.awaitRecord("DOLMEN_POD_RESTORED", first)

	r.change(setting)
	r.run(replaceLost)
	r.requireHealthy()

	r.client.writing.Lock()
	r.run("dolmen ctl snapshot save backup.db --endpoints=" + r.client.config.Endpoints[0])
	r.run("kubectl exec dolmen-0 -- dolmen ctl del --prefix /")
	second := follow(restore)
	r.client.writing.Unlock()
	r.requireHealthy()
	for _, p := range r.listPods() {
		require.DirExists(r.t, r.volumeOf(p.Name)+"/data.before-"+second+"/member")
		left, err := filepath.Glob(r.volumeOf(p.Name) + "/received_*")
		require.NoError(r.t, err)
		require.Empty(r.t, left)
	}

	r.change("replicas=5")
	r.requireEtcdKeys(5, "")
	r.loseAllVolumes()
}

// restoreSnapshotWithUsers restores five members with TLS and a backup from a snapshot of etcd that
// has authentication on.
func restoreSnapshotWithUsers(r *release) {
	r.saveEtcdSnapshot(true)
	r.change(append(r.backupValues(), "replicas=5")...)
	r.client.writing.Lock() // the client has no user
	defer r.client.writing.Unlock()

	point := filePointID.FindString(r.run("dolmen snapshot verify backup.db"))
	waits := r.expectLog("dolmen-2", "kubectl exec -i dolmen-2 -- dolmen snapshot receive "+point)
	r.deploy("restore.point=" + point)
	waits()
	r.requireStandbyClosed("dolmen-2")

	const receive = "kubectl exec -i dolmen-2 -- dolmen snapshot receive "
	require.Contains(r.t, r.fail("head -c 1000000 backup.db | "+receive+point), "truncated")
	require.Contains(r.t, r.fail(receive+"file-00000000.25.1 < backup.db"), "a different snapshot")
	r.run(receive + point + " < backup.db")
	r.awaitRollout(5)

	r.requireEtcdKeys(5, asRoot)
	r.fail("kubectl exec dolmen-0 -- dolmen ctl put /after restore")
	r.run("kubectl exec dolmen-0 -- dolmen ctl put /after restore" + asRoot)
	r.run("kubectl exec dolmen-0 -- dolmen backup now" + asRoot)

	r.createSecret("user", object{"ETCDCTL_USER": "root:secret"})
	r.deploy("replicas=3", "userSecret=user", setting)
	r.awaitRollout(3)
	require.Contains(r.t, r.run("kubectl exec dolmen-2 -- dolmen ctl get /after"+asRoot), "restore")
}

// saveEtcdSnapshot writes backup.db, a snapshot of the real etcd.
func (r *release) saveEtcdSnapshot(withUsers bool) {
	etcd := harness.Start(r.t, harness.Etcd, harness.Options{NoFsync: true})
	defer etcd.Discard()
	conn, err := clientv3.New(clientv3.Config{Endpoints: []string{etcd.Endpoint()}, Logger: zap.NewNop()})
	require.NoError(r.t, err)
	defer conn.Close()

	ctx, cancel := context.WithTimeout(r.t.Context(), patience)
	defer cancel()
	for i := range etcdKeys {
		_, err := conn.Put(ctx, fmt.Sprint("/etcd/", i), strings.Repeat("v", 1<<20))
		require.NoError(r.t, err)
	}

	ctl := "dolmen ctl --endpoints=" + etcd.Endpoint()
	if withUsers {
		r.run(ctl + " user add root:secret; " + ctl + " auth enable")
		ctl += asRoot
	}
	r.run(ctl + " snapshot save backup.db")
}

// requireEtcdKeys checks that each pod has the keys of etcd's snapshot, in one cluster and with
// raised revisions.
func (r *release) requireEtcdKeys(pods int, flags string) {
	r.t.Helper()
	clusters := map[uint64]bool{}
	for i := range pods {
		var got struct {
			Header struct {
				Cluster  uint64 `json:"cluster_id"`
				Revision int64
			}
			Count int
		}
		await(r.t, "a read", func() error { // a pod that has staged the point is ready before it serves
			output, _ := r.try(fmt.Sprintf(
				"kubectl exec dolmen-%d -- dolmen ctl get --prefix /etcd/ --keys-only -w json%s", i, flags))
			return expect(json.Unmarshal([]byte(output), &got) == nil, "it prints %s", output)
		})
		require.Equal(r.t, etcdKeys, got.Count)
		require.Greater(r.t, got.Header.Revision, int64(1e9))
		clusters[got.Header.Cluster] = true
	}
	require.Len(r.t, clusters, 1)
}

// requireStandbyClosed: a pod that restores answers only members at its peer port, where it serves
// the snapshot.
func (r *release) requireStandbyClosed(name string) {
	var p core.Pod
	require.NoError(r.t, r.get("pods", name, &p))
	url := "https://" + p.Status.PodIP + ":2380" + protocol.CandidatePath
	require.NoError(r.t, r.getAs(url, "*.dolmen-peers."+r.namespace+".svc"))
	require.Error(r.t, r.getAs(url, "client"))
}
