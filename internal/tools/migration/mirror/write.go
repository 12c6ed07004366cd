package mirror

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/client/feed"
	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
)

const (
	// requestTimeout is the timeout of one request. A member gives up after 7 s if it cannot commit
	// the request.
	requestTimeout = 10 * time.Second
	// revisionTimeout is the timeout of a request for a cluster's revision.
	revisionTimeout = 3 * time.Second
	// endedTTL is the TTL, in seconds, of leases in the new cluster that the mirror revokes later.
	// If the mirror stops before that, they end by themselves. Such a lease has ended in the old
	// cluster, but a revision still attaches a key to it, or the mirror needs it only for a check.
	endedTTL = 60
)

// writeFunc is one way to write the changes of a revision. It returns the new cluster's revision
// afterwards, and whether the changes were applied.
type writeFunc func(ctx context.Context, r feed.Revision) (clusterRevision int64, wrote bool, err error)

// writeRevision writes the next revision to the new cluster. It retries until the revision is
// applied or a retry cannot help.
func (m *mirror) writeRevision(ctx context.Context, r feed.Revision) error {
	// A revision can be written in three forms: as a transaction with conditions, as the revocation
	// of a lease, or as a short request without conditions. forms[0] is the form in use. If it
	// fails as too large, the next one takes its place.
	forms := []writeFunc{m.writeGuarded, m.writeRevoke, m.writeShort}
	for {
		// No revision may be written after another mirror has fenced the old cluster for a
		// cut-over.
		if err := m.awaitUnfenced(ctx); err != nil {
			return err
		}

		requestCtx, cancel := context.WithTimeout(ctx, requestTimeout)
		clusterRevision, wrote, err := forms[0](requestCtx, r)
		cancel()

		switch {
		case err == nil:
			return m.checkResponse(ctx, r, clusterRevision, wrote)
		case ctx.Err() != nil:
			return ctx.Err()
		case errors.Is(rpctypes.Error(err), rpctypes.ErrLeaseNotFound):
			// The revision attaches a key to a lease that the new cluster lacks. Grant it first.
			if err := m.grantLeasesFor(ctx, r); err != nil {
				return err
			}
		case rpcerr.IsTooLarge(err) && len(forms) > 1:
			forms = forms[1:]
		case isFinal(err) || rpcerr.IsLasting(err):
			return m.explainRefusal(r, err)
		default:
			// The request may have been applied, or may still be in flight.
			m.sentRevision, m.lastError = max(m.sentRevision, r.Number), err
			if applied, err := m.awaitOutcome(ctx, r); applied || err != nil {
				return err
			}
		}
	}
}

// checkResponse returns nil if the response to a write shows that the new cluster has the revision
// r. clusterRevision and wrote are the results of the writeFunc.
func (m *mirror) checkResponse(ctx context.Context, r feed.Revision, clusterRevision int64, wrote bool) error {
	switch {
	case wrote && clusterRevision == r.Number: // the usual case
		m.sentRevision = max(m.sentRevision, r.Number)
		return nil
	case !wrote && m.coversRevision(clusterRevision, r):
		// The cluster has the revision already, from an earlier copy of the request.
		return m.verifyRevision(ctx, r)
	case clusterRevision == r.Number-1:
		// Nothing was written, because a condition did not hold.
		return m.findDifference(ctx, r)
	}
	return revisionError(clusterRevision, r.Number) // another client has written to the new cluster
}

// coversRevision reports whether the new cluster, which is at clusterRevision, has reached r, but
// no revision that the mirror has not sent.
func (m *mirror) coversRevision(clusterRevision int64, r feed.Revision) bool {
	return r.Number <= clusterRevision && clusterRevision <= m.sentRevision
}

// awaitUnfenced returns nil when the old cluster has answered that it is not fenced, and errFenced
// if it is. It asks until the cluster answers, because no revision may be written without that.
func (m *mirror) awaitUnfenced(ctx context.Context) error {
	for {
		err := m.fence.ensureAbsent(ctx)
		if err == nil || isFinal(err) || ctx.Err() != nil {
			return err
		}
		m.pauseAfter(ctx, err)
	}
}

// pauseAfter reports an error, and waits before the next attempt.
func (m *mirror) pauseAfter(ctx context.Context, err error) {
	m.lastError = err
	m.reportProgress()
	deadline.Sleep(ctx, retryPause)
}

func revisionError(at, due int64) error {
	return divergedError(
		"it is at revision %d instead of %d, so another client writes to it, or a lease ended in it while no mirror kept it alive", at, due)
}

// readKey returns a key of the new cluster at a revision, or nil if the key did not exist. Revision
// 0 is the current one. readKey retries after temporary errors, until ctx ends.
func (m *mirror) readKey(ctx context.Context, key []byte, revision int64) (*mvccpb.KeyValue, error) {
	for {
		requestCtx, cancel := context.WithTimeout(ctx, requestTimeout)
		res, err := m.to.Get(requestCtx, string(key), clientv3.WithRev(revision))
		cancel()
		switch {
		case err == nil && len(res.Kvs) == 0:
			return nil, nil
		case err == nil:
			return res.Kvs[0], nil
		case ctx.Err() != nil:
			return nil, ctx.Err()
		case isFinal(err) || errors.Is(err, rpctypes.ErrCompacted) || errors.Is(err, rpctypes.ErrFutureRev):
			return nil, fmt.Errorf("read %q in the new cluster: %w", key, err)
		}
		m.pauseAfter(ctx, err)
	}
}

