//go:build chart && undelete

package chart

import (
	"crypto/rand"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"time"

	core "k8s.io/api/core/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
)

// This file simulates what surrounds a control plane: nodes, a provider of volumes, and an
// operator of custom resources. It runs no containers.

const (
	volumesPath = "/api/v1/persistentvolumes"
	driver      = "disks.example.com"

	// busyAnnotation on a volume keeps the provider from reclaiming it.
	busyAnnotation = "example.com/busy"
	// cleanupFinalizer is the finalizer that the operator removes.
	cleanupFinalizer = "example.com/cleanup"
)

// repeat calls step at an interval, until stop is called or the test ends.
func (c *controlPlane) repeat(interval time.Duration, step func()) (stop func()) {
	var running sync.WaitGroup
	stopped := make(chan struct{})
	running.Go(func() {
		for {
			step()
			select {
			case <-stopped:
				return
			case <-time.After(interval):
			}
		}
	})
	stop = sync.OnceFunc(func() {
		close(stopped)
		running.Wait()
	})
	c.t.Cleanup(stop)
	return stop
}

// simulateNodes registers nodes that send heartbeats, and on which pods start and stop at once.
func (c *controlPlane) simulateNodes() {
	leases := groupPath("coordination.k8s.io", "kube-node-lease", "leases")
	for _, name := range []string{"a", "b", "c"} {
		c.must(http.MethodPost, "/api/v1/nodes", object{"metadata": object{"name": name}, "status": object{
			"capacity":   object{"cpu": "8", "memory": "8Gi", "pods": "110"},
			"conditions": []object{{"type": "Ready", "status": "True", "lastHeartbeatTime": meta.Now()}},
		}}, nil)
		c.must(http.MethodPost, leases, object{"metadata": object{"name": name}}, nil)
		c.repeat(10*time.Second, func() {
			c.call(http.MethodPatch, leases+"/"+name, object{"spec": object{"renewTime": meta.NowMicro()}}, nil)
		})
	}

	started := 0
	watch(c, "pods", func(p *core.Pod, isGone bool) {
		path := pathOf(p.Namespace, "pods", p.Name)
		switch {
		case isGone || p.Spec.NodeName == "":
		case p.DeletionTimestamp != nil:
			c.call(http.MethodDelete, path, object{
				"gracePeriodSeconds": 0, "preconditions": object{"resourceVersion": p.ResourceVersion},
			}, nil)
		case p.Status.Phase == core.PodPending:
			started++
			address := fmt.Sprintf("10.244.%d.%d", 1+started/250, 1+started%250)
			go c.insist(path, http.MethodPatch, path+"/status", object{"status": object{
				"phase": "Running", "podIP": address, "podIPs": []object{{"ip": address}},
				"conditions": []object{{"type": "Ready", "status": "True"}},
			}})
		}
	})
}

// insist repeats a request until it succeeds or an object is gone. kube-apiserver refuses updates
// of objects whose namespace is not back yet.
func (c *controlPlane) insist(objectPath, method, path string, body any) {
	for c.call(method, path, body, nil) != nil && c.t.Context().Err() == nil {
		if errors.Is(c.call(http.MethodGet, objectPath, nil, nil), errNotFound) {
			return
		}
		deadline.Sleep(c.t.Context(), time.Second)
	}
}

// simulateProvider creates and reclaims volumes like the provisioner of a CSI driver, for the
// classes "delete" and "retain". The result has the handles of the disks that it has destroyed.
func (c *controlPlane) simulateProvider() (destroyed *sync.Map) {
	policies := map[string]string{"delete": "Delete", "retain": "Retain"}
	for class, policy := range policies {
		c.must(http.MethodPost, "/apis/storage.k8s.io/v1/storageclasses",
			object{"metadata": object{"name": class}, "provisioner": driver, "reclaimPolicy": policy}, nil)
	}

	watch(c, "persistentvolumeclaims", func(claim *core.PersistentVolumeClaim, isGone bool) {
		isRequested := claim.Annotations["volume.kubernetes.io/storage-provisioner"] == driver
		if isGone || !isRequested || claim.Spec.VolumeName != "" {
			return
		}
		c.call(http.MethodPost, volumesPath, object{
			"metadata": object{
				"name": "pvc-" + claim.UID, "annotations": object{"pv.kubernetes.io/provisioned-by": driver},
			},
			"spec": object{
				"capacity": claim.Spec.Resources.Requests, "accessModes": claim.Spec.AccessModes,
				"claimRef": object{"namespace": claim.Namespace, "name": claim.Name, "uid": claim.UID},
				"csi":      object{"driver": driver, "volumeHandle": rand.Text()},

				"storageClassName":              claim.Spec.StorageClassName,
				"persistentVolumeReclaimPolicy": policies[*claim.Spec.StorageClassName],
			},
		}, nil)
	})

	destroyed = &sync.Map{}
	watch(c, "persistentvolumes", func(v *core.PersistentVolume, isGone bool) {
		if !isGone && v.DeletionTimestamp == nil && v.Annotations[busyAnnotation] == "" &&
			v.Status.Phase == core.VolumeReleased &&
			v.Spec.PersistentVolumeReclaimPolicy == core.PersistentVolumeReclaimDelete {
			destroyed.Store(v.Spec.CSI.VolumeHandle, true)
			c.call(http.MethodDelete, volumesPath+"/"+v.Name, nil, nil)
		}
	})
	return destroyed
}

// simulateOperator removes cleanupFinalizer from the deleted widgets of a group. It polls, because
// a watch ends with the definition.
func (c *controlPlane) simulateOperator(group string) {
	c.repeat(2*time.Second, func() {
		var list meta.PartialObjectMetadataList
		c.call(http.MethodGet, "/apis/"+group+"/v1/widgets", nil, &list)
		for _, w := range list.Items {
			if w.DeletionTimestamp != nil && slices.Contains(w.Finalizers, cleanupFinalizer) {
				c.removeFinalizer(widgetsPath(group, w.Namespace)+"/"+w.Name, w.ObjectMeta, cleanupFinalizer)
			}
		}
	})
}

// removeFinalizer removes one finalizer. It fails if the object has changed since it was read.
func (c *controlPlane) removeFinalizer(path string, read meta.ObjectMeta, finalizer string) error {
	return c.call(http.MethodPatch, path, object{"metadata": object{
		"resourceVersion": read.ResourceVersion,
		"finalizers":      slices.DeleteFunc(read.Finalizers, func(f string) bool { return f == finalizer }),
	}}, nil)
}
