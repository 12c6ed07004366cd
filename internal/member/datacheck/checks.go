package datacheck

import (
	"context"
	"errors"
	"iter"
	"slices"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/bulk"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/alarm"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// Peers asks other members for their checksums. peers.Client implements it.
type Peers interface {
	Hashes(ctx context.Context, members []membership.Member, revision int64, scanTime time.Duration) []PeerHash
	CaughtUp(ctx context.Context, members []membership.Member) iter.Seq[membership.Member]
	Uptime(ctx context.Context, m membership.Member) (time.Duration, error)
	CloseIdleConnections()
}

// Config gives Checks access to a member.
type Config struct {
	Logger  *zap.Logger
	Flags   *config.Config
	Roster  membership.Roster
	State   *state.State
	Files   files.System
	HadData bool // at the start
	Peers   Peers

	IsLeader func() bool
	Leader   func() (membership.Member, bool)

	LocalHash func(ctx context.Context, revision int64) (DataHash, error) // see ReadHash
	ReadIndex func(context.Context) error                                 // see member.Reader
	Commit    func(context.Context, *pb.InternalRaftRequest) error        // see member.Proposer

	// Checks sets LeasesPaused while the member waits for its initial check, and IsOutvoted when
	// the member begins to leave.
	LeasesPaused, IsOutvoted *atomic.Bool

	Fail func(error) // stops the member
}

// Checks compares the data of this member with that of the others, as the flags demand.
type Checks struct {
	Config

	// undecided gets the verdict so far if the initial check continues while the member serves.
	undecided chan Verdict

	lostHashes LostHashes

	// agreed is the last checksum of a compaction that voters have confirmed. Run owns it.
	agreed mvcc.Hash
}

// New returns the checks of a starting member. It starts no goroutines.
func New(c Config) *Checks { return &Checks{Config: c, undecided: make(chan Verdict, 1)} }

// isCorrupt reports whether a CORRUPT alarm names this member.
func (c *Checks) isCorrupt() bool { return c.State.Alarms().IsRaised(c.Roster.Self, alarm.Corrupt) }

// newDataChecker returns a checker that compares the data of this member with that of the other
// voters. It leaves out learners, because its alarm stops all writes. They check themselves.
func (c *Checks) newDataChecker() *DataChecker {
	return NewDataChecker(DataCheckerConfig{
		Logger:           c.Logger,
		MemberID:         c.Roster.Self,
		PeerCount:        func() int { return len(c.Roster.OtherVoters()) },
		LocalHash:        c.LocalHash,
		AwaitsLeaving:    !c.wantsAlarm(),
		CompactionHashes: c.compactionHashes,
		AwaitCommitted:   c.ReadIndex,
		RaiseAlarm:       c.raiseCorruptAlarm,
		FetchPeerHashes:  c.peerHashes,
	})
}

// slowScanRate is the rate, in bytes per second, at which a busy member computes a checksum
// while it rests under a CPU quota.
const slowScanRate = (32 << 20) / bulk.MaxSlowdown

// peerHashes returns the checksums of the other voters. The members of a standby install another
// history at different times, so a member with another one counts as silent.
func (c *Checks) peerHashes(ctx context.Context, revision int64) []PeerHash {
	v := c.State.AcquireView()
	own, scanTime := v.Site.Lineage, time.Duration(v.KV.StoredBytes()/slowScanRate)*time.Second
	if _, isStored := v.CompactionHash(revision); isStored {
		scanTime = 0
	}
	v.Release()

	hashes := c.fetchHashes(ctx, c.Roster.OtherVoters(), revision, scanTime)
	for i := range hashes {
		if h := &hashes[i]; h.Err == nil && h.Lineage != own {
			h.Err = errors.New("the member has another copy of the standby's source")
		}
	}
	return hashes
}

// fetchHashes is Peers.Hashes, but asks no member that would scan its data in vain.
func (c *Checks) fetchHashes(
	ctx context.Context, members []membership.Member, revision int64, scanTime time.Duration,
) (hashes []PeerHash) {
	if _, compacted := c.State.Revisions(); revision != compacted || revision == AtCurrentRevision {
		return c.Peers.Hashes(ctx, members, revision, scanTime)
	}

	var asked []membership.Member
	for _, m := range members {
		if c.lostHashes.IsLost(m.ID, revision) {
			hashes = append(hashes, PeerHash{ID: m.ID, Err: ErrHashLost})
		} else {
			asked = append(asked, m)
		}
	}
	for _, h := range c.Peers.Hashes(ctx, asked, revision, scanTime) {
		c.lostHashes.Record(h, revision, time.Now())
		hashes = append(hashes, h)
	}
	return hashes
}

func (c *Checks) compactionHashes() []mvcc.Hash {
	v := c.State.AcquireView()
	defer v.Release()
	return v.CompactionHashes
}

// raiseCorruptAlarm raises the CORRUPT alarm for a member, unless it is raised already.
func (c *Checks) raiseCorruptAlarm(ctx context.Context, member uint64) error {
	if c.State.Alarms().IsRaised(member, alarm.Corrupt) {
		return nil
	}
	return c.commitAlarm(ctx, pb.AlarmRequest_ACTIVATE, member)
}

func (c *Checks) commitAlarm(ctx context.Context, action pb.AlarmRequest_AlarmAction, member uint64) error {
	return c.Commit(ctx, &pb.InternalRaftRequest{
		Alarm: &pb.AlarmRequest{Action: action, MemberID: member, Alarm: pb.AlarmType_CORRUPT},
	})
}

// wantsAlarm reports whether the flags ask for one of the checks with which etcd raises an alarm.
func (c *Checks) wantsAlarm() bool {
	return c.Flags.CorruptCheckTime > 0 || c.Flags.FeatureGates.IsRequested(config.GateCompactHashCheck)
}

// compare is MajorityCheck.Compare.
func (c *Checks) compare(ctx context.Context, revision int64) (Verdict, error) {
	return MajorityCheck{
		Logger: c.Logger, MemberID: c.Roster.Self, Members: c.Roster.All,
		CaughtUp: c.Peers.CaughtUp, LocalHash: c.LocalHash,
		FetchHash: func(ctx context.Context, m membership.Member, at int64, scanTime time.Duration) PeerHash {
			return c.fetchHashes(ctx, []membership.Member{m}, at, scanTime)[0]
		},
		ReadRevisions: func(ctx context.Context) (current, compacted int64, err error) {
			err = c.ReadIndex(ctx)
			v := c.State.AcquireView()
			defer v.Release()
			return v.KV.CurrentRevision(), v.KV.CompactedRevision(), err
		},
	}.Compare(ctx, revision)
}

// leave stops this member for good, because a majority has other data. It returns
// datadir.ErrOutvoted.
func (c *Checks) leave(ctx context.Context) error {
	c.IsOutvoted.Store(true)

	// The end of an alarm makes the archive distrust this member's full snapshots, and tells the
	// others why it stops (state.View.Outvoted). An alarm that is raised has done both.
	if !c.isCorrupt() {
		if err := c.commitAlarm(context.WithoutCancel(ctx), pb.AlarmRequest_DEACTIVATE, c.Roster.Self); err != nil {
			c.Logger.Warn("could not tell the cluster that the data of this member differs", zap.Error(err))
		}
	}

	err := datadir.RecordOutvoted(c.Files, datadir.MemberDir(c.Flags.DataDir), time.Now())
	c.Fail(err)
	return err
}

// checkCompactions makes this member leave if a majority has another checksum of its last
// compaction, or of the one before while the last is unfinished at the others.
func (c *Checks) checkCompactions(ctx context.Context) error {
	if c.wantsAlarm() && !c.isCorrupt() && !c.Roster.Own().IsLearner {
		return nil // the leader raises no alarm for a member that has left
	}

	hashes := c.compactionHashes()
	for _, h := range slices.Backward(hashes[max(len(hashes)-2, 0):]) {
		if h == c.agreed || h.Revision == AtCurrentRevision {
			break
		}
		verdict, _ := c.compare(ctx, h.Revision) // it fails if a snapshot has just dropped the checksum
		switch verdict {
		case Differs:
			return c.leave(ctx)
		case Agrees, TooFewVoters:
			c.agreed = h
			return nil
		}
	}
	return nil
}

// checkLearner makes this member leave if it is a learner, and most voters have other data.
func (c *Checks) checkLearner(ctx context.Context) error {
	if !c.Roster.Own().IsLearner {
		return nil
	}
	if verdict, _ := c.compare(ctx, AtCurrentRevision); verdict == Differs { // an error decides nothing
		return c.leave(ctx)
	}
	return nil
}

// CheckBeforeBackup returns an error unless this member's data may become a full snapshot. With
// both gates off, an outvoted member stays.
func (c *Checks) CheckBeforeBackup(ctx context.Context) error {
	gates := &c.Flags.FeatureGates
	switch verdict, err := c.compare(ctx, AtCurrentRevision); {
	case verdict != Differs:
		return err
	case gates.Enabled(config.GateInitialCorruptCheck) || gates.Enabled(config.GateCompactHashCheck):
		return c.leave(ctx)
	}
	return datadir.ErrOutvoted
}

// firstDataCheck is the longest time from the start to the first periodic check, so that members
// that restart more often than --corrupt-check-time are checked too. A rolling restart has usually
// ended by then.
const firstDataCheck = 15 * time.Minute

// Run compares the data of all members at intervals, until ctx ends. Flags enable two checks:
// the periodic one computes checksums of the current data, and the other compares the checksums
// that were computed at compactions. Only the leader runs the checks, so that a cluster runs each
// of them once. But each member compares its own compactions with the majority's, and a learner
// also its current data.
func (c *Checks) Run(ctx context.Context) error {
	defer c.Peers.CloseIdleConnections()
	checker := c.newDataChecker()

	var periodic, compactions <-chan time.Time // ticks for the two checks; nil if the check is disabled
	resetPeriodic := func() {}
	if every := c.Flags.CorruptCheckTime; every > 0 {
		c.Logger.Info("enabled corruption checking", zap.Duration("interval", every))
		ticker := time.NewTicker(min(every, firstDataCheck))
		defer ticker.Stop()
		periodic, resetPeriodic = ticker.C, func() { ticker.Reset(every) }
	}
	if c.Flags.FeatureGates.Enabled(config.GateCompactHashCheck) {
		ticker := time.NewTicker(c.Flags.CompactHashCheckTime)
		defer ticker.Stop()
		compactions = ticker.C
	}

	for {
		var check func(context.Context) error
		select {
		case <-ctx.Done():
			return nil
		case <-compactions:
			if err := c.checkCompactions(ctx); err != nil {
				return err
			}
			check = checker.CompactHashCheck
		case <-periodic:
			if err := c.checkLearner(ctx); err != nil {
				return err
			}
			check = checker.PeriodicCheck
			resetPeriodic()
		}

		if !c.IsLeader() {
			continue
		}
		if err := check(ctx); err != nil && ctx.Err() == nil {
			c.Logger.Warn("failed to check hash KV", zap.Error(err))
		}
	}
}
