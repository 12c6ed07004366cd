package etcdapi

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"

	"github.com/dolmen-io/dolmen/internal/audit"
	"github.com/dolmen-io/dolmen/internal/state"
)

// auditOperations returns the operations of a request for the audit log and its rules. There is at
// least one: an empty transaction, or a request that is not known here, counts as a read without
// keys.
//
// The result reuses the memory of buffer, which may be nil. The operations of a transaction get a
// new slice instead.
func auditOperations(buffer []audit.Operation, req any) []audit.Operation {
	if t, ok := req.(*pb.TxnRequest); ok {
		if ops := txnOperations(t, nil); len(ops) > 0 {
			return ops
		}
	}

	for _, describe := range []func(any) (audit.Operation, bool){
		keyOperation, leaseOperation, memberOperation, authOperation, lockOperation,
	} {
		if op, ok := describe(req); ok {
			return append(buffer[:0], op)
		}
	}

	// Any other request counts as a read, and reads are logged only at the level All.
	return append(buffer[:0], audit.Operation{Level: audit.All})
}

// txnOperations returns the comparisons of a transaction and the operations of both branches,
// including those of nested transactions. done is the result of the transaction, nil if it is not
// executed yet.
//
// A line of the audit log has the field Succeeded for the outermost transaction, and each operation
// has the mark InFailureBranch. If done is nil, this mark is true for operations in a failure
// branch. After the execution it is set so that a reader of the log needs no more than these two
// values: an operation was executed if its mark differs from Succeeded. This is also true for
// operations of nested transactions, which may have had another outcome than the outermost one.
func txnOperations(t *pb.TxnRequest, done *state.TxnResponse) []audit.Operation {
	d := txnAudit{done: done}
	d.addTxn(t, done, false, false)
	return d.ops
}

// txnAudit collects the operations for txnOperations.
type txnAudit struct {
	ops  []audit.Operation
	done *state.TxnResponse // the result of the outermost transaction, nil if it is not executed yet
}

// addTxn adds the operations of a transaction, which may be nested. res is its result, nil if it
// was not executed. mark is the InFailureBranch of its comparisons. inFailure says that the
// transaction is in a failure branch.
func (a *txnAudit) addTxn(t *pb.TxnRequest, res *state.TxnResponse, mark, inFailure bool) {
	for _, c := range t.GetCompare() {
		a.ops = append(a.ops, audit.Operation{
			Level:           audit.All,
			Kind:            "compare",
			Key:             c.GetKey(),
			End:             c.GetRangeEnd(),
			InFailureBranch: mark,
		})
	}

	a.addBranch(t.GetSuccess(), res, res != nil && res.Succeeded, inFailure)
	a.addBranch(t.GetFailure(), res, res != nil && !res.Succeeded, true)
}

// addBranch adds ops, the success or the failure branch of a transaction, to a.ops. If the branch
// has run, executed is true and res is the transaction's result. inFailure says that the operations
// are inside a failure branch, at any level of nesting.
func (a *txnAudit) addBranch(ops []*pb.RequestOp, res *state.TxnResponse, executed, inFailure bool) {
	mark := a.failureMark(executed, inFailure) // the InFailureBranch of all operations of the branch
	for i, op := range ops {
		switch r := op.GetRequest().(type) {
		case *pb.RequestOp_RequestRange:
			a.addKeyOperation(r.RequestRange, mark)
		case *pb.RequestOp_RequestPut:
			a.addKeyOperation(r.RequestPut, mark)
		case *pb.RequestOp_RequestDeleteRange:
			a.addKeyOperation(r.RequestDeleteRange, mark)
		case *pb.RequestOp_RequestTxn:
			var nestedResult *state.TxnResponse // nil if the nested transaction was not executed
			if executed {
				nestedResult = res.Ops[i].Txn
			}
			a.addTxn(r.RequestTxn, nestedResult, mark, inFailure)
		}
	}
}

// addKeyOperation adds a range, a put or a delete. mark is its InFailureBranch.
func (a *txnAudit) addKeyOperation(req any, mark bool) {
	op, _ := keyOperation(req)
	op.InFailureBranch = mark
	a.ops = append(a.ops, op)
}

// failureMark returns the InFailureBranch of the operations of a branch.
//
// A line records only the outcome of the outermost transaction. So after the execution, each
// executed operation is marked as part of the outermost branch that has run, however it is nested,
// and each other operation as part of the other branch.
func (a *txnAudit) failureMark(executed, inFailure bool) bool {
	if a.done == nil {
		return inFailure
	}

	failureHasRun := !a.done.Succeeded
	if executed {
		return failureHasRun
	}
	return !failureHasRun
}

// keyOperation describes a request about keys for the audit log. ok is false if req is another
// request. The functions leaseOperation, memberOperation, authOperation and lockOperation do the
// same for other kinds of requests.
func keyOperation(req any) (op audit.Operation, ok bool) {
	switch r := req.(type) {
	case *pb.RangeRequest:
		return audit.Operation{Level: audit.All, Kind: "range", Key: r.GetKey(), End: r.GetRangeEnd()}, true
	case *pb.WatchCreateRequest:
		return audit.Operation{Level: audit.All, Kind: "watch", Key: r.GetKey(), End: r.GetRangeEnd()}, true
	case *pb.PutRequest:
		return audit.Operation{Level: audit.Write, Kind: "put", Key: r.GetKey(), Lease: r.GetLease()}, true
	case *pb.DeleteRangeRequest:
		return audit.Operation{Level: audit.Write, Kind: "delete", Key: r.GetKey(), End: r.GetRangeEnd()}, true
	case *pb.SnapshotRequest:
		// A snapshot contains the users, so it has the level Auth. It also contains all keys, so
		// the audit rules of every prefix apply to it. Two zero bytes are etcd's range of all keys.
		// Unlike Key and End, From and To do not appear in the log line.
		return audit.Operation{Level: audit.Auth, From: []byte{0}, To: []byte{0}}, true
	case *pb.CompactionRequest:
		return audit.Operation{Level: audit.Write, Compact: r.GetRevision()}, true
	}
	return op, false
}

