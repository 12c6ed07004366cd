package undelete

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/kubernetes"
)

// An API server that cannot read a value ends its watch of that kind. So an encryption key that
// nothing in the store proves is good if no watch of the cluster ends after the write, although each
// API server is at work. The members do not tell whose watch has ended, so another client can make
// the test fail, but not pass.

const (
	countInterval = 250 * time.Millisecond
	countTimeout  = 15 * time.Second

	// maxRenewalWait is how long the test waits for the API servers to renew their entries, which
	// they do every ten seconds.
	maxRenewalWait = 20 * time.Second
)

// Why a key has not passed its test.
var (
	errWatchEnded   = errors.New("a watch has ended")
	errServerSilent = errors.New("an API server has not renewed its entry")
)

var errTestOpen = errors.New("the test of an encryption key has not ended; run the same command again")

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

	ended, countErr := r.undo.countEndedWatches(ctx)
	servers, err := r.readServers(ctx)
	if countErr != nil || err != nil {
		r.dropKeyChecks()
		r.undo.recovery.DoubtAssumedKeys()
		return errOutdated
	}

	// Neither an error nor an interruption may leave a value untested.
	writeErr := r.write(ctx, wave)
	ctx = context.WithoutCancel(ctx)
	switch verdict := r.observeServers(ctx, servers, ended); {
	case verdict == nil:
		err = r.closeTests(ctx, assumed)
	case errors.Is(verdict, errWatchEnded):
		r.undo.recovery.RefuteAssumedKeys()
		err = r.takeBack(ctx, assumed)
	default:
		r.undo.recovery.DoubtAssumedKeys()
		err = r.takeBack(ctx, assumed)
	}
	if err != nil {
		return errors.Join(errTestOpen, err)
	}
	return writeErr
}

// readServers returns the revisions at which the API servers have last renewed their entries.
func (r *run) readServers(ctx context.Context) (map[string]int64, error) {
	res, err := r.client.Send(ctx, clientv3.OpGet(r.undo.recovery.ServerEntries(), clientv3.WithPrefix()))
	if err != nil {
		return nil, err
	}
	renewed := map[string]int64{}
	for _, kv := range res.Get().Kvs {
		renewed[string(kv.Key)] = kv.ModRevision
	}
	return renewed, nil
}

// observeServers returns nil if no watch ends until each of some API servers has renewed its entry
// after the last write, and has had the time to see that write.
func (r *run) observeServers(ctx context.Context, silent map[string]int64, endedBefore int64) error {
	for waited, end := time.Duration(0), kubernetes.CollectionDelay; waited < end; waited += countInterval {
		r.Sleep(ctx, countInterval)
		ended, err := r.undo.countEndedWatches(ctx)
		switch {
		case err != nil:
			return err
		case ended != endedBefore:
			return errWatchEnded
		case len(silent) == 0:
			continue
		case waited >= maxRenewalWait:
			return errServerSilent
		}

		renewed, err := r.readServers(ctx)
		if err != nil {
			return err
		}
		maps.DeleteFunc(silent, func(key string, _ int64) bool { return renewed[key] > r.result.Revision })
		end = max(end, waited+kubernetes.WatchDelay)
	}
	return nil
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
	return nil
}

// dropKeyChecks removes the advice to check values that are not written after all.
func (r *run) dropKeyChecks() {
	r.result.Advice = slices.DeleteFunc(r.result.Advice, kubernetes.Advice.IsForAssumedKey)
}
