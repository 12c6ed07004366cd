package etcdapi

import (
	"context"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/pkg/v3/adt"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/rpc"
	"github.com/dolmen-io/dolmen/internal/state"
)

// kvServer is the KV service.
type kvServer struct{ *Services }

// kvServiceDesc returns the description of etcd's KV service. It replaces the generated handlers by
// methods whose responses encode themselves.
func kvServiceDesc() *grpc.ServiceDesc {
	desc := pb.KV_ServiceDesc
	desc.HandlerType = (*any)(nil) // kvServer does not implement pb.KVServer
	desc.Methods = []grpc.MethodDesc{
		unaryMethod(&desc, "Range", kvServer.rangeKeys),
		unaryMethod(&desc, "Put", kvServer.put),
		unaryMethod(&desc, "DeleteRange", kvServer.deleteRange),
		unaryMethod(&desc, "Txn", kvServer.txn),
		unaryMethod(&desc, "Compact", kvServer.compact),
	}
	desc.Streams = []grpc.StreamDesc{
		{StreamName: "RangeStream", ServerStreams: true, Handler: func(srv any, s grpc.ServerStream) error {
			req := &pb.RangeRequest{}
			if err := s.RecvMsg(req); err != nil {
				return err
			}
			return srv.(kvServer).rangeStream(req, s)
		}},
	}
	return &desc
}

// RegisterNonBlocking registers functions for frequent requests, which run on the goroutine that
// reads the connection. If such a function returns false, the gRPC handler of the method serves the
// request.
func (s *Services) RegisterNonBlocking(server *rpc.Server) {
	server.HandleNonBlocking(pb.KV_Range_FullMethodName, rpc.Room{}, s.tryRange)

	// The log entry of a write is built around the client's message, in the same buffer. So the
	// transport must leave space before and after the message.
	entryRoom := rpc.Room{Headroom: state.BodyHeadroom, Tailroom: state.BodyTailroom}
	for method, decode := range writeDecoders() {
		server.HandleNonBlocking(method, entryRoom, func(c rpc.NonBlockingCall) bool { return s.tryWrite(c, decode) })
	}
}

// tryWrite decodes a small write with decode, one of writeDecoders, and begins it on the goroutine
// that reads its connection. If tryWrite returns false, the gRPC handler executes the write.
func (s *Services) tryWrite(c rpc.NonBlockingCall, decode func(message []byte) *earlyWrite) bool {
	w := decode(c.Message())
	if w == nil { // the request needs the protobuf library for decoding, or only reads
		return false
	}

	// buffer has the message at the offset from, and room around it to build the log entry.
	buffer, from := c.Buffer()
	w.Services, w.call = s, c
	w.body = request.Body{Buffer: buffer, From: from, To: from + len(c.Message())}
	return w.tryHandle()
}

// unaryMethod returns the description of a unary method, as protoc-gen-go-grpc generates it, but
// call may return a response that encodes itself. S is the type of the service and R is that of the
// request. unaryMethod also converts the errors of call to those for clients.
func unaryMethod[S any, R any](
	desc *grpc.ServiceDesc, name string, call func(S, context.Context, *R) (any, error),
) grpc.MethodDesc {
	sharedInfo := grpc.UnaryServerInfo{FullMethod: "/" + desc.ServiceName + "/" + name}
	return grpc.MethodDesc{MethodName: name, Handler: func(
		srv any, ctx context.Context, decode func(any) error, intercept grpc.UnaryServerInterceptor,
	) (any, error) {
		req := new(R)
		if err := decode(req); err != nil {
			return nil, err
		}

		handle := func(ctx context.Context, req any) (any, error) {
			res, err := call(srv.(S), ctx, req.(*R))
			if err != nil {
				return nil, toStatus(err)
			}
			return res, nil
		}

		if intercept == nil {
			return handle(ctx, req)
		}
		// Concurrent calls share sharedInfo, so each sets Server in a copy.
		info := sharedInfo
		info.Server = srv
		return intercept(ctx, req, &info, handle)
	}}
}

// put is the handler of Put.
func (s kvServer) put(ctx context.Context, r *pb.PutRequest) (any, error) {
	return (&write{Services: s.Services, req: pb.InternalRaftRequest{Put: r}}).handle(ctx)
}

// deleteRange is the handler of DeleteRange.
func (s kvServer) deleteRange(ctx context.Context, r *pb.DeleteRangeRequest) (any, error) {
	return (&write{Services: s.Services, req: pb.InternalRaftRequest{DeleteRange: r}}).handle(ctx)
}

