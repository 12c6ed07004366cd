package kubernetes

import (
	"fmt"
	"net/netip"
	"slices"
	"time"
)

type service struct {
	Spec struct {
		Type, ClusterIP     string
		ClusterIPs          []string
		Ports               []struct{ NodePort int }
		HealthCheckNodePort int
		Selector            map[string]string
	}
}

// listAllocations returns the addresses and node ports of a Service, each once.
func (s service) listAllocations() (found []allocation) {
	add := func(a allocation) {
		if a != (allocation{}) && !slices.Contains(found, a) {
			found = append(found, a)
		}
	}

	for _, text := range append(s.Spec.ClusterIPs, s.Spec.ClusterIP) {
		if address, err := netip.ParseAddr(text); err == nil { // a headless Service has "None"
			add(allocation{address: address})
		}
	}
	for _, port := range s.Spec.Ports {
		add(allocation{port: port.NodePort})
	}
	add(allocation{port: s.Spec.HealthCheckNodePort})
	return found
}

// listAddressObjects returns the names that the IPAddress objects of a Service have, if there are
// any.
func listAddressObjects(value []byte) (found []objectName) {
	s, _ := readFields[service](value)
	for _, a := range s.listAllocations() {
		if a.port == 0 {
			found = append(found, a.addressObject())
		}
	}
	return found
}

// findHolders returns the Services that have each port and address.
func findHolders(present map[objectName]presentObject) map[allocation][]objectName {
	holders := map[allocation][]objectName{}
	for n, o := range present {
		if n.resource != services {
			continue
		}
		s, _ := readFields[service](o.Value)
		for _, a := range s.listAllocations() {
			holders[a] = append(holders[a], n)
		}
	}
	return holders
}

// adaptService reserves the ports and addresses of a Service. They are in its transaction, because
// Kubernetes frees an allocation without a Service, and gives out what is not allocated.
func (p *planner) adaptService(o *oldObject, w *Write) (edits []fieldEdit, ok bool) {
	s, ok := readFields[service](o.value)
	if !ok {
		p.skip(o, Unreadable, "")
		return nil, false
	}
	for _, a := range s.listAllocations() {
		if !p.allocate(o, a, w) {
			return nil, false
		}
	}

	if s.Spec.Type == "LoadBalancer" {
		p.note(o.objectName, BalancerLost, "")
		edits = append(edits, removeField("status"))
	}
	return edits, true
}

// allocate adds to w what gives a port or an address to the Service o. If that is impossible, it
// skips the Service and returns false.
//
// Since Kubernetes 1.33, an IPAddress object stands for an address. An upgraded cluster also has
// the old bitmap, which it may no longer keep up to date.
func (p *planner) allocate(o *oldObject, a allocation, w *Write) bool {
	for _, holder := range p.holders[a] {
		if holder != o.objectName {
			p.skip(o, a.takenReason(), fmt.Sprintf("%v (%v)", a, holder))
			return false
		}
	}

	// The API server allocates before it writes a Service. So an allocation counts without a
	// holder.
	object := p.old[a.addressObject()]
	reservation, isSet, hasBitmap := p.findBit(a)
	isOwn := len(p.holders[a]) > 0 // the Service is still terminating
	switch {
	case object == nil && !hasBitmap, object != nil && object.isOpaque:
		p.skip(o, CannotReserve, a.String())
		return false
	case p.isAddressOfOther(o, a), object == nil && isSet && !isOwn:
		p.skip(o, a.takenReason(), a.String())
		return false
	}

	if hasBitmap && !isSet {
		w.Reservations = append(w.Reservations, reservation)
	}
	return object == nil || p.restoreAddress(w, object)
}

// isAddressOfOther reports whether an IPAddress object gives an address to something else than o.
func (p *planner) isAddressOfOther(o *oldObject, a allocation) bool {
	now := p.present[a.addressObject()]
	address, _ := readFields[struct {
		Spec struct {
			ParentRef struct{ Resource, Namespace, Name string }
		}
	}](now.GetValue())
	parent := address.Spec.ParentRef
	return now.exists() && (parent.Resource != "services" || parent.Namespace != o.namespace || parent.Name != o.name)
}

// restoreAddress adds an IPAddress object to w, as a new one. An API server may see it before its
// Service, and then deletes it as leaked unless it is younger than a minute.
func (p *planner) restoreAddress(w *Write, object *oldObject) bool {
	return p.restore(w, object, setField(p.Now.UTC().Truncate(time.Second), "metadata", "creationTimestamp"))
}

// findBit looks a port or an address up in the present bitmaps. found is false if none covers it.
func (p *planner) findBit(a allocation) (r Reservation, isSet, found bool) {
	for _, name := range bitmapNames {
		n := objectName{resource: ranges, name: name}
		b, _ := readFields[bitmap](p.present[n].GetValue())
		if bit, ok := b.findBit(a); ok {
			return Reservation{p.key(n), a}, b.isSet(bit), true
		}
	}
	return r, false, false
}

// mendAllocations reserves again what Kubernetes has freed although the Service is back. The API
// server frees ports and addresses only after a deletion, so that can overtake the undo.
func (p *planner) mendAllocations(o *oldObject) {
	w := &Write{Conditions: map[string]int64{}}
	p.require(w, o.objectName)

	s, _ := readFields[service](o.value)
	for _, a := range s.listAllocations() {
		if !slices.Contains(p.holders[a], o.objectName) {
			continue
		}
		if object := p.old[a.addressObject()]; object != nil {
			if !p.present[object.objectName].exists() {
				p.restoreAddress(w, object)
			}
		} else if reservation, isSet, found := p.findBit(a); found && !isSet {
			w.Reservations = append(w.Reservations, reservation)
		}
	}
	if len(w.Puts)+len(w.Reservations) > 0 {
		p.writes[o] = w
	}
}
