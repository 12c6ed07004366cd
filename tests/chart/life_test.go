//go:build chart

package chart

import (
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness"
)

const (
	setting     = "flags.max-txn-ops=200"
	replaceLost = "kubectl delete persistentvolumeclaim/data-dolmen-1 --wait=false; kubectl delete pod/dolmen-1; " +
		"kubectl exec dolmen-0 -- dolmen cluster replace dolmen-1"
)

// installAndUpgrade: pods restart after an upgrade. Without a backup, only the record keeps them
// from founding a second cluster.
func installAndUpgrade(r *release) {
	// These are IDs as OpenShift chooses them.
	r.create(pathOf(r.namespace, "serviceaccounts", ""), object{"metadata": object{"name": "own"}})
	r.change("pod.securityContext.runAsUser=1000650000", "pod.securityContext.fsGroup=1000650000",
		"pod.serviceAccountName=own")
	r.change(setting)
	if r.tls {
		requirePeerPortClosed(r)
	}
	r.awaitRecord("DOLMEN_INITIAL_CLUSTER_STATE", "existing")
	r.loseAllVolumes()
}

// requirePeerPortClosed: the port for members accepts only the certificate of this release's
// members. That for clients accepts each one from the authority.
func requirePeerPortClosed(r *release) {
	for _, p := range r.listPods() {
		host := "https://" + p.Status.PodIP
		for _, name := range []string{"client", "*.dolmen-peers.other.svc"} {
			require.NoError(r.t, r.getAs(host+":2379/version", name))
			require.Error(r.t, r.getAs(host+":2380/members", name), name)
		}
		require.NoError(r.t, r.getAs(host+":2380/members", "*.dolmen-peers."+r.namespace+".svc"))
	}
}

// getAs gets a URL with a certificate that the release's authority has issued for a name.
func (r *release) getAs(url, name string) error {
	secure := r.authority.ClientConfig(r.authority.Issue("client", []string{"*.dolmen-peers", name}))
	secure.ServerName = "dolmen"
	transport := &http.Transport{TLSClientConfig: secure, DisableKeepAlives: true}
	response, err := (&http.Client{Timeout: patience, Transport: transport}).Get(url)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	require.Equal(r.t, http.StatusOK, response.StatusCode, url)
	return nil
}

// live takes a release through all changes, and rolls them back.
func live(r *release) {
	r.change(append(r.backupValues(), "replicas=1")...)
	r.change(setting)
	r.rollBack()

	r.change("replicas=3")
	if r.applies {
		loseMajorityByScaling(r)
		r.change("replicas=1") // the job races with the end of the pods
	} else {
		r.rollBack()
	}

	// From here on, new pods find the volumes of removed members.
	r.change("replicas=3")
	r.change("replicas=5")
	r.rollBack()
	r.change("replicas=5")
	if r.applies {
		shrinkAsStatusSays(r)
	} else {
		r.change("replicas=3")
	}
	r.rollBack()
	r.change("replicas=3")

	r.run(replaceLost)
	r.requireHealthy()

	// The backup is asynchronous, so the client pauses until it has all writes.
	r.client.writing.Lock()
	point := r.choosePoint("")
	r.loseAllVolumes()
	r.client.writing.Unlock()
	r.change("restore.point=" + point)

	// The values stay. A pod without data must not return to the point.
	r.run(replaceLost)
	r.requireHealthy()
	r.rollBack()
	r.rollBack()

	r.uninstall()
	refuseOtherTLS(r)
	r.change()
}

// loseMajorityByScaling goes from three pods to one, and no member is removed. It ends with three
// members.
func loseMajorityByScaling(r *release) {
	scaleWithoutRole(r, 1)
	await(r.t, "the advice", func() error {
		output, _ := r.try("kubectl exec dolmen-0 -- dolmen status")
		output = strings.Join(strings.Fields(output), " ")
		advises := strings.Contains(output, "takes no writes. If replicas was reduced, set it back to 3")
		return expect(advises && !strings.Contains(output, "force-new-cluster"), "status says: %s", output)
	})
	r.change()
}

// shrinkAsStatusSays goes from five pods to three, and removes the members afterwards.
func shrinkAsStatusSays(r *release) {
	r.history = append(r.history, r.values("replicas=3"))
	scaleWithoutRole(r, 3)

	var remove string
	await(r.t, "the advice", func() error {
		output, _ := r.try("kubectl exec dolmen-0 -- dolmen status")
		remove = regexp.MustCompile(`dolmen cluster remove \w+ \w+ .*`).FindString(output)
		return expect(remove != "", "status says: %s", output)
	})
	r.run("kubectl exec dolmen-0 -- " + remove)
	r.requireHealthy()
}

// refuseOtherTLS installs with the other setting for TLS, on the volumes of an uninstalled release.
func refuseOtherTLS(r *release) {
	other := r.values("tls.secret=certificate")
	if r.tls {
		delete(other, "tls.secret")
	}
	if !r.applies {
		require.Contains(r.t, r.fail(r.deployCommand(other, "")),
			"delete persistentvolumeclaim data-dolmen-0 data-dolmen-1 ")
		return
	}

	refuses := r.expectLog("dolmen-1", "the volume data-dolmen-1 has a member at http")
	r.run(r.deployCommand(other, ""))
	refuses()
	r.uninstall()
}

// upgradeReleasedChart upgrades an installation of the last release: first the chart alone, and
// then the image.
func upgradeReleasedChart(r *release) {
	repository := filepath.Dir(harness.ModuleDir())
	require.NoError(r.t, os.Rename(r.dir+"/deploy", r.dir+"/present"))
	r.run("git -C '" + repository + "' archive " + harness.LatestRelease + " deploy | tar -x")
	r.history = append(r.history, r.values(append(r.backupValues(), "image="+releasedImage)...))
	r.run(r.deployCommand(r.values(), ""))
	r.requireHealthy()

	r.run("rm -r deploy; mv present deploy")
	if r.applies {
		r.deploy()
	} else {
		r.run("helm upgrade --reuse-values dolmen deploy/helm/dolmen") // it gives no defaults to new values
		r.awaitRecord("DOLMEN_INITIAL_CLUSTER_STATE", "existing")
	}
	r.requireHealthy()
	if r.tls {
		requirePeerPortClosed(r)
	}

	r.change("image=dolmen")
	r.awaitRecord("DOLMEN_INITIAL_CLUSTER_STATE", "existing")
	r.rollBack()
	r.change("image=dolmen", "replicas=5")
	r.uninstall()
}
