package state

import (
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/base/errs"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/lease"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// fatalError marks an error that stops the member: the request was not rejected, and may have been
// executed in part.
type fatalError struct{ error }

func (f fatalError) Unwrap() error { return f.error }

// rejections are the errors with which every member rejects a request in the same way.
var rejections = []error{
	ErrKeyNotFound, mvcc.ErrCompacted, mvcc.ErrFuture, lease.ErrNotFound, lease.ErrExists, lease.ErrTTLTooLarge,
	auth.ErrNotEnabled, auth.ErrRootUserNotFound, auth.ErrRootRoleNotFound, auth.ErrUserEmpty, auth.ErrUserExists,
	auth.ErrUserNotFound, auth.ErrRoleEmpty, auth.ErrRoleExists, auth.ErrRoleNotFound, auth.ErrRoleNotGranted,
	auth.ErrPermissionNotGiven, auth.ErrPermissionNotGranted, auth.ErrInvalidManagement, auth.ErrInvalidCredentials,
	auth.ErrNoPasswordUser,
}

// classifyError returns rejections unchanged, and marks all other errors as fatal.
func classifyError(err error) error {
	if err == nil || errs.IsAny(err, rejections...) {
		return err
	}
	return fatalError{err}
}

// applyPut checks and executes a put.
func (s *State) applyPut(req *pb.PutRequest) (request.Result, error) {
	txn := s.store.BeginTxn()
	if err := classifyError(checkPut(txn, s.leases, req)); err != nil {
		if errors.Is(err, ErrKeyNotFound) {
			// The put is rejected, but checkPut's lookup of the key still counts as a range in the
			// metrics.
			s.step.ranges++
			s.metrics.addStep(&s.step)
		}
		return request.Result{}, err
	}

	res, err := s.executePut(txn, req)
	if err != nil {
		return request.Result{}, fatalError{err}
	}
	s.metrics.addStep(&s.step)
	return request.Result{Revision: txn.End(), Response: res}, nil
}

// executePut executes a put that checkPut has accepted, and moves the key to the lease of the put.
// If the current log entry has written much data, executePut commits a part of it; see commitPart.
// The response may be shared, so the caller must not change it. After an error, the key may have
// been written, and the caller must ignore the response.
func (s *State) executePut(txn *mvcc.Txn, req *pb.PutRequest) (*PutResponse, error) {
	value, leaseID := req.GetValue(), req.GetLease()
	if req.GetIgnoreValue() || req.GetIgnoreLease() {
		// The put keeps the old value or lease. checkPut has verified that the key existed before
		// the transaction, but an earlier operation of the transaction may have deleted it. Then
		// old is the zero value, and the put keeps an empty value or no lease.
		//
		// Only a delete up to the end of the key space can cause this. Before the proposal, members
		// refuse a transaction that deletes and puts the same key. But like etcd, their check
		// misses such a delete.
		old, _ := txn.Lookup(req.GetKey())
		if req.GetIgnoreValue() {
			stored, err := old.KV()
			if err != nil {
				return nil, err
			}
			kv, err := mvcc.DecodeKeyValue(stored)
			if err != nil {
				return nil, err
			}
			value = kv.Value
		}
		if req.GetIgnoreLease() {
			leaseID = old.Lease
		}
	}

	s.step.countPut(req, len(value))
	prev, err := txn.Put(req.GetKey(), value, leaseID)
	if err != nil {
		return nil, err
	}
	if prev.Lease != leaseID {
		if err := s.moveToLease(string(req.GetKey()), prev.Lease, leaseID); err != nil {
			return nil, err
		}
	}

	res := emptyPutResponse // shared between puts, so it must not be changed
	if req.GetPrevKv() {
		res = &PutResponse{}
		if res.Prev, err = prev.KV(); s.spareResponse(err) != nil {
			return nil, err
		}
	}
	return res, s.commitPart(txn)
}

// emptyPutResponse answers all puts that do not ask for the previous key-value. It must not be
// changed.
var emptyPutResponse = &PutResponse{}

// applyDeleteRange executes a delete, which is never rejected.
func (s *State) applyDeleteRange(req *pb.DeleteRangeRequest) (request.Result, error) {
	txn := s.store.BeginTxn()
	res, err := s.executeDelete(txn, req)
	if err != nil {
		return request.Result{}, fatalError{err}
	}
	s.metrics.addStep(&s.step)
	return request.Result{Revision: txn.End(), Response: res}, nil
}

// executeDelete deletes a range and detaches its keys from their leases. It commits a large delete
// in parts. After an error, some of the keys may be deleted, and the caller must ignore the
// response.
func (s *State) executeDelete(txn *mvcc.Txn, req *pb.DeleteRangeRequest) (*DeleteResponse, error) {
	s.step.deletes++
	if req.GetPrevKv() {
		// Reading the previous values counts as a range, see Metrics.
		s.step.ranges++
	}

	res := &DeleteResponse{}
	return res, txn.DeleteRange(req.GetKey(), req.GetRangeEnd(), func(d mvcc.DeletedKey) error {
		res.Deleted++
		if d.Lease != noLease {
			if err := s.moveToLease(string(d.Key), d.Lease, noLease); err != nil {
				return err
			}
		}
		if req.GetPrevKv() {
			kv, err := d.KV()
			if s.spareResponse(err) != nil {
				return err
			}
			res.Prev = append(res.Prev, kv)
		}
		return s.commitPart(txn)
	})
}

// applyTxn evaluates the compares of a transaction, checks the operations of the chosen branches,
// and executes them.
func (s *State) applyTxn(req *pb.TxnRequest) (request.Result, error) {
	txn := s.store.BeginTxn()
	plan, err := planTxn(txn, req)
	if err != nil {
		return request.Result{}, fatalError{err}
	}

	limits := revisionLimits{current: s.store.CurrentRevision(), compacted: s.store.CompactedRevision()}
	checkErr := plan.checkOps(txn, s.leases, limits)

	// As in etcd, the metrics count a transaction as two steps. The first has the reads of the
	// compares and of checkOps, and the second has the execution. The first step counts even if the
	// transaction is rejected, so it is added before checkErr is handled.
	s.step.ranges = plan.totalRanges()
	s.metrics.addStep(&s.step)
	if checkErr != nil {
		return request.Result{}, classifyError(checkErr)
	}

	res, err := s.executeTxn(txn, &plan)
	if err != nil {
		// Some operations may have been executed, and they cannot be undone.
		return request.Result{}, fatalError{err}
	}
	s.metrics.addStep(&s.step)
	return request.Result{Revision: txn.End(), Response: res}, nil
}

// executeTxn executes the operations of a plan, including those of nested transactions. After an
// error, some of them may have been executed.
func (s *State) executeTxn(txn *mvcc.Txn, p *txnPlan) (*TxnResponse, error) {
	res := &TxnResponse{Succeeded: p.succeeded, Ops: make([]OpResponse, len(p.ops))}
	nested := p.nested // the plans of the nested transactions that are still to execute
	for i, op := range p.ops {
		out := &res.Ops[i]
		var err error
		switch t := op.GetRequest().(type) {
		case *pb.RequestOp_RequestRange:
			var r mvcc.RangeResult
			s.step.ranges++
			r, err = txn.Range(RangeOptions(t.RequestRange))
			out.Range, err = &r, s.spareResponse(err)
		case *pb.RequestOp_RequestPut:
			out.Put, err = s.executePut(txn, t.RequestPut)
		case *pb.RequestOp_RequestDeleteRange:
			out.Delete, err = s.executeDelete(txn, t.RequestDeleteRange)
		case *pb.RequestOp_RequestTxn:
			out.Txn, err = s.executeTxn(txn, &nested[0])
			nested = nested[1:]
		}
		if err != nil {
			return nil, err
		}

		out.Revision = txn.Revision()
	}
	return res, nil
}

func (s *State) applyCompaction(req *pb.CompactionRequest) (request.Result, error) {
	if err := s.store.Compact(req.GetRevision()); err != nil {
		return request.Result{}, err
	}
	return request.Result{Revision: s.store.CurrentRevision()}, nil
}

// unattached has the keys whose newest version names a lease that does not exist, by lease. Data
// imported from elsewhere can contain such keys. If a lease with this ID is granted later, the keys
// are attached to it. A member that starts after the grant attaches them as well, because it only
// sees a key and its lease. So all members agree.
//
// etcd 3.7.3 attaches such keys only at its next start (storage/mvcc/kvstore.go: restore;
// lease/lessor.go: Grant). Its members therefore differ until all have restarted. It also crashes
// at a put that keeps such a lease (kvstore_txn.go: put).
type unattached map[int64]map[string]struct{}

func (u unattached) add(id int64, key string) {
	if u[id] == nil {
		u[id] = map[string]struct{}{}
	}
	u[id][key] = struct{}{}
}

func (u unattached) remove(id int64, key string) {
	if delete(u[id], key); len(u[id]) == 0 {
		delete(u, id)
	}
}

// attachToLease attaches a key to a lease. If the lease does not exist, the key is attached when it
// is granted.
func (c *content) attachToLease(id int64, key string) error {
	err := c.leases.Attach(id, key)
	if errors.Is(err, lease.ErrNotFound) {
		c.unattached.add(id, key)
		return nil
	}
	return err
}

// attachPendingKeys attaches keys to a lease that was just granted: those that named the lease
// before it existed.
func (c *content) attachPendingKeys(id int64) error {
	for key := range c.unattached[id] {
		if err := c.leases.Attach(id, key); err != nil {
			return fmt.Errorf("attach %q to lease %x: %w", key, id, err)
		}
	}
	delete(c.unattached, id)
	return nil
}

// noLease is the lease ID of a key without a lease.
const noLease = 0

// moveToLease detaches a key from the lease from, and attaches it to the lease to. Each may be
// noLease.
func (c *content) moveToLease(key string, from, to int64) error {
	if from != noLease {
		switch err := c.leases.Detach(from, key); {
		case errors.Is(err, lease.ErrNotFound): // the lease is not granted yet; see attachToLease
			c.unattached.remove(from, key)
		case err != nil:
			return fmt.Errorf("detach %q from lease %x: %w", key, from, err)
		}
	}

	if to != noLease {
		if err := c.attachToLease(to, key); err != nil {
			return fmt.Errorf("attach %q to lease %x: %w", key, to, err)
		}
	}
	return nil
}