// leaseOperation describes a request about a lease, see keyOperation.
func leaseOperation(req any) (op audit.Operation, ok bool) {
	switch r := req.(type) {
	case *pb.LeaseGrantRequest:
		return audit.Operation{Level: audit.Write, Lease: r.GetID()}, true
	case *pb.LeaseRevokeRequest:
		return audit.Operation{Level: audit.Write, Lease: r.GetID()}, true
	case *pb.LeaseKeepAliveRequest:
		return audit.Operation{Level: audit.All, Lease: r.GetID()}, true
	case *pb.LeaseTimeToLiveRequest:
		return audit.Operation{Level: audit.All, Lease: r.GetID()}, true
	}
	return op, false
}

// memberOperation describes, for the audit log, a request that changes the membership or the
// leader, or that concerns alarms, defragmentation or a downgrade. ok is false for other requests.
func memberOperation(req any) (op audit.Operation, ok bool) {
	op.Level = audit.Write
	switch r := req.(type) {
	case *pb.MemberAddRequest:
		op.URLs = r.GetPeerURLs()
	case *pb.MemberUpdateRequest:
		op.Member, op.URLs = r.GetID(), r.GetPeerURLs()
	case *pb.MemberRemoveRequest:
		op.Member = r.GetID()
	case *pb.MemberPromoteRequest:
		op.Member = r.GetID()
	case *pb.MoveLeaderRequest:
		op.Member = r.GetTargetID()
	case *pb.AlarmRequest:
		op.Member = r.GetMemberID()
		if r.GetAction() == pb.AlarmRequest_GET { // listing the alarms is a read
			op.Level = audit.All
		}
	case *pb.DefragmentRequest, *pb.DowngradeRequest: // recorded without details
	default:
		return op, false
	}
	return op, true
}

// authOperation describes, for the audit log, a login or a request that changes users, roles or
// authentication. ok is false for other requests.
func authOperation(req any) (op audit.Operation, ok bool) {
	op.Level = audit.Auth
	switch r := req.(type) {
	case *pb.AuthenticateRequest:
		op.User = r.GetName()
	case *pb.AuthUserAddRequest:
		op.User = r.GetName()
	case *pb.AuthUserDeleteRequest:
		op.User = r.GetName()
	case *pb.AuthUserChangePasswordRequest:
		op.User = r.GetName()
	case *pb.AuthUserGrantRoleRequest:
		op.User, op.Role = r.GetUser(), r.GetRole()
	case *pb.AuthUserRevokeRoleRequest:
		op.User, op.Role = r.GetName(), r.GetRole()
	case *pb.AuthRoleAddRequest:
		op.Role = r.GetName()
	case *pb.AuthRoleDeleteRequest:
		op.Role = r.GetRole()
	case *pb.AuthRoleGrantPermissionRequest:
		op.Role, op.Key, op.End = r.GetName(), r.GetPerm().GetKey(), r.GetPerm().GetRangeEnd()
		op.Kind = r.GetPerm().GetPermType().String() // here the access: READ, WRITE or READWRITE
	case *pb.AuthRoleRevokePermissionRequest:
		op.Role, op.Key, op.End = r.GetRole(), r.GetKey(), r.GetRangeEnd()
	case *pb.AuthEnableRequest, *pb.AuthDisableRequest: // recorded without details
	default:
		return op, false
	}
	return op, true
}

// lockOperation describes, for the audit log, a request about a lock or an election. ok is false
// for other requests. All but LeaderRequest count as writes, because the service writes keys on
// behalf of the caller.
func lockOperation(req any) (op audit.Operation, ok bool) {
	op.Level = audit.Write
	switch r := req.(type) {
	case *v3lockpb.LockRequest:
		op.Lease = r.GetLease()
		setKeysBelow(&op, r.GetName())
	case *v3lockpb.UnlockRequest:
		op.Key = r.GetKey()
	case *v3electionpb.CampaignRequest:
		op.Lease = r.GetLease()
		setKeysBelow(&op, r.GetName())
	case *v3electionpb.ProclaimRequest:
		op.Key = r.GetLeader().GetKey()
	case *v3electionpb.ResignRequest:
		op.Key = r.GetLeader().GetKey()
	case *v3electionpb.LeaderRequest:
		op.Level = audit.All
		setKeysBelow(&op, r.GetName())
	default:
		return op, false
	}
	return op, true
}

// setKeysBelow sets the keys that a request about a lock or an election uses. They begin with the
// name and a slash. The line of the audit log has only the name, and the rules use the range of
// keys.
func setKeysBelow(op *audit.Operation, name []byte) {
	op.Key = name
	op.From, op.To = append(name[:len(name):len(name)], '/'), append(name[:len(name):len(name)], '/'+1)
}

// addAssigned adds the IDs and keys that the server has chosen for the request. They are only in
// the response.
func addAssigned(op *audit.Operation, resp any) {
	switch r := resp.(type) {
	case *grantResponse:
		op.Lease = r.GetID()
	case *pb.MemberAddResponse:
		op.Member = r.GetMember().GetID()
	case *v3lockpb.LockResponse:
		op.Key = r.GetKey()
	case *v3electionpb.CampaignResponse:
		op.Key, op.Lease = r.GetLeader().GetKey(), r.GetLeader().GetLease()
	}
}
