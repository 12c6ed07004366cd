// Package retention decides how much history --auto-compaction-mode=size keeps, and when a store
// has room again. Members act on these rules, and tools predict them.
//
// All shares are of the quota. "Current" is what no compaction frees: existing keys, leases and
// users.
//
//	current     a compaction begins when    it leaves
//	up to 70%   75% is in use               three quarters of the history
//	up to 95%   history takes 5%            the same
//	more        never                       all: no compaction would make room
//
// One revision can turn much data into history, as the deletion of a large prefix does. A
// compaction stops before such a revision while the store stays below 84%, because that deletion
// may be a mistake that is still to be undone.
//
// The limit of a key prefix acts like a quota for that prefix, see [PrefixSpace]. But a compaction
// affects all prefixes, so one prefix never causes the removal of the last [MinPrefixAge].
//
// Compactions that overlap store neither a checksum nor a key index. So the next one waits for the
// previous one, unless writes are about to fill the quota.
package retention

import (
	"sort"
	"time"

	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// Percentages of the quota.
const (
	// compactPercent leaves room for the writes during an election and a compaction.
	compactPercent = 75

	// forcePercent is one measurePercent below the 85% at which "dolmen status" warns.
	forcePercent = 84

	// roomPercent is above forcePercent, so that a compaction is enough to end an alarm.
	roomPercent = 90

	// minHistoryPercent may always be history, so that watches can resume in a nearly full store.
	minHistoryPercent = 5

	// measurePercent must change before the savings are measured again, because that reads the whole
	// key index. A compaction costs as much, so it must free at least half of this.
	measurePercent = 1
)

// Space describes how a member uses its quota, in bytes.
type Space struct {
	// Quota is 0 or less if there is none.
	Quota int64 `json:"quota"`
	// Used counts towards the quota. History is the part of it that compactions can free.
	Used    int64 `json:"used"`
	History int64 `json:"history"`
}

// share returns a percentage of the quota. It divides first, because a quota may be huge.
func (s Space) share(percent int64) int64 { return s.Quota / 100 * percent }

func (s Space) current() int64 { return s.Used - s.History }

// allowedHistory returns the size of the history above which a compaction is due.
func (s Space) allowedHistory() int64 {
	return max(s.share(compactPercent)-s.current(), s.share(minHistoryPercent))
}

// HasRoom reports whether the store is well below its quota. The history that compactions by size
// always leave does not count, or an alarm could outlast all of them.
func (s Space) HasRoom(compactsBySize bool) bool {
	used := s.Used
	if compactsBySize {
		used -= min(s.History, s.share(minHistoryPercent))
	}
	return s.Quota <= 0 || used < s.share(roomPercent)
}

// isUrgent reports whether writes have used a third of the room that is left when a compaction
// becomes due.
func (s Space) isUrgent() bool {
	due := s.current() + s.allowedHistory()
	return s.Used >= due+(s.Quota-due)/3
}

// HasExcess reports whether the store has more history than fits.
func (s Space) HasExcess() bool {
	return s.Quota > 0 && s.History > s.allowedHistory() && s.current() < s.share(100-minHistoryPercent)
}

// WouldCompact reports whether the store gets an excess during some writes. They store added bytes,
// and turn replaced bytes into history.
func (s Space) WouldCompact(added, replaced int64) bool {
	// If the writes end with too much current data, they have passed through an excess before.
	after := Space{Quota: s.Quota, Used: s.Used + added, History: s.History + replaced}
	return s.HasExcess() || s.Quota > 0 && after.History > after.allowedHistory()
}

// ChooseRevision returns the revision to compact to, 0 for none. savings is the result of
// mvcc.View.MeasureSavings for the same state.
func (s Space) ChooseRevision(savings []mvcc.Saving) int64 {
	if len(savings) == 0 {
		return 0
	}
	// keeping returns the space if so much history remains.
	keeping := func(history int64) Space { return Space{s.Quota, s.current() + history, history} }

	// s.History may include revisions that an earlier compaction is still removing.
	history := savings[len(savings)-1].Bytes
	if !keeping(history).HasExcess() {
		return 0
	}

	// The last saving exceeds wanted or equals it, so next is a valid index.
	wanted := history - s.allowedHistory()/4*3
	next := sort.Search(len(savings)-1, func(i int) bool { return savings[i].Bytes > wanted })
	var chosen mvcc.Saving
	if next > 0 {
		chosen = savings[next-1]
	}

	if rest := keeping(history - chosen.Bytes); rest.HasExcess() && rest.Used >= s.share(forcePercent) {
		return savings[next].Revision
	}
	if chosen.Bytes < s.share(measurePercent)/2 {
		return 0
	}
	return chosen.Revision
}

// MinPrefixAge is how long revisions stay however full a prefix is.
const MinPrefixAge = 5 * time.Minute

// PrefixSpace describes how a prefix uses its limit on bytes. If the current data leaves no room
// for new keys, only updates can gain by a compaction. The limit then applies to the history alone.
func PrefixSpace(limit int64, has mvcc.Usage) Space {
	s := Space{Quota: limit, Used: has.Bytes, History: has.OldBytes}
	if s.current() >= s.share(100-minHistoryPercent) {
		s.Used = s.History
	}
	return s
}

// ChooseRevisionUpTo is ChooseRevision for a compaction that must not go beyond the revision
// latest. It stops short only if that frees enough to be worth a compaction. isPostponed is true if
// a later revision would have been chosen.
func (s Space) ChooseRevisionUpTo(savings []mvcc.Saving, latest int64) (revision int64, isPostponed bool) {
	if revision = s.ChooseRevision(savings); revision <= latest {
		return revision, false
	}
	next := sort.Search(len(savings), func(i int) bool { return savings[i].Revision > latest })
	if next == 0 || savings[next-1].Bytes < s.share(minHistoryPercent) {
		return 0, true
	}
	return savings[next-1].Revision, true
}

// WillFit reports whether compactions by size are certain to make room for added bytes.
func (s Space) WillFit(added int64) bool {
	return s.HasExcess() && max(s.current()+s.allowedHistory(), s.share(forcePercent))+added <= s.Quota
}

// Measurement identifies a state whose savings were measured. The zero value stands for none.
type Measurement struct {
	Space
	// Added is mvcc.View.AddedBytes.
	Added int64
	// IsCompacting is mvcc.View.IsCompacting.
	IsCompacting bool
}

// IsDueAfter reports whether the savings of m are worth measuring, if last was measured before.
func (m Measurement) IsDueAfter(last Measurement) bool {
	distance := func(a, b int64) int64 { return max(a-b, b-a) }
	changed := distance(m.Added, last.Added) + distance(m.current(), last.current())
	mustWait := m.IsCompacting && !m.isUrgent()
	return m.HasExcess() && !mustWait && (m.Quota != last.Quota || changed >= m.share(measurePercent))
}
