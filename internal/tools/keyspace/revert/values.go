package revert

import (
	"bytes"
	"context"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
)

const (
	// maxPending is how many changes are collected before their values are read.
	maxPending = pageKeys
	// maxTxnKeys keeps a transaction below etcd's limit of 128 operations. It also limits the size of
	// the response, which is unknown in advance.
	maxTxnKeys = 120
	// maxDistance is how far apart two keys of one range may be. The values between them are wasted.
	maxDistance = 4
	// The number of keys in a transaction grows while responses are below smallResponse bytes, and
	// shrinks above largeResponse. A stream is ended at largeResponse.
	smallResponse, largeResponse = 1 << 20, 8 << 20
)

// valueLoader reads the values of changed keys, for many keys in one request. It reads keys that
// lie close together as one range, and a long range as a stream.
type valueLoader struct {
	client *Client
	states [2]State // of Before and After
	fn     func(Change) error

	pending      []pendingChange
	pendingBytes int // the size of the saved values in pending
	batchSize    int // how many changes are collected; it begins small, so that the first come soon

	// txnKeys is how many values the next transaction reads. It follows their size, up to txnLimit.
	txnKeys, txnLimit int
	hasStreamFailed   bool // as it does before etcd 3.7
}

// pendingChange is a change whose keys may have no values yet. The arrays are for Before and After.
type pendingChange struct {
	Change
	positions [2]int // the cursor.position of the keys, or 0 if that is unknown
	isMissing [2]bool
}

// valueRead is one side of a pending change.
type valueRead struct {
	change *pendingChange
	side   int
}

// kv returns the field of the change that the read fills.
func (r valueRead) kv() **mvccpb.KeyValue {
	if r.side == 0 {
		return &r.change.Before
	}
	return &r.change.After
}

func (r valueRead) key() []byte   { return (*r.kv()).Key }
func (r valueRead) position() int { return r.change.positions[r.side] }

// finish stores the result, which is nil if the state lacks the key.
func (r valueRead) finish(kv *mvccpb.KeyValue) { *r.kv(), r.change.isMissing[r.side] = kv, false }

func (c *Client) newValueLoader(from, to State, fn func(Change) error) *valueLoader {
	const first = 8
	return &valueLoader{
		client: c, states: [2]State{from, to}, fn: fn, batchSize: first, txnKeys: first, txnLimit: maxTxnKeys,
	}
}

// add adds a change to the pending ones, and loads them when there are enough.
func (l *valueLoader) add(ctx context.Context, c pendingChange) error {
	// Saved keys have their values already.
	c.isMissing = [2]bool{c.Before != nil && l.states[0].Saved == nil, c.After != nil && l.states[1].Saved == nil}
	l.pending = append(l.pending, c)
	l.pendingBytes += len(c.Before.GetValue()) + len(c.After.GetValue())
	if len(l.pending) < l.batchSize && l.pendingBytes < largeResponse {
		return nil
	}
	l.batchSize = min(2*l.batchSize, maxPending)
	return l.load(ctx)
}

// load reads the values of the pending changes from the cluster, and passes the changes to fn. It
// holds about one response for each side. After an error the loader must not be used again.
func (l *valueLoader) load(ctx context.Context) error {
	for i := range l.pending {
		c := &l.pending[i]
		for side := range c.isMissing {
			for c.isMissing[side] {
				if err := l.readSide(ctx, l.pending[i:], side); err != nil {
					return err
				}
			}
		}
		if err := l.fn(c.Change); err != nil {
			return err
		}
		*c = pendingChange{}
	}
	l.pending, l.pendingBytes = l.pending[:0], 0
	return nil
}

