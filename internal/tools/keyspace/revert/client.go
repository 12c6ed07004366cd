// Package revert compares the keys of a running cluster at two revisions, lists the versions of
// keys, and writes earlier versions again. It uses only etcd's API, and its memory does not grow
// with the number of keys, except in UserChanges and for Kubernetes objects.
package revert

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
)

// Client is a client of a cluster.
type Client struct {
	*clientv3.Client
	Timeout time.Duration // of a request
	// OnSlowProgress is called when a member takes minutes to say that it has sent all events, as
	// etcd before 3.5.8 does. It may be nil.
	OnSlowProgress func()
	// Serializable makes comparisons work without a quorum and without watches. A compacted
	// revision is then reported as etcd's error, and not as a CompactedError.
	Serializable bool

	// Once a rate limit has refused a request, each request holds oneAtATime. Otherwise concurrent
	// requests would compete for the rate, and some would lose until their timeout.
	isAtRate   atomic.Bool
	oneAtATime sync.Mutex
}

// Keys is a single key, or the range from Start to End if End is not empty.
type Keys struct {
	Start, End string
	// Filter, if not nil, limits comparisons and lists of versions to some keys of the range.
	Filter Filter
}

// Filter chooses keys by their names.
type Filter interface{ Matches(key []byte) bool }

// Excludes reports whether k.Filter rejects a key.
func (k Keys) Excludes(key []byte) bool { return k.Filter != nil && !k.Filter.Matches(key) }

// WithPrefix returns the keys that begin with a prefix. The empty prefix means all keys.
func WithPrefix(prefix string) Keys {
	request := clientv3.OpGet(prefix, clientv3.WithPrefix())
	return Keys{Start: string(request.KeyBytes()), End: string(request.RangeBytes())}
}

// CompactedError says that a revision is no longer in the live history.
type CompactedError struct {
	Revision int64
	First    int64 // the first revision that can be read
}

func (e *CompactedError) Error() string {
	return fmt.Sprintf("revision %d has been compacted; the cluster has its history from revision %d on",
		e.Revision, e.First)
}

// ratePause is the time after which a request is repeated that has exceeded a rate.
const ratePause = 200 * time.Millisecond

// Send sends an operation on keys, and retries while a rate limit refuses it.
func (c *Client) Send(ctx context.Context, op clientv3.Op) (res clientv3.OpResponse, err error) {
	err = c.repeatAtRate(ctx, func(ctx context.Context) (err error) {
		res, err = c.Do(ctx, op)
		return err
	})
	return res, recordDenied(err, op)
}

// Grant is clientv3.Lease.Grant with the timeout and the retries of Send.
func (c *Client) Grant(ctx context.Context, ttl int64) (res *clientv3.LeaseGrantResponse, err error) {
	err = c.repeatAtRate(ctx, func(ctx context.Context) (err error) {
		res, err = c.Client.Grant(ctx, ttl)
		return err
	})
	return res, err
}

// Revoke is clientv3.Lease.Revoke with the timeout and the retries of Send.
func (c *Client) Revoke(ctx context.Context, id clientv3.LeaseID) (res *clientv3.LeaseRevokeResponse, err error) {
	err = c.repeatAtRate(ctx, func(ctx context.Context) (err error) {
		res, err = c.Client.Revoke(ctx, id)
		return err
	})
	return res, err
}

// repeatAtRate calls request, and retries while a member refuses it because of a rate limit. A
// retry is safe for writes too, because the member refuses a write before it proposes it. The first
// attempt has c.Timeout, and so have all retries together. If the time ends during a pause, the
// error is the last refusal.
func (c *Client) repeatAtRate(ctx context.Context, request func(context.Context) error) error {
	if !c.isAtRate.Load() {
		ctx, cancel := context.WithTimeout(ctx, c.Timeout)
		defer cancel()
		if err := request(ctx); !rpcerr.ExceedsRate(err) {
			return err
		}
		c.isAtRate.Store(true)
	}

	c.oneAtATime.Lock()
	defer c.oneAtATime.Unlock()
	ctx, cancel := context.WithTimeout(ctx, c.Timeout)
	defer cancel()
	for {
		err := request(ctx)
		if !rpcerr.ExceedsRate(err) || !deadline.Sleep(ctx, ratePause) {
			return err
		}
	}
}

// get reads keys at a revision, 0 for the current one.
func (c *Client) get(
	ctx context.Context, k Keys, revision int64, options ...clientv3.OpOption,
) (*clientv3.GetResponse, error) {
	res, err := c.Send(ctx, c.newRead(k, revision, options...))
	return res.Get(), c.explainCompaction(ctx, k, revision, err)
}

func (c *Client) newRead(k Keys, revision int64, options ...clientv3.OpOption) clientv3.Op {
	return clientv3.OpGet(k.Start, append(options, c.readOptions(k, revision)...)...)
}

func (c *Client) readOptions(k Keys, revision int64) []clientv3.OpOption {
	options := []clientv3.OpOption{clientv3.WithRange(k.End), clientv3.WithRev(revision)}
	if c.Serializable {
		options = append(options, clientv3.WithSerializable())
	}
	return options
}

// explainCompaction converts the error of a read at a compacted revision to a CompactedError, which
// says from which revision on the history can be read. It returns other errors unchanged.
func (c *Client) explainCompaction(ctx context.Context, k Keys, revision int64, err error) error {
	if !errors.Is(err, rpctypes.ErrCompacted) || c.Serializable {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, c.Timeout)
	defer cancel()
	for res := range c.Watch(ctx, k.Start, clientv3.WithRev(1)) { // only watches get the revision of the compaction
		if res.CompactRevision != 0 {
			return &CompactedError{revision, res.CompactRevision}
		}
	}
	return err
}

// ReadHeader returns the header of a response, which has the ID and the current revision of the
// cluster. It reads the keys at a revision, 0 for the current one, and returns a CompactedError if
// that revision cannot be read any more. It needs only the permission to read the keys.
func (c *Client) ReadHeader(ctx context.Context, k Keys, revision int64) (*pb.ResponseHeader, error) {
	res, err := c.get(ctx, k, revision, clientv3.WithKeysOnly(), clientv3.WithLimit(1))
	if err != nil {
		return nil, err
	}
	return res.Header, nil
}

// IsOnlyPrefix reports whether a key exists at none of the revisions, while longer keys that begin
// with it exist at one of them.
func (c *Client) IsOnlyPrefix(ctx context.Context, key string, revisions ...int64) (bool, error) {
	found := false
	for _, revision := range revisions {
		res, err := c.get(ctx, WithPrefix(key), revision, clientv3.WithKeysOnly(), clientv3.WithLimit(1))
		if err != nil {
			return false, err
		}
		if len(res.Kvs) > 0 && string(res.Kvs[0].Key) == key { // the key itself comes first in its range
			return false, nil
		}
		found = found || len(res.Kvs) > 0
	}
	return found, nil
}
