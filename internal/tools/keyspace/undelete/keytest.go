package undelete

import (
	"context"
	"errors"
	"slices"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/kubernetes"
)

// An API server that cannot read a value ends its watch of that kind. So an encryption key that
// nothing in the store proves is good if no watch of the cluster ends after the write. The members
// do not tell whose watch has ended, so another client can make the test fail, but not pass.

const (
	countInterval = 250 * time.Millisecond
	countTimeout  = 15 * time.Second
)

// countEndedWatches returns how many watches have ended at all members.
func (u *Undo) countEndedWatches(ctx context.Context) (int64, error) {
	ctx, cancel := context.WithTimeout(ctx, countTimeout)
	defer cancel()
	list, err := u.client.MemberList(ctx)
	if err != nil {
		return 0, err
	}
	return u.members.CountEndedWatches(ctx, list.Members)
}

// writeAndTest writes a wave. It removes the values with an assumed key again, unless the API
// servers can read them. Later plans then skip these.
func (r *run) writeAndTest(ctx context.Context, wave []kubernetes.Write) error {
	var assumed []kubernetes.Put
	for _, write := range wave {
		for _, put := range write.Puts {
			if put.TestKey != "" {
				assumed = append(assumed, put)
			}
		}
	}
	if len(assumed) == 0 {
		return r.write(ctx, wave)
	}

	before, err := r.undo.countEndedWatches(ctx)
	if err != nil {
		r.dropKeyChecks()
		r.undo.recovery.DoubtAssumedKeys()
		return errOutdated
	}

	// Neither an error nor an interruption may leave a value untested.
	err = r.write(ctx, wave)
	ctx = context.WithoutCancel(ctx)
	var testErr error
	if r.doWatchesLast(ctx, before) {
		testErr = r.closeTests(ctx, assumed)
	} else {
		testErr = r.takeBack(ctx, assumed)
	}
	if testErr != nil {
		return errors.Join(errUntested, testErr)
	}
	return err
}

var errUntested = errors.New("the test of an encryption key has not ended; run the same command again")

// doWatchesLast reports whether no watch ends in the time in which the API servers see a write.
func (r *run) doWatchesLast(ctx context.Context, endedBefore int64) bool {
	for range kubernetes.CollectionDelay / countInterval {
		r.Sleep(ctx, countInterval)
		if ended, err := r.undo.countEndedWatches(ctx); err != nil || ended != endedBefore {
			return false
		}
	}
	return true
}

// closeTests removes the marks of tests that have passed.
func (r *run) closeTests(ctx context.Context, puts []kubernetes.Put) error {
	isClosed := map[string]bool{}
	for _, put := range puts {
		if !isClosed[put.TestKey] {
			if _, err := r.client.Send(ctx, clientv3.OpDelete(put.TestKey)); err != nil {
				return err
			}
			isClosed[put.TestKey] = true
		}
	}
	return nil
}

// takeBack removes the values of a failed test. Its mark stays, so that no undo repeats it.
func (r *run) takeBack(ctx context.Context, puts []kubernetes.Put) error {
	for _, put := range puts {
		// An API server that has changed the object could read it.
		isUnchanged := []clientv3.Cmp{clientv3.Compare(clientv3.Value(put.Key), "=", string(put.Value))}
		res, err := r.client.Send(ctx, clientv3.OpTxn(isUnchanged, []clientv3.Op{clientv3.OpDelete(put.Key)}, nil))
		if err != nil {
			return err
		}
		if res.Txn().Succeeded {
			r.result.Revision = res.Txn().Header.Revision
			r.result.Restored = slices.DeleteFunc(r.result.Restored,
				func(restored kubernetes.Put) bool { return restored.Key == put.Key })
		}
	}

	r.dropKeyChecks()
	r.undo.recovery.RefuteAssumedKeys()
	return nil
}

// dropKeyChecks removes the advice to check values that are not written after all.
func (r *run) dropKeyChecks() {
	r.result.Advice = slices.DeleteFunc(r.result.Advice, kubernetes.Advice.IsForAssumedKey)
}