// findDifference explains why the conditions of the transaction for r did not hold. It looks for a
// key that r puts, and whose version in the new cluster is not the one that the old cluster had
// before r. It returns an ErrDiverged, which names the key if there is one, or the error of a read.
func (m *mirror) findDifference(ctx context.Context, r feed.Revision) error {
	// newTransaction puts conditions only on the first keys of r, fewer than fanOut. Later keys
	// cannot have made the transaction fail.
	for _, e := range r.Events[:min(len(r.Events), fanOut)] {
		kv := e.GetKv()
		const currentRevision = 0
		inNew, err := m.readKey(ctx, kv.GetKey(), currentRevision)
		if err != nil {
			return err
		}

		// Only a put tells the key's earlier version: it has raised that version by one. If the new
		// cluster lacks the key, inNew is nil and GetVersion returns 0, a missing key's version.
		versionBefore := kv.GetVersion() - 1
		if e.GetType() == mvccpb.Event_PUT && inNew.GetVersion() != versionBefore {
			return divergedError("before revision %d the key %q has version %d in it, and had %d in the old one",
				r.Number, kv.GetKey(), inNew.GetVersion(), versionBefore)
		}
	}
	return divergedError("the keys of revision %d differ from those in the old one", r.Number)
}

// explainRefusal returns an error that tells the operator what to do about a revision that the new
// cluster refuses.
func (m *mirror) explainRefusal(r feed.Revision, err error) error {
	size := 0
	for _, e := range r.Events {
		size += proto.Size(e)
	}

	switch known := rpctypes.Error(err); {
	case errors.Is(known, rpctypes.ErrNoSpace):
		return fmt.Errorf(
			"the new cluster has no space (%w): raise --quota-backend-bytes of its members, run `dolmen ctl alarm disarm` at the new cluster, and start the mirror again", err)
	case errors.Is(known, rpctypes.ErrTooManyOps):
		return fmt.Errorf(
			"revision %d has %d changes (%w): restart the new cluster's members with --max-txn-ops=128 or more, and start the mirror again", r.Number, len(r.Events), err)
	case rpcerr.ExceedsPrefixSize(err):
		return fmt.Errorf(
			"the new cluster refuses revision %d (%w): raise its --prefix-limits, and start the mirror again",
			r.Number, err)
	case rpcerr.IsTooLarge(err):
		// The suggested limit is the size in whole MiB, with at least 1 MiB to spare.
		const mib = 1 << 20
		return fmt.Errorf(
			"revision %d has %d changes in %d bytes (%w): restart the new cluster's members with --max-request-bytes=%d, and start the mirror again",
			r.Number, len(r.Events), size, err, (size/mib+2)*mib)
	}
	return fmt.Errorf(
		"the new cluster refuses revision %d of the old one: %w; restore a snapshot that was saved after it",
		r.Number, err)
}

// awaitOutcome finds out whether the new cluster has applied r, after the request that writes r has
// failed with an unknown outcome. If it returns false and no error, the caller may send r again.
// If r was applied, err is the result of comparing its keys in both clusters.
func (m *mirror) awaitOutcome(ctx context.Context, r feed.Revision) (applied bool, err error) {
	for ctx.Err() == nil {
		// The pause lets a request in flight arrive. The request may then still wait in the log of
		// the new cluster, so readSettledRevision waits until that log is applied. For that it
		// grants a lease, which the cluster can refuse like any write, such as when it is full.
		deadline.Sleep(ctx, retryPause)
		clusterRevision, err := m.readSettledRevision(ctx)
		switch {
		case err != nil && rpcerr.IsLasting(err):
			return false, m.explainRefusal(r, err)
		case err != nil && isFinal(err):
			return false, err
		case err != nil: // a temporary error; ask again
			m.lastError = err
			m.reportProgress()
		case m.coversRevision(clusterRevision, r): // the request was applied
			return true, m.verifyRevision(ctx, r)
		case clusterRevision == r.Number-1: // the request was not applied
			return false, nil
		default: // the mirror's own requests cannot have led to this revision
			return false, revisionError(clusterRevision, r.Number)
		}
	}
	return false, ctx.Err()
}

// readSettledRevision waits until the new cluster has applied its log, and returns its revision.
func (m *mirror) readSettledRevision(ctx context.Context) (int64, error) {
	if err := m.awaitApplied(ctx); err != nil {
		return 0, err
	}
	return revisionOf(ctx, m.to)
}

