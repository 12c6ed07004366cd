package undelete

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
	"github.com/dolmen-io/dolmen/internal/kubernetes"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
)

var errOutdated = errors.New("other clients keep changing the objects")

// maxPlanAge is how long a plan is followed. Its addresses have the time of the plan, and
// Kubernetes spares them for one minute.
const maxPlanAge = 20 * time.Second

// writer writes plans in transactions.
type writer struct {
	client *revert.Client

	mu         sync.Mutex // guards the other fields while families are written
	result     Result
	written    map[string]int  // how often each object was brought back, by key
	isRestored map[string]bool // the keys in result.Restored
	isNoted    map[kubernetes.Remark]bool
	// conflicts counts the plans that were outdated since the last transaction.
	conflicts int
	quietFor  time.Duration // the pauses since the last transaction
}

func newWriter(c *revert.Client) *writer {
	return &writer{
		client: c, written: map[string]int{}, isRestored: map[string]bool{}, isNoted: map[kubernetes.Remark]bool{},
	}
}

// addRemarks records what a plan tells the user. A later plan lacks the notes on objects that are
// back, and does not know that a claim is back without its data.
func (w *writer) addRemarks(plan *kubernetes.Plan) {
	lost := slices.DeleteFunc(w.result.Skipped, func(r kubernetes.Remark) bool {
		return r.Reason != kubernetes.Reclaimed || slices.Contains(plan.Skipped, r)
	})
	w.result.Skipped, w.result.IsBlocked = slices.Concat(plan.Skipped, lost), plan.IsBlocked
	for _, a := range plan.Advice {
		if !w.isNoted[a.Remark] {
			w.isNoted[a.Remark] = true
			w.result.Advice = append(w.result.Advice, a)
		}
	}
	for _, note := range plan.Notes {
		if !w.isNoted[note] {
			w.isNoted[note] = true
			w.result.Notes = append(w.result.Notes, note)
		}
	}
}

// dropRestored takes objects that have not stayed out of the result.
func (w *writer) dropRestored(keys []string) {
	for _, key := range keys {
		delete(w.isRestored, key)
	}
	w.result.Restored = slices.DeleteFunc(w.result.Restored, func(put kubernetes.Put) bool {
		return !w.isRestored[put.Key]
	})
}

// write commits writes in their order, each family in a transaction of its own. It stops with
// errOutdated if a new plan is needed.
func (w *writer) write(ctx context.Context, writes []kubernetes.Write) error {
	var families [][]kubernetes.Write
	for i, write := range writes {
		if i == 0 || !write.Follows {
			families = append(families, nil)
		}
		families[len(families)-1] = append(families[len(families)-1], write)
	}
	isIndependent := func(i int) bool {
		return !slices.ContainsFunc(families[i], func(w kubernetes.Write) bool { return !w.IsIndependent })
	}

	outdated := time.Now().Add(maxPlanAge)
	err := revert.WriteInTurns(ctx, len(families), isIndependent, func(ctx context.Context, i int) error {
		return w.writeFamily(ctx, families[i], outdated)
	})
	if err != nil {
		w.conflicts++
	}
	return err
}

// writeFamily commits a family, in one transaction if it fits. It begins none after a time.
func (w *writer) writeFamily(ctx context.Context, writes []kubernetes.Write, outdated time.Time) error {
	for len(writes) > 0 {
		if time.Now().After(outdated) {
			return errOutdated
		}

		n := measureBatch(writes)
		err := w.commit(ctx, writes[:n])
		for n > 1 && rpcerr.IsTooLarge(err) { // the cluster has lower limits than the default ones
			n /= 2
			err = w.commit(ctx, writes[:n])
		}
		if err != nil {
			return err
		}
		writes = writes[n:]
	}
	return nil
}

// measureBatch returns how many of the first writes fit into one transaction.
func measureBatch(writes []kubernetes.Write) int {
	conditions := map[string]int64{} // each put has one
	bytes := 0
	for i, w := range writes {
		maps.Copy(conditions, w.Conditions)
		for _, put := range w.Puts {
			bytes += 2*len(put.Key) + len(put.Value)
		}
		if i > 0 && (len(conditions) > revert.MaxSteps || bytes > revert.MaxStepBytes) {
			return i
		}
	}
	return len(writes)
}

// commit writes one transaction. If only a bitmap has changed meanwhile, it merges that anew.
func (w *writer) commit(ctx context.Context, writes []kubernetes.Write) error {
	var failed map[string]int64
	for range maxAttempts {
		conditions, operations, err := w.mergeBitmaps(ctx, writes)
		if err != nil {
			return err
		}
		for _, write := range writes {
			maps.Copy(conditions, write.Conditions)
			for _, put := range write.Puts {
				operations = append(operations, clientv3.OpPut(put.Key, string(put.Value)))
			}
			for _, key := range write.Removals {
				operations = append(operations, clientv3.OpDelete(key))
			}
		}
		if maps.Equal(conditions, failed) {
			break
		}

		var compares []clientv3.Cmp
		for key, revision := range conditions {
			compares = append(compares, clientv3.Compare(clientv3.ModRevision(key), "=", revision))
		}
		res, err := w.client.Send(ctx, clientv3.OpTxn(compares, operations, nil))
		if err != nil {
			return err
		}
		if res.Txn().Succeeded {
			w.count(writes, res.Txn().Header.Revision)
			return nil
		}
		failed = conditions
	}
	return errOutdated
}

// mergeBitmaps reads the bitmaps in which writes reserve something. It returns their revisions, and
// the puts of their new values.
func (w *writer) mergeBitmaps(
	ctx context.Context, writes []kubernetes.Write,
) (revisions map[string]int64, puts []clientv3.Op, err error) {
	byKey := map[string][]kubernetes.Reservation{}
	for _, write := range writes {
		for _, r := range write.Reservations {
			byKey[r.Key] = append(byKey[r.Key], r)
		}
	}

	revisions = map[string]int64{}
	for key, reservations := range byKey {
		res, err := w.client.Send(ctx, clientv3.OpGet(key))
		if err != nil {
			return nil, nil, err
		}
		if len(res.Get().Kvs) == 0 {
			return nil, nil, errOutdated
		}

		bitmap := res.Get().Kvs[0]
		for _, r := range reservations {
			var isFree bool
			if bitmap.Value, isFree = r.Apply(bitmap.Value); !isFree {
				return nil, nil, errOutdated
			}
		}
		revisions[key] = bitmap.ModRevision
		puts = append(puts, clientv3.OpPut(key, string(bitmap.Value)))
	}
	return revisions, puts, nil
}

func (w *writer) count(writes []kubernetes.Write, revision int64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.result.Revision, w.quietFor, w.conflicts = max(w.result.Revision, revision), 0, 0
	for _, write := range writes {
		for _, put := range write.Puts {
			if put.Object == "" {
				continue
			}
			w.written[put.Key]++
			if !w.isRestored[put.Key] {
				w.isRestored[put.Key] = true
				w.result.Restored = append(w.result.Restored, put)
			}
		}
	}
}
