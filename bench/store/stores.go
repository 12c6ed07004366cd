package main

import (
	"fmt"
	"math/rand/v2"
	"slices"

	"github.com/dolmen-io/dolmen/bench/measure"
)

// store is the interface of the measured key spaces. One goroutine uses all methods; another one
// may call count and read concurrently.
type store interface {
	// put stores a value in its own transaction. The store may retain key and value.
	put(key, value []byte) error
	// delete removes a key in its own transaction.
	delete(key []byte) error
	// commit makes all transactions readable.
	commit() error
	// flush makes all transactions readable and durable.
	flush() error
	// dropHistory drops data that the store keeps only for a minute.
	dropHistory() error
	// revision returns the revision of the last transaction.
	revision() int64
	// count returns the number of keys in a range at a revision, 0 for the current one.
	count(in keyRange, revision int64) (int, error)
	// readRange reads the first limit keys of a range at a revision, or all if limit is 0. Like a
	// Range request it also determines whether there are more keys, and the count of the whole
	// range.
	readRange(in keyRange, revision int64, limit int) (keys, count int, err error)
	// compact makes all revisions before the current one unreadable. They are removed in the
	// background, or by step, which the caller must call between its other calls until it returns
	// true.
	compact() (step func() (done bool, err error), err error)
	close() error
}

// keyRange is the range [from, to), or the single key from if to is empty.
type keyRange struct{ from, to []byte }

var allKeys = keyRange{[]byte("/registry/pods/"), []byte("/registry/pods0")}

// openStore opens the store of a subject in a directory.
func openStore(subject, dir string) (store, error) {
	if subject == measure.Reference {
		return openEtcd(dir)
	}
	return openDolmen(subject, dir)
}

// randomValue returns a random value, which no engine can compress. It depends only on the
// arguments, so all stores get the same values.
func randomValue(key int, generation uint64, size int) []byte {
	rng := rand.NewPCG(uint64(key), generation)
	v := make([]byte, 0, size+8)
	for len(v) < size {
		r := rng.Uint64()
		v = append(v, byte(r), byte(r>>8), byte(r>>16), byte(r>>24), byte(r>>32), byte(r>>40), byte(r>>48), byte(r>>56))
	}
	return slices.Clip(v[:size])
}

// keySize is the length of a key in bytes, that of a Kubernetes pod's key with a short namespace.
const keySize = 40

// keyName returns the key with number i. Consecutive numbers are in different namespaces.
func keyName(i int) []byte {
	return fmt.Appendf(nil, "/registry/pods/namespace-%02d/pod-%08d", i%100, i/100)
}

// sortedKeys returns the first n keys in lexical order.
func sortedKeys(n int) [][]byte {
	keys := make([][]byte, n)
	for i := range keys {
		keys[i] = keyName(i)
	}
	slices.SortFunc(keys, func(a, b []byte) int { return slices.Compare(a, b) })
	return keys
}

// putKeys puts n keys in a random order, which is the same for all stores.
func putKeys(s store, n, valueSize int, generation uint64) error {
	rng := rand.New(rand.NewPCG(1, generation))
	for _, i := range rng.Perm(n) {
		if err := s.put(keyName(i), randomValue(i, generation, valueSize)); err != nil {
			return err
		}
	}
	return s.commit()
}

// changeKeys overwrites a twentieth of n keys, and deletes every fourth of these before. It returns
// the changed keys.
func changeKeys(s store, n, valueSize int, generation uint64) ([][]byte, error) {
	rng := rand.New(rand.NewPCG(2, generation))
	changed := make([][]byte, 0, n/20+1)
	for i := range cap(changed) {
		at := rng.IntN(n)
		k := keyName(at)
		if i%4 == 0 {
			if err := s.delete(k); err != nil {
				return nil, err
			}
		}
		if err := s.put(k, randomValue(at, generation, valueSize)); err != nil {
			return nil, err
		}
		changed = append(changed, k)
	}
	return changed, s.commit()
}
