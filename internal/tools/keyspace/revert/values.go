package revert

import (
	"bytes"
	"context"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
)

// valueLoader reads the values of changed keys, for many keys in one request. It reads keys that
// lie close together as one range.
type valueLoader struct {
	client       *Client
	from, to     State
	pending      []pendingChange
	pendingBytes int // the size of the saved values in pending
	batchSize    int // how many changes are loaded together; it follows the size of the values
	maxKeys      int // how many values one transaction reads, including those between the changed keys
	fn           func(Change) error
}

// pendingChange is a change whose keys have no values yet. positions has the cursor.position of
// Before and After, or 0 if that is unknown.
type pendingChange struct {
	Change
	positions [2]int
}

func (c *Client) newValueLoader(from, to State, fn func(Change) error) *valueLoader {
	return &valueLoader{client: c, from: from, to: to, batchSize: 8, maxKeys: maxPending, fn: fn}
}

const (
	// maxPending is the size of Kubernetes' pages. A cluster must hold all their values at once.
	maxPending = 500
	// maxRanges keeps a transaction below etcd's limit of 128 operations.
	maxRanges = 120
	// maxDistance is how far apart two keys of one range may be. The values between them are wasted.
	maxDistance = 4
	// The number of keys in a request grows while responses are below smallResponse bytes, and
	// shrinks above largeResponse.
	smallResponse, largeResponse = 1 << 20, 8 << 20
)

// add adds a change to the pending ones, and loads them when there are enough.
func (l *valueLoader) add(ctx context.Context, c pendingChange) error {
	l.pending = append(l.pending, c)
	l.pendingBytes += len(c.Before.GetValue()) + len(c.After.GetValue())
	if len(l.pending) < l.batchSize && l.pendingBytes < largeResponse {
		return nil
	}
	return l.load(ctx)
}

// valueRead says that the value of kv is to be read from a state. The result replaces kv. It is
// nil if the state lacks the key.
type valueRead struct {
	kv       **mvccpb.KeyValue
	from     State
	position int
}

// follows reports whether r belongs to the same range as the read before it.
func (r valueRead) follows(before valueRead) bool {
	distance := r.position - before.position
	return r.from == before.from && before.position > 0 && distance > 0 && distance <= maxDistance
}

// load reads the values of the pending changes from the cluster, and passes the changes to fn.
// After a success no change is pending. After an error the loader must not be used again, because
// the changes that fn has already received are still pending.
func (l *valueLoader) load(ctx context.Context) error {
	size, err := l.readPending(ctx)
	if err != nil {
		return err
	}

	// The size of values is unknown until they are read. So these values decide the size of the
	// next batch: small ones allow fewer requests, and large ones need smaller responses.
	if size < smallResponse {
		l.batchSize = min(2*l.batchSize, maxPending)
	} else if size > largeResponse {
		l.batchSize = max(l.batchSize/4, 1)
	}

	for _, change := range l.pending {
		if err := l.fn(change.Change); err != nil {
			return err
		}
	}
	l.pending, l.pendingBytes = l.pending[:0], 0
	return nil
}

// readPending reads the values that the pending changes still lack, and stores them in the changes.
// It returns the size of these values. If a transaction or its response is too large, readPending
// retries with half as many reads, and keeps that limit for later calls.
func (l *valueLoader) readPending(ctx context.Context) (total int, err error) {
	// Each change has two sides, Before and After. A side is nil if its state lacks the key, and
	// then needs no read.
	var sides [2][]valueRead
	for i := range l.pending {
		c := &l.pending[i]
		for side, r := range []valueRead{{&c.Before, l.from, c.positions[0]}, {&c.After, l.to, c.positions[1]}} {
			if *r.kv != nil && r.from.Saved == nil { // saved keys have their values already
				sides[side] = append(sides[side], r)
			}
		}
	}

	for reads := append(sides[0], sides[1]...); len(reads) > 0; {
		ranges, rest, keys := cutRanges(reads, l.maxKeys)
		size, err := l.read(ctx, ranges)
		if rpcerr.IsTooLarge(err) && keys > 1 {
			l.maxKeys = keys / 2 // the values are large, or the cluster has low limits
			continue
		}
		if err != nil {
			// explainCompaction needs a key to watch. Any will do, because a compaction applies to all.
			return 0, l.client.explainCompaction(ctx, Keys{Start: string((*reads[0].kv).Key)}, lowestRevision(reads), err)
		}
		reads = rest
		total += size
	}
	return total, nil
}

// cutRanges groups the first reads into the ranges of one transaction, and counts the keys that
// these cover.
func cutRanges(reads []valueRead, maxKeys int) (ranges [][]valueRead, rest []valueRead, keys int) {
	for len(reads) > 0 && len(ranges) < maxRanges && keys < maxKeys {
		n := 1
		for keys++; n < len(reads) && reads[n].follows(reads[n-1]); n++ {
			distance := reads[n].position - reads[n-1].position
			if keys+distance > maxKeys {
				break
			}
			keys += distance
		}
		ranges, reads = append(ranges, reads[:n]), reads[n:]
	}
	return ranges, reads, keys
}

// read reads ranges from the cluster in one transaction, and returns the size of their values. It
// replaces the key-value of each read by the result, or by nil if the key does not exist.
func (l *valueLoader) read(ctx context.Context, ranges [][]valueRead) (size int, err error) {
	operations := make([]clientv3.Op, len(ranges))
	for i, reads := range ranges {
		keys := Keys{Start: string((*reads[0].kv).Key)}
		if len(reads) > 1 {
			keys.End = string((*reads[len(reads)-1].kv).Key) + "\x00"
		}
		operations[i] = l.client.newRead(keys, reads[0].from.Revision)
	}
	res, err := l.client.Send(ctx, clientv3.OpTxn(nil, operations, nil))
	if err != nil {
		return 0, err
	}

	for i, reads := range ranges {
		found := res.Txn().Responses[i].GetResponseRange().Kvs
		for _, r := range reads {
			key := (*r.kv).Key
			*r.kv = nil // r.kv points to the field Before or After of a pending change
			for ; len(found) > 0 && bytes.Compare(found[0].Key, key) <= 0; found = found[1:] {
				size += len(found[0].Value)
				if bytes.Equal(found[0].Key, key) {
					*r.kv = found[0]
				}
			}
		}
	}
	return size, nil
}

// lowestRevision returns the lowest revision of some reads. If a compaction has made one of the
// reads fail, it has also removed this revision.
func lowestRevision(reads []valueRead) int64 {
	lowest := reads[0].from.Revision
	for _, r := range reads {
		lowest = min(lowest, r.from.Revision)
	}
	return lowest
}
