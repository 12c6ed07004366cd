package kubernetes

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// ReadState calls fn for those keys of one state that isWanted accepts. fn may keep the key-value.
type ReadState func(isWanted func(key []byte) bool, fn func(*mvccpb.KeyValue) error) error

// Recovery has the selected objects of an earlier state, and all that their deletion takes along.
// It keeps them in memory, so that a compaction does not disturb it. Plan compares them with the
// present.
type Recovery struct {
	selection Selection
	RecoveryOptions
	// old has the objects of the earlier state that the selected ones can refer to.
	old map[objectName]*oldObject
	// wanted has the objects to bring back, in the order of writing.
	wanted []*oldObject
	// unclear has the encrypted objects that are not wanted, but may have a wanted owner.
	unclear []*oldObject
	// volumeOf has the volume of each bound claim.
	volumeOf map[objectName]objectName
	// leaving has the selected claims that do not come back: they were terminating, or are
	// excluded.
	leaving []*oldObject
	// unmatched has the exclusions that match no old object.
	unmatched []Selection
	// foreignKinds has the kinds that another store may have.
	foreignKinds []string
	// keys is the result of Survey.
	keys map[keyUse]*keyEvidence
	// assumed is the status of the keys for and against which the store has no evidence.
	assumed keyStatus
	// origins has the records and marks of earlier undos, by originKey.
	origins map[string]*mvccpb.KeyValue

	hindsight
}

// hindsight is what a Recovery learns from a Journal.
type hindsight struct {
	journal *Journal
	// apart has the wanted objects that were deleted at another time than the rest. nearby has the
	// other objects that were deleted at the time of the rest.
	apart, nearby []departure
	// later has the deletions in the selection since its own last deletion.
	later []departure
	// uninstalled has the wanted objects that went with a release which is not wanted.
	uninstalled []departure
	// earlierVolumes has the volumes that the predecessors of each claim had.
	earlierVolumes map[objectName][]string
	// markedLives tells by the revision of its creation whether an encrypted namespace is marked.
	markedLives map[int64]bool
	headRemoved time.Time // see HasSeenEnough
}

// RecoveryOptions describe the earlier state, and what the user has chosen beside the selection.
type RecoveryOptions struct {
	Revision int64
	Time     time.Time // zero if it is unknown
	// StateName is the value of --to that names the state again.
	StateName string
	// IsJustBefore is true if the state is the last one before the deletion of the selection.
	IsJustBefore bool

	// MaxBytes is about the memory that the objects may take.
	MaxBytes int
	Excluded []Selection
	// IncludesUnreadable also writes the objects that the API server may be unable to read.
	IncludesUnreadable bool
	// Keyring is nil unless the user has named the EncryptionConfiguration.
	Keyring *Keyring
}

// oldObject is an object of the earlier state.
type oldObject struct {
	objectName
	objectMeta
	created, modified int64  // revisions
	value             []byte // only of wanted objects and their containers, and of volumes and allocations

	knownOwners []*oldObject // the owners that the state has
	dependents  []*oldObject // the objects that it owns
	contents    []*oldObject // of a namespace or a definition

	isWanted  bool
	isDerived bool // a controller makes it anew; see isDerived
	place     place
}

// ErrTooLarge means that a recovery needs more memory than its caller allows.
var ErrTooLarge = errors.New("the objects need too much memory")

// ErrNotThere means that the earlier state does not have the selected objects.
var ErrNotThere = errors.New("at that time")

// oldObjectBytes is about the memory of an oldObject without its value.
const oldObjectBytes = 600

