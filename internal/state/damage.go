package state

import (
	"errors"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// ErrResponseLost is the result of a request that has had its full effect, but whose response needs
// a damaged value.
var ErrResponseLost = errors.New(
	"dolmen: the request was applied, but its response needs a value that is damaged on this member's disk")

// spareResponse takes the error of a read that only the response needs. After damage it returns nil,
// so that the entry has the same effect as on all other members. Its result is then ErrResponseLost.
func (s *State) spareResponse(err error) error {
	if errors.Is(err, engine.ErrCorrupt) {
		s.isResponseLost, err = true, nil
	}
	return err
}

// CheckApplicable returns engine.ErrCorrupt if the effect of a write depends on a damaged value,
// and no other voter could repair it. In the log, such a write would stop the applier at each start.
// mayRead is as in mvcc.View.CheckReadable. It reads nothing for a user who lacks a permission.
func (v *View) CheckApplicable(who auth.Identity, put *pb.PutRequest, txn *pb.TxnRequest, mayRead bool) error {
	if put != nil {
		txn = &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: put}}}}
	}
	if len(v.Applied.ConfState.GetVoters()) > 1 || v.CheckTxn(who, txn) != nil {
		return nil
	}

	var err error
	findDecidingValues(nil, txn, func(key, end []byte) bool {
		err = v.KV.CheckReadable(key, end, mayRead)
		return err != nil
	})
	return err
}

// DependsOnValues reports whether stored values can decide the effect of a put or a transaction.
// Either may be nil.
func DependsOnValues(put *pb.PutRequest, txn *pb.TxnRequest) bool {
	return findDecidingValues(put, txn, func(_, _ []byte) bool { return true })
}

// findDecidingValues reports whether matches is true for a range whose values can decide the effect
// of a put or a transaction, in any of its branches.
func findDecidingValues(put *pb.PutRequest, txn *pb.TxnRequest, matches func(key, end []byte) bool) bool {
	if txn == nil {
		return put.GetIgnoreValue() && matches(put.GetKey(), nil)
	}
	inCompare := func(c *pb.Compare) bool {
		return c.GetTarget() == pb.Compare_VALUE && matches(c.GetKey(), c.GetRangeEnd())
	}
	inOp := func(op *pb.RequestOp) bool {
		return findDecidingValues(op.GetRequestPut(), op.GetRequestTxn(), matches)
	}
	return slices.ContainsFunc(txn.GetCompare(), inCompare) ||
		slices.ContainsFunc(txn.GetSuccess(), inOp) || slices.ContainsFunc(txn.GetFailure(), inOp)
}

// IndexSnapshot returns mvcc.View.ByIndex for a new snapshot of the view's engine. The caller must
// close it.
func (v *View) IndexSnapshot() (*mvcc.IndexedSnapshot, error) {
	sn, err := v.EngineSnapshot()
	if err != nil {
		return nil, err
	}
	return v.KV.ByIndex(sn), nil
}
