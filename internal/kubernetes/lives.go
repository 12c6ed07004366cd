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

// NeedsMore returns which further keys Plan must know if its advice may concern claims: the objects
// around them, and the volumes. present has the keys that Needs names. The result is nil if Plan
// needs no more.
func (r *Recovery) NeedsMore(present []*mvccpb.KeyValue) (isNeeded func(key []byte) bool) {
	affected := map[string]bool{} // namespaces; "" stands for the claims of all
	for _, kv := range present {
		n, _ := parseKey(r.selection.registry, kv.Key)
		o := r.old[n]
		if findRelease(n) == "" && (o == nil || !o.isWanted) {
			continue
		}
		isNew := func() bool {
			now := presentObject{kv, readMeta(kv.Value)}
			return !now.isTerminating && isOtherLife(o, now)
		}
		switch {
		case n.resource == namespaces && isNew():
			affected[n.name] = true
		case (n.resource == claims || isCustom(n.resource) || findRelease(n) != "") && isNew(),
			o != nil && shedsClaims(o) && differs(o.value, kv.Value):
			affected[n.namespace] = true
		}
	}
	if len(affected) == 0 {
		return nil
	}
	return func(key []byte) bool {
		n, ok := parseKey(r.selection.registry, key)
		return ok && (n.resource == volumes || n.resource == claims && affected[""] ||
			n.namespace != "" && affected[n.namespace] && n.resource != events)
	}
}

// shedsClaims reports whether an object is a StatefulSet that deletes claims when it shrinks.
func shedsClaims(o *oldObject) bool {
	if o.resource != statefulSets {
		return false
	}
	set, _ := readFields[struct {
		Spec struct{ PersistentVolumeClaimRetentionPolicy struct{ WhenScaled string } }
	}](o.value)
	return set.Spec.PersistentVolumeClaimRetentionPolicy.WhenScaled == "Delete"
}

// isOnlyData reports whether the objects of a folder have no status that controllers write.
func isOnlyData(resource string) bool { return resource == secrets || resource == configMaps }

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

// checkChanged says so if an object that was never deleted, or is back, differs from its earlier
// state.
func (p *planner) checkChanged(o *oldObject, f fate) {
	now := p.present[o.objectName]
	isOpaque := o.isOpaque || now.isOpaque

	// Controllers also write the specifications of these kinds, and the status of most others. So
	// does the undo when it brings them back.
	isRewritten := isOpaque && !isOnlyData(o.resource) ||
		slices.Contains([]string{namespaces, claims, volumes, pods, nodes, jobs}, o.resource)
	isNoise := isRewritten && f == isBack || (isRewritten || isAutomatic(o.objectName, o.objectMeta)) && !p.isNamed(o)
	if isNoise || p.Written[p.key(o.objectName)] > 0 || bytes.Equal(o.value, now.Value) ||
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

	rewind := Command{"undo", p.key(o.objectName), "--to=" + p.StateName}
	switch {
	case !p.checkWayBack(o):
	case findRelease(o.objectName) != "":
		p.adviseOnRecord(o, rewind)
	default:
		if shedsClaims(o) {
			p.adviseRetainAll(o.namespace)
		}
		p.advise(o.objectName, Rewind, "", rewind)
	}
}

// checkWayBack reports whether the old value of an object can take the place of the present one. If
// not, it says why.
func (p *planner) checkWayBack(o *oldObject) bool {
	reason, detail := p.findDoubt(o)
	if o.resource == definitions {
		if detail = findDroppedVersion(p.present[o.objectName].Value, o.value); detail != "" {
			reason = VersionInUse
		}
	}
	if reason != "" && !p.IncludesUnreadable {
		p.note(o.objectName, reason, detail)
		return false
	}

	if o.resource == services {
		s, _ := readFields[service](o.value)
		for _, a := range s.listAllocations() {
			if i := slices.IndexFunc(p.holders[a], func(n objectName) bool { return n != o.objectName }); i >= 0 {
				p.note(o.objectName, a.takenReason(), fmt.Sprintf("%v (%v)", a, p.holders[a][i]))
				return false
			}
		}
	}
	return true
}

