package autocompaction

import (
	"context"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/mvcc/retention"
)

// Quota is the part of member.Quota that compactions by size need.
type Quota interface {
	Limit() int64
	SpaceOf(v *state.View) retention.Space
	Grown() <-chan struct{}
}

// sizeRetryPause follows a failed compaction by size, because each try reads the whole key index.
const sizeRetryPause = 5 * time.Second

// RunBySize keeps the history within the quota while this member leads, until ctx ends. Package
// retention has the rule. It depends only on the state, so a new or restarted leader continues at
// once.
func (a *Compactor) RunBySize(ctx context.Context) error {
	if a.Quota.Limit() <= 0 {
		a.Logger.Warn("--auto-compaction-mode=size compacts nothing without a quota; set --quota-backend-bytes")
	}

	// Fast writes can fill a small quota between two ticks, so they wake the loop too.
	ticker := deadline.NewTicker(time.Second)
	defer ticker.Stop()
	var last retention.Measurement
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-ticker.C:
		case <-a.Quota.Grown():
		}
		if !a.mayCompact() {
			continue
		}

		measured, err := a.compactBySize(ctx, last)
		if err == nil {
			last = measured
		} else if ctx.Err() == nil {
			a.Logger.Warn("failed auto size compaction", zap.Duration("retry-interval", sizeRetryPause), zap.Error(err))
			deadline.Sleep(ctx, sizeRetryPause)
		}
	}
}

// mayCompact reports whether this member is in charge of compactions by size at present.
func (a *Compactor) mayCompact() bool {
	return a.IsLeader() && a.State.Site().IsWritable() && !a.State.Alarms().Corrupt && !a.AreFilesGone()
}

// compactBySize compacts the oldest history if it no longer fits, and returns the newest
// measurement. It does not wait for the removal: if writes outrun that by far, the next compaction
// makes it keep pace (remover.chargeWrites).
func (a *Compactor) compactBySize(ctx context.Context, last retention.Measurement) (retention.Measurement, error) {
	v := a.State.AcquireView()
	now := retention.Measurement{Space: a.Quota.SpaceOf(v), Added: v.KV.AddedBytes(), IsCompacting: v.KV.IsCompacting()}
	if !now.IsDueAfter(last) {
		v.Release()
		return last, nil
	}
	savings, err := v.KV.MeasureSavings(ctx)
	v.Release() // a held view would block the removal
	if err != nil {
		return last, err
	}

	revision := now.ChooseRevision(savings)
	if revision == 0 {
		return now, nil
	}
	if err := a.Compact(ctx, revision); err != nil {
		return last, err
	}
	a.Logger.Info("completed auto size compaction", zap.Int64("revision", revision),
		zap.Int64("quota-size-bytes", now.Quota), zap.Int64("live-bytes", now.Used),
		zap.Int64("history-bytes", now.History))
	return now, nil
}

// PrefixCheckInterval is how often RunByPrefixes looks at the prefixes. It also limits how often
// one busy prefix can make all members compact.
const PrefixCheckInterval = 10 * time.Second

// RunByPrefixes keeps the history of each prefix within its limit while this member leads, until
// ctx ends.
func (a *Compactor) RunByPrefixes(ctx context.Context) error {
	deadline.Every(ctx, PrefixCheckInterval, func(time.Time) {
		if !a.mayCompact() || a.Live.Load().PrefixLimits == nil {
			return
		}
		if err := a.compactByPrefixes(ctx); err != nil && ctx.Err() == nil {
			a.Logger.Warn("failed auto size compaction for --prefix-limits",
				zap.Duration("retry-interval", PrefixCheckInterval), zap.Error(err))
		}
	})
	return nil
}

// compactByPrefixes compacts the oldest history if it fills a prefix, and is old enough.
func (a *Compactor) compactByPrefixes(ctx context.Context) error {
	latest := a.RevisionAged(retention.MinPrefixAge)
	v := a.State.AcquireView()
	if _, compacted := a.State.Revisions(); latest <= max(compacted, 0) || v.KV.IsCompacting() {
		v.Release()
		return nil
	}
	revision, err := a.ChooseForPrefixes(ctx, v.KV, latest)
	v.Release() // a held view would block the removal
	if err != nil || revision == 0 {
		return err
	}

	if err := a.Compact(ctx, revision); err != nil {
		return err
	}
	a.Logger.Info("completed auto size compaction for --prefix-limits", zap.Int64("revision", revision))
	return nil
}
