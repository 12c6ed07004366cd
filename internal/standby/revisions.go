package standby

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/client/feed"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

const (
	// The leader proposes up to batchRevisions revisions or about batchBytes at once. As much again
	// waits in memory, and the rest in the source.
	batchRevisions = 4096
	batchBytes     = 8 << 20
	// maxEntryBytes is half of what raft keeps uncommitted. A larger revision needs a new copy.
	maxEntryBytes = 32 << 20
)

// batch has revisions that are proposed together.
type batch struct {
	entries []site.Entry
	leases  []int64 // that the revisions attach keys to
	bytes   int
}

func (b *batch) add(r feed.Revision) error {
	body, err := proto.Marshal(&pb.WatchResponse{Events: r.Events})
	if err != nil {
		return err
	}
	if len(body) > maxEntryBytes {
		return fmt.Errorf("revision %d is too large for the log: %w", r.Number, errNeedsCopy)
	}

	b.entries = append(b.entries, site.Entry{Kind: site.Changes, Revision: r.Number, Body: body})
	b.bytes += len(body)
	for _, e := range r.Events {
		if id := e.GetKv().GetLease(); id != 0 {
			b.leases = append(b.leases, id)
		}
	}
	return nil
}

func (b *batch) isFull() bool { return len(b.entries) >= batchRevisions || b.bytes >= batchBytes }

// copyRevisions watches the source and commits its revisions, until either fails.
func (s *session) copyRevisions(ctx context.Context) error {
	// The watch takes the waiting batch back to add to it, so a batch grows while the previous one
	// is committed.
	waiting := make(chan *batch, 1)
	enqueue := func(ctx context.Context, r feed.Revision) error {
		b := &batch{}
		select {
		case b = <-waiting:
			if b.isFull() {
				waiting <- b
				b = &batch{}
			}
		default:
		}
		if err := b.add(r); err != nil {
			return err
		}
		select {
		case waiting <- b:
			return nil
		case <-ctx.Done():
			return ctx.Err()
		}
	}

	return runAll(ctx, func(ctx context.Context) error { return s.watchSource(ctx, enqueue) },
		func(ctx context.Context) error {
			for {
				select {
				case b := <-waiting:
					if err := s.commitBatch(ctx, b); err != nil {
						return err
					}
				case <-ctx.Done():
					return ctx.Err()
				}
			}
		})
}

// watchSource passes the missing revisions to deliver. It begins with the last one that the standby
// has, which shows whether the source has written another history since.
func (s *session) watchSource(ctx context.Context, deliver func(context.Context, feed.Revision) error) error {
	last := s.revision()
	g := &feed.Gatherer{Next: last, MayMiss: true}
	err := s.watch(ctx, s.data, g, func(ctx context.Context, revisions []feed.Revision) (err error) {
		s.watchHeard.Store(time.Now().UnixNano())
		for _, r := range revisions {
			if r.Number == last {
				err = s.verifyRevision(r)
			} else {
				err = deliver(ctx, r)
			}
			if err != nil {
				return err
			}
		}
		return nil
	})
	return classifyWatchError(err)
}

// classifyWatchError wraps errNeedsCopy in the error of a watch if no other watch would succeed.
func classifyWatchError(err error) error {
	canceled, isCanceled := errors.AsType[*feed.CanceledError](err)
	switch {
	case isCanceled && canceled.Compacted != 0:
		return fmt.Errorf("the source has compacted up to revision %d: %w", canceled.Compacted, errNeedsCopy)
	case errors.Is(err, feed.ErrUnusable):
		return fmt.Errorf("%w: %w", err, errNeedsCopy)
	}
	return err
}

// verifyRevision returns a divergedError unless a revision has left its keys as the standby has
// them.
func (s *session) verifyRevision(r feed.Revision) error {
	v := s.State.AcquireView()
	defer v.Release()

	seen := map[string]bool{} // only the last change of a key shows
	for _, e := range slices.Backward(r.Events) {
		key := e.GetKv().GetKey()
		if seen[string(key)] {
			continue
		}
		seen[string(key)] = true

		own, err := v.KV.Range(mvcc.RangeOptions{Key: key, Revision: r.Number})
		if err != nil {
			return err
		}
		isEqual := len(own.KVs) == 0
		if e.GetType() == mvccpb.Event_PUT {
			isEqual = len(own.KVs) == 1 && encodes(own.KVs[0], e.GetKv())
		}
		if !isEqual {
			return otherRevision(r.Number)
		}
	}
	return nil
}

func otherRevision(revision int64) error {
	return divergence("revision %d of the source is not the one that this standby has", revision)
}

// commitBatch commits revisions after their leases, so that a take-over knows the TTL of each lock.
func (s *session) commitBatch(ctx context.Context, b *batch) error {
	slices.Sort(b.leases)
	ttls, err := s.control.readTTLs(ctx, slices.DeleteFunc(slices.Compact(b.leases), s.State.Leases().Exists))
	if err != nil {
		return err
	}

	// A small --max-queued-requests must not refuse the batch.
	for some := range slices.Chunk(append(leaseEntries(ttls), b.entries...), s.maxProposals()) {
		switch err := s.commit(ctx, some...); {
		case errors.Is(err, site.ErrMismatch):
			return divergence("%v", err)
		case err != nil:
			return err
		}
	}
	return nil
}

func (s *session) maxProposals() int {
	if limit := s.Flags.MaxQueuedRequests; limit > 0 {
		return int(min(max(limit/2, 1), batchRevisions))
	}
	return batchRevisions
}
