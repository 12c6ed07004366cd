package kubernetes

import (
	"bytes"
	"cmp"
	"maps"
	"slices"
	"strings"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/dolmen-io/dolmen/internal/telemetry"
)

// One object that the API server cannot read breaks all lists of its kind, and keeps a restarted
// server from becoming ready. The store does not have the server's configuration. So this file
// concludes from the objects that the server has written since.

// findCipherKey names the key with which a value is encrypted. It returns "" for a plain value.
func findCipherKey(value []byte) string {
	label := FindEncryption(value)
	if envelope, isKMS := bytes.CutPrefix(value, []byte("k8s:enc:"+label+":")); isKMS &&
		strings.HasPrefix(label, "kms:v2:") {
		const keyID = 2 // the field of EncryptedObject
		return label + ":" + telemetry.QuoteUnprintable(string(findBytes(envelope, keyID)))
	}
	return label
}

// keyUse is a key, or no encryption, in one folder.
type keyUse struct{ resource, cipherKey string }

// keyStatus is what the present objects say about a keyUse.
type keyStatus int

const (
	keyInUse    keyStatus = iota // an object has the key
	keyRetired                   // no object has it, and another one was used after it
	keyUnknown                   // no object tells
	keyUnproven                  // no object tells, and an API server has restarted, as for a rotation
)

// ScanFolder calls fn for the present keys with a prefix, until fn returns false.
type ScanFolder func(prefix string, fn func(*mvccpb.KeyValue) (more bool)) error

// Survey finds out whether the API server still uses the keys with which the wanted objects are
// encrypted. It normally reads only the first objects of each kind. It fails for an exclusion that
// matches no object.
func (r *Recovery) Survey(scan ScanFolder) error {
	if err := r.checkExclusions(scan); err != nil {
		return err
	}

	lastUse := map[string]map[string]int64{} // the revision, by folder and key
	for _, o := range r.wanted {
		if o.isDerived {
			continue
		}
		if lastUse[o.resource] == nil {
			lastUse[o.resource] = map[string]int64{}
		}
		key := findCipherKey(o.value)
		lastUse[o.resource][key] = max(lastUse[o.resource][key], o.modified)
	}

	anywhere := map[string]keyStatus{}
	for resource, unseen := range lastUse {
		var newest int64
		err := scan(r.selection.registry+resource+"/", func(kv *mvccpb.KeyValue) bool {
			// A copy that an undo has written proves nothing.
			if o := r.findOld(kv.Key); o == nil || o.modified == kv.ModRevision || !bytes.Equal(o.value, kv.Value) {
				key := findCipherKey(kv.Value)
				anywhere[key], newest = keyInUse, max(newest, kv.ModRevision)
				delete(unseen, key)
			}
			return len(unseen) > 0
		})
		if err != nil {
			return err
		}

		for key, revision := range unseen {
			if newest > revision {
				r.keys[keyUse{resource, key}] = keyRetired
			} else if key != "" {
				r.keys[keyUse{resource, key}] = keyUnknown
			}
		}
	}

	// Kinds usually share their keys, so the others speak for a kind without newer objects.
	for use, status := range r.keys {
		if _, isKnown := anywhere[use.cipherKey]; !isKnown && status == keyRetired {
			anywhere[use.cipherKey] = keyRetired
		}
	}
	for use, status := range r.keys {
		if other, isKnown := anywhere[use.cipherKey]; isKnown && status == keyUnknown {
			r.keys[use] = other
		}
	}
	return r.surveyRestarts(scan)
}

// surveyRestarts doubts the unknown keys if an API server has started since the earlier state. Each
// server deletes its entry in serverLeases when it starts, and creates it again.
func (r *Recovery) surveyRestarts(scan ScanFolder) error {
	if !slices.Contains(slices.Collect(maps.Values(r.keys)), keyUnknown) {
		return nil
	}
	return scan(r.selection.registry+serverLeases+"/", func(kv *mvccpb.KeyValue) bool {
		for use, status := range r.keys {
			if status == keyUnknown && kv.CreateRevision > r.Revision {
				r.keys[use] = keyUnproven
			}
		}
		return true
	})
}

// definition has the fields of a CustomResourceDefinition that decide what it can read.
type definition struct {
	Spec struct {
		Scope    string
		Names    struct{ Kind string }
		Versions []struct{ Name string }
	}
	Status struct{ StoredVersions []string }
}

