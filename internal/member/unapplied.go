package member

import (
	"slices"
	"sort"
	"sync"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/lease"
)

// UnappliedLeases has the grants and revocations of leases that this member has appended to the log
// as the leader, but has not applied yet. Other members may have applied them and told their
// clients. For all other leases, the leader's lease.Expiry is current however far its applier lags.
// This holds because the leader keeps expiry times only after it has applied the entries of earlier
// terms.
//
// Consensus bounds the entries that a leader has not applied. The zero value is ready to use, and
// the methods are safe for concurrent use.
type UnappliedLeases struct {
	mu struct {
		sync.Mutex

		// term is the term of all entries.
		term uint64

		// entries is appended to and resliced. Its elements never change, because Since shares the
		// slice.
		entries LeaseEntries
	}
}

// LeaseEntries are entries of the log that grant or revoke leases, ordered by index.
type LeaseEntries []leaseEntry

type leaseEntry struct {
	index   uint64
	id      int64
	revokes bool // otherwise the entry grants the lease
}

// Record records the grants and revocations among the entries that this member appends as the
// leader. applied is this member's applied index, and Record forgets the recorded entries up to it.
// Consensus calls Record as consensus.Config.OnLeaderAppend.
func (u *UnappliedLeases) Record(entries []*raftpb.Entry, applied uint64) {
	u.mu.Lock()
	defer u.mu.Unlock()

	u.mu.entries = u.mu.entries.after(applied)
	for _, e := range entries {
		if e.GetTerm() != u.mu.term {
			// This member leads in a new term, so the entries of its earlier term can go. Either
			// another leader has overwritten them, or this member applies them before it renews any
			// lease in the new term.
			u.mu.term, u.mu.entries = e.GetTerm(), nil
		}

		if e.GetType() != raftpb.EntryNormal {
			continue
		}
		if id, revokes, ok := state.EntryLease(e.GetData()); ok {
			u.mu.entries = append(u.mu.entries, leaseEntry{index: e.GetIndex(), id: id, revokes: revokes})
		}
	}
}

// Since returns the entries after an applied index. lease.Expiry must have the changes up to that
// index.
func (u *UnappliedLeases) Since(applied uint64) LeaseEntries {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.mu.entries.after(applied)
}

func (entries LeaseEntries) after(index uint64) LeaseEntries {
	return entries[sort.Search(len(entries), func(i int) bool { return entries[i].index > index }):]
}

// Withhold keeps clients from getting renewal results that an unapplied entry contradicts. ttls[i]
// is the result of lease.Expiry.RenewAll for the lease ids[i]. Withhold replaces it with
// lease.RenewLater in two cases:
//   - The lease was not found (ttls[i] is 0), but an entry grants it.
//   - The lease was found (ttls[i] is a TTL, or RenewLater already), but an entry revokes it.
//
// The caller must get the entries before it calls RenewAll. Otherwise an entry that is applied
// between the two calls would be missed by both.
//
// Withhold returns the index of the last contradicting entry, 0 if there is none.
func (entries LeaseEntries) Withhold(ids, ttls []int64) (last uint64) {
	if len(entries) == 0 {
		return 0
	}

	// Find the index of the last grant and of the last revocation of each lease in ids. Both lists
	// can have many thousand elements, so ids is sorted for a binary search.
	sorted := slices.Sorted(slices.Values(ids))
	granted, revoked := map[int64]uint64{}, map[int64]uint64{}
	for _, e := range entries {
		if _, isAsked := slices.BinarySearch(sorted, e.id); !isAsked {
			continue
		}
		if e.revokes {
			revoked[e.id] = e.index
		} else {
			granted[e.id] = e.index
		}
	}

	for i, id := range ids {
		contradicting := revoked[id] // the index of the entry, 0 if there is none
		if isMissing := ttls[i] == 0; isMissing {
			contradicting = granted[id]
		}
		if contradicting != 0 {
			ttls[i] = lease.RenewLater
			last = max(last, contradicting)
		}
	}
	return last
}
