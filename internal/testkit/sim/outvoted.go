package sim

import (
	"context"
	"iter"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/member/datacheck"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// compareInterval is short, so that comparisons meet lags, compactions and snapshots.
const compareInterval = 300 * time.Millisecond

// spoilMember makes the data of one member wrong, and replaces that member when it has left.
func (w *world) spoilMember() {
	victim := w.pickVictim()
	for victim.isReplica() { // the operator replaces only voters
		victim = w.pickVictim()
	}
	victim.isWrong = true
	w.tracef("the data of %s is wrong", victim.name)

	var look func()
	look = func() {
		if !victim.gone {
			w.operatorAfterFunc(time.Second, look)
			return
		}
		w.result.Outvoted++
		w.repair.begin(victim)
		w.replaceLost(victim, w.newIdentity(true), func() { w.endChange(time.Second, 5*time.Second) })
	}
	look()
}

// readHash returns a checksum of the member's data. Wrong data shows only here, so that all other
// checkers still hold.
func (m *simMember) readHash(ctx context.Context, revision int64) (datacheck.DataHash, error) {
	h, err := datacheck.ReadHash(ctx, m.state, revision)
	if m.isWrong {
		h.Sum++
	}
	return h, err
}

// compareData makes the member leave if a majority has other data, as internal/server does. Other
// members answer even if they lag.
func (m *simMember) compareData() {
	w := m.world
	m.afterFunc(compareInterval, m.compareData)
	verdict, err := datacheck.MajorityCheck{
		Logger: zap.NewNop(), MemberID: m.id, LocalHash: m.readHash,
		Members: func() []membership.Member {
			v := m.state.AcquireView()
			defer v.Release()
			return v.Members.Members()
		},
		CaughtUp: func(_ context.Context, asked []membership.Member) iter.Seq[membership.Member] {
			return slices.Values(slices.DeleteFunc(slices.Clone(asked), func(who membership.Member) bool {
				other := w.memberByID(who.ID)
				return other == nil || !other.up || w.net.cut[link{m.id, other.id}] > 0
			}))
		},
		FetchHash: func(ctx context.Context, of membership.Member, at int64, _ time.Duration) (p datacheck.PeerHash) {
			p.DataHash, p.Err = w.memberByID(of.ID).readHash(ctx, at)
			return p
		},
		ReadRevisions: func(context.Context) (current, compacted int64, err error) {
			if slices.ContainsFunc(w.members, func(other *simMember) bool {
				return other.up && other.state.Applied().Index > m.state.Applied().Index
			}) {
				return 0, 0, context.DeadlineExceeded
			}
			current, compacted = m.state.Revisions()
			return current, compacted, nil
		},
	}.Compare(context.Background(), datacheck.AtCurrentRevision)

	switch {
	case err != nil:
		m.reportFailure("compare its data", err)
	case verdict != datacheck.Differs:
	case !m.isWrong:
		w.reportViolation("outvoted", "%s leaves, and its data is sound", m.name)
	default:
		m.leave()
	}
}

// leave records the verdict and ends the process, often with a power cut. A supervisor restarts it.
func (m *simMember) leave() {
	w := m.world
	w.tracef("%s is outvoted", m.name)
	if !w.options.bugs.forgetVerdict {
		_ = datadir.RecordOutvoted(m.volume, datadir.MemberDir(dataDir), m.now()) // always an error
	}
	if !m.volume.ProcessEnded() {
		m.hasVerdict, w.operationsAtVerdict = true, w.result.Operations
	}
	m.crashNow()
}
