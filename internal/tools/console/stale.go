package console

import (
	"cmp"
	"context"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/authpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/folders"
)

const (
	// A page waits confirmTimeout for a linearizable read. That covers an election with the default
	// settings.
	confirmTimeout = 3 * time.Second
	// majorityTimeout takes its place for a request that fails without the read.
	majorityTimeout = 5 * time.Second
	// For outagePeriod after such a read has failed, pages wait only outageTimeout.
	outagePeriod, outageTimeout = time.Minute, 500 * time.Millisecond
)

// outageMemory has what a session needs to read keys while the cluster has no majority. The zero
// value is ready to use, and safe for concurrent use.
type outageMemory struct {
	mu     sync.Mutex
	failed time.Time // when a read was not confirmed. It is zero after a confirmed one
	// readable has the ranges that the user could read last. Reading roles needs a majority. The
	// member still checks each request, so outdated ranges reveal nothing.
	user     string
	readable []folders.Range
}

// chooseTimeout returns how long to wait for a linearizable read.
func (m *outageMemory) chooseTimeout() time.Duration {
	m.mu.Lock()
	defer m.mu.Unlock()
	if time.Since(m.failed) < outagePeriod {
		return outageTimeout
	}
	return confirmTimeout
}

// record records the result of a linearizable read. isConfirmed is false only if the read has timed
// out or the member was unavailable. Further such failures do not extend outagePeriod, so a cluster
// that is only slow gets the whole timeout again.
func (m *outageMemory) record(isConfirmed bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if isConfirmed {
		m.failed = time.Time{}
	} else if time.Since(m.failed) >= outagePeriod {
		m.failed = time.Now()
	}
}

// isConfirmed reports whether the cluster answers a linearizable read in time. A refusal counts as
// an answer. The read is that of the members, which every user may make.
func isConfirmed(ctx context.Context, c Cluster, timeout time.Duration) bool {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	_, err := c.API().MemberList(ctx)
	return !isUnconfirmed(ctx, err)
}

// isUnconfirmed reports whether a linearizable read with that context has failed for lack of an
// answer. A read that has waited for the user's limit on the rate was answered.
func isUnconfirmed(ctx context.Context, err error) bool {
	return err != nil && !rpcerr.ExceedsRate(err) && (ctx.Err() != nil || rpcerr.IsUnavailable(err))
}

// requireMajority returns errNoMajority unless the cluster answers a linearizable read.
func (r *reader) requireMajority(ctx context.Context) error {
	if isConfirmed(ctx, r.cluster, majorityTimeout) {
		return nil
	}
	return cmp.Or(ctx.Err(), errNoMajority)
}

// confirm marks the page as stale unless the cluster has a majority.
func (r *reader) confirm(ctx context.Context) {
	r.isStale = !isConfirmed(ctx, r.cluster, r.outage.chooseTimeout())
	r.outage.record(!r.isStale)
}

// staleKV reads keys for a page that changes nothing. If the cluster does not confirm a read, it
// reads the data of one member, and marks the page as possibly stale.
type staleKV struct {
	clientv3.KV
	reader *reader
}

// keys returns the client with which the page reads keys.
func (r *reader) keys() clientv3.KV { return staleKV{r.cluster.API(), r} }

// Get implements clientv3.KV. It tries a linearizable read first. If that times out or the member
// is unavailable, for example without a leader, Get marks the page as stale and repeats the read as
// a serializable one. All further reads of a stale page are serializable from the start.
func (kv staleKV) Get(ctx context.Context, key string, options ...clientv3.OpOption) (*clientv3.GetResponse, error) {
	if r := kv.reader; !r.isStale {
		linearizableCtx, cancel := context.WithTimeout(ctx, r.outage.chooseTimeout())
		defer cancel()
		res, err := kv.KV.Get(linearizableCtx, key, options...)
		if ctx.Err() != nil { // the page's request has ended, which says nothing about the majority
			return res, err
		}

		// A timeout, an unavailable member and a site that does not follow count as an outage. Any
		// other error, such as a denied permission, is an answer, and the read is not repeated.
		r.isStale = isUnconfirmed(linearizableCtx, err) || findSiteRefusal(err) != ""
		r.outage.record(!r.isStale)
		if !r.isStale {
			return res, err
		}
	}
	return kv.KV.Get(ctx, key, append([]clientv3.OpOption{clientv3.WithSerializable()}, options...)...)
}

// findReadable returns the key ranges that the user may read, and remembers them for an outage.
// Reading roles needs a majority. So if the page is marked as stale, findReadable returns the
// remembered ranges of this user, if there are any.
func (r *reader) findReadable(ctx context.Context) ([]folders.Range, error) {
	client, memory := r.cluster.API(), r.outage
	if r.isStale {
		memory.mu.Lock()
		user, readable := memory.user, memory.readable
		memory.mu.Unlock()
		if user == client.Username {
			return readable, nil
		}
		if err := r.requireMajority(ctx); err != nil { // a standby without its source has one
			return nil, err
		}
	}

	ranges, err := folders.ReadAllowedRanges(ctx, client, client.Username, authpb.READ)
	if err == nil {
		memory.mu.Lock()
		defer memory.mu.Unlock()
		memory.user, memory.readable = client.Username, ranges
	}
	return ranges, err
}
