package start

import (
	"errors"
	"fmt"
	"slices"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state/confchange"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// replayedMembership is the membership after a certain entry of the log. A start computes it in
// memory, before the member applies the log.
type replayedMembership struct {
	table   *membership.Table
	conf    *raftpb.ConfState
	self    uint64       // the ID of this member
	scratch engine.Batch // receives the writes of table; it is never committed
}

// loadMembership returns the membership in the engine of a starting member, as of the last applied
// entry. c is the state from which the member starts.
func loadMembership(
	eng engine.Engine, maxLearners int, self uint64, c consensus.Config,
) (_ *replayedMembership, err error) {
	sn, err := eng.Snapshot()
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, sn.Close()) }()

	table, err := membership.Load(sn, maxLearners)
	if err != nil {
		return nil, err
	}
	return &replayedMembership{table: table, conf: c.ConfState, self: self}, nil
}

// replayRange applies the membership changes in the entries with an index above after and at most
// last.
func (m *replayedMembership) replayRange(entries []*raftpb.Entry, after, last uint64) error {
	for _, e := range entries {
		if i := e.GetIndex(); i <= after || i > last || e.GetType() != raftpb.EntryConfChange {
			continue
		}
		if err := m.replayChange(e); err != nil {
			return err
		}
	}
	return nil
}

// countKept returns how many of the leading entries stay as they are when --force-new-cluster makes
// this member the only one. All committed entries stay. Later entries usually stay too, because a
// majority may have acknowledged them. The count stops at the first of these later entries that
// removes this member, which must remain in its cluster. It also stops at a later entry of the type
// EntryConfChangeV2, which m cannot replay.
//
// applied is the index of the last entry that m reflects. countKept brings m up to date with the
// membership changes in the kept entries after it.
//
// knownCommit is the last index that is known to be committed. The result commit is higher if the
// next entries were appended while this member was the only voter. Such entries need no
// acknowledgement, so they are committed as soon as they are written.
func (m *replayedMembership) countKept(
	entries []*raftpb.Entry, applied, knownCommit uint64,
) (kept int, commit uint64, err error) {
	commit = knownCommit
	for i, e := range entries {
		if e.GetIndex() == commit+1 && m.isSoleVoter() {
			commit = e.GetIndex()
		}

		isChange := e.GetType() == raftpb.EntryConfChange
		if isUncommitted := e.GetIndex() > commit; isUncommitted {
			mayStay := e.GetType() == raftpb.EntryNormal || (isChange && !m.removesSelf(e))
			if !mayStay {
				return i, commit, nil
			}
		}

		// m was loaded from the engine, so it lacks only the changes in entries after applied.
		if isChange && e.GetIndex() > applied {
			if err := m.replayChange(e); err != nil {
				return 0, 0, err
			}
		}
	}
	return len(entries), commit, nil
}

// renumberEntries returns replacements for entries, the end of the log that --force-new-cluster
// cannot keep as it is. Requests and membership changes are carried over, except removals of this
// member. All other entries are dropped. The new entries have the given term and consecutive
// indexes after last, and share their data with the old ones.
//
// renumberEntries also updates m with the membership changes that it carries over.
func (m *replayedMembership) renumberEntries(
	entries []*raftpb.Entry, last, term uint64,
) (renumbered []*raftpb.Entry, err error) {
	for _, e := range entries {
		isRequest := e.GetType() == raftpb.EntryNormal && len(e.GetData()) > 0
		isKeptChange := e.GetType() == raftpb.EntryConfChange && !m.removesSelf(e)
		if !isRequest && !isKeptChange {
			continue
		}

		if isKeptChange {
			if err := m.replayChange(e); err != nil {
				return nil, err
			}
		}
		index := last + 1 + uint64(len(renumbered))
		renumbered = append(renumbered,
			&raftpb.Entry{Type: e.GetType().Enum(), Term: &term, Index: &index, Data: e.GetData()})
	}
	return renumbered, nil
}

// removesSelf reports whether a membership change removes this member.
func (m *replayedMembership) removesSelf(e *raftpb.Entry) bool {
	cc := &raftpb.ConfChange{}
	return proto.Unmarshal(e.GetData(), cc) == nil && cc.GetType() == raftpb.ConfChangeRemoveNode &&
		cc.GetNodeId() == m.self
}

