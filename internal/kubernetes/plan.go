package kubernetes

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/dolmen-io/dolmen/internal/base/display"
)

// Plan is what remains to be done for a Recovery. It treats a terminating object as gone.
type Plan struct {
	// Safeguards protect volumes, and cancel or end deletions that would wait forever. They are
	// written first, even while there are Holds.
	Safeguards []Write
	// Holds tell why the deletion has not ended yet. Writes must not begin while there are any.
	Holds []Remark
	// Writes are in the order of writing.
	Writes []Write

	// Settle is how long after the last write Kubernetes may still delete the objects again.
	Settle time.Duration

	// IsBlocked is true if old objects would get mixed with new ones. Skipped then says why, and
	// there are no Writes.
	IsBlocked bool
	// HasNewNamespace is true if the selected namespace has been created anew.
	HasNewNamespace bool

	Skipped  []Remark // the objects that cannot come back
	Apart    []Remark // the objects to write that were deleted at another time than the rest
	Notes    []Remark
	Vanished []string // the keys that the undo has written, but that have not stayed
	Advice   []Advice
	Existing int // the number of objects that are there
	Derived  int // the number of objects that are left to their controllers
}

// Write is a change that must be in one transaction.
type Write struct {
	Puts         []Put
	Removals     []string // keys
	Reservations []Reservation
	// Conditions has the revision at which each of some keys must have been written last, 0 for a
	// key that must not exist. If one fails, the plan is outdated.
	Conditions map[string]int64
	// Delay is the sum of the pauses before this write. Writes with the same delay are a wave.
	Delay time.Duration
	// Follows is true if the write should share a transaction with the previous one. Such writes
	// are a family.
	Follows bool
	// IsIndependent is true if the write need not wait for earlier families.
	IsIndependent bool
}

// Put writes one key.
type Put struct {
	Key   string
	Value []byte
	// Kind and Object are set if the put brings an object back: "Pod" and "Pod shop/web".
	Kind, Object string
	// IsOutside is true for an object that is not selected, but went with the selected ones.
	IsOutside bool
}

// IsDone reports whether there is nothing to write.
func (p *Plan) IsDone() bool { return len(p.Writes)+len(p.Safeguards) == 0 }

// IsAsBefore reports whether no selected object is missing or differs.
func (p *Plan) IsAsBefore() bool {
	return p.IsDone() && len(p.Skipped) == 0 &&
		!slices.ContainsFunc(p.Notes, Remark.IsDifference)
}

// Objects returns the puts that bring an object back.
func (p *Plan) Objects() (found []Put) {
	for _, w := range slices.Concat(p.Safeguards, p.Writes) {
		found = append(found, w.Puts...)
	}
	return slices.DeleteFunc(found, func(put Put) bool { return put.Object == "" })
}

// fate is what becomes of an object of the earlier state.
type fate int

const (
	returns   fate = iota // the plan writes it
	isBack                // an earlier undo has written it
	untouched             // it was never deleted
	replaced              // another object has its name
	staysAway
)

// Progress is what an undo knows beside the stored objects.
type Progress struct {
	Now time.Time
	// Written tells how often the undo has brought back each key.
	Written map[string]int
	// IsCollectorIdle is true if HeldByCollector has not changed for long. The plan then stops
	// waiting.
	IsCollectorIdle bool
	// HeldFor is the time for which the Holds have been one and the same remark.
	HeldFor time.Duration
	// RefusesNewNamespace is true if the preview had no new namespace. One that appears meanwhile
	// is about to be filled.
	RefusesNewNamespace bool
}

// maxRewrites is how often one object is brought back. The garbage collector may still have it in
// its queue, but a controller that keeps deleting it has a reason.
const maxRewrites = 3

// planner makes one Plan.
type planner struct {
	*Recovery
	Progress
	present map[objectName]presentObject
	holders map[allocation][]objectName // the Services that have each port and address now

	plan      Plan
	doomed    map[objectName]bool
	fates     map[*oldObject]fate
	writes    map[*oldObject]*Write
	awaited   []objectName // the terminating objects whose keys the plan writes
	cancelled map[objectName]bool
	doubts    map[Remark][]objectName // the unreadable objects, by a remark without an object
}

// presentObject is an object that the cluster has now. It is zero for one that does not exist.
type presentObject struct {
	*mvccpb.KeyValue
	objectMeta
}

func (o presentObject) exists() bool { return o.KeyValue != nil }

func indexObjects(registry string, kvs []*mvccpb.KeyValue) map[objectName]presentObject {
	present := map[objectName]presentObject{}
	for _, kv := range kvs {
		if n, ok := parseKey(registry, kv.Key); ok {
			present[n] = presentObject{kv, readMeta(kv.Value)}
		}
	}
	return present
}

// listPresent returns the names of the present objects, in the order of their keys.
func (p *planner) listPresent() []objectName {
	return slices.SortedFunc(maps.Keys(p.present), func(a, b objectName) int {
		return cmp.Or(cmp.Compare(a.resource, b.resource), cmp.Compare(a.namespace, b.namespace),
			cmp.Compare(a.name, b.name))
	})
}

