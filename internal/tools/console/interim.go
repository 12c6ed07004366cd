package console

import (
	"cmp"
	"context"
	"errors"
	"hash/maphash"
	"maps"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/tools/keyspace/past"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
)

const (
	// interimTime bounds the search of "What changed?" for deletions.
	interimTime = 6 * time.Second
	// maxInterimNames bounds the memory for the names of the deleted keys, in bytes.
	maxInterimNames = 32 << 20
	// A transaction looks for up to existenceBatch keys, or reads up to valueBatch values.
	existenceBatch, valueBatch = 100, 16
)

// interimDeletions are the keys that were created after a state and are deleted now, so that a
// comparison with the present does not show them.
type interimDeletions struct {
	keyList
	Restore      string // the address of the page that restores them
	IsCompacted  bool   // the history lacks the beginning of the period
	IsIncomplete bool   // it was not read to its end
	// Later has the keys that the restore brings back, although they had another value before their
	// deletion. Each address restores that value instead.
	Later keyList
}

// keyList counts keys, and has rows for the first planRows of them.
type keyList struct {
	Count int
	Rows  []link
}

func (l *keyList) add(key, address string) {
	if l.Count++; l.Count <= planRows {
		l.Rows = append(l.Rows, link{Text: formatName(key), Address: address})
	}
}

// More returns the number of keys without a row.
func (l keyList) More() int { return l.Count - len(l.Rows) }

// stepSet has the keys of a plan's steps. Its memory does not depend on their length.
type stepSet struct {
	seed maphash.Seed
	// created has, by the hash of a key, the hash of the value with which the step creates it. It
	// has 0 for other steps.
	created map[uint64]uint64
}

func newStepSet() stepSet { return stepSet{maphash.MakeSeed(), map[uint64]uint64{}} }

func (s stepSet) hash(text []byte) uint64 { return maphash.Bytes(s.seed, text) | 1 }

func (s stepSet) add(step revert.Step) {
	s.created[s.hash(step.Key())] = 0
	if step.Before == nil && step.Skipped == "" {
		s.created[s.hash(step.Key())] = s.hash(step.After.Value)
	}
}

// lastDeletions has the revision of each key's last deletion.
type lastDeletions map[string]int64

// Matches implements revert.Filter.
func (d lastDeletions) Matches(key []byte) bool { return d[string(key)] != 0 }

// interimSearch is the result of findInterim.
type interimSearch struct {
	found       lastDeletions
	recreated   lastDeletions // of the differing keys that their steps create
	isCompacted bool          // the beginning of the period is compacted
	stopped     error         // why the search has ended early, or nil
}

// findInterim returns the selected keys that were deleted after the revision since, and do not
// exist at the revision preview. It leaves out the differing keys, which existed at since. The list
// and the restore both use it, so they agree.
//
// A compaction only hides keys. But if the search stops early, as it does after searchTime, the
// last deletion of a key may be missing too.
func (r *reader) findInterim(
	ctx context.Context, s selection, since, preview int64, differing stepSet, searchTime time.Duration,
) (search interimSearch, err error) {
	// The value before a deletion is gone if that revision is compacted.
	oldest, err := r.findOldest(ctx, s)
	if err != nil {
		return search, err
	}

	found, recreated, nameBytes := lastDeletions{}, lastDeletions{}, 0
	add := func(e *mvccpb.Event) error {
		into := found
		if value, differs := differing.created[differing.hash(e.Kv.Key)]; value != 0 {
			into = recreated
		} else if differs {
			return nil
		}
		if !into.Matches(e.Kv.Key) {
			nameBytes += len(e.Kv.Key)
		}
		if len(found) == maxPlanKeys || nameBytes > maxInterimNames {
			return errPlanTooLarge
		}
		into[string(e.Kv.Key)] = e.Kv.ModRevision
		return nil
	}

	search = interimSearch{found: found, recreated: recreated, isCompacted: oldest.Revision > since}
	if first := max(since, oldest.Revision) + 1; first <= preview {
		searchCtx, cancel := context.WithTimeout(ctx, searchTime)
		defer cancel()
		compacted, err := r.bulkClient().ReadDeletions(searchCtx, s.keys(), first, preview, add)
		search.isCompacted, search.stopped = search.isCompacted || compacted > 0, err
	}

	exists := func(key string) clientv3.Op {
		return clientv3.OpGet(key, clientv3.WithRev(preview), clientv3.WithKeysOnly())
	}
	err = r.readEach(ctx, found, existenceBatch, exists, func(kv *mvccpb.KeyValue) error {
		delete(found, string(kv.Key))
		return nil
	})
	return search, err
}

