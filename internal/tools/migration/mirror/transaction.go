package mirror

import (
	"bytes"
	"context"
	"errors"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/client/feed"
)

// fanOut is the largest number of operations at one level of a transaction. More operations are
// nested in inner transactions. The operations of each level count against --max-txn-ops for the
// levels below. So the default of 128 has room for four levels of 32, a million operations.
const fanOut = 32

// newTransaction returns a request that repeats the changes of a revision. It keeps their order,
// because a store numbers the changes within a revision (the sub revision).
//
// The request has conditions on the changed keys, or on the first ones if there are many. A key to
// put must have the version that it had in the old cluster before the revision. A key to delete
// must not have been written in or after the revision.
func newTransaction(r feed.Revision) *pb.TxnRequest {
	t := &pb.TxnRequest{Success: nestOps(replayOps(r.Events))}

	// After a broken connection, a duplicate of the request may arrive and must fail. The condition
	// on a put fails the second time, because the put has raised the key's version. The condition
	// on a deletion still holds once the key is gone. One failing condition is enough, so only a
	// revision that begins with a deletion needs another one: that the deleted key exists.
	if first := r.Events[0]; first.GetType() == mvccpb.Event_DELETE {
		t.Compare = append(t.Compare, &pb.Compare{
			Key:         first.GetKv().GetKey(),
			Target:      pb.Compare_VERSION,
			Result:      pb.Compare_GREATER,
			TargetUnion: &pb.Compare_Version{Version: 0}, // only a missing key has version 0
		})
	}

	// --max-txn-ops limits conditions like operations, so there must be at most fanOut of them. Two
	// places are reserved: for the condition above, and for the one that pipelineTransactions adds.
	for _, e := range r.Events[:min(len(r.Events), fanOut-2)] {
		t.Compare = append(t.Compare, beforeCondition(e))
	}
	return t
}

// beforeCondition returns the condition that a key is as it was before an event. The event of a put
// has the key's version. That of a deletion does not, so its condition is only that the key was
// last written before the event.
func beforeCondition(e *mvccpb.Event) *pb.Compare {
	kv := e.GetKv()
	if e.GetType() == mvccpb.Event_DELETE {
		return &pb.Compare{Key: kv.GetKey(), Target: pb.Compare_MOD, Result: pb.Compare_LESS,
			TargetUnion: &pb.Compare_ModRevision{ModRevision: kv.GetModRevision()}}
	}
	return &pb.Compare{Key: kv.GetKey(), Target: pb.Compare_VERSION, Result: pb.Compare_EQUAL,
		TargetUnion: &pb.Compare_Version{Version: kv.GetVersion() - 1}}
}

// replayOps returns the operations that repeat the changes of events.
func replayOps(events []*mvccpb.Event) []*pb.RequestOp {
	ops := make([]*pb.RequestOp, len(events))
	for i, e := range events {
		if kv := e.GetKv(); e.GetType() == mvccpb.Event_DELETE {
			ops[i] = deleteOp(kv.GetKey(), nil)
		} else {
			ops[i] = &pb.RequestOp{Request: &pb.RequestOp_RequestPut{
				RequestPut: &pb.PutRequest{Key: kv.GetKey(), Value: kv.GetValue(), Lease: kv.GetLease()}}}
		}
	}
	return ops
}

func deleteOp(key, end []byte) *pb.RequestOp {
	return &pb.RequestOp{
		Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: key, RangeEnd: end}},
	}
}

// nestOps puts the operations into inner transactions, so that no level has more than fanOut.
func nestOps(ops []*pb.RequestOp) []*pb.RequestOp {
	for len(ops) > fanOut {
		var outer []*pb.RequestOp
		for some := range slices.Chunk(ops, fanOut) {
			outer = append(outer,
				&pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: &pb.TxnRequest{Success: some}}})
		}
		ops = outer
	}
	return ops
}

// countFunc returns how many keys the new cluster has from first to last, both included.
type countFunc func(first, last []byte) (int64, error)

// shortTransaction returns a compact request, without conditions, that repeats the changes of a
// revision. If consecutive events delete all keys of a range in ascending order, one deletion of
// that range replaces them. shortTransaction calls count to check that the range has no other keys
// in the new cluster, and fails only if count does.
func shortTransaction(r feed.Revision, count countFunc) (*pb.TxnRequest, error) {
	var puts [][]byte // the keys that the revision puts; no deleted range may contain one
	for _, e := range r.Events {
		if e.GetType() == mvccpb.Event_PUT {
			puts = append(puts, e.GetKv().GetKey())
		}
	}
	slices.SortFunc(puts, bytes.Compare)

	var ops []*pb.RequestOp
	for rest := r.Events; len(rest) > 0; {
		leadingDeletions := rest[:countAscending(rest)] // empty if rest begins with a put
		joinable, err := countAdjacent(leadingDeletions, puts, count)
		if err != nil {
			return nil, err
		}
		// A put or a single deletion stays as it is.
		if joinable < 2 {
			ops = append(ops, replayOps(rest[:1])...)
			rest = rest[1:]
			continue
		}
		firstKey, lastKey := rest[0].GetKv().GetKey(), rest[joinable-1].GetKv().GetKey()
		ops = append(ops, deleteOp(firstKey, nextKey(lastKey)))
		rest = rest[joinable:]
	}
	return &pb.TxnRequest{Success: nestOps(ops)}, nil
}

