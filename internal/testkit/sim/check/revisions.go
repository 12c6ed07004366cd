package check

import (
	"bytes"
	"errors"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/testkit/clientcheck"
	"github.com/dolmen-io/dolmen/internal/watch"
)

// Revisions checks that a revision is used once: every member changes the same keys in the same way
// in it. The changes that it has seen are the history of the store, with which answers and watches
// are compared.
type Revisions struct {
	*clientcheck.History
	report Report
	events []watch.Event // of all revisions, in order
	starts []int         // where the events of a revision begin, by revision
}

// NewRevisions returns a checker of an empty store.
func NewRevisions(report Report) *Revisions {
	return &Revisions{History: clientcheck.NewHistory(), report: report, starts: []int{0, 0}}
}

// Events returns the events of all revisions, in order. The caller does not change them.
func (r *Revisions) Events() []watch.Event { return r.events }

// CheckApplied checks what a turn has made of a member that was at revision from before. It fails
// if the member cannot read events.
func (r *Revisions) CheckApplied(m *membership.Member, st *state.State, from int64, turn *state.ApplyResult) error {
	index, current := turn.View.Applied.Index, turn.View.KV.CurrentRevision()
	events, from := turn.Events, min(from, r.NewestRevision())
	if countRevisions(events) < current-from {
		// The turn has no events of an entry that changes much, nor of what this member had applied
		// when it crashed. Watchers read them too. Compacted events are left out if another member
		// has shown them.
		if compacted := turn.View.KV.CompactedRevision(); compacted <= r.NewestRevision() {
			from = max(from, compacted)
		}
		events = nil
		err := st.ReadEvents(from+1, current, nil, []byte{0}, func(e watch.Event) bool {
			events = append(events, e)
			return true
		})
		if err != nil {
			return err
		}
	}
	for len(events) > 0 {
		n := 1
		for n < len(events) && events[n].Main == events[0].Main {
			n++
		}
		r.checkRevision(m, index, events[:n])
		events = events[n:]
	}
	if current > r.NewestRevision() {
		r.report("revisions", "%s is at revision %d at index %d, nothing has led there from %d", m.Name, current, index,
			r.NewestRevision())
	}
	return nil
}

// countRevisions returns how many revisions have events.
func countRevisions(events []watch.Event) (n int64) {
	for i := range events {
		if i == 0 || events[i].Main != events[i-1].Main {
			n++
		}
	}
	return n
}

// checkRevision compares all events of a revision with those of other members, or records them.
func (r *Revisions) checkRevision(m *membership.Member, index uint64, events []watch.Event) {
	main, newest := events[0].Main, r.NewestRevision()
	if main == newest+1 {
		r.starts = append(r.starts, len(r.events))
		r.events = append(r.events, events...)
		for i := range events {
			r.recordEvent(m, &events[i])
		}
		return
	}
	if main > newest+1 {
		r.report("revisions", "%s makes revision %d at index %d after %d", m.Name, main, index, newest)
		return
	}
	known := r.eventsOf(main)
	same := slices.EqualFunc(known, events, func(a, b watch.Event) bool {
		return a.Main == b.Main && a.Sub == b.Sub && a.Delete == b.Delete && bytes.Equal(a.Key, b.Key) &&
			bytes.Equal(a.KV, b.KV)
	})
	if !same {
		r.report("revisions", "%s makes revision %d at index %d out of %s, another member has made it out of %s",
			m.Name, main, index, keysOf(events), keysOf(known))
	}
}

func (r *Revisions) recordEvent(m *membership.Member, e *watch.Event) {
	if e.Delete {
		r.Delete(e.Main, string(e.Key))
		return
	}
	kv, err := mvcc.DecodeKeyValue(e.KV)
	if err != nil {
		r.report("failure", "%s makes an event that cannot be read: %v", m.Name, err)
		return
	}
	r.Put(e.Main, string(e.Key), string(kv.Value))
}

// eventsOf returns the events of a revision that is known.
func (r *Revisions) eventsOf(main int64) []watch.Event {
	end := len(r.events)
	if main < r.NewestRevision() {
		end = r.starts[main+1]
	}
	return r.events[r.starts[main]:end]
}

func keysOf(events []watch.Event) string {
	var all []string
	for _, e := range events {
		all = append(all, string(e.Key))
	}
	return strings.Join(all, " ")
}