// readEach sends a read for each key, some at a time, and calls fn for the results in key order.
func (r *reader) readEach(
	ctx context.Context, keys lastDeletions, batchSize int, read func(key string) clientv3.Op,
	fn func(*mvccpb.KeyValue) error,
) error {
	for batch := range slices.Chunk(slices.Sorted(maps.Keys(keys)), batchSize) {
		var reads []clientv3.Op
		for _, key := range batch {
			reads = append(reads, read(key))
		}
		res, err := r.bulkClient().Send(ctx, clientv3.OpTxn(nil, reads, nil))
		if err != nil {
			return err
		}

		for _, one := range res.Txn().Responses {
			for _, kv := range one.GetResponseRange().GetKvs() {
				if err := fn(kv); err != nil {
					return err
				}
			}
		}
	}
	return nil
}

// listInterim returns the part of "What changed?" that a comparison of two states does not show.
// stateName is as in offerRestore. A failure only makes the result incomplete, because the rest of
// the page does not need it.
func (r *reader) listInterim(
	ctx context.Context, s selection, stateName string, u past.Undo, differing stepSet,
) (d interimDeletions) {
	search, err := r.findInterim(ctx, s, u.Target.Revision, u.Preview, differing, interimTime)
	if err != nil {
		return interimDeletions{IsIncomplete: true}
	}

	d.Later, err = r.findLaterValues(ctx, search.recreated, u.Target.Revision, differing)
	d.IsCompacted, d.IsIncomplete = search.isCompacted, search.stopped != nil || err != nil
	if r.isOn("only") { // the user has asked only for the keys of that state
		return d
	}
	d.Restore = r.addressOf(s, "changed", "since", stateName, "interim", "yes")
	for _, key := range slices.Sorted(maps.Keys(search.found)) {
		d.add(key, r.address("versions", "key", key))
	}
	return d
}

// findLaterValues returns the deleted keys whose last value was written after the revision since,
// and differs from the one that their step writes.
func (r *reader) findLaterValues(
	ctx context.Context, deleted lastDeletions, since int64, steps stepSet,
) (later keyList, err error) {
	lastVersion := func(options ...clientv3.OpOption) func(string) clientv3.Op {
		return func(key string) clientv3.Op {
			return clientv3.OpGet(key, append(options, clientv3.WithRev(deleted[key]-1))...)
		}
	}

	// Most keys were not written again, so read only the values of the others.
	rewritten, withoutValue := lastDeletions{}, lastVersion(clientv3.WithKeysOnly())
	err = r.readEach(ctx, deleted, existenceBatch, withoutValue, func(kv *mvccpb.KeyValue) error {
		if kv.ModRevision > since {
			rewritten[string(kv.Key)] = deleted[string(kv.Key)]
		}
		return nil
	})
	if err != nil {
		return later, err
	}
	err = r.readEach(ctx, rewritten, valueBatch, lastVersion(), func(kv *mvccpb.KeyValue) error {
		if key := string(kv.Key); steps.hash(kv.Value) != steps.created[steps.hash(kv.Key)] {
			later.add(key, r.address("changed", "key", key, "since", formatNumber(deleted[key]-1)))
		}
		return nil
	})
	return later, err
}

// narrowToInterim changes the undo to a state into one that restores the keys of findInterim, each
// with its last value before its deletion. The caller must close the result, also after an error.
func (r *reader) narrowToInterim(ctx context.Context, s selection, u past.Undo) (*revert.SavedKeys, error) {
	values, differing := revert.NewSavedKeys(""), newStepSet()
	var limits plan
	err := u.Steps(ctx, func(step revert.Step) error {
		differing.add(step)
		return limits.count(step)
	})
	if err = errors.Join(err, u.Close()); err != nil {
		return values, err
	}
	search, err := r.findInterim(ctx, s, u.Target.Revision, u.Preview, differing, bulkTimeout)
	if err = cmp.Or(err, search.stopped); err != nil {
		return values, err
	}

	found := search.found
	limits = plan{}
	lastValue := func(key string) clientv3.Op { return clientv3.OpGet(key, clientv3.WithRev(found[key]-1)) }
	err = r.readEach(ctx, found, valueBatch, lastValue, func(kv *mvccpb.KeyValue) error {
		return cmp.Or(limits.count(revert.Step{Change: revert.Change{After: kv}}), values.Add(kv))
	})
	u.Keys.Filter, u.Target.Saved = found, values
	return values, err
}
