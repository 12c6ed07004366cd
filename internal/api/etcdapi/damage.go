package etcdapi

import (
	"context"
	"errors"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

var errUnreadable = status.Error(codes.DataLoss, request.ErrUnreadable.Error())

// errReadElsewhere replaces errUnreadable. Its code makes clients turn to another member.
var errReadElsewhere = status.Error(codes.Unavailable,
	"dolmen: a value is damaged on this member's disk; use another member")

// readsKeys reports whether a request only reads keys.
func readsKeys(req any) bool {
	_, isRange := req.(*pb.RangeRequest)
	txn, isTxn := req.(*pb.TxnRequest)
	return isRange || (isTxn && IsReadOnly(txn))
}

// forwardUnreadable has another member answer a read that has met damage here.
func (s *Services) forwardUnreadable(ctx context.Context, method string, req any) (any, error) {
	switch res, err := s.forward(ctx, method, req.(proto.Message)); {
	case errors.Is(err, request.ErrNotForwarded):
		return nil, s.toRetriedStatus(errUnreadable)
	case err != nil:
		return nil, toStatus(err)
	default:
		return res, nil
	}
}

// toRetriedStatus is toStatus for a read or a stream, which a client can repeat at another member.
func (s *Services) toRetriedStatus(err error) error {
	err = toStatus(err)
	if f := s.options.Forwarder; f != nil && errors.Is(err, errUnreadable) && f.MayHaveUndamagedVoter() {
		return errReadElsewhere
	}
	return err
}

// checkApplicable refuses a write that would stop a sole voter, see state.View.CheckApplicable.
func (w *write) checkApplicable(ctx context.Context, who auth.Identity) error {
	if !state.DependsOnValues(w.req.Put, w.req.Txn) {
		return nil
	}
	v, err := w.member.Read(ctx, localRead)
	if err != nil {
		return err
	}
	defer v.Release()

	err = v.CheckApplicable(who, w.req.Put, w.req.Txn, request.MayBlock(ctx))
	if errors.Is(err, mvcc.ErrCold) {
		return request.ErrWouldBlock
	}
	return err
}