// readSide sends one request for the first values that are missing on one side of changes. If the
// request is too large or the cluster has no streams, it only makes the next call try differently.
func (l *valueLoader) readSide(ctx context.Context, changes []pendingChange, side int) error {
	var reads []valueRead
	for i := range changes {
		if changes[i].isMissing[side] {
			reads = append(reads, valueRead{&changes[i], side})
		}
	}
	revision := l.states[side].Revision

	if run, keys := cutRun(reads, maxDistance*maxPending); keys > l.txnKeys && !l.hasStreamFailed {
		l.hasStreamFailed = !l.readStream(ctx, run, revision) // a transaction then reports the cause
		return nil
	}

	var runs [][]valueRead
	keys := 0
	for rest := reads; len(rest) > 0 && keys < l.txnKeys; {
		run, covered := cutRun(rest, l.txnKeys-keys)
		runs, rest, keys = append(runs, run), rest[len(run):], keys+covered
	}
	size, err := l.readTxn(ctx, runs, revision)
	switch {
	case rpcerr.IsTooLarge(err) && keys > 1: // the values are large, or the cluster has low limits
		l.txnKeys, l.txnLimit = keys/2, keys/2
	case err != nil:
		// explainCompaction needs a key to watch. Any will do, because a compaction applies to all.
		return l.client.explainCompaction(ctx, Keys{Start: string(reads[0].key())}, revision, err)
	case size < smallResponse:
		l.txnKeys = min(2*l.txnKeys, l.txnLimit)
	case size > largeResponse:
		l.txnKeys = max(l.txnKeys/4, 1)
	}
	return nil
}

// cutRun returns the first reads that form one range of at most maxKeys keys, and how many keys
// that range covers.
func cutRun(reads []valueRead, maxKeys int) (run []valueRead, keys int) {
	n := 1
	for keys = 1; n < len(reads) && reads[0].position() > 0; n++ {
		distance := reads[n].position() - reads[n-1].position()
		if distance > maxDistance || keys+distance > maxKeys {
			break
		}
		keys += distance
	}
	return reads[:n], keys
}

// rangeOf returns the keys from the first read of a run to its last one.
func rangeOf(run []valueRead) Keys {
	keys := Keys{Start: string(run[0].key())}
	if len(run) > 1 {
		keys.End = string(run[len(run)-1].key()) + "\x00"
	}
	return keys
}

// finishFound finishes the reads of a run up to the last key that was found. It returns the other
// reads, and the size of the found values.
func finishFound(run []valueRead, found []*mvccpb.KeyValue) (rest []valueRead, size int) {
	for _, kv := range found {
		size += len(kv.Value)
		if len(run) > 0 && bytes.Equal(run[0].key(), kv.Key) {
			run[0].finish(kv)
			run = run[1:]
		}
	}
	return run, size
}

// readTxn reads runs in one transaction, and returns the size of their values.
func (l *valueLoader) readTxn(ctx context.Context, runs [][]valueRead, revision int64) (total int, err error) {
	operations := make([]clientv3.Op, len(runs))
	for i, run := range runs {
		operations[i] = l.client.newRead(rangeOf(run), revision)
	}
	res, err := l.client.Send(ctx, clientv3.OpTxn(nil, operations, nil))
	if err != nil {
		return 0, err
	}

	for i, run := range runs {
		// A cursor has seen all keys of a longer run, so only a single key can be absent.
		absent, size := finishFound(run, res.Txn().Responses[i].GetResponseRange().Kvs)
		if total += size; len(absent) > 0 {
			absent[0].finish(nil)
		}
	}
	return total, nil
}

// readStream reads a run, or its beginning if that has largeResponse bytes, and reports whether it
// has succeeded. The member chooses the size of each message, which has the time of one request.
func (l *valueLoader) readStream(ctx context.Context, run []valueRead, revision int64) bool {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	timeout := time.AfterFunc(l.client.Timeout, cancel)
	defer timeout.Stop()

	keys := rangeOf(run)
	stream, err := l.client.GetStream(ctx, keys.Start, l.client.readOptions(keys, revision)...)
	if err != nil {
		return false
	}

	// The client's goroutine ends only if the channel is read to its end.
	rest, total := run, 0
	for message := range stream {
		timeout.Reset(l.client.Timeout)
		if total <= largeResponse {
			var size int
			rest, size = finishFound(rest, message.GetKvs())
			total += size
		}
		if total > largeResponse {
			cancel()
		}
	}
	return len(rest) == 0 || total > largeResponse && len(rest) < len(run)
}
