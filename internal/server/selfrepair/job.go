package selfrepair

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/snapshots"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

const (
	// checkInterval is how often a Job looks for damage and for changes of the voters.
	checkInterval = time.Second

	// lostFilesDelay is how long files of the engine must be missing. They may be moved back, or
	// the rest of the directory may follow them.
	lostFilesDelay = 5 * time.Second

	// restartPause is the time between two restarts for the same damage. If the first one has not
	// repaired it, more would only disturb clients.
	restartPause = 10 * time.Minute
)

var (
	errNoMajority = errors.New("writes would stop without this member")
	errEmbedded   = errors.New("a member in another program cannot restart itself")
	errRestarted  = errors.New("the last restart has not repaired the engine")
	errFewVoters  = errors.New("too few voters can give the turn to restart")
	errLogDamaged = errors.New("the raft log is damaged too, and must be mended first")
)

// JobConfig gives a Job access to a running member.
type JobConfig struct {
	*Repairer
	Cluster   uint64
	Roster    membership.Roster
	Source    *Source
	LogKeeper *snapshots.LogKeeper

	// Ready is closed when the member serves clients.
	Ready <-chan struct{}

	// Files is a consensus.LogBarrier.Guard.
	Files files.System

	// CheckFiles is datadir.Directory.CheckFiles, as of a moment ago.
	CheckFiles func() error

	// OthersTakeWrites is forwarding.Forwarder.OthersTakeWrites.
	OthersTakeWrites func(context.Context) bool

	// YieldLeadership is operations.Operator.YieldToFitVoter.
	YieldLeadership func(context.Context)

	// Log scrubs the raft log. A repair needs a sound one.
	Log *LogScrubber

	// CheckStart returns an error if the member could not be opened with its running settings.
	CheckStart func(context.Context) error

	// Reopen makes the member stop in order, and open again. It is nil if the program cannot do
	// that.
	Reopen func()

	// OnRepaired is called once the member serves clients after a repair.
	OnRepaired func(datadir.Repaired)
}

// Job repairs the engine of a running member. Only the goroutine of Run uses its own fields.
type Job struct {
	JobConfig

	// lostSince is when files of the engine were first missed, zero while they are there.
	lostSince time.Time

	// hasCopy is true if a complete copy is on the disk. It may be outdated.
	hasCopy bool

	// hasAskedForScrub is true once an attempt has failed on the raft log, which a scrub may mend.
	hasAskedForScrub bool

	// The next attempt follows a failed one at retryAt. pause is the time between the two.
	retryAt time.Time
	pause   time.Duration
}

// RecordVoters keeps the voters in a file outside the engine, until ctx ends.
func (j *Job) RecordVoters(ctx context.Context) error {
	stored, err := j.dir.ReadVoters()
	isUnreadable, hasWarned := err != nil, false

	record := func(time.Time) {
		current := datadir.Voters{Cluster: j.Cluster, Self: toStored(j.Roster.Own())}
		for _, m := range j.Roster.OtherVoters() {
			current.Others = append(current.Others, toStored(m))
		}

		// A member that replays its log may not know its own addition yet.
		isAlone := len(current.Others) == 0 && len(stored.Others) == 0
		isCurrent := !isUnreadable && (isAlone || reflect.DeepEqual(current, stored))
		if isCurrent || current.Self.ID == 0 || j.dir.IsConversionPending() || j.dir.CheckOwnFiles() != nil {
			return
		}

		err := j.dir.WriteVoters(j.Files, current)
		if err == nil {
			stored, isUnreadable = current, false
		} else if !hasWarned && ctx.Err() == nil {
			j.Logger.Warn("cannot record the voters, so a repair may not find them", zap.Error(err))
		}
		hasWarned = err != nil
	}

	record(time.Now())
	deadline.Every(ctx, checkInterval, record)
	return nil
}

// toStored returns what a repair needs of a member. A voter that is being replaced may come back.
func toStored(m membership.Member) membership.Member {
	return membership.Member{ID: m.ID, Name: m.Name, PeerURLs: m.OriginalPeerURLs()}
}

