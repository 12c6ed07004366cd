package kubernetes

import (
	"net/netip"
	"slices"
)

// listPodRanges returns the ranges of addresses that a node gives to its pods.
func listPodRanges(value []byte) (found []netip.Prefix) {
	node, _ := readFields[struct {
		Spec struct {
			PodCIDR  string
			PodCIDRs []string
		}
	}](value)
	for _, text := range append(node.Spec.PodCIDRs, node.Spec.PodCIDR) {
		if prefix, err := netip.ParsePrefix(text); err == nil {
			found = append(found, prefix)
		}
	}
	return found
}

// adaptNode takes its pod CIDRs from a node if another node has one of them. Kubernetes then
// assigns new ones.
func (p *planner) adaptNode(o *oldObject) (edits []fieldEdit, ok bool) {
	own := listPodRanges(o.value)
	for _, n := range p.listPresent() {
		other := p.present[n]
		if n.resource != nodes || n == o.objectName {
			continue
		}
		if (o.isOpaque || other.isOpaque) && other.CreateRevision > p.Revision && p.Written[p.key(n)] == 0 {
			p.skip(o, RangeUnknown, n.name)
			return nil, false
		}
		for _, taken := range listPodRanges(other.Value) {
			if slices.ContainsFunc(own, taken.Overlaps) {
				p.note(o.objectName, RangeTaken, taken.String()+" ("+n.String()+")")
				return []fieldEdit{removeField("spec", "podCIDR"), removeField("spec", "podCIDRs")}, true
			}
		}
	}
	return nil, true
}