// checkReplaced reports an object that has been created anew. That is a failure if the user lacks
// something that the old one had.
func (p *planner) checkReplaced(o *oldObject) {
	now := p.present[o.objectName]
	isOpaque, isOwn := o.isOpaque || now.isOpaque, !isAutomatic(o.objectName, o.objectMeta)
	switch {
	case o.resource == claims:
		p.checkNewClaim(o)
		return
	case isOpaque && isOwn && isOnlyData(o.resource) && findRelease(o.objectName) == "":
		// Its owner is unknown, so it may be a controller's. It is missed if the user has asked for
		// it.
		if p.selection.kind != "" && p.selection.includes(o.objectName) {
			p.skip(o, MayBeReplaced, "")
		} else {
			p.note(o.objectName, MayBeReplaced, "")
		}
	case o.resource == namespaces, o.resource == definitions, !p.isNamed(o) && (isOpaque || !isOwn),
		!isOpaque && !differs(o.value, now.Value):
		p.note(o.objectName, Replaced, "")
		return
	default:
		p.skip(o, Replaced, "")
	}
	if !p.checkWayBack(o) {
		return
	}

	// The new object may own what is older than itself, such as the claims of a StatefulSet. An
	// operator deletes what it likes, whatever --cascade says.
	reason := DeleteNew
	if isCustom(o.resource) {
		reason = DeleteOperated
		p.adviseRetainAll(o.namespace)
	} else if o.resource == volumes {
		p.adviseRetainVolume(o.objectName, RetainFirst, o.name)
	}
	p.advise(o.objectName, reason, "", kubectl(o.objectName, "delete", "--cascade=orphan"),
		p.selection.narrow(o.objectName).undoCommand(p.StateName))
}

// checkNewClaim blocks the plan if a new claim lacks the volume of the old one. The other objects
// would come back beside an empty disk.
func (p *planner) checkNewClaim(o *oldObject) {
	n, wasBound := p.volumeOf[o.objectName]
	old, current := p.present[n], p.findPresentVolume(o.objectName)
	v, _ := readFields[volume](old.GetValue())
	switch {
	case !wasBound && !o.isOpaque:
		p.note(o.objectName, Replaced, "")
		return
	case wasBound && current == n.name:
		p.note(o.objectName, Attached, n.name)
		return
	case wasBound && current == "" && v.Status.Phase != "Released" &&
		v.isFor(o.objectName, p.present[o.objectName].uid):
		p.note(o.objectName, Attaching, n.name)
		return
	case p.hasEarlierVolume(o):
		p.note(o.objectName, AttachedEarlier, current)
		return
	}

	p.block(newRemark(o.objectName, NewClaim, ""))
	switch {
	case !wasBound:
		p.adviseRetain(o.objectName)
		p.advise(o.objectName, DeleteNew, "", kubectl(o.objectName, "delete", "--wait=false"), p.repeatCommand())
	case !old.exists() || old.isTerminating:
		p.note(o.objectName, VolumeGone, n.name)
	case v.claimName().name != "" && v.claimName() != o.objectName:
		p.note(o.objectName, VolumeTaken, n.name)
	default:
		// Kubernetes binds a volume that names a claim without its UID to an unbound claim of that
		// name. So it does not matter whether the undo or a StatefulSet is the first to create one.
		offer := kubectl(n, "patch", "-p",
			`{"spec":{"persistentVolumeReclaimPolicy":"Retain","claimRef":{"uid":null,"resourceVersion":null}}}`)
		confirm := kubectl(o.objectName, "wait", "--for=jsonpath={.spec.volumeName}="+n.name, "--timeout=2m")
		if current == "" {
			p.advise(o.objectName, BindOld, n.name, offer, confirm, p.repeatCommand())
			break
		}

		p.adviseRetain(o.objectName)
		commands := []Command{offer, kubectl(o.objectName, "delete", "--wait=false")}
		for _, user := range p.listUsers(o.objectName) {
			// kubectl can miss the deletion, and wait for ever for a StatefulSet's next pod. So the
			// undo waits instead, if it can see that the claim terminates.
			removal := kubectl(user, "delete")
			if !p.present[o.objectName].isOpaque {
				removal = append(removal, "--wait=false")
			}
			commands = append(commands, removal)
		}
		p.advise(o.objectName, AttachOld, n.name, append(commands, p.repeatCommand(), confirm)...)
	}
	if !p.isNamed(o) {
		p.advise(o.objectName, KeepNew, "", append(p.repeatCommand(), "--exclude="+o.typed()))
	}
}

