package state

import (
	"errors"
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state/alarm"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/confchange"
	"github.com/dolmen-io/dolmen/internal/state/lease"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/state/site"
	"github.com/dolmen-io/dolmen/internal/watch"
)

// Apply applies entries in order, commits their changes to the engine, and publishes the new state.
// The entries must follow the last applied one without a gap, and only the last one may be a
// membership change. Apply stops before the last entry if the changes and the responses together
// reach Config.BatchBytes, if it has committed an entry in parts, after a change of the site's
// record, or before a new copy (InstallsCopy). ApplyResult.AppliedEntries says how many were applied.
//
// After an error nothing is published, and the member must stop. The caller must then ignore the
// result, even if it is not nil.
func (s *State) Apply(entries []Entry) (*ApplyResult, error) {
	result := &ApplyResult{}
	if !s.cfg.Unobserved {
		// Reuse the memory that RecycleOutcomes has kept.
		result.Outcomes, s.spareOutcomes = slices.Grow(s.spareOutcomes, len(entries)), nil
	}
	if err := s.beginTurn(len(entries)); err != nil {
		return nil, err
	}

	// The entries are decoded and their keys are prefetched in groups of prefetchBatch. requests
	// has the decoded requests of the current group.
	var requests [prefetchBatch]*pb.InternalRaftRequest
	for i := range entries {
		e := &entries[i]
		if i%prefetchBatch == 0 {
			s.prefetchEntries(entries[i:min(i+prefetchBatch, len(entries))], &requests)
		}

		if e.Index != s.applied.Index+1 {
			return nil, fmt.Errorf("state: entry %d follows entry %d", e.Index, s.applied.Index)
		}
		if e.ConfChange != nil && i != len(entries)-1 {
			// Raft must receive the change before a later entry is applied.
			return nil, fmt.Errorf("state: entry %d is a membership change but not the last of its turn", e.Index)
		}

		if s.InstallsCopy(e) {
			if i == 0 {
				return nil, ErrInstallsCopy
			}
			break
		}

		siteBefore := s.site
		if err := s.applyEntry(result, e, requests[i%prefetchBatch]); err != nil {
			return nil, fmt.Errorf("state: apply entry %d of term %d: %w", e.Index, e.Term, err)
		}
		s.applied.Index, s.applied.Term = e.Index, e.Term

		// The store has one prefetched position for each entry, also for an entry without a key.
		// Move on to the position of the next entry.
		s.store.AdvancePrefetch()
		result.AppliedEntries++

		// A turn is one call of Apply. End it early if the entry was so large that it was committed
		// in parts (see commitPart), or if batch and responses take too much memory.
		inParts := s.endEntry()
		if inParts || s.site != siteBefore || s.batch.ByteSize()+result.responseBytes >= s.cfg.BatchBytes {
			break
		}
	}

	result.Events = s.store.TurnEvents()
	result.LeaseChanges = s.leases.DrainChanges()
	result.AuthChanges = s.users.DrainChanges()
	view, err := s.commitTurn()
	result.View = view
	return result, err
}

// RecycleOutcomes removes the outcomes from a result, so that the next call of Apply needs no new
// memory for its own. The caller must not use them afterwards.
func (s *State) RecycleOutcomes(result *ApplyResult) {
	s.spareOutcomes, result.Outcomes = request.Recycle(result.Outcomes), nil
}

// prefetchBatch is the number of entries whose keys are prefetched together. The parts of the index
// that are read for them fit into the cache of one core.
const prefetchBatch = 128

// prefetchEntries decodes the next entries into requests, and has the store prefetch their keys.
// The request of an entry that DecodeFrequent does not decode is nil: applyEntry decodes it.
func (s *State) prefetchEntries(entries []Entry, requests *[prefetchBatch]*pb.InternalRaftRequest) {
	var keys [prefetchBatch][]byte
	for i := range entries {
		e := &entries[i]
		requests[i] = e.Request
		if e.Request == nil && e.ConfChange == nil {
			requests[i] = DecodeFrequent(e.Data)
		}
		keys[i] = firstKey(requests[i])
	}
	s.store.Prefetch(keys[:len(entries)])
}