// Run repairs damage until ctx ends, or until it has made the member stop.
func (j *Job) Run(ctx context.Context) error {
	select {
	case <-j.Ready:
	case <-ctx.Done():
		return nil
	}
	j.concludeRepair(ctx)

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	deadline.Every(ctx, checkInterval, func(time.Time) {
		if ctx.Err() == nil && j.check(ctx) {
			cancel()
			j.Reopen()
		}
	})
	return nil
}

// concludeRepair removes what the last repair has left, now that the member serves clients.
func (j *Job) concludeRepair(ctx context.Context) {
	last := j.Record().Last
	if last.Time.IsZero() || last.HasServed {
		return
	}

	j.OnRepaired(last)
	j.endTurn(ctx)
	err := j.dir.RemoveDamaged()
	if err == nil {
		err = j.update(func(r *datadir.Repairs) { r.Last.HasServed = true })
	}
	if err != nil {
		j.Logger.Warn("could not remove the damaged engine; the next start tries again", zap.Error(err))
	}
}

// check takes the next step of a repair if one is due, and reports whether the member must restart.
func (j *Job) check(ctx context.Context) (restarts bool) {
	loss := j.findLoss()
	if loss == nil && !j.IsDamaged() {
		j.reset(ctx)
		return false
	}
	if j.IsDamaged() {
		j.YieldLeadership(ctx)
	}
	if j.Log.IsDamaged.Load() {
		j.setState(protocol.RepairCannotStart, errLogDamaged)
		j.retryAt = time.Time{}
		return false
	}
	if time.Now().Before(j.retryAt) {
		return false
	}

	restarts, err := j.advance(ctx, loss)
	if errors.Is(err, datadir.ErrUnsoundLog) && !j.hasAskedForScrub {
		j.hasAskedForScrub = true
		j.Log.RequestScrub()
	}
	if err != nil && ctx.Err() == nil {
		j.setObstacle(err)
		j.pause = nextPause(j.pause, err)
		j.retryAt = time.Now().Add(j.pause)
	}
	return restarts
}

// findLoss returns an error if files of the engine have been missing for a while, but no others.
func (j *Job) findLoss() error {
	loss := j.CheckFiles()
	if loss == nil || j.dir.CheckOwnFiles() != nil {
		j.lostSince = time.Time{}
		return nil
	}
	j.lostSince = cmp.Or(j.lostSince, time.Now())
	if time.Since(j.lostSince) < lostFilesDelay {
		return nil
	}
	return loss
}

// reset ends the repair of damage that has gone, as when a snapshot has replaced the engine.
func (j *Job) reset(ctx context.Context) {
	j.setState("", nil)
	j.hasCopy, j.hasAskedForScrub, j.retryAt, j.pause = false, false, time.Time{}, 0
	if record := j.Record(); record.Damage.Engine == "" && record.Source == 0 {
		return
	}

	// A later report of damage may have overtaken the caller.
	_ = j.update(func(r *datadir.Repairs) { // the file is outdated, but harmless
		if r.Damage.Engine != j.dir.EngineName() {
			clearDamage(r)
		}
	})
	j.dropCopy(ctx)
}

// dropCopy removes the fetched files.
func (j *Job) dropCopy(ctx context.Context) {
	j.hasCopy = false
	if release, err := j.Fetcher.Acquire(ctx); err == nil {
		defer release()
		if err := j.dir.CheckOwnFiles(); err == nil && j.dir.HasIncoming() {
			_ = j.discardCopy() // the next transfer removes the rest
		}
	}
}

// advance fetches a copy, and prepares the restart as soon as that is safe. loss is the result of
// findLoss.
func (j *Job) advance(ctx context.Context, loss error) (restarts bool, err error) {
	voters, err := j.checkAllowed()
	if err != nil {
		return false, err
	}

	// The member's own log must still have the entries after the copy at the next start.
	a := &attempt{Repairer: j.Repairer, voters: voters, isServing: true, onOffer: func(index uint64) {
		j.LogKeeper.NoteCopy(j.Roster.Self, index)
	}}
	if !j.hasCopy {
		if _, err := a.fetchCopy(ctx); err != nil {
			return false, j.yieldRoom(ctx, err)
		}
		j.hasCopy = true
	}
	if err := j.yieldRoom(ctx, nil); err != nil {
		return false, err
	}

	if !j.mayRestart(ctx) {
		return false, nil
	}
	defer func() {
		if !restarts {
			j.endTurn(ctx)
		}
	}()
	x, err := a.fetchCopy(ctx)
	if err != nil || !j.mayRestart(ctx) { // the fetch may have taken long
		return false, err
	}

	if loss != nil {
		if err := j.recordDamage(loss); err != nil {
			return false, err
		}
	}
	if err := j.update(func(r *datadir.Repairs) { r.Exchange, r.Restarted = &x, time.Now() }); err != nil {
		return false, err
	}
	j.Logger.Warn("restarting this member to exchange its damaged engine")
	return true, nil
}

