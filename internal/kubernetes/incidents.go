package kubernetes

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

const (
	// commandGap is the longest pause between the deletions of one command. Members know the time
	// of a revision to within two seconds.
	commandGap = 4 * time.Second
	// nearbyTime is how far from a deletion another one may belong to the same accident. In a
	// deleted namespace, preludeTime applies: users often uninstall a release first.
	nearbyTime, preludeTime = 10 * time.Second, 10 * time.Minute

	// maxLookups bounds the deleted objects whose present state is read for a list.
	maxLookups = 2000
)

// listCauses is listDepartures with the true beginning of each uninstallation by Helm.
func (j *Journal) listCauses() []departure {
	all := j.listDepartures()
	j.backdateUninstalls(all)
	slices.SortFunc(all, compareDepartures)
	return all
}

// splitByTime splits sorted departures at each pause.
func (j *Journal) splitByTime(all []departure) (runs [][]departure) {
	for i, d := range all {
		if i == 0 || j.measure(all[i-1].revision, d.revision) > commandGap {
			runs = append(runs, nil)
		}
		runs[len(runs)-1] = append(runs[len(runs)-1], d)
	}
	return runs
}

// describeTime returns the time of a revision, or else its number.
func (j *Journal) describeTime(revision int64) string {
	if j.times[revision].IsZero() {
		return fmt.Sprint("revision ", revision)
	}
	return j.times[revision].Local().Format("2006-01-02 15:04:05 MST")
}

// incident is some deletions that one undo takes back.
type incident struct {
	departures []departure // the oldest first
	selection  Selection
}

// findIncidents groups sorted departures by namespace and time. The newest incident is first.
func (j *Journal) findIncidents(all []departure) (found []incident) {
	const maxSingles = 3 // more objects without a namespace are selected by their kind
	everything := Selection{registry: j.registry}

	groups := map[Selection][]departure{}
	for _, d := range all {
		s := Selection{registry: j.registry, namespace: d.namespace}
		if d.namespace == "" {
			s.kind = strings.ToLower(describeResource(d.resource))
		}
		groups[s] = append(groups[s], d)
	}
	for s, group := range groups {
		for _, run := range j.splitByTime(group) {
			isRelease := run[0].record != objectName{} // its record must come back too
			if s.namespace != "" && (len(run) > 1 || isRelease) ||
				len(run) > maxSingles && run[0].resource != namespaces {
				found = append(found, incident{run, s})
				continue
			}
			for _, d := range run {
				found = append(found, incident{[]departure{d}, everything.narrow(d.objectName)})
			}
		}
	}

	slices.SortFunc(found, func(a, b incident) int { return compareDepartures(b.departures[0], a.departures[0]) })
	return found
}

// advise returns the objects and the time of an incident, with the command that takes it back.
func (j *Journal) advise(i incident, reason Reason) Advice {
	var names []objectName
	for _, d := range i.departures {
		names = append(names, d.objectName)
	}
	first := i.departures[0].revision
	return Advice{
		Remark{describeObjects(names), reason, j.describeTime(first)},
		[]Command{i.selection.undoCommand(strconv.FormatInt(first-1, 10))},
	}
}

// isUndone reports whether the object of a departure needs no undo any more.
func (d departure) isUndone(now presentObject) bool {
	switch {
	case !now.exists() || now.isTerminating:
		return false
	case now.isOpaque: // an encrypted namespace shows no mark
		return now.CreateRevision != d.last.created
	}
	return now.uid == d.last.uid || d.resource != namespaces && d.resource != claims
}

// ReadKeys returns the present key-values of those keys that exist.
type ReadKeys func(keys []string) ([]*mvccpb.KeyValue, error)

// ListRecent returns up to limit deletions whose objects are still missing, each with its command.
// Those that resemble a selection are first, and then the newest.
func (j *Journal) ListRecent(s Selection, limit int, read ReadKeys) ([]Advice, error) {
	rank := func(d departure) int {
		switch {
		case s.includes(d.objectName):
			return 0
		case s.resembles(d.objectName), s.namespace != "" && isSimilar(s.namespace, d.namespace):
			return 1
		}
		return 2
	}
	all := j.listCauses()
	slices.SortStableFunc(all, func(a, b departure) int { return rank(b) - rank(a) })
	all = all[max(len(all)-maxLookups, 0):]
	slices.SortFunc(all, compareDepartures)

	var keys []string
	for _, d := range all {
		keys = append(keys, j.registry+d.path())
	}
	kvs, err := read(keys)
	if err != nil {
		return nil, err
	}
	present := indexObjects(j.registry, kvs)
	all = slices.DeleteFunc(all, func(d departure) bool { return d.isUndone(present[d.objectName]) })

	incidents := j.findIncidents(all)
	best := func(i incident) int {
		return rank(slices.MinFunc(i.departures, func(a, b departure) int { return rank(a) - rank(b) }))
	}
	slices.SortStableFunc(incidents, func(a, b incident) int { return best(a) - best(b) })

	var found []Advice
	for _, i := range incidents[:min(len(incidents), limit)] {
		found = append(found, j.advise(i, DeletedAt))
	}
	return found, nil
}

