package lease

import (
	"iter"
	"maps"
	"slices"
)

// maxSliceKeys is the size at which a keySet turns from a slice into a map. Most leases have one or
// two keys, and a million maps would need ten times the memory of the leases. Scanning eight
// strings is cheaper than hashing one.
const maxSliceKeys = 8

// keySet is a set of keys: a slice at first, and a map once it has had more than maxSliceKeys.
// Invariant: few is nil if many is not.
type keySet struct {
	few  []string
	many *manyKeys
}

// manyKeys is the large form of a keySet.
type manyKeys struct {
	keys map[string]struct{}

	// lowest and highest bound all keys. They may have been removed since.
	lowest, highest string
}

func (m *manyKeys) add(key string) {
	m.keys[key] = struct{}{}
	m.lowest, m.highest = min(m.lowest, key), max(m.highest, key)
}

// add adds a key, unless the set has it. Beyond maxSliceKeys keys, the set changes from a slice to
// a map.
func (s *keySet) add(key string) {
	if s.many != nil {
		s.many.add(key)
		return
	}

	if slices.Contains(s.few, key) {
		return
	}
	if len(s.few) < maxSliceKeys {
		s.few = append(s.few, key)
		return
	}

	s.many = &manyKeys{keys: make(map[string]struct{}, 2*maxSliceKeys), lowest: key, highest: key}
	for _, k := range s.few {
		s.many.add(k)
	}
	s.many.add(key)
	s.few = nil
}

// remove removes a key and reports whether the set is empty.
func (s *keySet) remove(key string) (empty bool) {
	if s.many != nil {
		delete(s.many.keys, key)
	} else if i := slices.Index(s.few, key); i >= 0 {
		s.few = slices.Delete(s.few, i, i+1)
	}
	return s.count() == 0
}

// count returns the number of keys, 0 for a nil set.
func (s *keySet) count() int {
	switch {
	case s == nil:
		return 0
	case s.many != nil:
		return len(s.many.keys)
	}
	return len(s.few)
}

// all returns the keys in any order.
func (s *keySet) all() iter.Seq[string] {
	if s.many != nil {
		return maps.Keys(s.many.keys)
	}
	return slices.Values(s.few)
}

// list returns the keys in any order, and nil for a nil set.
func (s *keySet) list() []string {
	if s == nil {
		return nil
	}
	return slices.AppendSeq(make([]string, 0, s.count()), s.all())
}