// isSoleVoter reports whether this member is the only voter.
func (m *replayedMembership) isSoleVoter() bool {
	return slices.Equal(m.conf.GetVoters(), []uint64{m.self}) && len(m.conf.GetVotersOutgoing()) == 0
}

// replayChange applies the membership change of an entry to m. If the change is invalid, it has no
// effect, as when the member applies the entry later.
func (m *replayedMembership) replayChange(e *raftpb.Entry) error {
	cc := &raftpb.ConfChange{}
	if err := proto.Unmarshal(e.GetData(), cc); err != nil {
		return fmt.Errorf("entry %d is not a membership change: %w", e.GetIndex(), err)
	}
	change, err := membership.ParseChange(membership.ChangeKind(cc.GetType()), cc.GetNodeId(), cc.GetContext())
	if err != nil {
		return fmt.Errorf("entry %d: %w", e.GetIndex(), err)
	}

	rejected := m.table.Apply(&m.scratch, change)
	m.conf, err = confchange.NextConfState(m.conf, confchange.Change{ConfChange: cc, Rejected: rejected != nil})
	return err
}

// LoggedMembers returns the other members of a starting member's cluster, according to its state
// and the later entries of its raft log. It includes members whose addition or removal is not known
// to be committed, so the result can have more members than the cluster.
func LoggedMembers(
	eng engine.Engine, maxLearners int, self uint64, c consensus.Config,
) (others []membership.Member, err error) {
	replayed, err := loadMembership(eng, maxLearners, self, c)
	if err != nil {
		return nil, err
	}

	seen := map[uint64]bool{self: true}
	replayedUpTo := c.Applied

	// It is unknown whether the changes after the commit index have taken effect. So the members
	// are collected twice: after a replay up to the commit index, and after a replay of the rest of
	// the log.
	for _, last := range []uint64{c.HardState.GetCommit(), consensus.LastIndex(c.Entries)} {
		if err := replayed.replayRange(c.Entries, replayedUpTo, last); err != nil {
			return nil, err
		}
		// After a crash, the commit index can be below c.Applied. max keeps the second replay from
		// repeating applied changes then.
		replayedUpTo = max(replayedUpTo, last)

		for _, other := range replayed.table.CurrentView().Members() {
			if !seen[other.ID] {
				seen[other.ID] = true
				others = append(others, other)
			}
		}
	}
	return others, nil
}

// loadCommitted returns the membership after the committed entries of c.
func loadCommitted(eng engine.Engine, maxLearners int, self uint64, c consensus.Config) (*replayedMembership, error) {
	replayed, err := loadMembership(eng, maxLearners, self, c)
	if err != nil {
		return nil, err
	}
	return replayed, replayed.replayRange(c.Entries, c.Applied, c.HardState.GetCommit())
}

// CommittedRemovals returns the members that the committed entries in c.Entries remove. The result
// has every such removal that the state has not applied yet, and may have applied ones too. A
// starting member must refuse messages from these members at once: if --force-new-cluster has
// removed them, they may still run, with logs that conflict with its own.
func CommittedRemovals(
	eng engine.Engine, maxLearners int, self uint64, c consensus.Config,
) (removed []uint64, err error) {
	replayed, err := loadCommitted(eng, maxLearners, self, c)
	if err != nil {
		return nil, err
	}
	commit := c.HardState.GetCommit()

	// A committed removal may have been rejected, so return only those that have taken effect.
	for _, e := range c.Entries {
		if e.GetType() != raftpb.EntryConfChange || e.GetIndex() > commit {
			continue
		}
		cc := &raftpb.ConfChange{}
		if proto.Unmarshal(e.GetData(), cc) != nil {
			// This entry is applied, so the result does not need it. replayRange has decoded all
			// committed changes that are not applied.
			continue
		}
		if cc.GetType() == raftpb.ConfChangeRemoveNode && replayed.table.CurrentView().Removed(cc.GetNodeId()) {
			removed = append(removed, cc.GetNodeId())
		}
	}
	return removed, nil
}
