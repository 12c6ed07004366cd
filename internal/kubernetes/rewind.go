package kubernetes

import (
	"cmp"
	"slices"
	"strings"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// Hazard is the harm that it does to rewind some keys of Kubernetes. Its text has one %d, for the
// number of these keys.
type Hazard string

// The hazards of an undo by prefix.
const (
	Heartbeats Hazard = "this rewinds heartbeats of nodes or API servers (keys: %d). " +
		"Kubernetes may take nodes for dead, and evict their pods."
	Elections Hazard = "this rewinds leader elections (keys: %d). Controllers may restart, " +
		"or have two leaders for a moment."
	Allocations Hazard = "this rewinds Services or their allocations (keys: %d). A node port or an address may then " +
		"be given out twice."
	OldKeys Hazard = "this writes values with an encryption key that no object of their kind has any more (keys: " +
		"%d). If kube-apiserver lacks it, it cannot list the kind, and stays unready after a restart."
)

// The reasons for which a RewindGuard refuses a change.
const (
	WouldReclaim     = "Kubernetes could then reclaim a volume, and destroy its data"
	WouldDropVersion = "the definition would lose a stored version, whose objects Kubernetes could then not read"
)

// Warning is a hazard, and the number of keys that have it.
type Warning struct {
	Hazard Hazard
	Keys   int
}

// RewindGuard examines the changes of an undo that selects keys instead of objects. It ignores
// values that are not Kubernetes'. The zero value is ready for use.
type RewindGuard struct {
	// MayDropVersions, if not nil, reports whether the definition of the objects in a folder may
	// lose their versions, as when the undo rewinds them too.
	MayDropVersions func(folder string) bool

	Warnings []Warning
	// claims has the UID of each claim that the undo writes, and "" for one that it deletes.
	claims map[objectName]string
	// vital has, for each registry, the UIDs of the direct and indirect owners of the claims whose
	// volumes are not retained.
	vital map[string]map[string]bool
	// cipherKeys has the keys with which the objects in a folder are encrypted now.
	cipherKeys map[string]map[string]bool
}

// ReadValues returns the present value of a key, or those of all keys in a folder if key ends with
// a slash.
type ReadValues func(key string) ([][]byte, error)

// readObject returns the present value of an object, nil if it does not exist.
type readObject func(objectName) ([]byte, error)

// Check returns why a key must not change from now to target, either of which may be nil, or "". It
// adds the hazard of an allowed change to g.Warnings. Calls must come in the order of writing.
func (g *RewindGuard) Check(now, target *mvccpb.KeyValue, readValues ReadValues) (refusal string, _ error) {
	registry, n, ok := locateKey(cmp.Or(now, target))
	if !ok {
		return "", nil
	}
	if n.resource == definitions && findDroppedVersion(now.GetValue(), target.GetValue()) != "" {
		plural, group, _ := strings.Cut(n.name, ".")
		if g.MayDropVersions == nil || !g.MayDropVersions(registry+group+"/"+plural+"/") {
			return WouldDropVersion, nil
		}
	}
	isSafe, err := g.sparesVolumes(registry, n, now, target, readValues)
	if !isSafe {
		refusal = WouldReclaim
	}
	return refusal, err
}

// sparesVolumes reports whether a change lets Kubernetes reclaim no volume. It adds the hazards.
func (g *RewindGuard) sparesVolumes(
	registry string, n objectName, now, target *mvccpb.KeyValue, readValues ReadValues,
) (bool, error) {
	read := func(n objectName) ([]byte, error) {
		values, err := readValues(registry + n.path())
		return slices.Concat(values...), err
	}

	if uid := readLivingUID(now.GetValue()); uid != "" && uid != readLivingUID(target.GetValue()) {
		if err := g.findVital(registry, readValues, read); err != nil || g.vital[registry][uid] {
			return false, err
		}
	}

	if err := g.checkCipherKey(registry+n.resource+"/", now, target, readValues); err != nil {
		return false, err
	}

	switch n.resource {
	case namespaces, definitions: // a terminating version would delete the contents once more
		return !readMeta(target.GetValue()).isTerminating, nil
	case claims:
		// An earlier version of the same claim is terminating only if the present one is.
		if now != nil && target != nil && now.CreateRevision > 0 && now.CreateRevision == target.CreateRevision &&
			target.ModRevision < now.ModRevision && readMeta(now.Value).isOpaque {
			return true, nil
		}
		return g.allowsClaim(n, now.GetValue(), target.GetValue(), read)
	case volumes:
		return g.allowsVolume(now.GetValue(), target.GetValue(), read)
	case nodes, serverLeases:
		g.addHazard(Heartbeats)
	case services, addresses, ranges:
		g.addHazard(Allocations)
	case leases:
		if n.namespace == "kube-node-lease" || strings.HasPrefix(n.name, "apiserver-") {
			g.addHazard(Heartbeats)
		} else {
			g.addHazard(Elections)
		}
	}
	return true, nil
}

// locateKey finds the registry and the name of an object, below any prefix.
func locateKey(kv *mvccpb.KeyValue) (registry string, n objectName, ok bool) {
	o := Identify(kv.Value)
	isMarked := o != nil || IsObject(kv.Value)

	// A key ends with at most four names. The first known folder counts, because a namespace may
	// have the name of another one.
	parts := strings.Split(string(kv.Key), "/")
	for i := max(len(parts)-4, 1); i < len(parts); i++ {
		registry = strings.Join(parts[:i], "/") + "/"
		n, ok = parseKey(registry, kv.Key)
		isKnown := n.resource == ranges || n.resource == serverLeases || loadBuiltIns().kinds[n.resource] != ""
		isOwnGroup := o != nil && strings.HasPrefix(o.APIVersion, parts[i]+"/") && isCustom(n.resource)
		// A value in an unknown format counts like an encrypted one. But other programs also have
		// folders such as services/, so the key must then show that it is Kubernetes'.
		isOfKubernetes := isMarked || IsUsualRegistry(registry) || n.resource == claims || n.resource == volumes
		if ok && (isKnown || isOwnGroup) && isOfKubernetes {
			return registry, n, true
		}
	}
	return "", n, false
}

func (g *RewindGuard) addHazard(h Hazard) {
	if i := slices.IndexFunc(g.Warnings, func(w Warning) bool { return w.Hazard == h }); i >= 0 {
		g.Warnings[i].Keys++
	} else {
		g.Warnings = append(g.Warnings, Warning{h, 1})
	}
}

// checkCipherKey warns of a change to an encryption that the folder no longer has.
func (g *RewindGuard) checkCipherKey(folder string, now, target *mvccpb.KeyValue, readValues ReadValues) error {
	key := findCipherKey(target.GetValue())
	if target == nil || key == findCipherKey(now.GetValue()) {
		return nil
	}

	if g.cipherKeys[folder] == nil {
		values, err := readValues(folder)
		if err != nil {
			return err
		}
		if g.cipherKeys == nil {
			g.cipherKeys = map[string]map[string]bool{}
		}
		g.cipherKeys[folder] = map[string]bool{}
		for _, value := range values {
			g.cipherKeys[folder][findCipherKey(value)] = true
		}
	}
	if inUse := g.cipherKeys[folder]; len(inUse) > 0 && !inUse[key] {
		g.addHazard(OldKeys)
	}
	return nil
}

// findVital fills g.vital for a registry, once.
func (g *RewindGuard) findVital(registry string, readValues ReadValues, read readObject) error {
	if g.vital[registry] != nil {
		return nil
	}
	if g.vital == nil {
		g.vital = map[string]map[string]bool{}
	}
	g.vital[registry] = map[string]bool{}

	all, err := readValues(registry + claims + "/")
	if err != nil {
		return err
	}
	for _, value := range all {
		if len(readMeta(value).owners) == 0 {
			continue
		}
		atRisk, err := mayReclaim(value, read)
		if err == nil && atRisk {
			err = collectOwners(value, read, g.vital[registry])
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// collectOwners adds the UIDs of the direct and indirect owners of an object to found.
func collectOwners(value []byte, read readObject, found map[string]bool) error {
	o := Identify(value)
	for _, ref := range readMeta(value).owners {
		if o == nil || found[ref.UID] {
			continue
		}
		found[ref.UID] = true

		group, _, _ := strings.Cut(ref.APIVersion, "/")
		folder := cmp.Or(loadBuiltIns().folders[qualifyKind(ref.APIVersion, ref.Kind)],
			group+"/"+pluralize(strings.ToLower(ref.Kind)))
		for _, namespace := range []string{o.Namespace, ""} {
			owner, err := read(objectName{folder, namespace, ref.Name})
			if err == nil {
				err = collectOwners(owner, read, found)
			}
			if err != nil {
				return err
			}
		}
	}
	return nil
}

// mayReclaim reports whether the deletion of a claim may destroy data.
func mayReclaim(value []byte, read readObject) (bool, error) {
	c, isReadable := readFields[claim](value)
	if c.Spec.VolumeName == "" {
		return !isReadable, nil
	}
	value, err := read(objectName{resource: volumes, name: c.Spec.VolumeName})
	v, _ := readFields[volume](value)
	return value != nil && !v.isRetained(), err
}

// allowsClaim refuses to take a claim away from a volume that is not retained.
func (g *RewindGuard) allowsClaim(n objectName, now, target []byte, read readObject) (bool, error) {
	uid := readLivingUID(target)
	if m := readMeta(now); now != nil && (m.isOpaque || uid != m.uid) {
		if atRisk, err := mayReclaim(now, read); atRisk || err != nil {
			return false, err
		}
	}

	if g.claims == nil {
		g.claims = map[objectName]string{}
	}
	g.claims[n] = uid
	return true, nil
}

// allowsVolume refuses to write a volume that is not retained, unless its claim will be there.
// Claims sort before volumes, so their changes are known. It also keeps the volume of a refused
// claim.
func (g *RewindGuard) allowsVolume(now, target []byte, read readObject) (bool, error) {
	value := target
	if target == nil {
		value = now
	}
	v, isReadable := readFields[volume](value)
	if !isReadable || v.isRetained() || v.Spec.ClaimRef.UID == "" {
		return isReadable, nil
	}

	uid, isChanged := g.claims[v.claimName()]
	if !isChanged {
		claim, err := read(v.claimName())
		if err != nil {
			return false, err
		}
		uid = readLivingUID(claim)
	}

	hasClaim := uid == v.Spec.ClaimRef.UID
	if target == nil {
		return !hasClaim, nil
	}

	// A claim in a terminating namespace is deleted at once.
	namespace, err := read(objectName{resource: namespaces, name: v.Spec.ClaimRef.Namespace})
	return hasClaim && v.Status.Phase == "Bound" && !readMeta(namespace).isTerminating, err
}

// readLivingUID returns the UID of an object, or "" if it is missing, encrypted or terminating.
func readLivingUID(value []byte) string {
	if m := readMeta(value); !m.isTerminating {
		return m.uid
	}
	return ""
}