// firstKey returns the key that a request will certainly look up first, for Store.Prefetch. It
// returns nil if there is none.
func firstKey(req *pb.InternalRaftRequest) []byte {
	switch {
	case req == nil:
	case req.Put != nil:
		return req.Put.GetKey()
	case req.Txn != nil && len(req.Txn.Compare) > 0:
		return req.Txn.Compare[0].GetKey()
	case req.DeleteRange != nil && len(req.DeleteRange.RangeEnd) == 0:
		return req.DeleteRange.GetKey()
	}
	return nil
}

// applyEntry applies an entry. req is the decoded request, or nil if it must still be decoded.
//
// If the entry has a request ID, applyEntry adds its outcome to result, unless the state has no
// clients (Config.Unobserved). A rejection is a part of the outcome. An error stops the member.
func (s *State) applyEntry(result *ApplyResult, e *Entry, req *pb.InternalRaftRequest) error {
	if e.ConfChange != nil {
		return s.applyConfChange(result, e.ConfChange)
	}

	if site.IsEntry(e.Data) {
		return s.applySiteEntry(result, e)
	}
	if req == nil {
		if len(e.Data) == 0 {
			return nil // a leader's first entry
		}
		var err error
		switch req, err = DecodeRequest(e.Data); {
		case errors.Is(err, ErrV2Client):
			return nil // a conversion has checked that such requests leave no data
		case err != nil:
			return err
		}
	}

	// Compare with the quota before the request is applied. ExceedsQuota adds the estimated cost to
	// the size of the store, and after applyRequest that size would already include the write.
	overQuota := s.cfg.Quota != nil && ExceedsQuota(s.chargedBytes(), EstimateCost(req), s.cfg.Quota())
	answer, err := s.applyRequest(req)
	if err != nil {
		if fatal, ok := errors.AsType[fatalError](err); ok {
			return fatal.error
		}
		answer = request.Result{Err: err, Revision: s.store.CurrentRevision()}
	} else if overQuota {
		// The client gets an error, but the write stays applied. Stores differ in size, so members
		// would diverge if each rejected the writes that exceed its own quota. OverQuotaIndex makes
		// this member propose the alarm, after which all members reject such writes.
		answer = request.Result{Err: ErrNoSpace, Revision: s.store.CurrentRevision()}
		result.OverQuotaIndex = e.Index
	}

	if s.isResponseLost {
		answer, s.isResponseLost = request.Result{Err: ErrResponseLost, Revision: s.store.CurrentRevision()}, false
	}

	answer.Index = e.Index
	if id := RequestID(req); id != 0 && !s.cfg.Unobserved {
		result.Outcomes = append(result.Outcomes, Outcome{ID: id, Request: req, Result: answer})
		result.responseBytes += responseBytes(answer.Response)
	}
	return nil
}

// RequestID returns the ID by which the member that has proposed a request recognises it, 0 if
// there is none. It is in the header of the request, or in a field of its own.
func RequestID(req *pb.InternalRaftRequest) uint64 {
	if id := req.GetHeader().GetID(); id != 0 {
		return id
	}
	return req.GetID()
}

// checkAlarms rejects a request that a raised alarm forbids. A CORRUPT alarm forbids access to keys
// and leases, and a NOSPACE alarm requests that need space.
func (s *State) checkAlarms(req *pb.InternalRaftRequest) error {
	raised := s.alarms.CurrentView()
	if raised.Corrupt && (req.Put != nil || req.DeleteRange != nil || req.Txn != nil || req.Compaction != nil ||
		req.LeaseGrant != nil || req.LeaseRevoke != nil || req.Range != nil) {
		return ErrCorrupt
	}
	if raised.NoSpace && (req.Put != nil || req.LeaseGrant != nil || req.Txn != nil && hasPut(req.Txn)) {
		return ErrNoSpace
	}
	return nil
}

// hasPut reports whether a transaction has a put on any path.
func hasPut(req *pb.TxnRequest) bool {
	for _, ops := range [][]*pb.RequestOp{req.GetSuccess(), req.GetFailure()} {
		for _, op := range ops {
			if op.GetRequestPut() != nil || op.GetRequestTxn() != nil && hasPut(op.GetRequestTxn()) {
				return true
			}
		}
	}
	return false
}

