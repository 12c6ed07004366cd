package kubernetes

import (
	"bytes"
	"fmt"
	"reflect"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// This file has the rules for objects that exist, but not as they were: they have changed, or have
// been created anew. An undo overwrites neither.

// isNew reports whether an object exists, and is neither the one of the earlier state nor its copy.
func (p *planner) isNew(n objectName) bool {
	return p.Written[p.key(n)] == 0 && isOtherLife(p.old[n], p.present[n]) || isOtherUID(p.old[n], p.present[n])
}

func isOtherUID(o *oldObject, now presentObject) bool {
	return o != nil && now.exists() && !o.isOpaque && !now.isOpaque && o.uid != now.uid
}

// isOtherLife is like isOtherUID, but judges encrypted objects by their bytes. o may be nil.
func isOtherLife(o *oldObject, now presentObject) bool {
	switch {
	case !now.exists() || o == nil:
		return now.exists()
	case o.isOpaque || now.isOpaque:
		return now.CreateRevision != o.created && !bytes.Equal(now.Value, o.value)
	}
	return isOtherUID(o, now)
}

// NeedsMore returns which further keys Plan must know if a namespace or a claim is new: the objects
// around it, and the volumes. present has the keys that Needs names. The result is nil if Plan
// needs no more.
func (r *Recovery) NeedsMore(present []*mvccpb.KeyValue) (isNeeded func(key []byte) bool) {
	affected := map[string]bool{}
	for _, kv := range present {
		o := r.findOld(kv.Key)
		if o == nil || !o.isWanted || o.resource != namespaces && o.resource != claims {
			continue
		}
		if now := (presentObject{kv, readMeta(kv.Value)}); now.isTerminating || !isOtherLife(o, now) {
			continue
		}
		if o.resource == namespaces {
			affected[o.name] = true
		} else {
			affected[o.namespace] = true
		}
	}
	if len(affected) == 0 {
		return nil
	}
	return func(key []byte) bool {
		n, ok := parseKey(r.selection.registry, key)
		return ok && (n.resource == volumes || affected[n.namespace] && n.resource != events)
	}
}

// isAutomatic reports whether Kubernetes makes an object without being asked for it.
func isAutomatic(n objectName, m objectMeta) bool {
	return hasOwner(n, m) || isBookkeeping(n.resource) || n == defaultAccount(n.namespace) ||
		n == objectName{configMaps, n.namespace, "kube-root-ca.crt"}
}

// differs reports whether two readable values differ in what users write.
func differs(a, b []byte) bool {
	readEssence := func(value []byte) map[string]any {
		fields, _ := readFields[map[string]any](value)
		metadata, _ := fields["metadata"].(map[string]any)
		essence := map[string]any{"labels": metadata["labels"], "annotations": metadata["annotations"]}
		for name, field := range fields {
			if name != "metadata" && name != "status" && name != "apiVersion" {
				essence["."+name] = field
			}
		}
		return essence
	}
	return !bytes.Equal(a, b) && !reflect.DeepEqual(readEssence(a), readEssence(b))
}

// isNamed reports whether the user has selected exactly this object.
func (p *planner) isNamed(o *oldObject) bool {
	return p.selection.name != "" && p.selection.isHead(o.objectName)
}

// checkChanged says so if an object that was never deleted differs from its earlier state.
func (p *planner) checkChanged(o *oldObject) {
	now := p.present[o.objectName]
	isOpaque := o.isOpaque || now.isOpaque

	// Controllers also write the specifications of these kinds, and the status of most others.
	isOnlyData := o.resource == secrets || o.resource == configMaps
	isNoise := isAutomatic(o.objectName, o.objectMeta) || isOpaque && !isOnlyData ||
		slices.Contains([]string{namespaces, claims, volumes, pods, nodes, jobs}, o.resource)
	if isNoise && !p.isNamed(o) || p.Written[p.key(o.objectName)] > 0 || bytes.Equal(o.value, now.Value) ||
		!isOpaque && !differs(o.value, now.Value) {
		return
	}

	reason := Differs
	if isOpaque {
		reason = MayDiffer
	}
	if p.isNamed(o) {
		p.skip(o, reason, "")
	} else if doubt, _ := p.findDoubt(o); doubt == "" { // a rotation rewrites all objects
		p.note(o.objectName, reason, "")
	} else {
		return
	}

	if doubt, detail := p.findDoubt(o); doubt != "" && !p.IncludesUnreadable {
		p.note(o.objectName, doubt, detail)
	} else {
		p.advise(o.objectName, Rewind, "", Command{"undo", p.key(o.objectName), "--to=" + p.StateName})
	}
}

// checkReplaced reports an object that has been created anew. That is a failure if the user lacks
// something that the old one had.
func (p *planner) checkReplaced(o *oldObject) {
	now := p.present[o.objectName]
	isOpaque := o.isOpaque || now.isOpaque
	isMissed := p.isNamed(o) || !isOpaque && !isAutomatic(o.objectName, o.objectMeta)
	switch {
	case o.resource == claims:
		p.checkNewClaim(o)
	case o.resource == namespaces, o.resource == definitions, !isMissed, !isOpaque && !differs(o.value, now.Value):
		p.note(o.objectName, Replaced, "")
	default:
		p.skip(o, Replaced, "")
		p.advise(o.objectName, DeleteNew, "", kubectl(o.objectName, "delete"),
			p.selection.narrow(o.objectName).undoCommand(p.StateName))
	}
}

// checkNewClaim blocks the plan if a new claim lacks the volume of the old one. The other objects
// would come back beside an empty disk.
func (p *planner) checkNewClaim(o *oldObject) {
	n, wasBound := p.volumeOf[o.objectName]
	old := p.present[n]
	c, _ := readFields[claim](p.present[o.objectName].Value)
	v, _ := readFields[volume](old.GetValue())
	isAttached := c.Spec.VolumeName == n.name || c.Spec.VolumeName == "" && v.Status.Phase != "Released" &&
		v.isFor(o.objectName, p.present[o.objectName].uid)
	if wasBound && isAttached || !wasBound && !o.isOpaque {
		p.note(o.objectName, Replaced, "")
		return
	}

	p.block(newRemark(o.objectName, NewClaim, ""))
	switch {
	case !wasBound:
		p.advise(o.objectName, DeleteNew, "", kubectl(o.objectName, "delete", "--wait=false"), p.repeatCommand())
	case !old.exists() || old.isTerminating:
		p.note(o.objectName, VolumeGone, n.name)
	case v.claimName().name != "" && v.claimName() != o.objectName:
		p.note(o.objectName, VolumeTaken, n.name)
	default:
		p.adviseRetain(o.objectName)

		// Kubernetes binds a volume that names a claim without its UID to the next claim of that
		// name. So it does not matter whether the undo or a StatefulSet is the first to create one.
		commands := []Command{
			kubectl(n, "patch", "-p",
				`{"spec":{"persistentVolumeReclaimPolicy":"Retain","claimRef":{"uid":null,"resourceVersion":null}}}`),
			kubectl(o.objectName, "delete", "--wait=false"),
		}
		for _, user := range p.listUsers(o.objectName) {
			commands = append(commands, kubectl(user, "delete"))
		}
		p.advise(o.objectName, AttachOld, n.name, append(commands, p.repeatCommand())...)
	}
	if !p.isNamed(o) {
		p.advise(o.objectName, KeepNew, "", append(p.repeatCommand(), "--exclude="+o.typed()))
	}
}

// listUsers returns the pods that use a claim.
func (p *planner) listUsers(claim objectName) []objectName {
	return slices.DeleteFunc(p.listPresent(), func(n objectName) bool {
		if n.resource != pods || n.namespace != claim.namespace {
			return true
		}
		user, _ := readFields[pod](p.present[n].Value)
		return !slices.ContainsFunc(user.Spec.Volumes, func(v podVolume) bool {
			return v.PersistentVolumeClaim.ClaimName == claim.name
		})
	})
}

// adviseRetain says how the data of a present claim outlasts its deletion.
func (p *planner) adviseRetain(n objectName) {
	c, isReadable := readFields[claim](p.present[n].Value)
	name := objectName{resource: volumes, name: c.Spec.VolumeName}
	if !isReadable {
		name.name = "VOLUME"
		for other, now := range p.present {
			if other.resource != volumes {
				continue
			}
			if v, _ := readFields[volume](now.Value); v.claimName() == n && v.Status.Phase == "Bound" {
				name = other
			}
		}
	}
	if v, _ := readFields[volume](p.present[name].GetValue()); name.name != "" && !v.isRetained() {
		p.advise(n, RetainNew, name.name,
			kubectl(name, "patch", "-p", fmt.Sprintf(`{"spec":{"persistentVolumeReclaimPolicy":%q}}`, retainPolicy)))
	}
}

// checkNewNamespace blocks the plan if the selected namespace has a second life. An empty one that
// the user has seen in the preview does no harm.
func (p *planner) checkNewNamespace() {
	n := objectName{resource: namespaces, name: p.selection.namespace}
	o := p.old[n]
	if o == nil || o.value == nil && o.isOpaque || !p.isNew(n) || p.isDoomed(n) {
		return
	}
	if !o.isWanted {
		p.note(n, Replaced, "")
		return
	}

	p.plan.HasNewNamespace = true
	contents := slices.DeleteFunc(p.listPresent(), func(c objectName) bool {
		return c.namespace != n.name || !p.isNew(c) || c.resource != claims && isAutomatic(c, p.present[c].objectMeta)
	})
	isMixed := len(p.plan.Writes) > 0 ||
		slices.ContainsFunc(contents, func(c objectName) bool { return p.old[c] != nil })
	if !isMixed || len(contents) == 0 && !p.RefusesNewNamespace {
		return
	}

	p.plan.Skipped, p.plan.Advice = nil, nil // they are about parts of this conflict
	p.block(newRemark(n, NewNamespace, ""))
	for chunk := range slices.Chunk(contents, maxNamed) {
		p.plan.Advice = append(p.plan.Advice, Advice{Remark: Remark{Object: describeObjects(chunk), Reason: Destroyed}})
	}
	for _, c := range contents {
		if c.resource == claims {
			p.adviseRetain(c)
		}
	}
	p.advise(n, DeleteNamespace, "", kubectl(n, "delete", "--wait=false"), p.repeatCommand())
}

// block records a reason for which the plan writes no object.
func (p *planner) block(r Remark) {
	p.plan.IsBlocked = true
	p.plan.Skipped = append(p.plan.Skipped, r)
}

// dropWrites leaves of a blocked plan only what concerns the volumes.
func (p *planner) dropWrites() {
	p.plan.Writes = nil
	p.plan.Notes = slices.DeleteFunc(p.plan.Notes, func(r Remark) bool {
		return !slices.Contains(
			[]Reason{Protected, MayBeReclaimed, VolumeLeft, VolumeGone, VolumeTaken, Reclaimed, Cancelled}, r.Reason)
	})
}
