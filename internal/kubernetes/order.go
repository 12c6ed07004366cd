package kubernetes

import (
	"cmp"
	"slices"
	"time"
)

// Controllers act on the first objects while others are still missing. The order of writing keeps
// them from doing harm:
//
//   - An owner comes before its dependents, which the garbage collector would delete otherwise.
//   - A namespace comes after its contents. Until then the API server creates nothing in it, so no
//     controller can replace an object that is still to come, such as a claim or a password.
//   - The garbage collector remembers the UIDs of deleted owners, and does not forget one that
//     returns (absentOwnerCache). So it deletes a restored dependent if it examines it. It does so if
//     it learns of that object from a reference, before its watch has brought it. The dependents of
//     a dependent are therefore written in a later wave, after a pause.

const (
	// WatchDelay is the time in which Kubernetes' controllers normally see a write.
	WatchDelay = 2 * time.Second

	// discoveryDelay is the time in which the garbage collector begins to watch a new kind. It
	// looks for new kinds every 30 seconds, and retries a failed watch after up to a minute.
	discoveryDelay = 65 * time.Second

	// CollectionDelay is the time after a write in which Kubernetes would normally have begun to
	// delete the object again.
	CollectionDelay = 5 * time.Second
)

// place is the position of an object in the order of writing.
type place struct {
	// delay is the sum of the pauses before the object. A wave has one delay.
	delay time.Duration
	// family is shared by an owner and its dependents, which should be in one transaction.
	family int
	depth  int
}

func (p place) compare(other place) int {
	return cmp.Or(cmp.Compare(p.delay, other.delay), cmp.Compare(p.family, other.family),
		cmp.Compare(p.depth, other.depth))
}

// after returns a place that follows p after a pause, which may be 0.
func (p place) after(pause time.Duration) place { return place{p.delay + pause, p.family, p.depth + 1} }

func compareAge(a, b *oldObject) int {
	if a.created != b.created {
		return cmp.Compare(a.created, b.created)
	}
	return cmp.Compare(a.path(), b.path())
}

// firstResources is what workloads use. A token's Secret is deleted if its account is missing.
var firstResources = [...]string{definitions, serviceAccounts, secrets, configMaps, volumes, claims, services}

// rank orders objects that do not own each other.
func rank(resource string) int {
	if i := slices.Index(firstResources[:], resource); i >= 0 {
		return i
	}
	return len(firstResources)
}

// takesOwnTurn reports whether an object must wait until all earlier ones are written. Services
// share the bitmap of node ports. An encrypted object may have any owner, and may own later ones.
func takesOwnTurn(resource string, isOpaque bool) bool {
	return resource == namespaces || resource == definitions || resource == services ||
		(isOpaque && !isOnlyData(resource))
}

// isIndependentOf reports whether o may be written at the same time as the previous object, which
// may be nil. An owner is in the family of o, unless o has several.
func (o *oldObject) isIndependentOf(previous *oldObject) bool {
	return previous != nil && rank(o.resource) == rank(previous.resource) && o.isOpaque == previous.isOpaque &&
		!takesOwnTurn(o.resource, o.isOpaque) && len(o.owners) <= 1
}

// sortWanted brings r.wanted into the order of writing.
func (r *Recovery) sortWanted() {
	slices.SortFunc(r.wanted, func(a, b *oldObject) int {
		return cmp.Or(rank(a.resource)-rank(b.resource), compareAge(a, b))
	})
	s := sorter{Recovery: r, isPlaced: map[*oldObject]bool{}, isLate: map[*oldObject]bool{}}
	for i, o := range r.wanted {
		o.place.family = i
		if o.resource == namespaces {
			s.markLate(o.dependents)
		}
	}

	// An encrypted object may depend on any other. Among the encrypted ones, an owner is nearly
	// always older than its dependents.
	var lastWave time.Duration
	var encrypted []*oldObject
	for _, o := range r.wanted {
		switch {
		case o.resource == namespaces || s.isLate[o] || o.isDerived:
		case o.isOpaque && len(o.dependents)+len(o.contents) == 0:
			encrypted = append(encrypted, o)
		case o.resource != replicaSets && o.resource != controllerRevisions: // these own only pods
			lastWave = max(lastWave, s.findPlace(o).delay+s.pauseAfter(o))
		}
	}
	slices.SortFunc(encrypted, compareAge)
	for i, o := range encrypted {
		o.place = place{delay: lastWave, family: len(r.wanted) + i}
		if o.resource == secrets { // operators also adopt older ones
			o.place.family += len(encrypted)
		}
	}

	for _, o := range r.wanted {
		s.findPlace(o)
	}
	slices.SortStableFunc(r.wanted, func(a, b *oldObject) int { return a.place.compare(b.place) })
}

// sorter gives each wanted object its place.
type sorter struct {
	*Recovery
	isPlaced map[*oldObject]bool // is set early, so that a cycle of owners ends
	isLate   map[*oldObject]bool // a namespace owns it, so it cannot precede the namespace
}

func (s *sorter) markLate(objects []*oldObject) {
	for _, o := range objects {
		if !s.isLate[o] {
			s.isLate[o] = true
			s.markLate(o.dependents)
		}
	}
}

// findPlace moves an object behind all that must precede it, and returns its place.
func (s *sorter) findPlace(o *oldObject) place {
	if s.isPlaced[o] {
		return o.place
	}
	s.isPlaced[o] = true

	var earliest []place
	for _, owner := range o.knownOwners {
		switch {
		case !owner.isWanted:
		case o.resource == claims && owner.resource == "statefulsets" && s.selection.kind != "":
			// The namespace exists, so the controller would make an empty claim during a pause.
			earliest = append(earliest, s.findPlace(owner).after(0))
		default:
			earliest = append(earliest, s.findPlace(owner).after(s.pauseAfter(owner)))
		}
	}
	if len(earliest) == 0 { // it begins a family
		earliest = append(earliest, o.place)
	}

	if definition := s.findWantedDefinition(o); definition != nil {
		earliest = append(earliest, s.findPlace(definition).after(0))
	}
	for _, content := range o.contents {
		if o.resource == namespaces && content.isWanted && !content.isDerived && !s.isLate[content] {
			earliest = append(earliest, s.findPlace(content).after(0))
		}
	}

	o.place = slices.MaxFunc(earliest, place.compare)
	return o.place
}

// pauseAfter returns the time that must pass between an owner and its dependents.
func (s *sorter) pauseAfter(owner *oldObject) time.Duration {
	isDependent := owner.isOpaque ||
		slices.ContainsFunc(owner.knownOwners, func(o *oldObject) bool { return o.isWanted })
	isNewKind := s.findWantedDefinition(owner) != nil // it counts as missing until each API server serves it
	switch {
	case isDependent && isNewKind:
		return discoveryDelay
	case isDependent || isNewKind:
		return WatchDelay
	}
	return 0
}

func (s *sorter) findWantedDefinition(o *oldObject) *oldObject {
	for _, container := range s.findContainers(o) {
		if container.resource == definitions && container.isWanted {
			return container
		}
	}
	return nil
}
