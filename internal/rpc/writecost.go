package rpc

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protowire"
)

// elementBytes is about the memory of one comparison or operation of a transaction, when it is
// decoded and has its result.
const elementBytes = 512

// decodedSizeOf implements transport.Config.DecodedSizeOf. Writes and transactions count. Gets have
// the budget of responses instead, and calls that wait for a lock would never return their memory.
func decodedSizeOf(method string) func(message []byte) int64 {
	switch method {
	case pb.KV_Txn_FullMethodName:
		return func(message []byte) int64 {
			return elementBytes * int64(txnSize{}.add(message, protowire.DefaultRecursionLimit).elements)
		}
	case pb.KV_Put_FullMethodName, pb.KV_DeleteRange_FullMethodName, pb.KV_Compact_FullMethodName,
		pb.Lease_LeaseGrant_FullMethodName, pb.Lease_LeaseRevoke_FullMethodName, "/v3electionpb.Election/Proclaim":
		return func([]byte) int64 { return 0 }
	}
	return nil
}
