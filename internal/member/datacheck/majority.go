package datacheck

import (
	"context"
	"errors"
	"iter"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/bulk"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// hashPatience is how many times longer than this member another one may need for a checksum. It
// may be slower, and may rest under a CPU quota too.
const hashPatience = 4 * bulk.MaxSlowdown

// Verdict is what one voter, or all together, say about this member's data.
type Verdict int

// The verdict of all is Differs if a majority of the voters agrees on other data, and Agrees if so
// many have this member's data that there can be no such majority. Otherwise it is Disputed if
// a voter has other data. It is TooFewVoters if none was asked, because the others are no majority.
const (
	Abstains Verdict = iota
	Agrees
	Differs
	Disputed
	TooFewVoters
)

// MajorityCheck finds out whether most voters have other data than this member, which must then
// leave. So a voter abstains in any doubt: if it is silent, lags, runs etcd 3.5, or has a checksum
// of another lineage, revision or compaction. Learners never vote, because a new one has only a copy
// of a voter's data.
type MajorityCheck struct {
	Logger   *zap.Logger
	MemberID uint64
	Members  func() []membership.Member

	// LocalHash returns this member's checksum; see ReadHash.
	LocalHash func(ctx context.Context, revision int64) (DataHash, error)

	// CaughtUp yields each of the members once it has applied all entries that were committed before
	// the call. It leaves out those that fail to.
	CaughtUp func(context.Context, []membership.Member) iter.Seq[membership.Member]

	// FetchHash asks a member for its checksum up to a revision. It waits longer than for other
	// requests, by scanTime.
	FetchHash func(ctx context.Context, m membership.Member, revision int64, scanTime time.Duration) PeerHash

	// ReadRevisions returns this member's revisions after all entries that were committed before the
	// call.
	ReadRevisions func(context.Context) (current, compacted int64, err error)
}

// ReadHash returns the checksum of a state up to a revision, for a comparison of members. The other
// fields are set also after an error.
//
// Unlike state.View.HashKV, it returns mvcc.ErrCompacted for the compacted revision if the checksum
// of that compaction is unfinished or was lost in a restart. Other members ask for that checksum,
// and could not compare the result of a scan with it.
func ReadHash(ctx context.Context, s *state.State, revision int64) (h DataHash, err error) {
	v := s.AcquireView()
	defer v.Release()
	h = DataHash{
		CurrentRevision: v.KV.CurrentRevision(), Lineage: v.Site.Lineage, Applied: v.Applied.Index,
		CompactionFinished: v.KV.FinishedCompaction() == v.KV.CompactedRevision(), HasNoKeys: v.KV.KeyCount() == 0,
	}

	switch _, isKept := v.CompactionHash(revision); {
	case revision == AtCurrentRevision:
		h.Hash, err = v.KV.HashCurrent(ctx)
	case revision == v.KV.CompactedRevision() && !isKept:
		err = mvcc.ErrCompacted
	default:
		h.Hash, err = v.HashKV(ctx, revision)
	}
	return h, err
}

// Compare returns the voters' verdict on the checksum of the compaction at a revision, or on the
// data AtCurrentRevision. It returns Differs only if a second comparison has confirmed that. The
// second one always reads the data, because a stored checksum would only repeat its own error.
func (c MajorityCheck) Compare(ctx context.Context, revision int64) (Verdict, error) {
	if verdict, err := c.collectVotes(ctx, revision); verdict != Differs {
		return verdict, err
	}
	verdict, err := c.collectVotes(ctx, AtCurrentRevision)
	if verdict == Abstains {
		verdict = Disputed
	}
	return verdict, err
}

// collectVotes makes one comparison. A checksum can cost a scan, so it asks one voter at a time, and
// stops when no majority can differ any more.
func (c MajorityCheck) collectVotes(ctx context.Context, revision int64) (Verdict, error) {
	others, needed := c.listOtherVoters()
	if len(others) < needed {
		return TooFewVoters, nil
	}

	began := time.Now()
	own, err := c.LocalHash(ctx, revision)
	if err != nil {
		return Abstains, err
	}
	scanTime := hashPatience * time.Since(began)

	votes := map[uint32]int{} // for other checksums
	most, agreeing, unasked := 0, 0, len(others)
	undecided := Abstains
	for m := range c.CaughtUp(ctx, others) {
		unasked--
		p := c.FetchHash(ctx, m, own.revisionToAsk(), scanTime)
		switch c.judge(ctx, p, own, revision != AtCurrentRevision) {
		case Agrees:
			agreeing++
		case Differs:
			c.Logger.Warn("found different hash values from remote peer", append(localFields(c.MemberID, own),
				zap.String("remote-peer-id", hexID(m.ID)), zap.Uint32("remote-peer-hash", p.Sum))...)
			undecided = Disputed
			votes[p.Sum]++
			most = max(most, votes[p.Sum])
		}

		switch {
		case most >= needed:
			return Differs, nil
		case len(others)-agreeing < needed:
			return Agrees, nil
		case most+unasked < needed:
			return undecided, ctx.Err()
		}
	}
	return undecided, ctx.Err()
}

func (c MajorityCheck) listOtherVoters() (others []membership.Member, quorum int) {
	voters := 0
	for _, m := range c.Members() {
		if m.IsLearner {
			continue
		}
		if voters++; m.ID != c.MemberID {
			others = append(others, m)
		}
	}
	return others, membership.Quorum(voters)
}

// judge compares the answer of a voter that has caught up with this member's checksum.
func (c MajorityCheck) judge(ctx context.Context, p PeerHash, own DataHash, isOfCompaction bool) Verdict {
	switch {
	case p.Lineage != own.Lineage:
		return Abstains
	case errors.Is(p.Err, mvcc.ErrFuture) && p.Applied >= own.Applied:
		return Differs // the same entries have led to a lower revision
	case p.Err != nil || p.Compacted != own.Compacted || p.Revision != own.Revision:
		return Abstains
	case p.Sum == own.Sum && (isOfCompaction || p.CurrentRevision == own.Revision):
		return Agrees
	case isOfCompaction:
		return Differs
	case p.Sum != own.Sum && !own.isComparableWith(p.DataHash):
		return Abstains
	}

	switch current, compacted, err := c.ReadRevisions(ctx); {
	case err != nil || compacted != own.Compacted:
		return Abstains // p may be the checksum of that compaction, which follows other rules
	case p.Sum != own.Sum, current < p.CurrentRevision: // this member may lack only the last writes
		return Differs
	}
	return Agrees
}
