package datacheck

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"strconv"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

const (
	// AtCurrentRevision makes LocalHash compute the checksum up to the current revision.
	AtCurrentRevision = 0

	// UnknownMember is the member ID in a CORRUPT alarm if the corrupt member cannot be identified.
	UnknownMember = 0
)

// DataHash is a checksum, together with the state of the member that computed it.
type DataHash struct {
	mvcc.Hash

	// CurrentRevision is the member's revision when it computed the checksum.
	CurrentRevision int64

	// CompactionFinished is true if the compaction that the checksum takes into account has
	// finished. It is set only in this member's own checksums.
	CompactionFinished bool

	// HasNoKeys is true if no key exists at CurrentRevision. It is set only in this member's own
	// checksums.
	HasNoKeys bool

	// Lineage is that of the site's record. Checksums of different lineages cannot be compared.
	Lineage uint64

	// Applied is the index of the member's last applied entry, or 0 if it is not known, as for etcd.
	Applied uint64
}

// revisionToAsk returns the revision for which other members answer with a checksum like h. For a
// compacted revision, they would answer with the checksum of the data before that compaction.
func (h DataHash) revisionToAsk() int64 {
	if h.Revision == h.Compacted {
		return AtCurrentRevision
	}
	return h.Revision
}

// isComparableWith reports whether this member's checksum of its current data must equal another
// member's. While no key exists, etcd includes whatever its compaction has not removed yet.
func (h DataHash) isComparableWith(other DataHash) bool {
	mayIncludeRemoved := other.Applied == 0 && h.HasNoKeys && h.Compacted > 0
	return other.Compacted == h.Compacted && !mayIncludeRemoved
}

// PeerHash is the checksum of another member, or the error if that member did not answer.
type PeerHash struct {
	ID uint64
	DataHash
	Err error
}

// DataCheckerConfig gives the checks access to this member and the others. The functions may block.
// They are called from one goroutine at a time.
type DataCheckerConfig struct {
	Logger   *zap.Logger
	MemberID uint64

	// AwaitsLeaving gives members that a majority contradicts time to leave by themselves, before
	// CompactHashCheck raises the alarm for them.
	AwaitsLeaving bool

	// PeerCount returns the number of other members.
	PeerCount func() int

	// LocalHash computes this member's checksum up to a revision. The revision 0 is the current
	// one.
	LocalHash func(ctx context.Context, revision int64) (DataHash, error)

	// CompactionHashes returns the checksums of this member's last compactions, oldest first. All
	// of these compactions have finished.
	CompactionHashes func() []mvcc.Hash

	// FetchPeerHashes asks all other members for their checksum up to a revision. The result has an
	// entry for each of them.
	FetchPeerHashes func(ctx context.Context, revision int64) []PeerHash

	// AwaitCommitted returns when this member has applied all entries that were committed before
	// the call.
	AwaitCommitted func(ctx context.Context) error

	// RaiseAlarm raises the CORRUPT alarm for a member. The ID 0 means that the corrupt member is
	// unknown. An alarm that is already raised does not change.
	RaiseAlarm func(ctx context.Context, member uint64) error
}

// DataChecker compares the data of the members by checksums. Only one goroutine may use it at a
// time.
type DataChecker struct {
	DataCheckerConfig

	// lastEqual is the revision of the last compaction at which all members were equal.
	lastEqual int64

	// mismatches has the differences found at later compactions, by revision. It has at most as
	// many entries as CompactionHashes returns.
	mismatches map[int64]hashMismatch
}

// NewDataChecker returns a checker. Its log lines are etcd's.
func NewDataChecker(c DataCheckerConfig) *DataChecker {
	return &DataChecker{DataCheckerConfig: c, mismatches: map[int64]hashMismatch{}}
}

// hexID formats a member's ID for log lines and errors.
func hexID(id uint64) string { return strconv.FormatUint(id, 16) }

func localFields(self uint64, own DataHash) []zap.Field {
	return []zap.Field{
		zap.String("local-member-id", hexID(self)), zap.Int64("local-member-revision", own.Revision),
		zap.Int64("local-member-compact-revision", own.Compacted), zap.Uint32("local-member-hash", own.Sum),
	}
}

