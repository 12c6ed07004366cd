package snapshots

import (
	"context"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// A member that gets a copy of the data needs the entries after it. A large copy takes longer than
// the log lasts, so the log's files are kept for that member:
//
//	event                                                     the files are
//	a snapshot is made, or a member reports a repair          kept after the index of the copy
//	the member acknowledges entries                           kept after those
//	the member has caught up, or its snapshot has failed      released
//	no progress for holdTimeout                               released
//	the entries exceed the data, or a volume becomes scarce   released until the next copy

const (
	// holdTimeout is how long the log is kept for a member without progress.
	holdTimeout = time.Minute

	// reportInterval is how often a member reports its progress with a copy.
	reportInterval = 5 * time.Second
)

// CopyReport says that a member has made progress with a copy of the data.
type CopyReport struct {
	Cluster uint64 `json:"cluster,string"`
	Member  uint64 `json:"member,string"`

	// Index is that of the copy. It is 0 for a snapshot, whose sender knows it.
	Index uint64 `json:"index,omitempty"`
}

// logHold is the part of the log that is kept for one member.
type logHold struct {
	copyIndex uint64
	after     uint64 // the entries above it are kept; 0 once the hold is given up

	// lastProgress is zero while this member makes the snapshot.
	lastProgress time.Time

	// match is the member's match index at the last review, and target the commit index of that
	// time. target is 0 before the first review.
	match, target uint64
}

// logMark says how many bytes of entries had been applied at an index.
type logMark struct {
	index uint64
	bytes int64
}

// logFacts are the observations of one review.
type logFacts struct {
	now     time.Time
	applied logMark
	commit  uint64
	matches map[uint64]uint64 // nil unless this member leads

	dataBytes     int64
	isSpaceScarce bool
}

// logHolds decides which entries are kept. It does no I/O.
type logHolds struct {
	byMember map[uint64]*logHold
	marks    []logMark // one for each review since the oldest kept entry
}

// keepAfter returns the index above which entries are kept, 0 if none are.
func (h *logHolds) keepAfter() (index uint64) {
	for _, hold := range h.byMember {
		if hold.after > 0 && (index == 0 || hold.after < index) {
			index = hold.after
		}
	}
	return index
}

// bytesAfter estimates the size of the applied entries above an index.
func (h *logHolds) bytesAfter(index uint64) int64 {
	first := slices.IndexFunc(h.marks, func(m logMark) bool { return m.index >= index })
	if first < 0 {
		return 0
	}
	return h.marks[len(h.marks)-1].bytes - h.marks[first].bytes
}

// review advances and ends holds. It returns the reasons for those that it has given up, by member.
func (h *logHolds) review(f logFacts) (givenUp map[uint64]string) {
	givenUp = map[uint64]string{}
	oldest := h.keepAfter()
	h.marks = slices.DeleteFunc(h.marks, func(m logMark) bool {
		return oldest == 0 || m.index < oldest || m == f.applied
	})
	h.marks = append(h.marks, f.applied)

	maps.DeleteFunc(h.byMember, func(member uint64, hold *logHold) bool {
		match := f.matches[member]
		hasAdvanced := hold.target > 0 && match > hold.match
		hasCaughtUp := hasAdvanced && match >= hold.target
		hold.match, hold.target = match, f.commit
		if hasAdvanced {
			hold.lastProgress = f.now
		}
		isSilent := !hold.lastProgress.IsZero() && f.now.Sub(hold.lastProgress) > holdTimeout
		if hasCaughtUp || hold.after == 0 {
			return hasCaughtUp || isSilent
		}

		hold.after = max(hold.after, match)
		switch {
		case isSilent && match >= f.commit, isSilent && f.matches == nil: // it needs nothing from this member
		case isSilent:
			givenUp[member] = "it has made no progress for a minute"
		case f.isSpaceScarce:
			givenUp[member], hold.after = "the disk is filling up", 0
		case h.bytesAfter(hold.after) > f.dataBytes:
			givenUp[member], hold.after = "the entries are larger than the data", 0
		}
		return isSilent
	})
	return givenUp
}

// LogKeeperConfig configures a LogKeeper.
type LogKeeperConfig struct {
	Source
	Consensus *consensus.Node

	// AppliedBytes returns the size of all entries that this process has applied.
	AppliedBytes func() int64

	// IsSpaceScarce reports whether either volume has less than twice its reserve.
	IsSpaceScarce func() bool
}

// LogKeeper keeps the files of the raft log for members that get a copy of the data, until they
// have caught up. Any goroutine may use it.
type LogKeeper struct {
	LogKeeperConfig

	mu struct {
		sync.Mutex
		logHolds
	}
}

// NewLogKeeper returns a LogKeeper, whose Run must be called.
func NewLogKeeper(c LogKeeperConfig) *LogKeeper {
	k := &LogKeeper{LogKeeperConfig: c}
	k.mu.byMember = map[uint64]*logHold{}
	return k
}

// change changes the holds, and passes the result to consensus.
func (k *LogKeeper) change(do func(*logHolds)) {
	k.mu.Lock()
	defer k.mu.Unlock()
	do(&k.mu.logHolds)
	k.Consensus.KeepFilesAfter(k.mu.keepAfter())
}

// keep begins to keep the entries above an index for a member. The timeout begins with the next
// call of NoteProgress.
func (k *LogKeeper) keep(member, index uint64) {
	k.change(func(h *logHolds) { h.byMember[member] = &logHold{copyIndex: index, after: index} })
}

func (k *LogKeeper) release(member uint64) {
	k.change(func(h *logHolds) { delete(h.byMember, member) })
}

// NoteProgress records that a member has made progress with its copy.
func (k *LogKeeper) NoteProgress(member uint64) { k.NoteCopy(member, 0) }

// NoteCopy is NoteProgress, and keeps the entries after a new copy at an index.
func (k *LogKeeper) NoteCopy(member, index uint64) {
	k.change(func(h *logHolds) {
		if hold := h.byMember[member]; index > 0 && (hold == nil || hold.copyIndex != index) {
			h.byMember[member] = &logHold{copyIndex: index, after: index}
		}
		if hold := h.byMember[member]; hold != nil {
			hold.lastProgress = time.Now()
		}
	})
}

// IsCopying reports whether a member has just made progress with a copy of the data.
func (k *LogKeeper) IsCopying(member uint64) bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	hold := k.mu.byMember[member]
	return hold != nil && time.Since(hold.lastProgress) < 3*reportInterval
}