// nextKey returns the smallest key that is larger than key.
func nextKey(key []byte) []byte { return append(bytes.Clone(key), 0) }

// countAscending returns how many of the first events are deletions in the order of their keys, the
// order in which a range is deleted.
func countAscending(events []*mvccpb.Event) int {
	n := 0
	for n < len(events) && events[n].GetType() == mvccpb.Event_DELETE &&
		(n == 0 || bytes.Compare(events[n-1].GetKv().GetKey(), events[n].GetKv().GetKey()) < 0) {
		n++
	}
	return n
}

// countAdjacent returns how many of the first deletions can be replaced by the deletion of one
// range. The deletions are of one revision, in ascending key order. The range must contain no other
// key in the new cluster, and none of puts, the sorted keys that the revision puts.
// If count fails, countAdjacent returns its error, and the number must be ignored.
func countAdjacent(deletions []*mvccpb.Event, puts [][]byte, count countFunc) (int, error) {
	// canJoin reports whether one range can replace the first n deletions. After an error of count
	// it always returns false, so the search ends without further calls of count.
	var countErr error
	canJoin := func(n int) bool {
		first, last := deletions[0].GetKv().GetKey(), deletions[n-1].GetKv().GetKey()
		nextPut, _ := slices.BinarySearchFunc(puts, first, bytes.Compare)
		hasPut := nextPut < len(puts) && bytes.Compare(puts[nextPut], last) <= 0
		if countErr != nil || hasPut {
			return false
		}
		keys, err := count(first, last)
		countErr = err
		return err == nil && keys == int64(n)
	}

	// fit is a number of deletions that can be replaced, and tooMany is a number that cannot. A
	// single deletion needs no check. The search begins by doubling fit, so that a short range
	// needs few calls of count even if there are many deletions.
	fit, tooMany := min(1, len(deletions)), len(deletions)+1
	for fit < len(deletions) {
		n := min(2*fit, len(deletions))
		if !canJoin(n) {
			tooMany = n
			break
		}
		fit = n
	}

	// A binary search between the bounds works because a longer range contains all keys of a
	// shorter one.
	for fit+1 < tooMany {
		if middle := (fit + tooMany + 1) / 2; canJoin(middle) {
			fit = middle
		} else {
			tooMany = middle
		}
	}
	return fit, countErr
}

const (
	// maxPipeline is how many revisions may be in flight. One at a time, a disk and a network allow
	// about a thousand a second, and the old cluster may write more.
	maxPipeline = 256
	// maxPipelinedBytes is the largest transaction, in bytes, that is sent without waiting. Members
	// of Dolmen take requests up to this size in the order of their arrival.
	maxPipelinedBytes = 16 << 10
)

// pipeline is a connection to one member of the new cluster for transactions that do not wait for
// each other.
//
// It does not guarantee that a transaction is applied. Each has the condition that the one before
// it was applied, so a transaction that arrives out of order changes nothing. The mirror then
// writes the missing revisions one by one.
type pipeline struct {
	to     *clientv3.Client // the mirror's usual client of the new cluster, here only for the login
	cfg    clientv3.Config  // the configuration of that client, with all endpoints
	client *clientv3.Client // nil before connect, and after close
	window int              // how many transactions may be in flight; it shrinks after some were not applied

	nextEndpoint int // modulo len(cfg.Endpoints), the index of the next client's endpoint
}

// connect creates p.client, unless it exists. The client has only one endpoint of the new cluster,
// and each new client gets the next one.
//
// A client with a password logs in for each new stream, and sendPipelined opens a stream for each
// transaction. So connect logs in once, and gives p.client only the token.
func (p *pipeline) connect(ctx context.Context) error {
	if p.client != nil {
		return nil
	}

	cfg := p.cfg
	cfg.Username, cfg.Password = "", ""
	if p.cfg.Username != "" {
		login, err := p.to.Authenticate(ctx, p.cfg.Username, p.cfg.Password)
		switch {
		case errors.Is(err, rpctypes.ErrAuthNotEnabled): // the cluster needs no token
		case err != nil:
			return err
		default:
			cfg.Token = login.Token
		}
	}

	next := p.nextEndpoint % len(p.cfg.Endpoints)
	cfg.Endpoints = p.cfg.Endpoints[next : next+1]
	p.nextEndpoint++
	var err error
	p.client, err = clientv3.New(cfg)
	return err
}

func (p *pipeline) close() {
	if p.client != nil {
		_ = p.client.Close() // the transactions have ended
		p.client = nil
	}
}