// FindSimilar returns a few objects that a misspelt selection may mean. They are deleted ones, or
// have one of the keys. exists is true if a key is that of the selected namespace or object itself.
func (j *Journal) FindSimilar(s Selection, keys [][]byte) (similar []string, exists bool) {
	const limit = 5
	add := func(n objectName) {
		if !s.isHead(n) && s.resembles(n) && len(similar) < limit && !slices.Contains(similar, n.String()) {
			similar = append(similar, n.String())
		}
	}
	for _, d := range slices.Backward(j.listDepartures()) {
		add(d.objectName)
	}
	for _, key := range keys {
		if n, ok := parseKey(j.registry, key); ok {
			add(n)
			exists = exists || s.isHead(n)
		}
	}
	return similar, exists
}

// NewJournal returns a journal for Learn.
func (r *Recovery) NewJournal() *Journal {
	j := NewJournal(r.selection)
	for _, o := range r.wanted {
		if o.resource == jobs || o.resource == cronJobs {
			j.followed[o.objectName] = nil
		}
		if isReusable(findCipherKey(o.value)) {
			j.firstWrites[r.key(o.objectName)+string(o.value)] = o.modified
		}
	}
	return j
}

// HasSeenEnough reports whether Learn needs no later events than e, which was written at a time. A
// reader of an archive can stop there. Events must come in their order.
func (r *Recovery) HasSeenEnough(e *mvccpb.Event, written time.Time) bool {
	if e.Type == mvccpb.Event_DELETE && e.Kv.ModRevision > r.Revision && r.headRemoved.IsZero() {
		if o := r.findOld(e.Kv.Key); o != nil && r.selection.isHead(o.objectName) {
			r.headRemoved = written
		}
	}
	return !r.headRemoved.IsZero() && written.Sub(r.headRemoved) > nearbyTime
}

// ListHeads returns the key of the selected namespace or definition if the user has named no state.
// If it exists, Learn needs the whole history, whatever HasSeenEnough says.
func (r *Recovery) ListHeads() (keys []string) {
	for _, o := range r.wanted {
		if r.IsJustBefore && r.selection.name == "" && r.selection.isHead(o.objectName) {
			keys = append(keys, r.key(o.objectName))
		}
	}
	return keys
}

// Learn takes from a journal what has happened around the earlier state, and since.
func (r *Recovery) Learn(j *Journal) error {
	r.journal = j
	for n, o := range r.old {
		if n.resource != namespaces || !o.isOpaque {
			continue
		}
		for _, v := range j.encrypted.listNamespace(n.name) {
			if v.isTerminating && v.revision == o.modified && r.selection.isHead(n) {
				return newTerminatingError(n)
			}
			r.markedLives[v.created] = r.markedLives[v.created] || v.isTerminating
		}
	}

	// own has the first departure of each wanted object.
	var own, others []departure
	first := map[objectName]int64{}
	for _, d := range j.listCauses() {
		if d.revision > r.Revision && first[d.objectName] == 0 {
			first[d.objectName] = d.revision
		}
		if r.isExcluded(d.objectName) {
			continue
		}
		if d.revision <= r.Revision && d.volume != "" {
			r.earlierVolumes[d.objectName] = append(r.earlierVolumes[d.objectName], d.volume)
		}
		isLater := r.IsJustBefore && d.revision > r.Revision && r.selection.includes(d.objectName) &&
			!r.selection.isHead(d.objectName)
		if isLater {
			r.later = append(r.later, d)
		}

		o := r.old[d.objectName]
		if o == nil || !o.isWanted {
			if !isLater {
				others = append(others, d)
			}
			continue
		}
		if first[d.objectName] == d.revision {
			own = append(own, d)
		}
		if d.record != (objectName{}) && d.last.created == o.created && !r.selection.includes(d.record) {
			r.uninstalled = append(r.uninstalled, d)
		}
	}
	r.later = r.later[max(len(r.later)-maxLookups, 0):]
	for n, versions := range j.followed {
		r.old[n].takeLastState(versions, first[objectName{resource: namespaces, name: n.namespace}], r.IsJustBefore)
	}

	if len(own) > 0 {
		accident := r.findAccident(own)
		from, to := accident[0].revision, accident[len(accident)-1].revision
		r.apart = slices.DeleteFunc(slices.Clone(own), func(d departure) bool {
			return from <= d.revision && d.revision <= to
		})
		r.findNearby(others, from, to)
	}
	return nil
}