// findDroppedVersion returns a version in which the objects of a definition may be stored, and
// which another value of the definition lacks. It returns "" if there is none.
func findDroppedVersion(now, target []byte) string {
	present, _ := readFields[definition](now)
	other, isReadable := readFields[definition](target)
	for _, v := range present.Status.StoredVersions {
		if isReadable && !slices.Contains(other.Spec.Versions, struct{ Name string }{v}) {
			return v
		}
	}
	return ""
}

// findDoubt returns why the API server may be unable to read the old value of an object. The reason
// is empty if there is no such sign.
func (p *planner) findDoubt(o *oldObject) (_ Reason, detail string) {
	key := findCipherKey(o.value)
	switch status := p.keys[keyUse{o.resource, key}]; {
	case status == keyRetired && key == "":
		return NotEncrypted, ""
	case status == keyRetired:
		return KeyRetired, key
	case status == keyUnproven:
		return KeyUnproven, key
	}

	n := objectName{resource: definitions, name: describeResource(o.resource)}
	old, now := p.old[n], p.present[n]
	if old == nil || !now.exists() || p.isDoomed(n) || now.ModRevision == old.modified ||
		bytes.Equal(now.Value, old.value) {
		return "", ""
	}
	d, isReadable := readFields[definition](now.Value)
	if !isReadable {
		if p.Written[p.key(n)] > 0 {
			return "", ""
		}
		return DefinitionChanged, ""
	}

	earlier, _ := readFields[definition](old.value)
	kind, versions := earlier.Spec.Names.Kind, earlier.Status.StoredVersions // if o is encrypted
	if id := Identify(o.value); id != nil {
		kind, versions = id.Kind, []string{id.APIVersion[strings.LastIndex(id.APIVersion, "/")+1:]}
	}
	for _, v := range versions {
		if len(d.Spec.Versions) > 0 && !slices.Contains(d.Spec.Versions, struct{ Name string }{v}) {
			return VersionMissing, v
		}
	}
	hasOtherScope := d.Spec.Scope != "" && (d.Spec.Scope == "Namespaced") != (o.namespace != "")
	if hasOtherScope || kind != "" && cmp.Or(d.Spec.Names.Kind, kind) != kind {
		return DefinitionChanged, ""
	}
	return "", ""
}

// checkReadable skips an object that the API server may be unable to read, and then returns false.
func (p *planner) checkReadable(o *oldObject) bool {
	reason, detail := p.findDoubt(o)
	if reason == "" || p.IncludesUnreadable {
		return true
	}
	p.skip(o, reason, detail)
	doubt := Remark{Reason: reason, Detail: detail}
	p.doubts[doubt] = append(p.doubts[doubt], o.objectName)
	return false
}

// adviseOnUnreadable says how the skipped objects become readable, and how to remove the doubtful
// ones that the plan writes.
func (p *planner) adviseOnUnreadable() {
	overruled := append(p.repeatCommand(), "--include-unreadable")
	for _, doubt := range slices.SortedFunc(maps.Keys(p.doubts), func(a, b Remark) int {
		return cmp.Compare(a.String(), b.String())
	}) {
		a := Advice{Remark{describeObjects(p.doubts[doubt]), CheckDefinition, doubt.Detail}, []Command{overruled}}
		switch doubt.Reason {
		case KeyRetired, KeyUnproven:
			a.Reason = AddKey
		case NotEncrypted:
			a.Reason, a.Detail = AddKey, "identity"
		case VersionMissing:
			a.Reason, a.Commands = AddVersion, []Command{p.repeatCommand()}
		}
		p.plan.Advice = append(p.plan.Advice, a)
	}

	byReason := map[Reason][]objectName{}
	for _, o := range p.wanted {
		if p.fates[o] != returns {
			continue
		}
		if reason, _ := p.findDoubt(o); reason != "" {
			byReason[TakeBack] = append(byReason[TakeBack], o.objectName)
		} else if p.keys[keyUse{o.resource, findCipherKey(o.value)}] == keyUnknown {
			byReason[KeyUnknown] = append(byReason[KeyUnknown], o.objectName)
		}
	}
	for _, reason := range slices.Sorted(maps.Keys(byReason)) {
		a := Advice{Remark: Remark{Object: describeObjects(byReason[reason]), Reason: reason}}
		for _, n := range byReason[reason] {
			a.Commands = append(a.Commands, Command{"ctl", "del", p.key(n)})
		}
		p.plan.Advice = append(p.plan.Advice, a)
	}
}