// difference is one difference that PeriodicCheck has found. Two values are equal if they are of
// the same kind and member, and the store was not compacted between them.
type difference struct {
	what      string // the kind, as a log message
	member    uint64 // the suspect
	compacted int64  // the leader's compacted revision
}

// PeriodicCheck compares this member, which must be the leader, with the others at the current
// revision. The CORRUPT alarm stops writes, so a difference must be confirmed first: PeriodicCheck
// compares a second time at once. It raises the alarm only if both comparisons find the same kind
// of difference in the same member, and the store was not compacted in between.
func (c *DataChecker) PeriodicCheck(ctx context.Context) error {
	first, err := c.findDifferences(ctx)
	if err != nil || len(first) == 0 {
		return err
	}

	second, err := c.findDifferences(ctx)
	if err != nil {
		return err
	}

	for _, d := range first {
		if slices.Contains(second, d) {
			c.Logger.Error(d.what+"; raising the CORRUPT alarm", zap.String("suspect-member-id", hexID(d.member)),
				zap.Int64("compact-revision", d.compacted))
			return c.RaiseAlarm(ctx, d.member) // as in etcd, each check raises at most one alarm
		}
	}
	return nil
}

// findDifferences compares this member, the leader, with all others once. It computes the leader's
// checksum before and after it fetches those of the followers. The first checksum gives the
// revision to ask for. The second shows whether the leader's data has changed without a write, and
// gives the current and the compacted revision, which no follower may exceed.
//
// findDifferences ignores followers that do not answer. If the leader was in the middle of a
// compaction at either of its checksums, it compares nothing and returns no differences.
func (c *DataChecker) findDifferences(ctx context.Context) (found []difference, err error) {
	before, err := c.LocalHash(ctx, AtCurrentRevision)
	if err != nil {
		return nil, err
	}
	peers := c.FetchPeerHashes(ctx, before.Revision)

	// A follower may have applied more entries than the leader. Catch up first, so that a correct
	// follower is not ahead of the second checksum.
	if err := c.AwaitCommitted(ctx); err != nil {
		return nil, err
	}
	after, err := c.LocalHash(ctx, AtCurrentRevision)
	if err != nil {
		return nil, err
	}

	if !before.CompactionFinished || !after.CompactionFinished {
		c.Logger.Info("skipped peer corruption check; a compaction is under way")
		return nil, nil
	}

	suspect := func(what string, member uint64, fields ...zap.Field) {
		c.Logger.Warn(what, append(localFields(c.MemberID, before), fields...)...)
		found = append(found, difference{what, member, before.Compacted})
	}

	// Without a write or a compaction in between, the leader's two checksums must be equal.
	sameRevisions := after.Revision == before.Revision && after.Compacted == before.Compacted
	if sameRevisions && after.Sum != before.Sum {
		suspect("found hash mismatch", c.MemberID, zap.Uint32("hash-2", after.Sum))
	}

	checked := 0
	for _, p := range peers {
		if p.Err != nil {
			continue
		}
		checked++
		fields := []zap.Field{
			zap.String("follower-peer-id", hexID(p.ID)), zap.Int64("follower-revision", p.CurrentRevision),
			zap.Int64("follower-compact-revision", p.Compacted), zap.Uint32("follower-hash", p.Sum),
		}

		// This member leads, and has applied all committed entries after the follower answered. So
		// the follower cannot be ahead.
		if p.CurrentRevision > after.CurrentRevision {
			suspect("revision from follower must be less than or equal to leader's", p.ID, fields...)
		}
		if p.Compacted > after.Compacted {
			suspect("compact revision from follower must be less than or equal to leader's", p.ID, fields...)
		}

		// Two checksums cover the same revisions only if they begin at the same compaction.
		if before.isComparableWith(p.DataHash) && p.Sum != before.Sum {
			suspect("same compact revision then hashes must match", p.ID, fields...)
		}
	}

	c.Logger.Info("finished peer corruption check", zap.Int("number-of-peers-checked", checked))
	return found, nil
}

