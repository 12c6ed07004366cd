package state

import (
	"bytes"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state/lease"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// Site returns the site's record in the newest view.
func (s *State) Site() *site.Record { return s.views.newest.Load().Site }

// EncodeSiteEntry returns the data of the log entry for e, with a request ID.
func EncodeSiteEntry(e *site.Entry, id uint64) []byte {
	b := e.AppendTo(make([]byte, 0, len(e.Body)+BodyTailroom))
	b = protowire.AppendTag(b, fieldHeader, protowire.BytesType)
	return protowire.AppendBytes(b, appendVarintField(nil, fieldID, id))
}

// checkRole rejects a request that would make a standby or a fenced site change its data. Members
// check this before they propose, but only the order in the log makes a switch exact.
func (s *State) checkRole(req *pb.InternalRaftRequest) error {
	if s.site.IsWritable() {
		return nil
	}
	switch {
	case req.Put != nil, req.DeleteRange != nil, req.Txn != nil, req.Compaction != nil,
		req.LeaseGrant != nil, req.LeaseRevoke != nil,
		req.AuthEnable != nil, req.AuthDisable != nil, req.AuthUserAdd != nil, req.AuthUserDelete != nil,
		req.AuthUserChangePassword != nil, req.AuthUserGrantRole != nil, req.AuthUserRevokeRole != nil,
		req.AuthRoleAdd != nil, req.AuthRoleDelete != nil,
		req.AuthRoleGrantPermission != nil, req.AuthRoleRevokePermission != nil:
		return s.site.CheckWritable()
	}
	return nil
}

// applySiteEntry is applyEntry for a site.Entry. Neither the quota nor an alarm rejects it, because
// the source has accepted its changes.
func (s *State) applySiteEntry(result *ApplyResult, logged *Entry) error {
	e, err := site.DecodeEntry(logged.Data)
	if err != nil {
		return err
	}

	err = s.executeSiteEntry(&e)
	if isRejection := errors.Is(err, site.ErrOutdated) || errors.Is(err, site.ErrMismatch); err != nil && !isRejection {
		return err
	}
	if !s.cfg.Unobserved {
		result.Outcomes = append(result.Outcomes, Outcome{
			ID:     EntryID(logged.Data),
			Result: request.Result{Err: err, Revision: s.store.CurrentRevision(), Index: logged.Index},
		})
	}
	return nil
}

func (s *State) executeSiteEntry(e *site.Entry) error {
	switch {
	case e.Kind < site.SetRecord || e.Kind > site.Install:
		return ErrUnknownRequest
	case e.Kind == site.SetRecord:
		return s.setRecord(e)
	case e.Kind == site.Install: // Apply stops before a valid one
		return site.ErrOutdated
	case s.site.Role != site.Standby || e.Guard != s.site.Tenure:
		return site.ErrOutdated
	case e.Kind == site.Chunk:
		return s.storeChunk(e)
	case !s.site.Follows():
		return site.ErrOutdated
	case e.Kind == site.Changes:
		return s.copyRevision(e)
	case e.Kind == site.Leases:
		return site.ReadLeases(e.Body, s.copyLease)
	case e.Kind == site.Users:
		var records engine.Batch
		if err := site.ReadPairs(bytes.Clone(e.Body), records.Put); err != nil {
			return err
		}
		return s.users.Replace(&s.batch, records.Ops())
	}

	if s.store.Compact(e.Revision) != nil {
		return site.ErrOutdated
	}
	return nil
}

// setRecord applies a site.SetRecord.
func (s *State) setRecord(e *site.Entry) error {
	if e.Guard != s.site.Version || e.Revision != 0 && e.Revision != s.store.CurrentRevision() {
		return site.ErrOutdated
	}
	next, err := site.DecodeRecord(e.Body)
	if err != nil {
		return err
	}

	previous := s.site
	s.site = next
	s.batch.Put(site.EngineKey(), bytes.Clone(e.Body))
	if !previous.Exists() {
		s.members.Seal(&s.batch) // etcd knows neither the record nor the entries
	}
	if next.Tenure != previous.Tenure {
		s.discardChunks()
	}

	// Clients may have renewed a lease at the other site until now.
	if next.IsWritable() && !previous.IsWritable() {
		for _, l := range s.leases.List() {
			if l.RemainingTTL != 0 {
				s.leases.Checkpoint(&s.batch, l.ID, 0)
			}
		}
	}

	if next.JumpedTo > s.store.CurrentRevision() {
		return s.store.Jump(next.JumpedTo)
	}
	return nil
}

// endedLeaseTTL is the TTL in seconds of a lease that a copied put needs, but that the source has
// ended since. Without the lease, a take-over before the key's deletion would keep the key for ever.
const endedLeaseTTL = 60

// copyRevision applies a site.Changes.
func (s *State) copyRevision(e *site.Entry) error {
	if e.Revision != s.store.CurrentRevision()+1 {
		return site.ErrOutdated
	}
	var changes pb.WatchResponse
	if err := proto.Unmarshal(e.Body, &changes); err != nil {
		return fmt.Errorf("%w: %w", site.ErrMalformed, err)
	}

	txn := s.store.BeginTxn()
	if !eventsFit(txn, changes.Events) {
		return fmt.Errorf("%w: revision %d", site.ErrMismatch, e.Revision)
	}
	for _, event := range changes.Events {
		if err := s.copyEvent(txn, event); err != nil {
			return err
		}
	}
	s.metrics.addStep(&s.step)
	txn.End()
	return nil
}

// eventsFit reports whether the keys are in the state that the events of a revision have changed.
func eventsFit(txn *mvcc.Txn, events []*mvccpb.Event) bool {
	seen := map[string]bool{} // a revision can change a key twice
	for _, event := range events {
		kv := event.GetKv()
		if seen[string(kv.GetKey())] {
			continue
		}
		seen[string(kv.GetKey())] = true

		old, exists := txn.KeyMetadata(kv.GetKey())
		fits := exists
		if event.GetType() == mvccpb.Event_PUT {
			fits = old.Version+1 == kv.GetVersion() && (!exists || old.CreateRevision == kv.GetCreateRevision())
		}
		if !fits || len(kv.GetKey()) == 0 {
			return false
		}
	}
	return len(events) > 0
}

func (s *State) copyEvent(txn *mvcc.Txn, event *mvccpb.Event) error {
	kv := event.GetKv()
	if event.GetType() != mvccpb.Event_PUT {
		_, err := s.executeDelete(txn, &pb.DeleteRangeRequest{Key: kv.GetKey()})
		return err
	}

	if id := kv.GetLease(); id != noLease && !s.leases.Exists(id) {
		if err := s.copyLease(id, endedLeaseTTL); err != nil {
			return err
		}
	}
	_, err := s.executePut(txn, &pb.PutRequest{Key: kv.GetKey(), Value: kv.GetValue(), Lease: kv.GetLease()})
	return err
}

// copyLease gives a lease the TTL that it has at the source. An ended lease stays while it has
// keys, because the revision that deletes them is still to come.
func (s *State) copyLease(id, ttl int64) error {
	switch {
	case id == noLease:
	case ttl != site.Ended:
		s.leases.Set(&s.batch, lease.Lease{ID: id, TTL: ttl})
		return s.attachPendingKeys(id)
	case s.leases.Exists(id) && s.leases.CountKeys(id) == 0:
		_, err := s.leases.Revoke(&s.batch, id)
		return err
	}
	return nil
}