// Run reviews the holds until ctx ends.
func (k *LogKeeper) Run(ctx context.Context) error {
	deadline.Every(ctx, checkInterval, func(time.Time) {
		k.mu.Lock()
		hasHolds := len(k.mu.byMember) > 0
		k.mu.Unlock()
		if hasHolds {
			k.review(ctx)
		}
	})
	return nil
}

func (k *LogKeeper) review(ctx context.Context) {
	answer := make(chan map[uint64]uint64, 1)
	k.Consensus.Matches(func(matches map[uint64]uint64, _ error) { answer <- matches }) // nil after an error
	f := logFacts{
		applied: logMark{k.State.AppliedIndex(), k.AppliedBytes()}, commit: k.Consensus.Status().Commit,
		dataBytes: max(k.storedBytes(), member.MinSnapshotBytes), isSpaceScarce: k.IsSpaceScarce(),
	}
	select {
	case f.matches = <-answer:
	case <-ctx.Done():
		return
	}

	var givenUp map[uint64]string
	f.now = time.Now()
	k.change(func(h *logHolds) { givenUp = h.review(f) })
	for id, reason := range givenUp {
		k.Logger.Warn("no longer keeping the raft log for a member that gets a copy; it may need another snapshot",
			zap.Stringer("remote-peer-id", types.ID(id)), zap.String("reason", reason))
	}
}

// Reporter tells the voters while this member makes progress with a copy of the data.
type Reporter struct {
	Client          *peers.Client
	Cluster, Member uint64
	Voters          func() []membership.Member // the other ones

	// Work grows while this member fetches, imports or loads a copy.
	Work *atomic.Int64

	// Index is CopyReport.Index.
	Index atomic.Uint64
}

// Run reports at intervals in which Work has grown, until ctx ends.
func (r *Reporter) Run(ctx context.Context) error {
	reported := r.Work.Load()
	deadline.Every(ctx, reportInterval, func(time.Time) {
		if work := r.Work.Load(); work != reported {
			reported = work
			r.report(ctx)
		}
	})
	return nil
}

// report ignores failures, because the next report follows.
func (r *Reporter) report(ctx context.Context) {
	client, report := r.Client.WithTimeout(time.Second), CopyReport{r.Cluster, r.Member, r.Index.Load()}
	chans.Each(r.Voters(), func(_ int, m membership.Member) {
		_ = client.Call(ctx, m.OriginalPeerURLs(), peers.CopyingPath, report, nil)
	})
}