// findAccident returns those departures of wanted objects that the user most likely means: that of
// the namespace, the definition or the object, or else the largest run.
func (r *Recovery) findAccident(own []departure) []departure {
	if i := slices.IndexFunc(own, func(d departure) bool { return r.selection.isHead(d.objectName) }); i >= 0 {
		return own[i : i+1]
	}
	runs := r.journal.splitByTime(own)
	slices.Reverse(runs) // the newest of equal ones
	return slices.MaxFunc(runs, func(a, b []departure) int { return cmp.Compare(len(a), len(b)) })
}

// findNearby fills r.nearby for an accident between two revisions.
func (r *Recovery) findNearby(others []departure, from, to int64) {
	for _, d := range others {
		before, after := r.journal.measure(d.revision, from), r.journal.measure(to, d.revision)
		isPrelude := r.IsJustBefore && r.isPrelude(d) && before <= preludeTime
		if (before <= nearbyTime && after <= nearbyTime || isPrelude) && len(r.nearby) < maxLookups {
			r.nearby = append(r.nearby, d)
		}
	}
}

// isPrelude reports whether an object of the selected namespace was deleted before the state.
func (r *Recovery) isPrelude(d departure) bool {
	return r.selection.kind == "" && d.namespace == r.selection.namespace && d.revision <= r.Revision
}

// checkLaterDeletions names what has been deleted in a namespace or a kind since it exists again. A
// user who has named no state more likely means that than the old deletion.
func (p *planner) checkLaterDeletions() {
	missing := slices.DeleteFunc(slices.Clone(p.later), func(d departure) bool {
		o := p.old[d.objectName]
		return o != nil && o.isWanted && !p.plan.IsBlocked || d.isUndone(p.present[d.objectName])
	})
	if len(missing) == 0 {
		return
	}

	if p.plan.IsBlocked { // the steps would delete what is in use
		p.plan.Advice = []Advice{
			{Remark{Object: p.selection.String(), Reason: OlderDeletion}, []Command{p.repeatCommand()}},
		}
	}
	var skipped []Remark
	var advice []Advice
	for _, i := range p.journal.findIncidents(missing) {
		skipped = append(skipped, p.journal.advise(i, DeletedLater).Remark)
		advice = append(advice, p.journal.advise(i, BringBack))
	}
	p.plan.Skipped, p.plan.Advice = append(skipped, p.plan.Skipped...), append(advice, p.plan.Advice...)
}

// adviseOnOtherDeletions sets apart the objects that were deleted at another time than the rest,
// and names what else was deleted at the time of the rest.
func (p *planner) adviseOnOtherDeletions() {
	if p.journal == nil {
		return
	}
	if p.journal.Gap != "" && !p.plan.IsDone() {
		p.plan.Notes = append(p.plan.Notes, Remark{p.selection.String(), HistoryGap, p.journal.Gap})
	}

	withoutApart := p.repeatCommand()
	for _, d := range p.apart {
		if p.fates[p.old[d.objectName]] == returns {
			p.plan.Apart = append(p.plan.Apart, newRemark(d.objectName, DeletedAt, p.journal.describeTime(d.revision)))
			withoutApart = append(withoutApart, "--exclude="+d.typed())
		}
	}
	if len(p.plan.Apart) > 0 {
		p.plan.Advice = append(p.plan.Advice,
			Advice{Remark{Object: p.selection.String(), Reason: LeaveOutApart}, []Command{withoutApart}})
	}

	isWritten := map[string]bool{} // such as the volume of a claim
	for _, put := range p.plan.Objects() {
		isWritten[put.Key] = true
	}
	missing := slices.DeleteFunc(slices.Clone(p.nearby), func(d departure) bool {
		return isWritten[p.key(d.objectName)] || d.isUndone(p.present[d.objectName])
	})

	// Deletions in other namespaces are the least likely to belong to the accident.
	var preludes, related, others []Advice
	for _, i := range p.journal.findIncidents(missing) {
		switch d := i.departures[0]; {
		case p.isPrelude(d):
			i.selection = p.selection
			preludes = append(preludes, p.journal.advise(i, DeletedBefore))
		case p.selection.isInScope(d.objectName) && d.resource != namespaces:
			related = append(related, p.journal.advise(i, DeletedNearby))
		default:
			others = append(others, p.journal.advise(i, DeletedNearby))
		}
	}
	p.plan.Advice = slices.Concat(p.plan.Advice, preludes, related, others)
}
