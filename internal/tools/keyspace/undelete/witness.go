package undelete

import (
	"context"
	"math"
	"slices"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/kubernetes"
)

// An API server that cannot read a value loses its watch of that kind. For up to 30 seconds it
// opens the watch again without a pause, and then it has none while the value exists. So the
// watches of the cluster test an encryption key that nothing in the store proves.

const (
	// Other clients open and close watches too, so only what lasts for some intervals counts.
	intervals      = 3
	sampleInterval = 500 * time.Millisecond

	// usualStreams is how many new streams in an interval are unremarkable in a quiet cluster.
	usualStreams = 2

	countTimeout = 15 * time.Second
)

// witness watches the API servers while the undo writes values with an assumed key.
type witness struct {
	count func(context.Context) (remote.Watches, error)
	sleep func(context.Context, time.Duration) bool

	puts []kubernetes.Put // the values that may have been written

	// The fewest open watches, and the fewest new streams in an interval, before the first value.
	open, newStreams int
}

// expect must be called before each write.
func (w *witness) expect(ctx context.Context, writes []kubernetes.Write) (err error) {
	var assumed []kubernetes.Put
	for _, write := range writes {
		for _, put := range write.Puts {
			if put.IsAssumed {
				assumed = append(assumed, put)
			}
		}
	}
	if len(assumed) > 0 && len(w.puts) == 0 {
		w.open, w.newStreams = math.MaxInt, math.MaxInt
		err = w.sample(ctx, func(open, newStreams int) bool {
			w.open, w.newStreams = min(w.open, open), min(w.newStreams, newStreams)
			return true
		})
	}
	w.puts = append(w.puts, assumed...)
	return err
}

// seesFailure reports whether a watch has failed since the assumed values.
func (w *witness) seesFailure(ctx context.Context) (fails bool, err error) {
	if len(w.puts) > 0 {
		err = w.sample(ctx, func(open, newStreams int) bool {
			fails = open < w.open || newStreams > 2*w.newStreams+usualStreams
			return fails
		})
	}
	return fails, err
}

// sample passes the watches after each of some intervals to fn, until it returns false. A count
// that fails is 0, so a member that falls silent after the write looks like a lost watch.
func (w *witness) sample(ctx context.Context, fn func(open, newStreams int) (more bool)) error {
	var previous remote.Watches
	for i := range intervals + 1 {
		if i > 0 && !w.sleep(ctx, sampleInterval) {
			break
		}
		now, err := w.count(ctx)
		if err != nil && len(w.puts) == 0 {
			return err
		}
		if i > 0 && !fn(now.Open, max(now.Streams-previous.Streams, 0)) {
			break
		}
		previous = now
	}
	return ctx.Err()
}

// countWatches adds up the watches of all members.
func (u *Undo) countWatches(ctx context.Context) (remote.Watches, error) {
	ctx, cancel := context.WithTimeout(ctx, countTimeout)
	defer cancel()
	list, err := u.client.MemberList(ctx)
	if err != nil {
		return remote.Watches{}, err
	}
	return u.members.CountWatches(ctx, list.Members)
}

// takeBack removes the values with an assumed key if an API server has stopped watching. The next
// plans skip them.
func (u *Undo) takeBack(ctx context.Context, r *run) error {
	if fails, err := r.witness.seesFailure(ctx); err != nil || !fails {
		return err
	}

	for _, put := range r.witness.puts {
		// An API server that has changed the object could read it.
		isUnchanged := clientv3.Compare(clientv3.Value(put.Key), "=", string(put.Value))
		operations := []clientv3.Op{clientv3.OpDelete(put.Key), clientv3.OpPut(u.recovery.DoubtOrigin(put))}
		res, err := u.client.Send(ctx, clientv3.OpTxn([]clientv3.Cmp{isUnchanged}, operations, nil))
		if err != nil {
			return err
		}
		r.result.Revision = res.Txn().Header.Revision
	}

	r.witness.puts, r.quietFor = nil, 0
	r.result.Advice = slices.DeleteFunc(r.result.Advice, kubernetes.Advice.IsForAssumedKey)
	u.recovery.RefuteAssumedKeys()
	return nil
}
