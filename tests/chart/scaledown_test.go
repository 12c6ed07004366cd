//go:build chart

package chart

import (
	"fmt"
	"strings"

	"github.com/stretchr/testify/require"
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
