package member

import (
	"context"
	"errors"
	"slices"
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

	// ReadRevisions returns this member's revisions after all entries that were committed before the
	// call.
	ReadRevisions func(context.Context) (current, compacted int64, err error)
}

// OutvotedFunc asks a member for the last result of its MajorityCheck. It also returns true if the
// member does not answer.
type OutvotedFunc func(context.Context, membership.Member) bool

// vote is what the answer of another member says about this member's data.
type vote int

const (
	abstains vote = iota
	agrees
	differs
)

// IsOutvoted reports whether a majority of the voters agrees on other data than this member's.
// Voters without a comparable checksum abstain. Only a majority changes the result of the previous
// check, wasOutvoted.
//
// Each checksum costs a scan. So it asks one voter at a time, and stops when the result is certain.
func (c MajorityCheck) IsOutvoted(ctx context.Context, wasOutvoted bool) (bool, error) {
	others, needed := c.listOtherVoters()
	if !wasOutvoted {
		return c.collect(ctx, others, needed, differs)
	}

	if slices.ContainsFunc(c.Members, func(m membership.Member) bool { return m.ID == c.MemberID && !m.IsLearner }) {
		needed-- // its own vote
	}
	isCleared, err := c.collect(ctx, others, needed, agrees)
	return !isCleared, err
}

// collect reports whether enough members give a vote, all with the same checksum.
func (c MajorityCheck) collect(ctx context.Context, others []membership.Member, needed int, want vote) (bool, error) {
	if len(others) < needed {
		return false, nil
	}

	began := time.Now()
	own, err := c.LocalHash(ctx)
	if err != nil {
		return false, err
	}
	scanTime := hashPatience * time.Since(began)

	votes, most := map[uint32]int{}, 0 // by checksum
	for ; most < needed && most+len(others) >= needed; others = others[1:] {
		if p := c.awaitHash(ctx, others[0], own, scanTime); c.judge(ctx, p, own) == want {
			votes[p.Sum]++
			most = max(most, votes[p.Sum])
		}
	}
	return most >= needed, ctx.Err()
}

// listOtherVoters leaves learners out, because a new one has only a copy of a voter's data.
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

// awaitHash returns the checksum of a member that may not have reached the state of own yet.
func (c MajorityCheck) awaitHash(
	ctx context.Context, m membership.Member, own DataHash, scanTime time.Duration,
) (p PeerHash) {
	// For a compacted revision, members answer with the checksum of the data before that compaction.
	revision := own.Revision
	if revision == own.Compacted {
		revision = atCurrentRevision
	}

	for range catchUpAttempts {
		if !deadline.Sleep(ctx, catchUpPause) {
			return PeerHash{Err: ctx.Err()}
		}
		p = c.FetchHash(ctx, m, revision, scanTime)
		if lags := errors.Is(p.Err, mvcc.ErrFuture) && p.Applied < own.Applied; !lags {
			break
		}
	}
	return p
}

// judge compares the answer of another member with this member's checksum.
func (c MajorityCheck) judge(ctx context.Context, p PeerHash, own DataHash) vote {
	switch {
	case p.Lineage != own.Lineage:
		return abstains
	case errors.Is(p.Err, mvcc.ErrFuture) && p.Applied >= own.Applied:
		return differs // the same entries have led to a lower revision
	case p.Err != nil || p.Compacted != own.Compacted || p.Revision != own.Revision:
		return abstains
	case p.Sum == own.Sum && p.CurrentRevision == own.Revision:
		return agrees
	}

	switch current, compacted, err := c.ReadRevisions(ctx); {
	case err != nil || compacted != own.Compacted:
		return abstains // p may be the checksum of that compaction, which follows other rules
	case p.Sum != own.Sum, current < p.CurrentRevision: // this member may lack only the last writes
		return differs
	}
	return agrees
}