// Plan decides what to write. present has the keys that Needs and NeedsMore name, all at one
// revision. After its writes, the next plan is done, unless Kubernetes has deleted something again.
func (r *Recovery) Plan(present []*mvccpb.KeyValue, progress Progress) *Plan {
	p := &planner{
		Recovery: r, Progress: progress, doomed: map[objectName]bool{},
		present: indexObjects(r.selection.registry, present), plan: Plan{Settle: CollectionDelay},
		fates: map[*oldObject]fate{}, writes: map[*oldObject]*Write{},
		cancelled: map[objectName]bool{}, doubts: map[Remark][]objectName{},
	}
	p.holders = findHolders(p.present)

	var previous place
	var head *oldObject // the first object of the last family
	for _, o := range r.wanted {
		p.findFate(o)
		w := p.writes[o]
		if w == nil {
			continue
		}

		w.Delay, w.Follows = o.place.delay, head != nil && o.place.family == previous.family
		if w.Follows {
			w.IsIndependent = o.isIndependentOf(o)
		} else {
			w.IsIndependent, head = o.isIndependentOf(head), o
		}
		p.plan.Writes = append(p.plan.Writes, *w)
		previous = o.place
	}

	for _, o := range r.leaving {
		if !p.present[o.objectName].exists() || p.isDoomed(o.objectName) || p.isNew(o.objectName) {
			p.protectVolume(o, staysAway)
		}
	}

	p.checkReleases()
	p.checkNewNamespace()
	p.checkLaterDeletions()
	if p.plan.IsBlocked {
		p.dropWrites()
		return &p.plan
	}

	p.wakeControllers(previous.delay)
	p.endStuckDeletions()
	p.explainHolds()
	p.addGeneralNotes()
	p.adviseOnUnreadable()
	p.adviseOnOtherStore()
	p.adviseOnOtherDeletions()
	p.adviseOnUninstalls()
	return &p.plan
}

// findFate decides once what becomes of an object, and adds that to the plan.
func (p *planner) findFate(o *oldObject) fate {
	if f, isDecided := p.fates[o]; isDecided {
		return f
	}
	p.fates[o] = returns // for a cycle of owners

	f := p.compareWithPresent(o)
	switch {
	case !o.isWanted:
	case o.isDerived && f == staysAway && p.isNamed(o):
		p.skip(o, LeftToOwner, "")
	case o.isDerived:
		p.plan.Derived++
	case f == staysAway:
		f = p.bringBack(o)
	case p.isNew(o.objectName):
		p.checkReplaced(o)
	case p.present[o.objectName].isTerminating: // but not doomed
		p.cancelDeletion(o.objectName)
	default:
		p.plan.Existing++
		if f == isBack && o.resource == services {
			p.mendAllocations(o)
		}
		p.checkChanged(o, f)
		if f == isBack && o.isOpaque && o.resource == namespaces { // the value may have had a mark
			p.plan.Settle = 2 * MarkDelay
		}
	}
	if o.isWanted && o.resource == claims && (f != isBack && f != untouched || p.isNew(o.objectName)) {
		p.protectVolume(o, f)
	}
	if key := p.key(o.objectName); p.Written[key] > 0 && (f == staysAway || f == replaced) {
		p.plan.Vanished = append(p.plan.Vanished, key)
	}
	p.fates[o] = f
	return f
}

// compareWithPresent returns the fate of an object that the plan does not write.
func (p *planner) compareWithPresent(o *oldObject) fate {
	switch now := p.present[o.objectName]; {
	case !now.exists() || p.isDoomed(o.objectName):
		return staysAway
	case isOtherUID(o, now):
		return replaced
	case now.CreateRevision == o.created:
		return untouched
	}
	return isBack
}

// bringBack plans the write of a deleted object, if it can come back.
func (p *planner) bringBack(o *oldObject) fate {
	if p.isExpired(o) {
		p.note(o.objectName, Expired, "")
		return staysAway
	}
	if !p.checkReadable(o) {
		return staysAway
	}

	w := &Write{Conditions: map[string]int64{}}
	for _, container := range p.findContainers(o) {
		switch f := p.findFate(container); {
		case f == staysAway:
			p.skip(o, ContainerMissing, container.String())
			return staysAway
		case f != returns: // its deletion must not begin meanwhile, or the object could be left behind
			p.require(w, container.objectName)
		}
	}
	if !p.checkOwners(o) {
		return staysAway
	}

	edits, ok := p.adapt(o, w)
	if !ok || !p.restore(w, o, edits...) {
		return staysAway
	}
	p.writes[o] = w
	return returns
}

