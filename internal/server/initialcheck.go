package server

import (
	"context"
	"sync"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/member"
)

// maxAwaitedCheckBytes is the size of the data from which a member serves before its initial check
// has ended. Below it, the two scans take a fraction of a second.
const maxAwaitedCheckBytes = 32 << 20

// checkInitially returns an error if this member must not begin to serve clients. It runs when the
// member has caught up, because the voters and the compaction in its stored data may be outdated.
// It leaves the comparison of much data, and a disputed one, to finishInitialCheck.
func (c *dataChecks) checkInitially(ctx context.Context) error {
	gates := &c.cfg.FeatureGates
	if !c.hadData || !gates.Enabled(config.GateInitialCorruptCheck) || len(c.otherMembers()) == 0 {
		return nil
	}

	v := c.storage.state.AcquireView()
	isAwaited := v.KV.StoredBytes() < maxAwaitedCheckBytes || gates.IsRequested(config.GateInitialCorruptCheck)
	v.Release()
	c.lg.Info("starting initial corruption check", c.ownID(), zap.Bool("in-background", !isAwaited))
	if !isAwaited {
		c.undecided <- member.Abstains
		return nil
	}

	c.lessor.Paused.Store(true)
	defer c.lessor.Paused.Store(false)
	verdict, err := c.compare(ctx, member.AtCurrentRevision)
	if err != nil && verdict != member.Differs {
		return err
	}
	if verdict == member.Disputed {
		c.undecided <- verdict
	}
	return c.concludeInitialCheck(ctx, verdict)
}

func (c *dataChecks) ownID() zap.Field { return zap.Stringer("local-member-id", types.ID(c.id.Member)) }

// concludeInitialCheck logs a verdict, and makes this member leave if a majority has other data.
func (c *dataChecks) concludeInitialCheck(ctx context.Context, verdict member.Verdict) (err error) {
	switch verdict {
	case member.Differs:
		err = c.leave(ctx)
		c.lg.Error("checkInitialHashKV failed", c.ownID(), zap.Error(err))
	case member.Disputed:
		c.lg.Info("initial corruption check is undecided; repeating it in the background", c.ownID())
	case member.Agrees:
		c.lg.Info("initial corruption checking passed; no corruption", c.ownID())
	case member.TooFewVoters:
		c.lg.Info("skipped the initial corruption check; the other voters are no majority", c.ownID())
	case member.Abstains:
		c.lg.Info("ended the initial corruption check; too few voters had a comparable checksum", c.ownID())
	}
	return err
}

// The pause between repetitions of the initial check doubles, because each costs a scan. The first
// ones come soon, because the missing voters are often just starting.
const (
	minRecheckPause = 5 * time.Second
	maxRecheckPause = 15 * time.Minute
)

// finishInitialCheck compares the data while the member serves, if checkInitially has not decided.
// It repeats a comparison that a compaction has interrupted, because the checksum of a compaction
// does not cover newer revisions. Once a voter has differed, it repeats until the voters decide.
func (c *dataChecks) finishInitialCheck(ctx context.Context) error {
	var isDisputed bool
	select {
	case <-ctx.Done():
		return nil
	case verdict := <-c.undecided:
		isDisputed = verdict == member.Disputed
	}

	pause := minRecheckPause
	if isDisputed && !deadline.Sleep(ctx, pause) {
		return nil
	}
	for {
		verdict, wasCompacted := c.compareUntilCompaction(ctx)
		isDisputed = isDisputed || verdict == member.Disputed
		isOpen := verdict == member.Abstains || verdict == member.Disputed

		switch {
		case isOpen && ctx.Err() != nil:
			return nil
		case !isOpen || !isDisputed && !wasCompacted:
			return c.concludeInitialCheck(ctx, verdict)
		}

		_ = c.concludeInitialCheck(ctx, member.Disputed) // it only logs
		if !deadline.Sleep(ctx, pause) {
			return nil
		}
		pause = min(2*pause, maxRecheckPause)
	}
}

// compareUntilCompaction compares the current data. It gives up within a second of a compaction,
// because the scans would hold that up, and could not be compared. An error decides nothing.
func (c *dataChecks) compareUntilCompaction(ctx context.Context) (_ member.Verdict, wasCompacted bool) {
	_, before := c.storage.state.Revisions()
	isCompacted := func() bool {
		_, compacted := c.storage.state.Revisions()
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

	verdict, _ := c.compare(ctx, member.AtCurrentRevision)
	return verdict, isCompacted()
}