// hasEarlierVolume reports whether the last deletion of a claim has only made way for the volume of
// an earlier claim of that name.
func (p *planner) hasEarlierVolume(claim *oldObject) bool {
	return p.IsJustBefore && slices.Contains(p.earlierVolumes[claim.objectName], p.findPresentVolume(claim.objectName))
}

// findPresentVolume returns the name of the volume that a present claim has, "" if there is none.
func (p *planner) findPresentVolume(n objectName) string {
	if c, isReadable := readFields[claim](p.present[n].GetValue()); isReadable || !p.present[n].exists() {
		return c.Spec.VolumeName
	}
	found := ""
	for other, now := range p.present {
		if other.resource != volumes {
			continue
		}
		if v, isReadable := readFields[volume](now.Value); !isReadable {
			found = "VOLUME" // for the user to fill in
		} else if v.claimName() == n && v.Status.Phase == "Bound" {
			return other.name
		}
	}
	return found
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
	p.adviseRetainVolume(n, RetainNew, p.findPresentVolume(n))
}

// adviseRetainAll precedes a command that may delete any claim of a namespace, or of all if that is
// empty.
func (p *planner) adviseRetainAll(namespace string) {
	for _, n := range p.listPresent() {
		if n.resource == claims && (namespace == "" || n.namespace == namespace) {
			p.adviseRetainVolume(n, RetainFirst, p.findPresentVolume(n))
		}
	}
}

// adviseRetainVolume gives, once, the command that protects the volume of n.
func (p *planner) adviseRetainVolume(n objectName, reason Reason, name string) {
	target := objectName{resource: volumes, name: name}
	isAdvised := func(a Advice) bool { return a.Remark == newRemark(n, reason, name) }
	v, _ := readFields[volume](p.present[target].GetValue())
	if name != "" && !v.isRetained() && !slices.ContainsFunc(p.plan.Advice, isAdvised) {
		p.advise(n, reason, name,
			kubectl(target, "patch", "-p", fmt.Sprintf(`{"spec":{"persistentVolumeReclaimPolicy":%q}}`, retainPolicy)))
	}
}

// checkNewNamespace blocks the plan if the selected namespace has a second life. One that the user
// has seen in the preview does no harm if its objects are excluded, or are like the old ones.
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
	conflicts := slices.DeleteFunc(slices.Clone(contents), func(c objectName) bool {
		old, now := p.old[c], p.present[c]
		return p.isExcluded(c) ||
			old != nil && c.resource != claims && !old.isOpaque && !now.isOpaque && !differs(old.value, now.Value)
	})
	isMixed := len(p.plan.Writes) > 0 ||
		slices.ContainsFunc(conflicts, func(c objectName) bool { return p.old[c] != nil })
	if !isMixed || len(conflicts) == 0 && !p.RefusesNewNamespace {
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
	p.plan.Skipped = slices.Insert(p.plan.Skipped, 0, r)
}

// dropWrites leaves of a blocked plan only what concerns the volumes.
func (p *planner) dropWrites() {
	p.plan.Writes = nil
	p.plan.Notes = slices.DeleteFunc(p.plan.Notes, func(r Remark) bool {
		return !slices.Contains(
			[]Reason{Protected, MayBeReclaimed, VolumeLeft, VolumeGone, VolumeTaken, Cancelled}, r.Reason)
	})
}