// yieldRoom removes the copy if the disk has become short of space, which would stop the member's
// writes. It returns files.ErrNoRoom then, and otherwise err.
func (j *Job) yieldRoom(ctx context.Context, err error) error {
	lack := j.checkRoom(0)
	if lack == nil {
		return err
	}
	j.dropCopy(ctx)
	return lack
}

// mayRestart reports whether the member may restart now, and has the turn. Otherwise it records why
// not.
func (j *Job) mayRestart(ctx context.Context) bool {
	var obstacle error
	switch {
	case j.Reopen == nil:
		obstacle = errEmbedded
	case time.Since(j.Record().Restarted).Abs() < restartPause:
		obstacle = errRestarted
	case !j.OthersTakeWrites(ctx):
		obstacle = errNoMajority
	case j.Log.IsDamaged.Load(): // it was found during the fetch, and check reports it
		return false
	}
	if obstacle != nil {
		j.setState(protocol.RepairNeedsRestart, obstacle)
		return false
	}

	// A running member survives a broken certificate file, for example, but a start does not.
	if err := cmp.Or(j.dir.CheckRestart(), j.CheckStart(ctx)); err != nil {
		j.setState(protocol.RepairCannotStart, fmt.Errorf("a restart would fail: %w", err))
		j.retryAt = time.Now().Add(maxPause / 3)
		return false
	}

	switch err := j.takeTurn(ctx); {
	case errors.Is(err, errFewVoters):
		j.setState(protocol.RepairNeedsRestart, err)
		return false
	default:
		j.setState(protocol.RepairRuns, nil)
		return err == nil
	}
}

// takeTurn asks the voters for the turn to restart, and ends it again unless it gets it.
func (j *Job) takeTurn(ctx context.Context) error {
	err := collectTurn(j.listVoters(), func(m membership.Member) error {
		return j.askTurn(ctx, m, TurnRequest{Cluster: j.Cluster, Member: j.Roster.Self})
	})
	if err != nil {
		j.endTurn(ctx)
	}
	return err
}

// collectTurn returns nil if a majority of the voters gives the turn, and none refuses. All members
// ask in the same order, so the first voter that answers decides a contest. After errNoTurn, waiting
// helps. After errFewVoters it may not, because etcd members never give a turn.
func collectTurn(voters []membership.Member, ask func(membership.Member) error) error {
	granted := 0
	for _, m := range voters {
		switch err := ask(m); {
		case err == nil:
			granted++
		case errors.Is(err, peers.ErrRefused):
			return errNoTurn
		}
	}
	if granted < membership.Quorum(len(voters)) {
		return errFewVoters
	}
	return nil
}

// endTurn lets other members restart. After a failure, the turn expires.
func (j *Job) endTurn(ctx context.Context) {
	for _, m := range j.listVoters() {
		_ = j.askTurn(ctx, m, TurnRequest{Cluster: j.Cluster, Member: j.Roster.Self, IsOver: true})
	}
}

// listVoters returns the voters by ascending ID.
func (j *Job) listVoters() []membership.Member {
	return slices.DeleteFunc(slices.Clone(j.Roster.All()), func(m membership.Member) bool { return m.IsLearner })
}

func (j *Job) askTurn(ctx context.Context, voter membership.Member, r TurnRequest) error {
	if voter.ID != j.Roster.Self {
		return j.Fetcher.Client.WithTimeout(time.Second).Call(ctx, voter.PeerURLs, peers.RestartTurnPath, r, nil)
	}
	if _, err := j.Source.GiveTurn(ctx, r); err != nil {
		return fmt.Errorf("%w: %w", peers.ErrRefused, err)
	}
	return nil
}
