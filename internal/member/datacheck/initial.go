package datacheck

import (
	"context"
	"errors"
	"sync"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/engine"
)

// MaxAwaitedCheckBytes is the size of the data from which a member serves before its initial check
// has ended. Below it, the two scans take a fraction of a second.
const MaxAwaitedCheckBytes = 32 << 20

// CheckInitially returns an error if this member must not begin to serve clients. It runs when the
// member has caught up, because the voters and the compaction in its stored data may be outdated.
// It leaves the comparison of much data, and a disputed one, to FinishInitialCheck.
func (c *Checks) CheckInitially(ctx context.Context) error {
	gates := &c.Flags.FeatureGates
	if !c.HadData || !gates.Enabled(config.GateInitialCorruptCheck) || len(c.Roster.Partners()) == 0 {
		return nil
	}

	v := c.State.AcquireView()
	isAwaited := v.KV.StoredBytes() < MaxAwaitedCheckBytes || gates.IsRequested(config.GateInitialCorruptCheck)
	v.Release()
	c.Logger.Info("starting initial corruption check", c.ownID(), zap.Bool("in-background", !isAwaited))
	if !isAwaited {
		c.undecided <- Abstains
		return nil
	}

	c.LeasesPaused.Store(true)
	defer c.LeasesPaused.Store(false)
	verdict, err := c.compare(ctx, AtCurrentRevision)
	if err != nil && verdict != Differs && !errors.Is(err, engine.ErrCorrupt) {
		return err
	}
	if verdict == Disputed {
		c.undecided <- verdict
	}
	return c.concludeInitialCheck(ctx, verdict)
}

func (c *Checks) ownID() zap.Field { return zap.Stringer("local-member-id", types.ID(c.Roster.Self)) }

// concludeInitialCheck logs a verdict, and makes this member leave if a majority has other data.
func (c *Checks) concludeInitialCheck(ctx context.Context, verdict Verdict) (err error) {
	switch verdict {
	case Differs:
		err = c.leave(ctx)
		c.Logger.Error("checkInitialHashKV failed", c.ownID(), zap.Error(err))
	case Disputed:
		c.Logger.Info("initial corruption check is undecided; repeating it in the background", c.ownID())
	case Agrees:
		c.Logger.Info("initial corruption checking passed; no corruption", c.ownID())
	case TooFewVoters:
		c.Logger.Info("skipped the initial corruption check; the other voters are no majority", c.ownID())
	case Abstains:
		c.Logger.Info("ended the initial corruption check; too few voters had a comparable checksum", c.ownID())
	}
	return err
}

// The pause between repetitions of the initial check doubles, because each costs a scan. The first
// ones come soon, because the missing voters are often just starting.
const (
	minRecheckPause = 5 * time.Second
	maxRecheckPause = 15 * time.Minute
)

// FinishInitialCheck compares the data while the member serves, if CheckInitially has not decided.
// It repeats a comparison that a compaction has interrupted, because the checksum of a compaction
// does not cover newer revisions. Once a voter has differed, it repeats until the voters decide.
func (c *Checks) FinishInitialCheck(ctx context.Context) error {
	var isDisputed bool
	select {
	case <-ctx.Done():
		return nil
	case verdict := <-c.undecided:
		isDisputed = verdict == Disputed
	}

	pause := minRecheckPause
	if isDisputed && !deadline.Sleep(ctx, pause) {
		return nil
	}
	for {
		verdict, wasCompacted := c.compareUntilCompaction(ctx)
		isDisputed = isDisputed || verdict == Disputed
		isOpen := verdict == Abstains || verdict == Disputed

		switch {
		case isOpen && ctx.Err() != nil:
			return nil
		case !isOpen || !isDisputed && !wasCompacted:
			return c.concludeInitialCheck(ctx, verdict)
		}

		_ = c.concludeInitialCheck(ctx, Disputed) // it only logs
		if !deadline.Sleep(ctx, pause) {
			return nil
		}
		pause = min(2*pause, maxRecheckPause)
	}
}

// compareUntilCompaction compares the current data. It gives up within a second of a compaction,
// because the scans would hold that up, and could not be compared. An error decides nothing.
func (c *Checks) compareUntilCompaction(ctx context.Context) (_ Verdict, wasCompacted bool) {
	_, before := c.State.Revisions()
	isCompacted := func() bool {
		_, compacted := c.State.Revisions()
		return compacted != before
	}

	var watcher sync.WaitGroup
	defer watcher.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	watcher.Go(func() {
		deadline.Every(ctx, time.Second, func(time.Time) {
			if isCompacted() {
				cancel()
			}
		})
	})

	verdict, _ := c.compare(ctx, AtCurrentRevision)
	return verdict, isCompacted()
}