// NewRecovery reads a selection from an earlier state. The caller should then call Learn and
// Survey.
func NewRecovery(s Selection, o RecoveryOptions, read ReadState) (*Recovery, error) {
	r := &Recovery{
		selection: s, RecoveryOptions: o, old: map[objectName]*oldObject{}, volumeOf: map[objectName]objectName{},
		hindsight: hindsight{markedLives: map[int64]bool{}, earlierVolumes: map[objectName][]string{}},
	}
	use := func(bytes int) error {
		if o.MaxBytes -= bytes; o.MaxBytes < 0 {
			return ErrTooLarge
		}
		return nil
	}

	// Any object may have a selected owner. So the first pass reads many, and keeps few values.
	folders := map[string]bool{}
	mayMatter := func(key []byte) bool {
		n, ok := parseKey(s.registry, key)
		folders[n.resource] = true
		return ok && n.resource != events && s.isInScope(n)
	}
	if err := read(mayMatter, func(kv *mvccpb.KeyValue) error { return use(r.addOld(kv)) }); err != nil {
		return nil, err
	}
	r.linkObjects()
	if err := r.chooseObjects(); err != nil {
		return nil, err
	}

	lacking := map[*oldObject]bool{}
	for _, o := range r.wanted {
		for _, needed := range append(r.findContainers(o), o) {
			if needed.value == nil {
				lacking[needed] = true
			}
		}
	}
	lacksValue := func(key []byte) bool { return lacking[r.findOld(key)] }
	addValue := func(kv *mvccpb.KeyValue) error {
		r.findOld(kv.Key).value = kv.Value
		return use(len(kv.Value))
	}
	if len(lacking) > 0 {
		if err := read(lacksValue, addValue); err != nil {
			return nil, err
		}
	}

	for _, o := range r.wanted {
		o.isDerived = r.isDerived(o)
	}
	r.findVolumes()
	r.findUnclear()
	r.findForeignKinds(folders)
	r.sortWanted()
	return r, nil
}

func (r *Recovery) findOld(key []byte) *oldObject {
	if n, ok := parseKey(r.selection.registry, key); ok {
		return r.old[n]
	}
	return nil
}

// addOld adds an object to r.old, and returns the memory that it takes.
func (r *Recovery) addOld(kv *mvccpb.KeyValue) (bytes int) {
	if kv.Lease != 0 { // it was meant to expire
		return 0
	}
	n, _ := parseKey(r.selection.registry, kv.Key)
	o := &oldObject{objectName: n, objectMeta: readMeta(kv.Value), created: kv.CreateRevision, modified: kv.ModRevision}
	if r.selection.includes(n) || slices.Contains([]string{volumes, addresses, ranges}, n.resource) {
		o.value = kv.Value
	}
	r.old[n] = o
	return oldObjectBytes + len(o.value)
}

// linkObjects connects each object with its owners and containers.
func (r *Recovery) linkObjects() {
	byUID := map[string]*oldObject{}
	opaque := map[[2]string][]*oldObject{} // by namespace and name
	for _, o := range r.old {
		if at := [2]string{o.namespace, o.name}; o.isOpaque {
			opaque[at] = append(opaque[at], o)
		} else {
			byUID[o.uid] = o
		}
	}

	// The UID of an encrypted owner is unknown, so its kind and name must do.
	findOwner := func(namespace string, ref ownerReference) *oldObject {
		for _, o := range slices.Concat(opaque[[2]string{namespace, ref.Name}], opaque[[2]string{"", ref.Name}]) {
			if hasKind(o.resource, qualifyKind(ref.APIVersion, ref.Kind)) {
				return o
			}
		}
		return byUID[ref.UID]
	}

	for _, o := range r.old {
		for _, ref := range o.owners {
			if owner := findOwner(o.namespace, ref); owner != nil {
				o.knownOwners = append(o.knownOwners, owner)
				owner.dependents = append(owner.dependents, o)
			}
		}
		for _, container := range r.findContainers(o) {
			container.contents = append(container.contents, o)
		}
	}
}

// findContainers returns the namespace and the definition of an object. The kinds of an aggregated
// API server have no definition.
func (r *Recovery) findContainers(o *oldObject) (found []*oldObject) {
	for _, n := range o.containers() {
		if container := r.old[n]; container != nil {
			found = append(found, container)
		}
	}
	return found
}

