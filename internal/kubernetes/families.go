package kubernetes

import (
	"cmp"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// IsObject reports whether a value is a Kubernetes object, which may be encrypted or compressed.
func IsObject(value []byte) bool {
	return FindEncryption(value) != "" || isFramed(value) || Identify(value) != nil
}

// Change has what GroupFamilies needs to know about the change of one object.
type Change struct {
	IsDeletion bool

	turn     int
	isSerial bool  // it must not be written at the same time as another object of its turn
	created  int64 // the revision, only of an encrypted object
	// names has the UIDs and the key by which other objects can refer to this one. needs has its
	// own references: to its owners, to the claim of a volume, and to the addresses of a Service.
	names, needs []string
}

// DescribeChange describes the change of a key from now to target, either of which may be nil. ok
// is false if neither is an object.
func DescribeChange(now, target *mvccpb.KeyValue) (c Change, ok bool) {
	for _, kv := range []*mvccpb.KeyValue{now, target} {
		if !IsObject(kv.GetValue()) {
			continue
		}
		ok = true

		registry, n, isKnown := locateKey(kv)
		if !isKnown {
			n = objectName{}
		}
		m := readMeta(kv.Value)
		c.place(n.resource, m.isOpaque, kv.CreateRevision)
		c.names = append(c.names, m.uid)
		for _, owner := range m.owners {
			c.needs = append(c.needs, owner.UID)
		}

		switch n.resource {
		case namespaces: // it must follow its contents, even if its owner comes earlier
			c.needs = nil
		case volumes: // Kubernetes reclaims a volume whose claim is missing
			v, _ := readFields[volume](kv.Value)
			c.needs = append(c.needs, v.Spec.ClaimRef.UID)
		case addresses:
			c.names = append(c.names, string(kv.Key))
		case services:
			for _, address := range listAddressObjects(kv.Value) {
				c.needs = append(c.needs, registry+address.path())
			}
		}
	}

	// Deletions follow all puts, in the opposite order: a namespace first, and a definition last.
	if c.IsDeletion = target == nil; c.IsDeletion {
		c.turn = 2*namespaceTurn + 1 - c.turn
	}
	return c, ok
}

// These turns follow those of rank, for the reasons that sortWanted gives.
const (
	encryptedTurn = len(firstResources) + 1 + iota
	encryptedDataTurn
	namespaceTurn
)

// place sets the position of an object's put in the order of writing.
func (c *Change) place(resource string, isOpaque bool, created int64) {
	c.turn, c.isSerial = rank(resource), takesOwnTurn(resource, isOpaque)
	switch {
	case resource == namespaces:
		c.turn = namespaceTurn
	case !isOpaque || resource == definitions || resource == claims:
	case isOnlyData(resource):
		c.turn = encryptedDataTurn
	default:
		c.turn, c.created = encryptedTurn, created
	}
}

// Family is an object with all that depends on it. It should be written in one transaction.
type Family struct {
	// Members has the indexes of the changes, each owner before its dependents.
	Members []int
	// IsIndependent is as in Write.
	IsIndependent bool
}

// GroupFamilies divides changes into families, and returns these in the order of writing.
func GroupFamilies(changes []Change) []Family {
	byName := map[string][]int{} // a copy under another prefix has the same UIDs
	for i, c := range changes {
		for _, name := range c.names {
			byName[name] = append(byName[name], i)
		}
	}
	delete(byName, "")

	// The families are disjoint sets, each of which is known by one of its members.
	parents, depths := make([]int, len(changes)), make([]int, len(changes))
	for i := range parents {
		parents[i] = i
	}
	findSet := func(i int) int {
		for ; parents[i] != i; i = parents[i] {
			parents[i] = parents[parents[i]]
		}
		return i
	}

	var visit func(i int) (depth int)
	visit = func(i int) int {
		if depths[i] == 0 {
			depths[i] = 1 // is set early, so that a cycle of owners ends
			for _, name := range changes[i].needs {
				for _, owner := range byName[name] {
					depths[i] = max(depths[i], visit(owner)+1)
					parents[findSet(i)] = findSet(owner)
				}
			}
		}
		return depths[i]
	}
	for i := range changes {
		visit(i)
	}

	var families []Family
	positions := map[int]int{} // in families, by the set
	for i := range changes {
		at, found := positions[findSet(i)]
		if !found {
			at, positions[findSet(i)] = len(families), len(families)
			families = append(families, Family{IsIndependent: true})
		}
		families[at].Members = append(families[at].Members, i)
		families[at].IsIndependent = families[at].IsIndependent && !changes[i].isSerial
	}
	for _, f := range families {
		slices.SortStableFunc(f.Members, func(a, b int) int { return depths[a] - depths[b] })
	}

	// A family takes the turn of its first owner.
	head := func(f Family) *Change { return &changes[f.Members[0]] }
	slices.SortStableFunc(families, func(a, b Family) int {
		return cmp.Or(head(a).turn-head(b).turn, cmp.Compare(head(a).created, head(b).created))
	})
	for i, f := range families {
		families[i].IsIndependent = f.IsIndependent && i > 0 && head(f).turn == head(families[i-1]).turn
	}
	return families
}
