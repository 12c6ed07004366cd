package console

import (
	"context"
	"hash/maphash"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// interimTime bounds the search of "What changed?" for deletions.
const interimTime = 6 * time.Second

// interimDeletions are the keys that were deleted after a state, but that a comparison with the
// present does not show. Most of them were also created after that state.
type interimDeletions struct {
	Count        int
	Rows         []link // up to planRows
	Before       string // the address of the page that restores the state before the first deletion
	IsIncomplete bool
}

// More returns the number of keys without a row.
func (d interimDeletions) More() int { return d.Count - len(d.Rows) }

// keySet is a set of keys, whose memory does not depend on their length.
type keySet struct {
	seed   maphash.Seed
	hashes map[uint64]bool
}

func newKeySet() keySet { return keySet{maphash.MakeSeed(), map[uint64]bool{}} }

// add adds a key, and reports whether it is new.
func (s keySet) add(key []byte) bool {
	hash := maphash.Bytes(s.seed, key)
	isNew := !s.hashes[hash]
	s.hashes[hash] = true
	return isNew
}

// findInterimDeletions returns the selected keys that were deleted after the revision since, up to
// last. It leaves out the keys in listed, and adds the others to it. A failure only makes the
// result incomplete, because the rest of the page does not need it.
func (r *reader) findInterimDeletions(
	ctx context.Context, s selection, since, last int64, listed keySet,
) (d interimDeletions) {
	ctx, cancel := context.WithTimeout(ctx, interimTime)
	defer cancel()
	add := func(e *mvccpb.Event) error {
		if !listed.add(e.Kv.Key) {
			return nil
		}
		if d.Count == maxPlanKeys {
			return errPlanTooLarge
		}
		if d.Count == 0 {
			d.Before = r.addressOf(s, "changed", "since", formatNumber(e.Kv.ModRevision-1), "only", "yes")
		}
		if key := string(e.Kv.Key); d.Count < planRows {
			d.Rows = append(d.Rows, link{Text: formatName(key), Address: r.address("versions", "key", key)})
		}
		d.Count++
		return nil
	}

	for from := since + 1; from <= last; {
		compacted, err := r.bulkClient().ReadDeletions(ctx, s.keys(), from, last, add)
		d.IsIncomplete = d.IsIncomplete || err != nil || compacted > 0
		if err != nil || compacted <= from {
			break
		}
		from = compacted
	}
	return d
}