// chooseObjects fills r.wanted. It leaves out objects whose deletion had begun before.
func (r *Recovery) chooseObjects() error {
	var next []*oldObject
	for n, o := range r.old {
		if r.selection.isHead(n) && o.isTerminating {
			return newTerminatingError(n)
		}
		if r.selection.includes(n) {
			next = append(next, o)
		}
	}
	if len(next) == 0 {
		return fmt.Errorf("there was no %v below %q %w", r.selection, r.selection.registry, ErrNotThere)
	}

	for i := 0; i < len(next); i++ {
		o := next[i]
		isAllocation := o.resource == addresses || o.resource == ranges // they come with their Services
		isUnread := o.resource == namespaces && !r.selection.isInScope(defaultAccount(o.name))
		if o.isWanted || isAllocation || isUnread {
			continue
		}
		if o.isTerminating || r.isExcluded(o.objectName) {
			if o.resource == claims && !slices.Contains(r.leaving, o) {
				r.leaving = append(r.leaving, o)
			}
			continue
		}
		o.isWanted = true
		r.wanted = append(r.wanted, o)
		next = append(append(next, o.dependents...), o.contents...)
	}
	slices.SortFunc(r.leaving, compareAge)

	if len(r.wanted) == 0 && len(r.Excluded) > 0 {
		return fmt.Errorf("the exclusions leave nothing of %v", r.selection)
	}
	r.unmatched = slices.DeleteFunc(slices.Clone(r.Excluded), func(s Selection) bool {
		return slices.ContainsFunc(next, func(o *oldObject) bool { return s.includes(o.objectName) })
	})
	return nil
}

// checkExclusions fails for an exclusion that matches neither an old object nor a new one. A typo
// must not bring back what the user wanted to keep away.
func (r *Recovery) checkExclusions(scan ScanFolder) error {
	for _, s := range r.unmatched {
		isFound := false
		err := scan(s.Prefix(), func(kv *mvccpb.KeyValue) bool {
			isFound = s.Matches(kv.Key) && r.selection.Matches(kv.Key)
			return !isFound
		})
		if err != nil {
			return err
		}
		if !isFound {
			return fmt.Errorf("cannot exclude %v, which was not among the objects of %v", s, r.selection)
		}
	}
	return nil
}

func (r *Recovery) isExcluded(n objectName) bool {
	return slices.ContainsFunc(r.Excluded, func(s Selection) bool { return s.includes(n) })
}

func newTerminatingError(n objectName) error {
	return fmt.Errorf("%v was already terminating %w; give an earlier one, or none", n, ErrNotThere)
}

// findUnclear fills r.unclear.
func (r *Recovery) findUnclear() {
	affected := map[string]bool{} // namespaces
	for _, o := range r.wanted {
		affected[o.namespace] = true
	}
	for _, o := range r.old {
		if o.isOpaque && !o.isWanted && o.namespace != "" && affected[o.namespace] {
			r.unclear = append(r.unclear, o)
		}
	}
	slices.SortFunc(r.unclear, compareAge)
}

// Needs returns what Plan must know of the present: some keys, and all keys with some prefixes.
func (r *Recovery) Needs() (keys, prefixes []string) {
	needed, folders := map[string]bool{}, map[string]bool{}
	add := func(names ...objectName) {
		for _, n := range names {
			needed[r.key(n)] = true
		}
	}

	for _, o := range r.unclear {
		add(o.objectName)
	}
	for _, d := range slices.Concat(r.nearby, r.later) {
		add(d.objectName)
	}
	for _, o := range slices.Concat(r.wanted, r.leaving) {
		for _, related := range slices.Concat([]*oldObject{o}, o.knownOwners, r.findContainers(o)) {
			add(related.objectName)
			if related.resource == namespaces {
				add(defaultAccount(related.name))
			}
		}
		if volume, isBound := r.volumeOf[o.objectName]; isBound {
			add(volume)
		}
		if o.resource == pods && !o.isDerived {
			add(findNode(o.value))
		}
		if o.resource == services {
			folders[services+"/"], folders[ranges+"/"] = true, true
			add(listAddressObjects(o.value)...)
		}
		if o.resource == nodes {
			folders[nodes+"/"] = true
		}
		if findRelease(o.objectName) != "" {
			folders[objectName{secrets, o.namespace, recordPrefix}.path()] = true
		}
	}

	for _, folder := range slices.Sorted(maps.Keys(folders)) {
		prefixes = append(prefixes, r.selection.registry+folder)
	}
	return slices.Sorted(maps.Keys(needed)), prefixes
}

func (r *Recovery) key(n objectName) string { return r.selection.registry + n.path() }

// repeatCommand returns the command for the same undo, from the same state.
func (r *Recovery) repeatCommand() Command {
	c := r.selection.undoCommand(r.StateName)
	for _, s := range r.Excluded {
		c = append(c, "--exclude="+s.typed())
	}
	if r.IncludesUnreadable {
		c = append(c, "--include-unreadable")
	}
	return slices.Clip(c)
}