// Contents checks that members which have applied the same entries have the same content, tables
// included.
type Contents struct {
	report Report
	at     map[uint64]Sum // by applied index

	first string // member that was compared first at the end of the run
	sum   Sum    // of its content
	hash  uint32 // of its keys
}

// NewContents returns a checker that has seen no member.
func NewContents(report Report) *Contents { return &Contents{report: report, at: map[uint64]Sum{}} }

// CheckMember compares the content of a member. The caller leaves out members that are removing
// compacted revisions, which each does at its own pace.
func (c *Contents) CheckMember(m *membership.Member, index uint64, got Sum) {
	want, known := c.at[index]
	if !known {
		c.at[index] = got
	} else if want != got {
		c.report("state", "%s has another content at index %d than another member: %x, not %x", m.Name,
			index, got, want)
	}
}

// CheckFinal compares a member with the others at the end of the run, when all have applied the
// same: by a sum of its engine that is taken anew, and by the hash that operators see.
func (c *Contents) CheckFinal(m *membership.Member, eng engine.Engine, sum Sum, st *state.State) {
	again, err := SumOf(eng)
	if err != nil {
		c.report("failure", "read what %s has: %v", m.Name, err)
		return
	}
	if again != sum {
		c.report("state", "the content of %s is not what its batches made: %x, not %x", m.Name, again, sum)
	}
	v := st.AcquireView()
	defer v.Release()
	hash, err := v.KV.HashByRev(0)
	switch {
	case err != nil:
		c.report("failure", "hash what %s has: %v", m.Name, err)
	case c.first == "":
		c.first, c.sum, c.hash = m.Name, sum, hash.Sum
	case sum != c.sum || hash.Sum != c.hash:
		c.report("state", "at the end %s and %s differ: %x and %x, %x and %x", c.first, m.Name, c.sum, sum,
			c.hash, hash.Sum)
	}
}

// Sum is a checksum of the content of an engine, which can follow each batch: the sum of the hashes
// of all pairs of key and value. Revisions are apart from the tables, because a compaction removes
// them at each member's own pace.
type Sum struct{ revisions, tables uint64 }

// SumOf returns the checksum of all that an engine holds.
func SumOf(e engine.Engine) (s Sum, err error) {
	sn, err := e.Snapshot()
	if err != nil {
		return s, err
	}
	err = sn.Scan(nil, nil, false, func(key, value []byte) bool {
		s.addPair(key, PairSum(key, value))
		return true
	})
	return s, errors.Join(err, sn.Close())
}

// AddBatch follows a batch that is about to be committed to an engine.
func (s *Sum) AddBatch(before engine.Engine, b *engine.Batch) error {
	changed := map[string][]byte{} // by this batch; nil if deleted
	old := func(key []byte) ([]byte, error) {
		if v, ok := changed[string(key)]; ok {
			return v, nil
		}
		v, err := before.Get(key)
		if errors.Is(err, engine.ErrNotFound) {
			return nil, nil
		}
		return v, err
	}
	set := func(key, value []byte) error {
		v, err := old(key)
		if err != nil {
			return err
		}
		if v != nil {
			s.addPair(key, -PairSum(key, v))
		}
		if value != nil {
			s.addPair(key, PairSum(key, value))
		}
		changed[string(key)] = value
		return nil
	}
	for _, op := range b.Ops() {
		var err error
		switch op.Kind {
		case engine.OpPut:
			value := op.Value
			if value == nil {
				value = []byte{}
			}
			err = set(op.Key, value)
		case engine.OpDelete:
			err = set(op.Key, nil)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (s *Sum) addPair(key []byte, by uint64) {
	if key[0] < engine.TableMeta {
		s.revisions += by
	} else {
		s.tables += by
	}
}

// PairSum is FNV-1a over the key's length, key and value, mixed at the end so that sums of it do
// not cancel out.
func PairSum(key, value []byte) uint64 {
	const offset, prime = 14695981039346656037, 1099511628211
	h := (offset ^ uint64(len(key))) * prime
	for _, b := range key {
		h = (h ^ uint64(b)) * prime
	}
	for _, b := range value {
		h = (h ^ uint64(b)) * prime
	}
	h = (h ^ h>>30) * 0xbf58476d1ce4e5b9
	h = (h ^ h>>27) * 0x94d049bb133111eb
	return h ^ h>>31
}
