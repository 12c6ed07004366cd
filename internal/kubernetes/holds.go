package kubernetes

import (
	"slices"
	"strconv"
	"strings"
	"time"
)

// isDoomed reports whether an object exists, but a deletion under way will remove it.
func (p *planner) isDoomed(n objectName) bool {
	if _, isKnown := p.doomed[n]; !isKnown && p.present[n].exists() {
		p.doomed[n] = false // for a cycle of owners
		p.doomed[n] = p.isTerminating(n) && !p.isCancellable(n) ||
			slices.ContainsFunc(n.containers(), p.isDoomed) || p.isGarbage(n)
	}
	return p.doomed[n]
}

func (p *planner) isTerminating(n objectName) bool {
	if account := defaultAccount(n.name); n.resource == namespaces && p.present[n].isOpaque {
		return p.markedLives[p.present[n].CreateRevision] || p.old[account] != nil && !p.present[account].exists()
	}
	return p.present[n].isTerminating
}

// isCancellable reports whether the mark of a terminating claim or volume can be removed. Such an
// object waits while it is in use, and its successor would have an empty disk.
//
// The controllers keep no record of the mark. The protection controllers remove their finalizers by
// an update with the resourceVersion that they have read, which fails after the cancellation. The
// scheduler and the StatefulSet controller retry the pods that they have refused.
func (p *planner) isCancellable(n objectName) bool {
	o, now := p.old[n], p.present[n]
	if o == nil || o.isTerminating || o.isDerived || !now.isTerminating || p.isNew(n) ||
		!slices.Equal(o.owners, now.owners) || p.Written[p.key(n)] >= maxRewrites {
		return false
	}
	if n.resource == volumes {
		v, _ := readFields[volume](now.Value)
		return v.Status.Phase == "Bound"
	}
	return n.resource == claims && o.isWanted
}

// cancelDeletion removes the mark of an object for which isCancellable is true, and that of its
// volume.
func (p *planner) cancelDeletion(n objectName) {
	if p.cancelled[n] {
		return
	}
	p.cancelled[n] = true

	value, err := editObject(p.present[n].Value,
		removeField("metadata", "deletionTimestamp"), removeField("metadata", "deletionGracePeriodSeconds"))
	if err != nil {
		p.skip(p.old[n], Unreadable, "")
		return
	}
	w := p.newUpdate(n, value)
	w.Puts[0] = p.newPut(n, value)
	p.plan.Safeguards = append(p.plan.Safeguards, w)
	p.note(n, Cancelled, "")

	if volume, isBound := p.volumeOf[n]; isBound && p.isCancellable(volume) {
		p.cancelDeletion(volume)
	}
}

// namespaceStatus has the fields of a terminating namespace.
type namespaceStatus struct {
	Spec   struct{ Finalizers []string }
	Status struct{ Conditions []namespaceCondition }
}

type namespaceCondition struct{ Type, Status, Message string }

// stuckTime is how long an encrypted namespace must be empty to count as stuck.
const stuckTime = 30 * time.Second

// endStuckDeletions removes each empty namespace that only waits for an aggregated API server. That
// server may have run in the namespace, so that neither can go on.
//
// Taking the mark away is not enough: controllers would fill the namespace before its old objects
// are back.
func (p *planner) endStuckDeletions() {
	for _, n := range p.awaited {
		if n.resource != namespaces || !p.isStuck(n) {
			continue
		}
		w := Write{Removals: []string{p.key(n)}, Conditions: map[string]int64{}}
		p.require(&w, n)
		p.plan.Safeguards = append(p.plan.Safeguards, w)
		p.note(n, Stuck, "")
	}
}

func (p *planner) isStuck(n objectName) bool {
	for _, o := range p.old[n].contents {
		isAggregated := isCustom(o.resource) && len(p.findContainers(o)) == 1
		if p.present[o.objectName].exists() && !isAggregated {
			return false
		}
	}

	now := p.present[n]
	if now.isOpaque {
		return p.HeldFor >= stuckTime
	}
	namespace, _ := readFields[namespaceStatus](now.Value)
	has := func(condition string) bool {
		return slices.ContainsFunc(namespace.Status.Conditions, func(c namespaceCondition) bool {
			return c.Type == condition && c.Status == "True"
		})
	}
	return has("NamespaceDeletionDiscoveryFailure") && !has("NamespaceContentRemaining") &&
		len(now.finalizers) == 0 && len(namespace.Spec.Finalizers) <= 1
}

// isGarbage reports whether all owners of a wanted object are deleted. The garbage collector then
// deletes it even if they come back first.
func (p *planner) isGarbage(n objectName) bool {
	o := p.old[n]
	if p.IsCollectorIdle || o == nil || !o.isWanted || len(o.owners) == 0 {
		return false
	}

	hasSameOwners := len(o.knownOwners) == len(o.owners) && slices.Equal(o.owners, p.present[n].owners)
	return hasSameOwners && !slices.ContainsFunc(o.knownOwners, func(owner *oldObject) bool {
		return p.present[owner.objectName].exists() && !p.isDoomed(owner.objectName)
	})
}

// explainHolds fills Plan.Holds.
func (p *planner) explainHolds() {
	if len(p.awaited) == 0 {
		return
	}
	hold := func(n objectName, reason Reason, detail string) {
		p.plan.Holds = append(p.plan.Holds, newRemark(n, reason, detail))
	}

	for _, o := range p.wanted {
		switch now := p.present[o.objectName]; {
		case !now.isTerminating || p.cancelled[o.objectName]:
		case slices.Equal(now.finalizers, []string{"kubernetes.io/pvc-protection"}):
			hold(o.objectName, HeldByPod, "")
		case len(now.finalizers) > 0:
			hold(o.objectName, HeldByFinalizer, strings.Join(now.finalizers, ", "))
		case o.resource == pods:
			hold(o.objectName, HeldByNode, findNode(now.Value).name)
		case o.resource == namespaces: // it also tells of encrypted objects, and of API servers that are down
			namespace, _ := readFields[namespaceStatus](now.Value)
			for _, c := range namespace.Status.Conditions {
				if c.Status == "True" {
					hold(o.objectName, HeldByCondition, c.Message)
				}
			}
		}
	}
	if len(p.plan.Holds) > 0 {
		return
	}

	for _, n := range p.awaited {
		if p.isTerminating(n) || p.present[n].isOpaque { // its finalizers are unknown
			hold(n, Terminating, "")
		}
	}
	if len(p.plan.Holds) == 0 {
		hold(p.awaited[0], HeldByCollector, strconv.Itoa(len(p.awaited)))
	}
}