// compact is the handler of Compact. If the client sets Physical, it also waits until the engine
// has removed the compacted revisions.
func (s kvServer) compact(ctx context.Context, r *pb.CompactionRequest) (any, error) {
	if err := s.authorizeAdmin(ctx); err != nil {
		return nil, err
	}

	res, err := s.propose(ctx, &pb.InternalRaftRequest{Compaction: r})
	if err != nil {
		return nil, err
	}

	if r.GetPhysical() {
		begun := time.Now()
		err := s.member.AwaitCompaction(ctx, r.GetRevision())
		request.StagesOf(ctx).Compact = time.Since(begun)
		if err != nil {
			return nil, err
		}
	}
	return &pb.CompactionResponse{Header: s.responseHeader(res.Revision)}, nil
}

// responseHeader returns a response header with a revision.
func (s *Services) responseHeader(revision int64) *pb.ResponseHeader {
	who := s.member.Header()
	return &pb.ResponseHeader{ClusterId: who.Cluster, MemberId: who.Member, RaftTerm: who.Term, Revision: revision}
}

// currentRevision returns the revision of the newest view.
func (s *Services) currentRevision(ctx context.Context) (int64, error) {
	v, err := s.member.Read(ctx, localRead)
	if err != nil {
		return 0, err
	}
	defer v.Release()
	return v.KV.CurrentRevision(), nil
}

// checkRange returns etcd's error for an invalid Range.
func checkRange(r *pb.RangeRequest) error {
	if len(r.GetKey()) == 0 {
		return rpctypes.ErrGRPCEmptyKey
	}
	_, order := pb.RangeRequest_SortOrder_name[int32(r.GetSortOrder())]
	_, target := pb.RangeRequest_SortTarget_name[int32(r.GetSortTarget())]
	if !order || !target {
		return rpctypes.ErrGRPCInvalidSortOption
	}
	return nil
}

// checkPut returns etcd's error for an invalid Put.
func checkPut(r *pb.PutRequest) error {
	switch {
	case len(r.GetKey()) == 0:
		return rpctypes.ErrGRPCEmptyKey
	case r.GetIgnoreValue() && len(r.GetValue()) != 0:
		return rpctypes.ErrGRPCValueProvided
	case r.GetIgnoreLease() && r.GetLease() != 0:
		return rpctypes.ErrGRPCLeaseProvided
	}
	return nil
}

func checkDelete(r *pb.DeleteRangeRequest) error {
	if len(r.GetKey()) == 0 {
		return rpctypes.ErrGRPCEmptyKey
	}
	return nil
}

// checkTxn returns etcd's error for the client if a transaction is invalid whatever the data is. It
// returns request.ErrWouldBlock if ctx forbids blocking and a branch needs the slow search for
// conflicting writes.
func (s *Services) checkTxn(ctx context.Context, r *pb.TxnRequest) error {
	if err := checkOperations(r, s.options.Live.Load().MaxTxnOps); err != nil {
		return err
	}

	for _, branch := range [...][]*pb.RequestOp{r.GetSuccess(), r.GetFailure()} {
		isSingleOperation := len(branch) == 1 && branch[0].GetRequestTxn() == nil
		if len(branch) == 0 || isSingleOperation {
			continue // the branch cannot write a key twice
		}
		if !request.MayBlock(ctx) { // checkConflicts is too slow for the goroutine of the connection
			return request.ErrWouldBlock
		}
		if _, err := checkConflicts(branch); err != nil {
			return err
		}
	}
	return nil
}

// checkOperations checks the comparisons and operations of a transaction, and their number. As in
// etcd, the size of a transaction is the length of its longest list: comparisons, success branch or
// failure branch. The size must not exceed maxOps. The limit for each nested transaction is maxOps
// minus this size.
func checkOperations(r *pb.TxnRequest, maxOps int) error {
	size := max(len(r.GetCompare()), len(r.GetSuccess()), len(r.GetFailure()))
	if size > maxOps {
		return rpctypes.ErrGRPCTooManyOps
	}

	for _, c := range r.GetCompare() {
		if len(c.GetKey()) == 0 {
			return rpctypes.ErrGRPCEmptyKey
		}
	}

	for _, branch := range [][]*pb.RequestOp{r.GetSuccess(), r.GetFailure()} {
		for _, op := range branch {
			if err := checkOp(op, maxOps-size); err != nil {
				return err
			}
		}
	}
	return nil
}

// checkOp checks one operation of a transaction. maxOps limits the operations if it is a nested
// transaction.
func checkOp(op *pb.RequestOp, maxOps int) error {
	switch t := op.GetRequest().(type) {
	case *pb.RequestOp_RequestRange:
		return checkRange(t.RequestRange)
	case *pb.RequestOp_RequestPut:
		return checkPut(t.RequestPut)
	case *pb.RequestOp_RequestDeleteRange:
		return checkDelete(t.RequestDeleteRange)
	case *pb.RequestOp_RequestTxn:
		return checkOperations(t.RequestTxn, maxOps)
	}
	return rpctypes.ErrGRPCKeyNotFound // etcd's error for an operation without content
}