// sortIDs sorts IDs, so that two mismatches can be compared.
func sortIDs(ids []uint64) []uint64 {
	slices.SortFunc(ids, cmp.Compare[uint64])
	return ids
}

// hashMismatch is a difference between the members' checksums of one compaction.
type hashMismatch struct {
	hash      mvcc.Hash           // the checksum of this member
	members   map[uint32][]uint64 // sorted member IDs by checksum
	sightings int                 // the checks in a row that have found it
}

func (m hashMismatch) equal(g hashMismatch) bool {
	return m.hash == g.hash && maps.EqualFunc(m.members, g.members, slices.Equal[[]uint64])
}

// suspectIDs returns the members whose checksum differs from that of the majority. If no checksum
// has a majority of the voters, the corrupt ones cannot be identified. suspectIDs then
// returns only UnknownMember.
func (m hashMismatch) suspectIDs(peers []PeerHash) (ids []uint64) {
	quorum := membership.Quorum(len(peers) + 1)
	hasMajority := false
	for _, group := range m.members {
		if len(group) >= quorum {
			hasMajority = true
		} else {
			ids = append(ids, group...)
		}
	}
	if !hasMajority {
		return []uint64{UnknownMember}
	}
	return sortIDs(ids)
}

// CompactHashCheck compares the checksums that the members have stored at their compactions. It
// raises the CORRUPT alarm if two calls in a row find the same difference at the same compaction,
// or three with AwaitsLeaving. The call before the alarm reads the data, and drops the difference
// if all members have the same.
//
// It goes from the newest compaction to older ones. It stops at one where all members have answered
// and agree, or where it raises the alarm. Each comparison leaves out the members that have no
// comparable checksum or do not answer.
func (c *DataChecker) CompactHashCheck(ctx context.Context) error {
	others := c.PeerCount()
	if others == 0 {
		return nil
	}

	c.Logger.Info("starting compact hash check", zap.String("local-member-id", hexID(c.MemberID)))
	hashes := c.uncheckedHashes()
	checked := 0
	for _, h := range hashes {
		checked++
		stop, err := c.compareCompaction(ctx, h)
		if err != nil {
			return err
		}
		if stop {
			break
		}
	}

	c.Logger.Info("finished compaction hash check", zap.Int("number-of-hashes-checked", checked))
	return nil
}

// uncheckedHashes returns the checksums of the compactions after the last one at which all members
// were equal, newest first. It drops the mismatches that were found at other compactions.
func (c *DataChecker) uncheckedHashes() []mvcc.Hash {
	hashes := slices.Clone(c.CompactionHashes())
	slices.Reverse(hashes)
	hashes = slices.DeleteFunc(hashes, func(h mvcc.Hash) bool { return h.Revision <= c.lastEqual })

	maps.DeleteFunc(c.mismatches, func(revision int64, _ hashMismatch) bool {
		return !slices.ContainsFunc(hashes, func(h mvcc.Hash) bool { return h.Revision == revision })
	})
	return hashes
}