// applyRequest checks and executes a request. An error is a rejection for the client, unless it is
// a fatalError. After any error, the caller must ignore the result.
func (s *State) applyRequest(req *pb.InternalRaftRequest) (request.Result, error) {
	// Each check covers some kinds of requests and accepts all others. As in etcd, an alarm rejects
	// a request before the user's access to its keys is checked.
	if err := s.authorizeAdmin(req); err != nil {
		return request.Result{}, err
	}
	if err := s.checkRole(req); err != nil {
		return request.Result{}, err
	}
	if err := s.checkAlarms(req); err != nil {
		return request.Result{}, err
	}
	if err := s.authorizeRequest(req); err != nil {
		return request.Result{}, err
	}

	switch {
	case req.Put != nil:
		return s.applyPut(req.Put)
	case req.Txn != nil:
		return s.applyTxn(req.Txn)
	case req.DeleteRange != nil:
		return s.applyDeleteRange(req.DeleteRange)
	case req.LeaseGrant != nil:
		return s.applyLeaseGrant(req.LeaseGrant)
	case req.LeaseRevoke != nil:
		return s.applyLeaseRevoke(req.LeaseRevoke)
	case req.LeaseCheckpoint != nil:
		return s.applyLeaseCheckpoint(req.LeaseCheckpoint)
	case req.Compaction != nil:
		return s.applyCompaction(req.Compaction)
	case req.Alarm != nil:
		return s.applyAlarm(req.Alarm)
	case req.Range != nil:
		// Dolmen proposes no ranges, but an entry in etcd's format can have one.
		s.step.ranges++ // counts the read for Metrics
		s.metrics.addStep(&s.step)

		// Unlike a published view, a transaction sees the earlier entries of this turn. It changes
		// nothing here, so it needs no call of End.
		res, err := s.store.BeginTxn().Range(RangeOptions(req.Range))
		return request.Result{Revision: res.Revision, Response: res}, classifyError(err)
	}

	index := s.applied.Index + 1 // of this entry, which is not yet recorded as applied
	if res, known, err := s.applyAuth(req, index); known {
		return res, err
	}
	return s.applyCluster(req)
}

// applyCluster executes requests about the cluster's version, the attributes of members, downgrades
// and the seal. applyRequest calls it last, after it has ruled out all other known kinds of
// requests. So if applyCluster does not know the request either, it returns an error.
//
// Every error is a fatalError: the member must stop, and the caller must ignore the result.
func (s *State) applyCluster(req *pb.InternalRaftRequest) (request.Result, error) {
	res := request.Result{Revision: s.store.CurrentRevision()}
	switch {
	case req.ClusterVersionSet != nil:
		return res, markFatal(s.members.SetVersion(&s.batch, req.ClusterVersionSet.GetVer()))
	case req.ClusterMemberAttrSet != nil:
		set := req.ClusterMemberAttrSet
		s.outvoted = s.outvotedExcept(set.GetMember_ID()) // it has started again
		return res, markFatal(s.members.SetAttributes(&s.batch, set.GetMember_ID(),
			set.GetMemberAttributes().GetName(), set.GetMemberAttributes().GetClientUrls()))
	case req.DowngradeInfoSet != nil:
		set := req.DowngradeInfoSet
		switch {
		case set.GetEnabled(): // a downgrade begins
			d := membership.Downgrade{Enabled: true, TargetVersion: set.GetVer()}
			return res, markFatal(s.members.SetDowngrade(&s.batch, d))
		case set.GetVer() == membership.SealMark:
			// Releases up to 1.6 seal a cluster on request. The log has that as the end of a
			// downgrade, with SealMark in the place of the version.
			s.members.Seal(&s.batch)
			return res, nil
		default: // a downgrade ends
			return res, markFatal(s.members.SetDowngrade(&s.batch, membership.Downgrade{}))
		}
	case req.DowngradeVersionTest != nil:
		return res, nil // etcd's tests put these into a log; they mean nothing
	}

	// If this member skipped the entry, its state would differ from that of members that know the
	// request.
	return request.Result{}, fatalError{ErrUnknownRequest}
}

// markFatal marks an error as one that stops the member. It returns nil for nil.
func markFatal(err error) error {
	if err != nil {
		return fatalError{err}
	}
	return nil
}