// writeSet has the keys that the operations of a branch put, and the ranges that they delete.
type writeSet struct {
	puts    map[string]struct{}
	deletes adt.IntervalTree
}

func (w *writeSet) overlapsDelete(key string) bool {
	return w.deletes.Intersects(adt.NewStringAffinePoint(key))
}

// addPut adds a key that an operation puts. It returns an error if another operation already writes
// the key. Keys in mayRepeat may be put again. These are the keys that the other branch of the same
// nested transaction puts, because only one of the two branches will be executed.
func (w *writeSet) addPut(key string, mayRepeat map[string]struct{}) error {
	_, isRepeated := w.puts[key]
	_, isAllowed := mayRepeat[key]
	if isRepeated && !isAllowed || w.overlapsDelete(key) {
		return rpctypes.ErrGRPCDuplicateKey
	}
	w.puts[key] = struct{}{}
	return nil
}

// checkConflicts returns the keys that the operations of a branch put, and the ranges that they
// delete, including those of nested transactions. It returns an error if a key could be put twice,
// or both put and deleted. It follows etcd's algorithm and so misses the same conflicts, such as a
// put inside a delete that reaches to the end of the key space.
func checkConflicts(ops []*pb.RequestOp) (*writeSet, error) {
	writes := &writeSet{puts: map[string]struct{}{}, deletes: adt.NewIntervalTree()}

	// The deletes are collected first, because a put conflicts with a delete at any position in the
	// branch. Deletes may overlap each other.
	for _, op := range ops {
		d := op.GetRequestDeleteRange()
		if d == nil {
			continue
		}
		interval := adt.NewStringAffinePoint(string(d.GetKey()))
		if len(d.GetRangeEnd()) != 0 {
			interval = adt.NewStringAffineInterval(string(d.GetKey()), string(d.GetRangeEnd()))
		}
		writes.deletes.Insert(interval, struct{}{})
	}

	// Nested transactions can delete keys too. So their writes are added before the puts of this
	// branch are checked.
	for _, op := range ops {
		if t := op.GetRequestTxn(); t != nil {
			if err := writes.addTxn(t); err != nil {
				return nil, err
			}
		}
	}

	for _, op := range ops {
		if p := op.GetRequestPut(); p != nil {
			if err := writes.addPut(string(p.GetKey()), nil); err != nil {
				return nil, err
			}
		}
	}
	return writes, nil
}

// addTxn adds the writes of a nested transaction. It returns an error if a branch has a conflict
// within itself, or puts a key that w already puts or deletes. The two branches do not conflict
// with each other, because only one is executed. Their deletes are not checked against earlier puts
// in w.
func (w *writeSet) addTxn(t *pb.TxnRequest) error {
	success, err := checkConflicts(t.GetSuccess())
	if err != nil {
		return err
	}
	failure, err := checkConflicts(t.GetFailure())
	if err != nil {
		return err
	}

	for key := range success.puts {
		if err := w.addPut(key, nil); err != nil {
			return err
		}
	}
	for key := range failure.puts {
		if err := w.addPut(key, success.puts); err != nil {
			return err
		}
	}

	// Add all deletes of both branches. Union copies only the intervals that overlap its second
	// argument, so that argument covers all keys: its empty end means no upper bound.
	allKeys := adt.NewStringAffineInterval("\x00", "")
	w.deletes.Union(success.deletes, allKeys)
	w.deletes.Union(failure.deletes, allKeys)
	return nil
}

// IsReadOnly reports whether all operations of a transaction are ranges, so that it needs no log
// entry. As in etcd, a nested transaction counts as a write, even if it only reads.
func IsReadOnly(r *pb.TxnRequest) bool {
	return allRanges(r, func(*pb.RangeRequest) bool { return true })
}

// isSerializable reports whether all operations of a read-only transaction are serializable reads.
func isSerializable(r *pb.TxnRequest) bool {
	return allRanges(r, func(r *pb.RangeRequest) bool { return r.GetSerializable() })
}

// allRanges reports whether both branches consist only of ranges that ok accepts.
func allRanges(t *pb.TxnRequest, ok func(*pb.RangeRequest) bool) bool {
	for _, branch := range [][]*pb.RequestOp{t.GetSuccess(), t.GetFailure()} {
		for _, op := range branch {
			if r := op.GetRequestRange(); r == nil || !ok(r) {
				return false
			}
		}
	}
	return true
}
