package proxy

import (
	"bytes"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/request"
)

// namespace is a key prefix that exists in the cluster but is hidden from clients.
type namespace []byte

// rewrites returns the rewrites of all methods whose messages have keys. As in etcd, names of locks
// and elections are not changed. ordered is GRPCConfig.Ordered: a read must then not return an
// older revision than an earlier response.
func (n namespace) rewrites(ordered bool) map[string]rewrite {
	streamRequest := n.rangeRequest
	if ordered {
		// The proxy repeats a Range whose response is too old, but it cannot repeat a stream. So it
		// makes each RangeStream linearizable.
		streamRequest = func(r *pb.RangeRequest) {
			n.rangeRequest(r)
			r.Serializable = false
		}
	}
	return map[string]rewrite{
		pb.KV_Range_FullMethodName:              newRewrite(n.rangeRequest, n.rangeResponse),
		pb.KV_RangeStream_FullMethodName:        newRewrite(streamRequest, n.rangeStreamResponse),
		pb.KV_Put_FullMethodName:                newRewrite(n.putRequest, n.putResponse),
		pb.KV_DeleteRange_FullMethodName:        newRewrite(n.deleteRequest, n.deleteResponse),
		pb.KV_Txn_FullMethodName:                newRewrite(n.txnRequest, n.txnResponse),
		pb.Watch_Watch_FullMethodName:           newRewrite(n.watchRequest, n.watchResponse),
		pb.Lease_LeaseTimeToLive_FullMethodName: newRewrite(func(*pb.LeaseTimeToLiveRequest) {}, n.timeToLiveResponse),
	}
}

// addToKey adds the namespace to a key. An empty key stays empty, so that the member refuses it.
func (n namespace) addToKey(key []byte) []byte {
	if len(key) == 0 {
		return key
	}
	return n.withPrefix(key)
}

func (n namespace) withPrefix(key []byte) []byte { return append(n[:len(n):len(n)], key...) }

// addToEnd adds the namespace to the end of a range. An empty end means a single key and stays
// empty. An open end means all following keys, and becomes the end of the namespace.
func (n namespace) addToEnd(end []byte) []byte {
	switch {
	case len(end) == 0:
		return end
	case request.IsOpenEnd(end):
		return []byte(clientv3.GetPrefixRangeEnd(string(n))) // the end of the namespace
	}
	return n.withPrefix(end)
}

func (n namespace) rangeRequest(r *pb.RangeRequest) {
	r.Key, r.RangeEnd = n.addToKey(r.Key), n.addToEnd(r.RangeEnd)
}

func (n namespace) putRequest(r *pb.PutRequest) { r.Key = n.addToKey(r.Key) }

func (n namespace) deleteRequest(r *pb.DeleteRangeRequest) {
	r.Key, r.RangeEnd = n.addToKey(r.Key), n.addToEnd(r.RangeEnd)
}

// txnRequest adds the namespace to the keys in the conditions and operations of a transaction.
func (n namespace) txnRequest(r *pb.TxnRequest) {
	for _, c := range r.Compare {
		c.Key, c.RangeEnd = n.addToKey(c.Key), n.addToEnd(c.RangeEnd)
	}
	for _, ops := range [][]*pb.RequestOp{r.Success, r.Failure} {
		for _, op := range ops {
			n.opRequest(op)
		}
	}
}

// opRequest adds the namespace to the keys of one operation, which may be a transaction itself.
func (n namespace) opRequest(op *pb.RequestOp) {
	switch o := op.Request.(type) {
	case *pb.RequestOp_RequestRange:
		n.rangeRequest(o.RequestRange)
	case *pb.RequestOp_RequestPut:
		n.putRequest(o.RequestPut)
	case *pb.RequestOp_RequestDeleteRange:
		n.deleteRequest(o.RequestDeleteRange)
	case *pb.RequestOp_RequestTxn:
		n.txnRequest(o.RequestTxn)
	}
}

func (n namespace) watchRequest(r *pb.WatchRequest) {
	if c := r.GetCreateRequest(); c != nil {
		// A watch without a key begins at the smallest key, here that of the namespace.
		c.Key, c.RangeEnd = n.withPrefix(c.Key), n.addToEnd(c.RangeEnd)
	}
}

// stripPrefix removes the namespace from the keys of a response.
func (n namespace) stripPrefix(all ...*mvccpb.KeyValue) {
	for _, kv := range all {
		if kv != nil {
			kv.Key = bytes.TrimPrefix(kv.Key, n)
		}
	}
}

func (n namespace) rangeResponse(r *pb.RangeResponse) { n.stripPrefix(r.Kvs...) }

func (n namespace) rangeStreamResponse(r *pb.RangeStreamResponse) {
	n.stripPrefix(r.GetRangeResponse().GetKvs()...)
}

func (n namespace) putResponse(r *pb.PutResponse) { n.stripPrefix(r.PrevKv) }

func (n namespace) deleteResponse(r *pb.DeleteRangeResponse) { n.stripPrefix(r.PrevKvs...) }

// txnResponse removes the namespace from the keys in the results of a transaction.
func (n namespace) txnResponse(r *pb.TxnResponse) {
	for _, op := range r.Responses {
		switch o := op.Response.(type) {
		case *pb.ResponseOp_ResponseRange:
			n.rangeResponse(o.ResponseRange)
		case *pb.ResponseOp_ResponsePut:
			n.putResponse(o.ResponsePut)
		case *pb.ResponseOp_ResponseDeleteRange:
			n.deleteResponse(o.ResponseDeleteRange)
		case *pb.ResponseOp_ResponseTxn:
			n.txnResponse(o.ResponseTxn)
		}
	}
}

func (n namespace) watchResponse(r *pb.WatchResponse) {
	for _, e := range r.Events {
		n.stripPrefix(e.Kv, e.PrevKv)
	}
}

// timeToLiveResponse removes the namespace from the keys of a lease. It drops keys outside the
// namespace, which the client must not see.
func (n namespace) timeToLiveResponse(r *pb.LeaseTimeToLiveResponse) {
	kept := r.Keys[:0]
	for _, key := range r.Keys {
		if own, inside := bytes.CutPrefix(key, n); inside {
			kept = append(kept, own)
		}
	}
	r.Keys = kept
}