// pipelineTransactions returns one transaction for each of the first revisions, as many as can be
// in flight together. The result is empty if the first revision is too large.
//
// The transactions form a chain: each but the first has the condition that the previous one was
// applied. If the previous one puts a key, the key must have the revision of that put. If it
// deletes a key, the key must be missing.
func pipelineTransactions(revisions []feed.Revision) []*pb.TxnRequest {
	var chain []*pb.TxnRequest
	changedKeys := map[string]bool{} // the keys that the revisions before the previous one change
	for i, r := range revisions {
		t := newTransaction(r)
		// A large revision ends the chain. The caller writes it by itself.
		if len(r.Events) > fanOut || proto.Size(t) > maxPipelinedBytes {
			break
		}

		if i > 0 {
			// The previous revision has exactly one event, because one with more ends the chain
			// (see below).
			previous := revisions[i-1].Events[0]
			key := string(previous.GetKv().GetKey())

			// If previous deletes a key that an earlier revision of the chain has put, the key is
			// missing after both, but may also be missing before both. The missing key would not
			// prove that previous was applied, so the chain ends before r.
			if previous.GetType() == mvccpb.Event_DELETE && changedKeys[key] {
				break
			}
			changedKeys[key] = true
			t.Compare = append(t.Compare, appliedCondition(previous))
		}

		chain = append(chain, t)
		// A transaction with several operations ends the chain. A member checks it on another
		// goroutine, so a later transaction could overtake it.
		if len(r.Events) > 1 {
			break
		}
	}
	return chain
}

// appliedCondition returns the condition that an event was applied, and that its key has not
// changed since.
func appliedCondition(e *mvccpb.Event) *pb.Compare {
	revision := e.GetKv().GetModRevision()
	if e.GetType() == mvccpb.Event_DELETE {
		revision = 0
	}
	return &pb.Compare{Key: e.GetKv().GetKey(), Target: pb.Compare_MOD, Result: pb.Compare_EQUAL,
		TargetUnion: &pb.Compare_ModRevision{ModRevision: revision}}
}

// writePipelined writes the first few of the revisions to the new cluster, at most pipeline.window
// of them. It sends all their transactions before it waits for the responses, and returns how many
// revisions it has written. The result may be 0, for example after an error or if revisions has
// only one element. The caller then writes the first revision without the pipeline.
func (m *mirror) writePipelined(ctx context.Context, revisions []feed.Revision) (written int) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	p := m.pipeline
	txns := pipelineTransactions(revisions[:min(p.window, len(revisions))])
	if len(txns) < 2 { // a single transaction gains nothing from the pipeline
		// A window of 1 always leads here. Widen it, or the pipeline would never be used again.
		p.window = min(p.window+1, maxPipeline)
		return 0
	}

	// No revision may be written after another mirror has fenced the old cluster for a cut-over.
	//
	// An error of this check or of connect is dropped. The caller then writes without the pipeline,
	// which checks the fence again and reports its own errors.
	if m.fence.ensureAbsent(ctx) != nil || p.connect(ctx) != nil {
		return 0
	}

	streams := m.sendPipelined(ctx, txns, revisions)
	written, anyFailed := readPipelined(streams, revisions)

	// If a call has returned an error, or could not even be opened, the member may be down. Drop
	// the client, so that connect tries the next endpoint.
	if anyFailed || len(streams) < len(txns) {
		p.close()
	}

	// The window doubles after a full success, and otherwise shrinks to what was written.
	if written == len(txns) {
		p.window = min(2*p.window, maxPipeline)
	} else {
		p.window = max(written, 1)
	}
	return written
}

// sendPipelined sends transactions without waiting for responses. txns[i] writes revisions[i]. It
// returns one stream for each transaction that may have reached the cluster, and raises
// m.sentRevision to the revision of the last one.
//
// It stops at the first error, but does not return it. The caller sees the failure as a missing
// stream, or when it reads the response of the last stream.
func (m *mirror) sendPipelined(
	ctx context.Context, txns []*pb.TxnRequest, revisions []feed.Revision,
) []grpc.ClientStream {
	var streams []grpc.ClientStream
	for i, t := range txns {
		// The unary call is opened as a stream, so that its message is sent now and in this order.
		stream, err := m.pipeline.client.ActiveConnection().NewStream(ctx, &grpc.StreamDesc{},
			pb.KV_Txn_FullMethodName, grpc.WaitForReady(true))
		if err != nil {
			break
		}
		m.sentRevision = max(m.sentRevision, revisions[i].Number)
		streams = append(streams, stream)
		if stream.SendMsg(t) != nil {
			break
		}
	}
	return streams
}

// readPipelined reads the responses to the calls of sendPipelined. It reads all of them, also after
// a failure, so that no transaction stays in flight. streams[i] is the call for revisions[i].
//
// written is the number of leading transactions that have succeeded and created the expected
// revision. anyFailed reports whether a call has returned an error. A transaction whose conditions
// do not hold is no error.
func readPipelined(streams []grpc.ClientStream, revisions []feed.Revision) (written int, anyFailed bool) {
	for i, stream := range streams {
		var res pb.TxnResponse
		if err := stream.RecvMsg(&res); err != nil {
			anyFailed = true
			continue
		}
		applied := res.GetSucceeded() && res.GetHeader().GetRevision() == revisions[i].Number
		allEarlierApplied := written == i
		if applied && allEarlierApplied {
			written++
		}
	}
	return written, anyFailed
}
