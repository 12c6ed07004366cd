package kubernetes

const retainPolicy = "Retain"

type claim struct {
	Spec struct{ VolumeName string }
}

type volume struct {
	Spec struct {
		ClaimRef struct{ Namespace, Name, UID string }
		Policy   string `json:"persistentVolumeReclaimPolicy"`
	}
	Status struct{ Phase string }
}

// claimName returns the claim to which the volume belongs. Its name is empty if there is none.
func (v volume) claimName() objectName {
	return objectName{claims, v.Spec.ClaimRef.Namespace, v.Spec.ClaimRef.Name}
}

// isFor reports whether the volume belongs to a claim. A UID is empty if the claim is encrypted, or
// if the volume waits for any claim of that name.
func (v volume) isFor(n objectName, uid string) bool {
	return v.claimName() == n && (uid == "" || v.Spec.ClaimRef.UID == "" || v.Spec.ClaimRef.UID == uid)
}

// isRetained reports whether the data outlasts the claim.
func (v volume) isRetained() bool { return v.Spec.Policy == retainPolicy }

// isReclaimed reports whether Kubernetes deletes a volume because its claim is gone.
func isReclaimed(value []byte) bool {
	v, isReadable := readFields[volume](value)
	return isReadable && v.Status.Phase == "Released" && !v.isRetained()
}

func retainVolume() fieldEdit { return setField(retainPolicy, "spec", "persistentVolumeReclaimPolicy") }

// findVolumes fills r.volumeOf. It reads both sides of a binding, because one may be encrypted.
func (r *Recovery) findVolumes() {
	for n, o := range r.old {
		switch n.resource {
		case claims:
			if c, _ := readFields[claim](o.value); c.Spec.VolumeName != "" {
				r.volumeOf[n] = objectName{resource: volumes, name: c.Spec.VolumeName}
			}
		case volumes:
			v, _ := readFields[volume](o.value)
			if c := r.old[v.claimName()]; c != nil && c.isOpaque && v.Status.Phase == "Bound" {
				r.volumeOf[c.objectName] = n
			}
		}
	}
}

// adaptClaim connects a claim with its volume, or frees it from one that was reclaimed. Kubernetes
// itself binds a released volume again when a claim with the old UID returns.
func (p *planner) adaptClaim(o *oldObject, w *Write) (edits []fieldEdit, ok bool) {
	n := p.volumeOf[o.objectName]
	old, now := p.old[n], p.present[n]
	if old == nil || old.isWanted && p.findFate(old) == returns {
		return nil, true
	}

	v, _ := readFields[volume](now.GetValue())
	if v.claimName().name != "" && !v.isFor(o.objectName, o.uid) {
		p.skip(o, VolumeTaken, n.name)
		return nil, false
	}
	if now.exists() && !now.isTerminating {
		p.require(w, n)

		// A bound claim counts as lost if its volume names it without a UID.
		if v.claimName() == o.objectName && v.Spec.ClaimRef.UID == "" && !o.isOpaque {
			if value, err := editObject(now.Value, setField(o.uid, "spec", "claimRef", "uid")); err == nil {
				w.Puts = append(w.Puts, Put{Key: p.key(n), Value: value})
			}
		}
		return nil, true
	}

	// The volume is deleted. Its object comes back only if its data was kept.
	earlier, _ := readFields[volume](old.value)
	if earlier.isRetained() && !old.isTerminating && (!now.exists() || v.isRetained()) {
		p.note(n, VolumeRemoved, "")
		return nil, p.restore(w, old)
	}
	p.skip(o, Reclaimed, n.name)
	return []fieldEdit{
		removeField("spec", "volumeName"),
		removeField("metadata", "annotations", "pv.kubernetes.io/bind-completed"),
		removeField("metadata", "annotations", "pv.kubernetes.io/bound-by-controller"),
		removeField("metadata", "annotations", "volume.kubernetes.io/selected-node"),
		removeField("status"),
		setField("Pending", "status", "phase"),
	}, true
}

// protectVolume keeps Kubernetes from reclaiming the volume of a deleted claim: while the deletion
// goes on, if the claim cannot come back, and if Kubernetes deletes it once more. f is the claim's
// fate.
func (p *planner) protectVolume(claim *oldObject, f fate) {
	n := p.volumeOf[claim.objectName]
	now := p.present[n]
	v, isReadable := readFields[volume](now.GetValue())
	isOwn := v.isFor(claim.objectName, claim.uid) || f == returns
	if !isReadable || now.isTerminating || !isOwn || claim.isDerived || p.hasEarlierVolume(claim) {
		return
	}
	if f != returns && v.Spec.ClaimRef.UID != "" {
		p.note(n, VolumeLeft, claim.qualified())
	}

	value, err := editObject(now.Value, retainVolume())
	if err != nil || v.isRetained() { // a readable volume can be edited
		return
	}
	p.plan.Safeguards = append(p.plan.Safeguards, p.newUpdate(n, value))
	p.note(n, Protected, v.Spec.Policy)
	if v.Status.Phase != "Bound" {
		p.note(n, MayBeReclaimed, "")
	}
}

// adaptVolume gives a volume the policy Retain, because its claim may be missing.
func (p *planner) adaptVolume(o *oldObject) (edits []fieldEdit, ok bool) {
	v, ok := readFields[volume](o.value)
	if !ok {
		p.skip(o, Unreadable, "")
		return nil, false
	}

	p.note(o.objectName, VolumeRemoved, "")
	if v.isRetained() {
		return nil, true
	}
	p.note(o.objectName, Protected, v.Spec.Policy)
	return []fieldEdit{retainVolume()}, true
}