// applyLeaseGrant grants a lease. The time to live in the response may be longer than requested.
func (s *State) applyLeaseGrant(req *pb.LeaseGrantRequest) (request.Result, error) {
	ttl, err := s.leases.Grant(&s.batch, req.GetID(), req.GetTTL())
	if err != nil {
		return request.Result{}, classifyError(err)
	}
	if err := s.attachPendingKeys(req.GetID()); err != nil {
		return request.Result{}, fatalError{err}
	}
	return request.Result{Revision: s.store.CurrentRevision(), Response: LeaseResponse{ID: req.GetID(), TTL: ttl}}, nil
}

// applyLeaseRevoke removes a lease and deletes its keys, in key order and in one transaction. If
// the lease has many keys, the deletes are committed in parts; see commitPart.
func (s *State) applyLeaseRevoke(req *pb.LeaseRevokeRequest) (request.Result, error) {
	keys, err := s.leases.Revoke(&s.batch, req.GetID())
	if err != nil {
		return request.Result{}, classifyError(err)
	}

	txn := s.store.BeginTxn()
	for _, key := range keys {
		// The nil end selects this one key. No callback has to detach the key from its lease,
		// because the lease is gone.
		if err := txn.DeleteRange([]byte(key), nil, nil); err != nil {
			return request.Result{}, fatalError{err}
		}
		if err := s.commitPart(txn); err != nil {
			return request.Result{}, fatalError{err}
		}
		s.step.deletes++ // counts the delete for Metrics
	}

	s.metrics.addStep(&s.step)
	return request.Result{Revision: txn.End()}, nil
}

func (s *State) applyLeaseCheckpoint(req *pb.LeaseCheckpointRequest) (request.Result, error) {
	for _, c := range req.GetCheckpoints() {
		s.leases.Checkpoint(&s.batch, c.GetID(), c.GetRemaining_TTL())
	}
	return request.Result{Revision: s.store.CurrentRevision()}, nil
}

// applyAlarm lists, raises or clears alarms. The response has the listed alarms, the alarm that is
// now raised, or the alarm that was cleared. It is empty if there was no alarm to clear.
func (s *State) applyAlarm(req *pb.AlarmRequest) (request.Result, error) {
	kind := alarm.Type(req.GetAlarm())
	requested := []alarm.Alarm{{Member: req.GetMemberID(), Type: kind}}
	res := AlarmResponse{}

	switch req.GetAction() {
	case pb.AlarmRequest_GET:
		res.Alarms = s.alarms.CurrentView().ByType(kind)
	case pb.AlarmRequest_ACTIVATE:
		// The type None cannot be raised, and gets an empty response. An alarm of any other type is
		// in the response, even if it was raised before.
		if kind != alarm.None {
			s.alarms.Activate(&s.batch, req.GetMemberID(), kind)
			res.Alarms = requested
		}
	case pb.AlarmRequest_DEACTIVATE:
		if wasRaised := s.alarms.Deactivate(&s.batch, req.GetMemberID(), kind); wasRaised {
			res.Alarms = requested
		} else if _, isMember := s.members.CurrentView().Member(req.GetMemberID()); isMember && kind == alarm.Corrupt {
			s.outvoted = append(s.outvotedExcept(req.GetMemberID()), req.GetMemberID())
		}
	default:
		return request.Result{}, ErrUnknownAction
	}

	return request.Result{Revision: s.store.CurrentRevision(), Response: res}, nil
}

// outvotedExcept returns a copy of s.outvoted without a member.
func (s *State) outvotedExcept(id uint64) []uint64 {
	return slices.DeleteFunc(slices.Clone(s.outvoted), func(other uint64) bool { return other == id })
}

