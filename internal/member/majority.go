package member

import (
	"context"
	"errors"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

const (
	// catchUpPause precedes each request for a checksum, so that the other member can apply the
	// revision. Otherwise it would often refuse, and log a warning.
	catchUpPause = 100 * time.Millisecond

	// catchUpAttempts limits the requests to a member that lags.
	catchUpAttempts = 10

	// hashPatience is how many times longer than this member another one may need for a checksum.
	hashPatience = 4
)

// MajorityCheck finds out whether most voters have other data than this member. Unlike DataChecker,
// it runs on any member and raises no alarm.
type MajorityCheck struct {
	MemberID uint64
	Members  []membership.Member

	// LocalHash computes this member's checksum up to its current revision.
	LocalHash func(context.Context) (DataHash, error)

	// FetchHash asks a member for its checksum up to a revision. It waits longer than for other
	// requests, by scanTime.
	FetchHash func(ctx context.Context, m membership.Member, revision int64, scanTime time.Duration) PeerHash

	// ReadRevision returns this member's revision after all entries that were committed before the
	// call.
	ReadRevision func(context.Context) (int64, error)
}

// IsOutvoted reports whether a majority of the voters agrees on other data than this member's. Voters
// without a comparable checksum abstain, so false does not prove that the data is right.
//
// Each checksum costs a scan. So it asks one voter at a time, and stops when the result is certain.
func (c MajorityCheck) IsOutvoted(ctx context.Context) (bool, error) {
	others, quorum := c.listOtherVoters()
	if len(others) < quorum {
		return false, nil
	}

	began := time.Now()
	own, err := c.LocalHash(ctx)
	if err != nil {
		return false, err
	}
	scanTime := hashPatience * time.Since(began)

	votes, most := map[uint32]int{}, 0 // against this member, by checksum
	for ; most < quorum && most+len(others) >= quorum; others = others[1:] {
		if p := c.awaitHash(ctx, others[0], own.Revision, scanTime); c.contradicts(ctx, p, own) {
			votes[p.Sum]++
			most = max(most, votes[p.Sum])
		}
	}
	return most >= quorum, ctx.Err()
}

// listOtherVoters leaves learners out, because a new one has a copy of the leader's data.
func (c MajorityCheck) listOtherVoters() (others []membership.Member, quorum int) {
	voters := 0
	for _, m := range c.Members {
		if m.IsLearner {
			continue
		}
		if voters++; m.ID != c.MemberID {
			others = append(others, m)
		}
	}
	return others, voters/2 + 1
}

// awaitHash returns the checksum of a member that may not have the revision yet.
func (c MajorityCheck) awaitHash(
	ctx context.Context, m membership.Member, revision int64, scanTime time.Duration,
) (p PeerHash) {
	for range catchUpAttempts {
		if !deadline.Sleep(ctx, catchUpPause) {
			return PeerHash{Err: ctx.Err()}
		}
		if p = c.FetchHash(ctx, m, revision, scanTime); !errors.Is(p.Err, mvcc.ErrFuture) {
			break
		}
	}
	return p
}

// contradicts reports whether an answer shows that its member has other data than this one.
func (c MajorityCheck) contradicts(ctx context.Context, p PeerHash, own DataHash) bool {
	switch {
	case p.Err != nil || p.Compacted != own.Compacted || p.Lineage != own.Lineage:
		return false
	case p.Sum != own.Sum:
		return true
	case p.CurrentRevision <= own.Revision:
		return false
	}

	// The checksums are equal too if this member lacks only the last writes.
	revision, err := c.ReadRevision(ctx)
	return err == nil && revision < p.CurrentRevision
}
