//go:build chart

package chart

import (
	"fmt"
	"strings"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

// scaleDownWithoutJob deletes pods whose members are voters. That is also the state after pods have
// joined between the job and their deletion. The stopping pods must remove these members, without a
// user.
func scaleDownWithoutJob(r *release) {
	r.change("replicas=5")

	// Stopping all pods removes no member.
	r.run("kubectl scale statefulset/dolmen --replicas=0")
	r.awaitPods(0)
	r.run("kubectl scale statefulset/dolmen --replicas=5")
	r.requireHealthy()
	require.NotContains(r.t, r.node.logOf(r.namespace, "dolmen-4").String(), "removed")

	r.client.writing.Lock() // the client has no user
	r.run("kubectl exec dolmen-0 -- dolmen ctl user add root:secret; kubectl exec dolmen-0 -- dolmen ctl auth enable")
	requireSize := func(n int) {
		r.t.Helper()
		r.awaitRollout(n)
		members := r.run("kubectl exec dolmen-0 -- dolmen ctl member list" + asRoot)
		require.Equal(r.t, n, strings.Count(members, "-peers:2380"), members)
		r.run(fmt.Sprint("kubectl exec dolmen-0 -- dolmen ctl put /size ", n, asRoot))
	}

	// The step to one pod also restarts that pod.
	for _, n := range []int{3, 1} {
		r.history = append(r.history, r.values(fmt.Sprint("replicas=", n)))
		r.run(r.deployCommand(r.values(), " --no-hooks"))
		requireSize(n)
	}

	r.run("kubectl exec dolmen-0 -- dolmen ctl auth disable" + asRoot)
	r.client.writing.Unlock()
	r.change("replicas=3")
}

// slowHook stands for a hook of another chart in the release. It ends only after it is resumed.
const slowHook = `
apiVersion: batch/v1
kind: Job
metadata:
  name: migration
  annotations: {helm.sh/hook: pre-upgrade, helm.sh/hook-weight: "100"}
spec:
  suspend: true
  template:
    spec:
      restartPolicy: Never
      enableServiceLinks: false
      securityContext: {{- include "dolmen.podSecurity" . | nindent 8 }}
      containers:
        - name: dolmen
          image: dolmen
          args: [version]
          securityContext: {{- include "dolmen.containerSecurity" . | nindent 12 }}`

// scaleDownBehindSlowHook replaces two pods while another hook delays a scale-down. The new pods
// are voters, and have no role with which they could see the scale-down. So the cluster keeps its
// quorum only if the chart's job comes after that hook.
func scaleDownBehindSlowHook(r *release) {
	r.change("rbac=false")
	servertest.WriteFile(r.t, r.dir, "deploy/helm/dolmen/templates/migration.yaml", []byte(slowHook))

	r.history = append(r.history, r.values("replicas=1"))
	r.run(r.deployCommand(r.values(), "") + ` &
		kubectl wait --for=create --timeout=5m job/migration
		kubectl delete pod dolmen-1 dolmen-2 --wait=false
		while kubectl get pods --output=yaml | grep deletionTimestamp; do sleep 1; done
		kubectl rollout status statefulset/dolmen
		kubectl patch job/migration --patch '{"spec": {"suspend": false}}'
		wait $!`)
	r.requireHealthy()
}

// scaleWithoutRole deletes the last pods while they cannot see that the release is scaled down. The
// next deployment gives them their role again.
func scaleWithoutRole(r *release, replicas int) {
	r.run("kubectl delete rolebinding/dolmen-member")
	await(r.t, "the end of the role", func() error {
		answer, _ := r.try("kubectl auth can-i get statefulset/dolmen --subresource=scale " +
			"--as=system:serviceaccount:" + r.namespace + ":dolmen-member")
		return expect(strings.HasPrefix(answer, "no"), "the answer is %s", answer)
	})
	r.run(fmt.Sprint("kubectl scale statefulset/dolmen --replicas=", replicas))
	r.awaitPods(replicas)
}