// applyConfChange applies a membership change, or rejects it if it is impossible with the present
// members. A rejected change has no effect, neither here nor in raft. In both cases the change is
// added to result.ConfChanges. An error stops the member.
func (s *State) applyConfChange(result *ApplyResult, cc *raftpb.ConfChange) error {
	change, err := membership.ParseChange(membership.ChangeKind(cc.GetType()), cc.GetNodeId(), cc.GetContext())
	if err != nil {
		return err
	}

	raftChange := confchange.Change{ConfChange: cc}
	rejection := s.members.Check(change)
	if rejection == nil {
		// Update both the member list and the state's copy of raft's configuration. Every commit
		// writes that configuration to the engine, from encodedConfState.
		next, err := confchange.NextConfState(s.applied.ConfState, raftChange)
		if err != nil {
			return err
		}
		if err := s.members.Apply(&s.batch, change); err != nil {
			return err
		}
		s.applied.ConfState = next
		if s.encodedConfState, err = proto.Marshal(next); err != nil {
			return err
		}
	}

	// Raft must also get a rejected change, to learn that it is no longer pending.
	raftChange.Rejected = rejection != nil
	result.ConfChanges = append(result.ConfChanges, raftChange)

	// The outcome is for the client that has asked for the change. There is no such client if the
	// entry has no request ID, or if the state is Unobserved.
	if id := cc.GetId(); id != 0 && !s.cfg.Unobserved {
		result.Outcomes = append(result.Outcomes, Outcome{ID: id, Result: request.Result{
			Err: rejection, Response: MembersResponse{Members: s.members.CurrentView().Members()},
		}})
	}
	return nil
}

// Entry is a committed log entry to apply.
type Entry struct {
	Index, Term uint64

	// Data is an encoded InternalRaftRequest; empty for the entry with which a leader begins its
	// term.
	Data []byte

	// Request is Data decoded, if the caller has it: from the proposer on this member, or from
	// DecodeFrequent. Otherwise it is nil.
	Request *pb.InternalRaftRequest

	// ConfChange is set for a membership change, instead of Request. Data is then its encoding, or
	// empty.
	ConfChange *raftpb.ConfChange
}

// ApplyResult is the result of applying entries.
type ApplyResult struct {
	// AppliedEntries is the number of entries that were applied. The caller must apply the others
	// in the next turn.
	AppliedEntries int

	// Outcomes are the results of the entries that carried a request ID, in order.
	Outcomes []Outcome

	// Events are the changes of keys in revision order. They omit the changes of an entry that was
	// committed in parts: watchers read those from the history.
	Events []watch.Event

	// LeaseChanges are the changes of leases in order.
	LeaseChanges []lease.Change

	// AuthChanges are the logins and the changes that invalidate tokens and cached passwords, in
	// order. The caller must pass them to auth.Tokens and auth.Passwords before it delivers the
	// outcomes.
	AuthChanges []auth.Change

	// ConfChanges are the membership changes, in order.
	ConfChanges []confchange.Change

	// OverQuotaIndex is the index of the last write that was applied although it exceeded the space
	// quota, 0 for none. The member then proposes the alarm that makes all members refuse further
	// writes.
	OverQuotaIndex uint64

	// View is the state after the turn, already published.
	View *View

	responseBytes int // bytes of key-values in the outcomes
}

// Outcome is the result of the request with the given ID. Request is nil for a membership change
// and for a site.Entry.
type Outcome struct {
	ID      uint64
	Request *pb.InternalRaftRequest
	Result  request.Result
}

// The types below are the responses in a request.Result.

// PutResponse answers a put.
type PutResponse struct {
	// Prev is the encoded key-value that was replaced, nil if none or not asked for.
	Prev []byte
}

// DeleteResponse answers a delete of a range.
type DeleteResponse struct {
	Deleted int64
	// Prev are the encoded key-values that were deleted, if asked for.
	Prev [][]byte
}

// TxnResponse answers a transaction.
type TxnResponse struct {
	Succeeded bool
	Ops       []OpResponse
}

// OpResponse answers one operation inside a transaction. Exactly one of the pointers is set, none
// for an empty operation.
type OpResponse struct {
	Revision int64
	Range    *mvcc.RangeResult
	Put      *PutResponse
	Delete   *DeleteResponse
	Txn      *TxnResponse
}

// LeaseResponse answers a grant.
type LeaseResponse struct{ ID, TTL int64 }

// AlarmResponse answers an alarm request.
type AlarmResponse struct{ Alarms []alarm.Alarm }

// AuthStatusResponse says whether authentication is enabled. The response to a login is an
// auth.Login.
type AuthStatusResponse struct {
	Enabled  bool
	Revision uint64
}

// NamesResponse answers with names in ascending order: users, roles, or the roles of a user.
type NamesResponse struct{ Names []string }

// PermissionsResponse answers with the permissions of a role by ascending key.
type PermissionsResponse struct{ Permissions []auth.Permission }

// MembersResponse answers a membership change with all members after it.
type MembersResponse struct{ Members []membership.Member }
