package compat

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// responseFor returns the full gRPC method of a unary request and an empty message for its answer.
func responseFor(req proto.Message) (path string, resp proto.Message) {
	m, ok := rpcOf(req)
	if !ok {
		return "", nil
	}
	return m.path, m.output.New().Interface()
}

// invoke does one unary call, whose method follows from the request's type. See omitKeysOnlyLeases
// for what the answer lacks.
func invoke(ctx context.Context, conn *grpc.ClientConn, req proto.Message) (proto.Message, error) {
	path, resp := responseFor(req)
	if resp == nil {
		return nil, fmt.Errorf("no unary method takes a %T", req)
	}
	if err := conn.Invoke(ctx, path, req, resp); err != nil {
		return nil, err
	}
	omitKeysOnlyLeases(req, resp)
	return resp, nil
}

// omitKeysOnlyLeases removes the leases from answers without values, also within transactions. etcd
// 3.7 leaves them out by mistake (etcd-io/etcd#22209), and Dolmen returns them as etcd does up to
// 3.6. TestKeysOnlyLease covers them.
func omitKeysOnlyLeases(req, resp proto.Message) {
	switch resp := resp.(type) {
	case *pb.RangeResponse:
		if r, ok := req.(*pb.RangeRequest); ok && r.GetKeysOnly() {
			for _, kv := range resp.Kvs {
				kv.Lease = 0
			}
		}
	case *pb.TxnResponse:
		ops := req.(*pb.TxnRequest).GetFailure()
		if resp.Succeeded {
			ops = req.(*pb.TxnRequest).GetSuccess()
		}
		for i, op := range resp.Responses {
			if op.GetResponseRange() != nil {
				omitKeysOnlyLeases(ops[i].GetRequestRange(), op.GetResponseRange())
			}
			if op.GetResponseTxn() != nil {
				omitKeysOnlyLeases(ops[i].GetRequestTxn(), op.GetResponseTxn())
			}
		}
	}
}

// adaptRequest returns the request to send. etcd is asked for the ascending order wherever a range
// has a sort target but no order. Version 3.7 would apply the limit before it sorts, by mistake
// (etcd-io/etcd#22615).
func (t *target) adaptRequest(req proto.Message) proto.Message {
	if t.server.Kind != harness.Etcd {
		return req
	}

	var complete func(m proto.Message)
	complete = func(m proto.Message) {
		switch r := m.(type) {
		case *pb.RangeRequest:
			if r.GetSortTarget() != pb.RangeRequest_KEY && r.GetSortOrder() == pb.RangeRequest_NONE {
				r.SortOrder = pb.RangeRequest_ASCEND
			}
		case *pb.TxnRequest:
			for _, op := range slices.Concat(r.GetSuccess(), r.GetFailure()) {
				complete(op.GetRequestRange())
				complete(op.GetRequestTxn())
			}
		}
	}

	req = proto.Clone(req)
	complete(req)
	return req
}

// callOnce makes a call of any kind and returns the first response. For a streamed range it returns
// all chunks, merged. Then it ends the stream.
func callOnce(ctx context.Context, conn *grpc.ClientConn, m rpc, req proto.Message) (proto.Message, error) {
	if m.unary() {
		return invoke(ctx, conn, req)
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if r, ok := req.(*pb.RangeRequest); ok {
		return rangeStream(ctx, conn, r)
	}
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: m.clientStreams, ServerStreams: m.serverStreams},
		m.path)
	if err != nil {
		return nil, err
	}
	if err := stream.SendMsg(req); err != nil && !errors.Is(err, io.EOF) { // after EOF, receiving tells why
		return nil, err
	}
	if !m.clientStreams {
		if err := stream.CloseSend(); err != nil {
			return nil, err
		}
	}
	resp := m.output.New().Interface()
	if err := stream.RecvMsg(resp); err != nil {
		return nil, err
	}
	return resp, nil
}