// compareCompaction compares the checksums that the members have stored at one compaction. own is
// this member's checksum. A mismatch is confirmed if the last comparison of this compaction found
// the same members with the same checksums. compareCompaction then raises the CORRUPT alarm.
//
// stop says that older compactions need not be compared: either all members have a comparable
// checksum and agree, or a mismatch is confirmed. The only error is a failure to raise the alarm,
// and stop is true then too.
func (c *DataChecker) compareCompaction(ctx context.Context, own mvcc.Hash) (stop bool, err error) {
	fields := []zap.Field{
		zap.String("leader-id", hexID(c.MemberID)), zap.Int64("leader-revision", own.Revision),
		zap.Int64("leader-compact-revision", own.Compacted), zap.Uint32("leader-hash", own.Sum),
	}

	peers := c.FetchPeerHashes(ctx, own.Revision)

	// Group the members by checksum. More than one group is a mismatch. Skip a peer that has not
	// answered, or whose checksum begins at another compaction and so covers other revisions.
	idsBySum := map[uint32][]uint64{own.Sum: {c.MemberID}}
	checked := 0
	for _, p := range peers {
		if p.Err != nil || p.Compacted != own.Compacted {
			c.Logger.Warn("Skipped peer's hash", append(slices.Clone(fields), zap.String("peer-id", hexID(p.ID)),
				zap.Int64("peer-compact-revision", p.Compacted), zap.Error(p.Err))...)
			continue
		}
		checked++
		idsBySum[p.Sum] = sortIDs(append(idsBySum[p.Sum], p.ID))
	}

	// All members that were not skipped agree.
	if len(idsBySum) == 1 {
		delete(c.mismatches, own.Revision)
		if checked < len(peers) {
			c.Logger.Warn("skipped revision in compaction hash check; was not able to check all peers",
				append(fields, zap.Int("number-of-peers-checked", checked), zap.Int("number-of-peers", len(peers)))...)
			return false, nil
		}

		c.Logger.Info("successfully checked hash on whole cluster",
			append(fields, zap.Int("number-of-peers-checked", checked))...)
		c.lastEqual = max(c.lastEqual, own.Revision)
		return true, nil
	}

	// An alarm stops all writes, so the first sighting of a mismatch is only recorded.
	current := hashMismatch{hash: own, members: idsBySum, sightings: 1}
	if previous := c.mismatches[own.Revision]; previous.equal(current) {
		current.sightings += previous.sightings
	}
	c.mismatches[own.Revision] = current

	suspects, needed := current.suspectIDs(peers), 2
	if c.AwaitsLeaving && suspects[0] != UnknownMember {
		needed++ // by then, each suspect has had a whole interval for its own check
	}
	if current.sightings == needed-1 && c.haveEqualData(ctx, current) {
		c.Logger.Warn("the checksums of a compaction differ, but the members have the same data now",
			append(fields, zap.Any("members", formatMembers(current)))...)
		c.lastEqual = max(c.lastEqual, own.Revision)
		return true, nil
	}
	if current.sightings < needed {
		c.Logger.Warn("Detected compaction hash mismatch; it will be looked at again",
			append(fields, zap.Any("members", formatMembers(current)))...)
		return false, nil
	}

	return true, c.raiseAlarms(ctx, current, suspects, fields)
}

// haveEqualData reports whether a scan proves that all members of a mismatch have this one's data.
func (c *DataChecker) haveEqualData(ctx context.Context, m hashMismatch) bool {
	own, err := c.LocalHash(ctx, AtCurrentRevision)
	if err != nil {
		return false
	}

	isEqual := map[uint64]bool{c.MemberID: true}
	for _, p := range c.FetchPeerHashes(ctx, own.revisionToAsk()) {
		isEqual[p.ID] = p.Err == nil && p.Hash == own.Hash
	}
	for _, ids := range m.members {
		if slices.ContainsFunc(ids, func(id uint64) bool { return !isEqual[id] }) {
			return false
		}
	}
	return true
}

// raiseAlarms logs a mismatch and raises the CORRUPT alarm for each suspect member.
func (c *DataChecker) raiseAlarms(ctx context.Context, f hashMismatch, suspects []uint64, fields []zap.Field) error {
	var errs []error
	for _, id := range suspects {
		if id == UnknownMember {
			c.Logger.Error("Detected compaction hash mismatch but cannot identify the corrupted members, "+
				"so intentionally set the memberID as 0", append(fields, zap.Any("members", formatMembers(f)))...)
		} else {
			c.Logger.Error("Detected compaction hash mismatch", append(slices.Clone(fields),
				zap.String("suspect-member-id", hexID(id)), zap.Any("members", formatMembers(f)))...)
		}
		errs = append(errs, c.RaiseAlarm(ctx, id))
	}
	return errors.Join(errs...)
}

// formatMembers returns the members by checksum, with their IDs formatted for a log line.
func formatMembers(f hashMismatch) map[uint32][]string {
	all := map[uint32][]string{}
	for sum, ids := range f.members {
		for _, id := range ids {
			all[sum] = append(all[sum], hexID(id))
		}
	}
	return all
}
