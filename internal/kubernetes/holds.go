package kubernetes

import (
	"slices"
	"strconv"
	"strings"
)

// isDoomed reports whether an object exists, but a deletion under way will remove it.
func (p *planner) isDoomed(n objectName) bool {
	if _, isKnown := p.doomed[n]; !isKnown && p.present[n].exists() {
		p.doomed[n] = false // for a cycle of owners
		p.doomed[n] = p.isTerminating(n) || slices.ContainsFunc(n.containers(), p.isDoomed) || p.isGarbage(n)
	}
	return p.doomed[n]
}

func (p *planner) isTerminating(n objectName) bool {
	if account := defaultAccount(n.name); n.resource == namespaces && p.present[n].isOpaque {
		return p.old[account] != nil && !p.present[account].exists()
	}
	return p.present[n].isTerminating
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
		case !now.isTerminating:
		case len(now.finalizers) > 0:
			hold(o.objectName, HeldByFinalizer, strings.Join(now.finalizers, ", "))
		case o.resource == pods:
			hold(o.objectName, HeldByNode, findNode(now.Value).name)
		case o.resource == namespaces: // it also tells of encrypted objects, and of API servers that are down
			namespace, _ := readFields[struct {
				Status struct {
					Conditions []struct{ Status, Message string }
				}
			}](now.Value)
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