// checkOwners reports whether the owners of a deleted object let it come back.
func (p *planner) checkOwners(o *oldObject) bool {
	if len(o.owners) == 0 || len(o.knownOwners) < len(o.owners) { // another API server may store an owner
		return true
	}

	isLeftToOwner := false
	for _, owner := range o.knownOwners {
		switch f := p.findFate(owner); {
		case f == returns || f == isBack:
			return true
		case f == untouched && p.selection.kind != "" && p.selection.includes(o.objectName):
			return true
		case f == untouched || owner.isDerived: // the first did not take it along, the second is made anew
			isLeftToOwner = true
		}
	}

	switch {
	case isLeftToOwner && p.isNamed(o):
		p.skip(o, LeftToOwner, "")
	case isLeftToOwner:
		p.plan.Derived++
	case p.selection.isHead(o.objectName):
		p.skip(o, OwnerMissing, o.knownOwners[0].String())
	default:
		p.note(o.objectName, OwnerMissing, o.knownOwners[0].String())
	}
	return false
}

// adapt applies the rules of an object's kind. It adds to w what must come with the object, and
// returns the changes of its value. ok is false if it has skipped the object.
func (p *planner) adapt(o *oldObject, w *Write) (edits []fieldEdit, ok bool) {
	switch o.resource {
	case services:
		return p.adaptService(o, w)
	case claims:
		return p.adaptClaim(o, w)
	case volumes:
		return p.adaptVolume(o)
	case pods:
		return p.adaptPod(o), true
	case nodes:
		return p.adaptNode(o)
	case jobs, cronJobs:
		p.noteRuns(o)
	case deviceClaims: // its devices may have been given away
		return []fieldEdit{removeField("status")}, true
	}
	return nil, true
}

// restore adds the put of an old object to w. It skips the object and returns false if it cannot.
func (p *planner) restore(w *Write, o *oldObject, edits ...fieldEdit) bool {
	if p.Written[p.key(o.objectName)] >= maxRewrites {
		p.skip(o, DeletedAgain, "")
		return false
	}

	value := o.value
	if len(edits) > 0 {
		var err error
		if value, err = editObject(value, edits...); err != nil {
			p.skip(o, Unreadable, "")
			return false
		}
	}

	if p.isDoomed(o.objectName) {
		p.awaited = append(p.awaited, o.objectName)
	}
	p.require(w, o.objectName)
	w.Puts = append(w.Puts, p.newPut(o.objectName, value))
	return true
}

// newPut returns a put that brings an object back.
func (p *planner) newPut(n objectName, value []byte) Put {
	return Put{
		Key: p.key(n), Value: value, IsOutside: !p.selection.includes(n),
		Kind: display.QuoteUnprintable(describeResource(n.resource)), Object: n.String(),
	}
}

// newUpdate returns a write that changes an existing object.
func (p *planner) newUpdate(n objectName, value []byte) Write {
	w := Write{Puts: []Put{{Key: p.key(n), Value: value}}, Conditions: map[string]int64{}}
	p.require(&w, n)
	return w
}

// require makes w depend on the present version of an object, or on its absence.
func (p *planner) require(w *Write, n objectName) {
	w.Conditions[p.key(n)] = p.present[n].GetModRevision()
}

func (p *planner) skip(o *oldObject, reason Reason, detail string) {
	p.plan.Skipped = append(p.plan.Skipped, newRemark(o.objectName, reason, detail))
}

func (p *planner) note(n objectName, reason Reason, detail string) {
	p.plan.Notes = append(p.plan.Notes, newRemark(n, reason, detail))
}

func (p *planner) advise(n objectName, reason Reason, detail string, commands ...Command) {
	p.plan.Advice = append(p.plan.Advice, Advice{newRemark(n, reason, detail), commands})
}

// wakeControllers writes those objects again, unchanged, that are back without their namespace.
// Their controllers have failed since then. After an interrupted undo, they may have given up.
func (p *planner) wakeControllers(lastWave time.Duration) {
	first := len(p.plan.Writes) // that write waits for the namespace
	for _, o := range p.wanted {
		namespace := p.old[objectName{resource: namespaces, name: o.namespace}]
		if p.fates[o] == isBack && p.writes[namespace] != nil && !isOnlyData(o.resource) {
			w := p.newUpdate(o.objectName, p.present[o.objectName].Value)
			w.Delay, w.IsIndependent = lastWave, len(p.plan.Writes) > first
			p.plan.Writes = append(p.plan.Writes, w)
		}
	}
}

// addGeneralNotes adds the notes on finalizers, once for each kind, and on encrypted objects.
func (p *planner) addGeneralNotes() {
	isNoted := map[Remark]bool{}
	for _, o := range p.wanted {
		if p.fates[o] != returns {
			continue
		}
		if o.isOpaque && p.isNamed(o) {
			p.note(o.objectName, MarkUnknown, "")
		}
		for _, finalizer := range o.finalizers {
			note := newRemark(o.objectName, FinalizerRan, finalizer)
			note.Object = display.QuoteUnprintable(describeResource(o.resource))
			if isCustom(o.resource) && !isNoted[note] {
				isNoted[note] = true
				p.plan.Notes = append(p.plan.Notes, note)
			}
		}
	}

	for _, o := range p.unclear {
		if !p.present[o.objectName].exists() {
			p.note(o.objectName, OwnerUnknown, "")
		}
	}
}
