package kubernetes

import "slices"

type pod struct {
	Spec struct {
		NodeName string
		Volumes  []podVolume
	}
	Status struct{ Phase, QOSClass string }
}

type podVolume struct{ PersistentVolumeClaim struct{ ClaimName string } }

// findNode returns the node of a pod. Its name is empty if the pod has none.
func findNode(value []byte) objectName {
	p, _ := readFields[pod](value)
	return objectName{resource: nodes, name: p.Spec.NodeName}
}

func isControlledPod(o *oldObject) bool {
	hasController := slices.ContainsFunc(o.owners, func(ref ownerReference) bool { return ref.Controller })
	return o.resource == pods && (hasController || o.isOpaque)
}

// isDerived reports whether an object describes running containers, and a controller makes it anew.
// Its old version has addresses of pods, which other pods may have by now.
func (r *Recovery) isDerived(o *oldObject) bool {
	if len(o.owners) == 1 && slices.ContainsFunc(o.knownOwners, isControlledPod) { // such as an ephemeral claim
		return true
	}

	switch o.resource {
	case pods:
		return isControlledPod(o)
	case endpointSlices:
		slice, ok := readFields[struct {
			Metadata struct{ Labels map[string]string }
		}](o.value)
		manager := slice.Metadata.Labels["endpointslice.kubernetes.io/managed-by"]
		return !ok || manager == "endpointslice-controller.k8s.io" ||
			manager == "endpointslicemirroring-controller.k8s.io"
	case endpoints:
		if old := r.old[objectName{services, o.namespace, o.name}]; old != nil && old.isWanted {
			s, ok := readFields[service](old.value)
			return !ok || len(s.Spec.Selector) > 0
		}
	}
	return false
}

// adaptPod makes a pod without a controller start again, unless it had ended.
func (p *planner) adaptPod(o *oldObject) []fieldEdit {
	old, _ := readFields[pod](o.value)
	if old.Status.Phase == "Succeeded" || old.Status.Phase == "Failed" {
		return nil
	}

	edits := []fieldEdit{
		removeField("status"),
		setField("Pending", "status", "phase"),
		setField(old.Status.QOSClass, "status", "qosClass"),
	}
	if !p.present[findNode(o.value)].exists() { // Kubernetes deletes the pods of a missing node
		edits = append(edits, removeField("spec", "nodeName"))
	}
	return edits
}
