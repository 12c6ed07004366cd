package kubernetes

import (
	"bytes"
	"cmp"
	"maps"
	"slices"
	"strings"
)

// One object that the API server cannot read breaks all lists of its kind, and keeps a restarted
// server from becoming ready. The store does not have the server's configuration. So this file
// concludes from the definitions, and from the Survey of the encryption keys.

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
	switch status := p.judgeKey(o); {
	case status == keyRetired && key == "":
		return NotEncrypted, ""
	case status == keyRetired:
		return KeyRetired, key
	case status == keyUnproven:
		return KeyUnproven, key
	case status == keyRefuted:
		return KeyRefuted, ""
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

// adviseOnUnreadable says how the skipped objects become readable, and how to remove the
// doubtful ones that the plan writes.
func (p *planner) adviseOnUnreadable() {
	overruled := append(p.repeatCommand(), "--include-unreadable")
	for _, doubt := range slices.SortedFunc(maps.Keys(p.doubts), func(a, b Remark) int {
		return cmp.Compare(a.String(), b.String())
	}) {
		a := Advice{Remark{describeObjects(p.doubts[doubt]), CheckDefinition, doubt.Detail}, []Command{overruled}}
		switch doubt.Reason {
		case KeyRetired:
			a.Reason = AddKey
		case KeyUnproven:
			a.Reason = AddOldSecret
		case KeyRefuted:
			a.Reason, a.Commands = MendKeyring, nil
		case NotEncrypted:
			a.Reason, a.Detail = AddKey, "identity"
		case VersionMissing:
			a.Reason, a.Commands = AddVersion, []Command{p.repeatCommand()}
		}
		p.plan.Advice = append(p.plan.Advice, a)
	}

	var doubtful, unknown []objectName
	var checks, removals []Command
	for _, o := range p.wanted {
		if p.fates[o] != returns {
			continue
		}
		isAssumed := p.judgeKey(o) == keyAssumed
		if reason, _ := p.findDoubt(o); reason != "" || isAssumed {
			doubtful = append(doubtful, o.objectName)
			removals = append(removals, Command{"ctl", "del", p.key(o.objectName)})
		}
		if isAssumed {
			unknown, checks = append(unknown, o.objectName), append(checks, kubectl(o.objectName, "get"))
		}
	}

	if len(unknown) > 0 {
		p.plan.Advice = append(p.plan.Advice, Advice{Remark{describeObjects(unknown), KeyUnknown, ""}, checks})
	}
	if len(doubtful) > 0 {
		p.plan.Advice = append(p.plan.Advice, Advice{Remark{describeObjects(doubtful), TakeBack, ""}, removals})
	}
}

// IsCheck reports whether the user should follow a piece of advice right after the undo.
func (a Advice) IsCheck() bool { return a.Reason == KeyUnknown || a.Reason == TakeBack }

// SelectsObjects reports whether a command of Dolmen names objects instead of keys.
func (c Command) SelectsObjects() bool {
	return slices.ContainsFunc(c, func(word string) bool {
		flag, _, _ := strings.Cut(word, "=")
		return flag == "--namespace" || flag == "--kind" || flag == "--object"
	})
}