// awaitApplied commits entries in the new cluster that change no revision: it grants and revokes a
// lease. When it returns, all earlier entries have been applied.
func (m *mirror) awaitApplied(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	lease, err := m.to.Grant(ctx, endedTTL)
	if err != nil {
		return err
	}
	_, err = m.to.Revoke(ctx, lease.ID)
	return err
}

// verifyRevision returns ErrDiverged unless the new cluster had the keys of a revision as the old
// one had them. It compares only the first fanOut keys.
func (m *mirror) verifyRevision(ctx context.Context, r feed.Revision) error {
	for _, e := range r.Events[:min(len(r.Events), fanOut)] {
		want := e.GetKv()
		got, err := m.readKey(ctx, want.GetKey(), r.Number)
		if err != nil {
			return err
		}
		deleted := e.GetType() == mvccpb.Event_DELETE
		if deleted != (got == nil) || !deleted && !proto.Equal(want, got) {
			return divergedError("revision %d left the key %q in a different state in the old one", r.Number,
				want.GetKey())
		}
	}
	return nil
}

// revisionOf returns the current revision of a cluster.
func revisionOf(ctx context.Context, client *clientv3.Client) (int64, error) {
	ctx, cancel := context.WithTimeout(ctx, revisionTimeout)
	defer cancel()
	// client.Get would report an unreachable cluster only as a timeout, without the cause.
	res, err := clientv3.RetryKVClient(client).Range(ctx, &pb.RangeRequest{Key: []byte("revision"), CountOnly: true},
		grpc.WaitForReady(true))
	return res.GetHeader().GetRevision(), err
}

// writeGuarded writes a revision if its keys are as they were in the old cluster before it. This is
// the usual form.
func (m *mirror) writeGuarded(ctx context.Context, r feed.Revision) (int64, bool, error) {
	return m.commitTxn(ctx, newTransaction(r))
}

// writeShort writes a revision with as small a request as possible: it sends no conditions, and
// deletes whole ranges instead of single keys where it can. It is the last resort for a revision
// that is too large for a transaction with conditions.
func (m *mirror) writeShort(ctx context.Context, r feed.Revision) (clusterRevision int64, wrote bool, err error) {
	// shortTransaction counts keys to check that a range has only keys that the revision deletes.
	countKeys := func(first, last []byte) (int64, error) {
		res, err := m.to.Get(ctx, string(first), clientv3.WithRange(string(nextKey(last))), clientv3.WithCountOnly())
		if err != nil {
			return 0, err
		}
		return res.Count, nil
	}
	t, err := shortTransaction(r, countKeys)
	if err != nil {
		return 0, false, err
	}

	// A single put is sent without a transaction, so more of the size limit is left for its value.
	if len(t.Success) == 1 && t.Success[0].GetRequestPut() != nil {
		res, err := pb.NewKVClient(m.to.ActiveConnection()).Put(ctx, t.Success[0].GetRequestPut())
		return res.GetHeader().GetRevision(), err == nil, err
	}
	return m.commitTxn(ctx, t)
}

// commitTxn returns the revision after a transaction, and whether the conditions of the transaction
// held.
func (m *mirror) commitTxn(ctx context.Context, t *pb.TxnRequest) (int64, bool, error) {
	res, err := pb.NewKVClient(m.to.ActiveConnection()).Txn(ctx, t)
	return res.GetHeader().GetRevision(), res.GetSucceeded(), err
}

// writeRevoke writes a revision by revoking a lease in the new cluster. The end of a lease deletes
// all its keys in one revision. That can be too large for a transaction, but a revocation is always
// small.
//
// This works only if the revision deletes exactly the keys of one lease, in ascending order.
// Otherwise writeRevoke returns the error "too large", so that writeRevision tries the next form.
func (m *mirror) writeRevoke(ctx context.Context, r feed.Revision) (clusterRevision int64, wrote bool, err error) {
	tryNextForm := rpctypes.ErrGRPCRequestTooLarge

	// A revocation deletes keys in ascending order, so all events must be such deletions.
	if countAscending(r.Events) < len(r.Events) {
		return 0, false, tryNextForm
	}

	// If one lease has all these keys, it is that of the first key.
	first, err := m.to.Get(ctx, string(r.Events[0].GetKv().GetKey()))
	if err != nil {
		return 0, false, err
	}
	if len(first.Kvs) == 0 || first.Kvs[0].GetLease() == 0 {
		return 0, false, tryNextForm
	}
	id := clientv3.LeaseID(first.Kvs[0].GetLease())

	lease, err := m.to.TimeToLive(ctx, id, clientv3.WithAttachedKeys())
	if err != nil {
		return 0, false, err
	}

	// The lease must have exactly the keys that the revision deletes.
	slices.SortFunc(lease.Keys, bytes.Compare)
	if !slices.EqualFunc(lease.Keys, r.Events, func(key []byte, e *mvccpb.Event) bool {
		return bytes.Equal(key, e.GetKv().GetKey())
	}) {
		return 0, false, tryNextForm
	}

	res, err := m.to.Revoke(ctx, id)
	if err != nil {
		return 0, false, err
	}
	return res.Header.GetRevision(), true, nil
}
