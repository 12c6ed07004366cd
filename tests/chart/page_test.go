//go:build chart

package chart

import (
	"strings"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

// followPage runs each command on the chart's pages. The stand-in has the program for any image.
func followPage(r *release) {
	blocks := readBlocks(r.t, chartPage, restorePage, gitOpsPage)
	delete(blocks, snapshotSection) // startFromSnapshot runs them
	next := func(section string) string {
		require.NotEmpty(r.t, blocks[section], section)
		block := blocks[section][0]
		blocks[section] = blocks[section][1:]
		return block
	}
	requireMembers := func(r *release, replicas string) {
		r.t.Helper()
		r.history = append(r.history, r.values("replicas="+replicas))
		r.requireHealthy()
	}

	require.Contains(r.t, r.run(next("Install")), "dolmen-2")
	r.startClient(clientv3.Config{TLS: r.loadIssued("app")})
	require.Contains(r.t, r.listPods()[0].Spec.Containers[0].Args, "--auto-compaction-mode=size")
	requireMembers(r, "3")
	r.run(next("Scaling"))
	requireMembers(r, "5")
	r.run(next("Scaling"))
	requireMembers(r, "3")
	r.run(next("A member lost its volume"))
	r.requireHealthy()

	r.run(next("Backup"))
	r.requireHealthy()
	r.run(next("Backup"))
	require.FileExists(r.t, r.dir+"/backup.db")

	r.client.writing.Lock()
	r.run("kubectl exec dolmen-0 -- dolmen backup now")
	verify := strings.Replace(next("Restore"), `"2026-12-19 14:03"`, "latest", 1)
	_, printed, _ := strings.Cut(r.run(verify), "Point ID:")
	point := pointID.FindString(printed)
	r.run(pointID.ReplaceAllString(next("Restore"), point))
	r.client.writing.Unlock()
	r.requireHealthy()
	r.awaitRecord("DOLMEN_POD_RESTORED", point)

	uninstall := next("Uninstall")
	r.run(uninstall)
	r.awaitPods(0)
	require.Empty(r.t, r.run("kubectl get persistentvolumeclaim --output name"))

	r = newRelease(r.t, r.node, r.way, "without-helm")
	servertest.WriteFile(r.t, r.dir, "deploy/kubernetes.yaml", []byte(readText(r.t, root+"deploy/kubernetes.yaml")))
	r.run(next("Argo CD, Flux and kubectl"))
	requireMembers(r, "3")
	r.awaitRecord("DOLMEN_INITIAL_CLUSTER_STATE", "existing")
	r.run(next("Argo CD, Flux and kubectl"))
	requireMembers(r, "1")

	r = newRelease(r.t, r.node, r.way, "without-rbac")
	r.change("rbac=false", "replicas=1")
	r.run(next("If you may not create roles"))
	r.loseAllVolumes()
	r.run(uninstall)
	require.ErrorIs(r.t, r.get("configmaps", "dolmen-founded", nil), errNotFound)

	for section, left := range blocks {
		require.Empty(r.t, left, "the test does not run these commands of %q", section)
	}
}
