package robustness

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"
)

// network has the condition of the connections between members. For each ordered pair it tells the
// proxies whether bytes pass, and with which delay. Any goroutine may call its methods.
type network struct {
	mu struct {
		sync.Mutex
		names   map[string]string // by member id in hexadecimal, as it is in the header X-Server-From
		wires   map[wire]condition
		changed chan struct{} // closed and replaced at each change

		cutsUnknown bool // see cutUnknown
	}
}

// wire is one direction between two members, by their names.
type wire struct{ from, to string }

// condition is the fault of a wire. The zero value is no fault.
type condition struct {
	cut   bool
	delay time.Duration
}

func newNetwork() *network {
	n := &network{}
	n.mu.names, n.mu.wires, n.mu.changed = map[string]string{}, map[wire]condition{}, make(chan struct{})
	return n
}

// nameMember tells the network which member has an id. Until then, connections from that id count
// as from an unknown member.
func (n *network) nameMember(id uint64, name string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.mu.names[fmt.Sprintf("%x", id)] = name
	n.notifyChange()
}

// notifyChange wakes the goroutines that wait for a change of the network. The caller holds the
// lock.
func (n *network) notifyChange() {
	close(n.mu.changed)
	n.mu.changed = make(chan struct{})
}

// set changes the condition of the wire from one member to another.
func (n *network) set(from, to string, c condition) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if c == (condition{}) {
		delete(n.mu.wires, wire{from, to})
	} else {
		n.mu.wires[wire{from, to}] = c
	}
	n.notifyChange()
}

// heal removes the faults of all wires.
func (n *network) heal() {
	n.mu.Lock()
	defer n.mu.Unlock()
	clear(n.mu.wires)
	n.mu.cutsUnknown = false
	n.notifyChange()
}

// cutUnknown cuts all connections whose dialler is not known, until heal. Only raft's connections
// name their dialler, so without it an isolated member can still poll the others.
func (n *network) cutUnknown() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.mu.cutsUnknown = true
	n.notifyChange()
}

// partition cuts the wires in both directions between each member of some and each of others.
func (n *network) partition(some, others []string) {
	for _, a := range some {
		for _, b := range others {
			n.set(a, b, condition{cut: true})
			n.set(b, a, condition{cut: true})
		}
	}
}

// conditionBetween returns the condition between a dialler, given by its id, and a member, in the
// direction asked for, and a channel that is closed when it may have changed. A dialler that is not
// known shares the member's fate: its bytes pass while any wire of the member in that direction is
// good.
func (n *network) conditionBetween(dialler, member string, toMember bool) (condition, <-chan struct{}) {
	n.mu.Lock()
	defer n.mu.Unlock()
	others := []string{n.mu.names[dialler]}
	if others[0] == "" {
		if n.mu.cutsUnknown {
			return condition{cut: true}, n.mu.changed
		}
		others = others[:0]
		for _, name := range n.mu.names {
			if name != member && !slices.Contains(others, name) {
				others = append(others, name)
			}
		}
	}
	var best condition
	for i, other := range others {
		w := wire{member, other}
		if toMember {
			w = wire{other, member}
		}
		if c := n.mu.wires[w]; i == 0 || best.cut && !c.cut {
			best = c
		}
	}
	return best, n.mu.changed
}

// String lists the wires with a fault.
func (n *network) String() string {
	n.mu.Lock()
	defer n.mu.Unlock()
	var all []string
	for w, c := range n.mu.wires {
		text := fmt.Sprintf("%s>%s", w.from, w.to)
		if c.cut {
			text += " cut"
		}
		if c.delay > 0 {
			text += fmt.Sprintf(" +%v", c.delay)
		}
		all = append(all, text)
	}
	slices.Sort(all)
	return strings.Join(all, ", ")
}
