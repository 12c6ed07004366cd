package prefixes

import (
	"cmp"
	"context"
	"time"

	"github.com/dolmen-io/dolmen/internal/member/autocompaction"
	"github.com/dolmen-io/dolmen/internal/prefix"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/state/mvcc/retention"
)

// space returns how the group uses its limit on bytes. It has no quota without such a limit.
func (g *group) space() retention.Space {
	if g.limit == nil {
		return retention.Space{}
	}
	return retention.PrefixSpace(g.limit.Bytes, g.usage())
}

// ChooseCompaction is autocompaction.Compactor.ChooseForPrefixes. Calls must not overlap.
func (t *Tracker) ChooseCompaction(ctx context.Context, v *mvcc.View, latest int64) (revision int64, err error) {
	tab := t.current.Load()
	if tab == nil || tab.rules == nil {
		return 0, nil
	}

	settled := map[*group]retention.Measurement{}
	for g := range tab.groups {
		now := retention.Measurement{Space: g.space(), Added: g.bytes.Load()}
		if !now.HasExcess() {
			continue
		}
		if last := t.settled[g]; !now.IsDueAfter(last) {
			settled[g] = last
			continue
		}

		savings, err := tab.measureSavings(ctx, v, g)
		if err != nil {
			return 0, err
		}
		chosen, isPostponed := now.ChooseRevisionUpTo(savings, latest)
		if chosen == 0 && !isPostponed {
			settled[g] = now
		}
		revision = max(revision, chosen)
	}
	t.settled = settled
	return revision, nil
}

// measureSavings returns what compactions would free in a group with a limit.
func (t *table) measureSavings(ctx context.Context, v *mvcc.View, g *group) ([]mvcc.Saving, error) {
	var key []byte
	end := []byte{0} // the keys of a root can be anywhere
	if g.parent != nil {
		key, end = []byte(g.name), []byte(g.name)
		end[len(end)-1]++ // it is a slash
	}
	return v.MeasureSavingsOf(ctx, key, end, func(key []byte) bool {
		rule, length := t.rules.Match(key)
		return rule != prefix.NoRule && cmp.Or(t.find(key[:length]), &t.ruleRoots[rule]) == g
	})
}

// roomPromise is the time, as an uptime, by which compactions will have made room in a group. It
// holds while the group's old revisions take oldBytes, because newer ones may delay that.
type roomPromise struct {
	oldBytes int64
	by       time.Duration
}

// predictRoom returns the longest time until compactions by size make room in a group for puts
// that add bytes to its current data. It returns 0 if they may not.
func (t *Tracker) predictRoom(tab *table, g *group, added int64) time.Duration {
	if !t.compactsBySize || g == nil {
		return 0
	}
	space := g.space()
	if !space.WillFit(added) || added > 0 && g.current.Load()+added > g.limit.Bytes {
		return 0
	}

	// All old revisions are there by now. The leader needs one look, and one more if a compaction is
	// running. A promise that has passed is not repeated: the leader may have other settings.
	now := t.uptime()
	promise := roomPromise{space.History, now + retention.MinPrefixAge + 2*autocompaction.PrefixCheckInterval}
	stored, _ := tab.promises.Load(g)
	if earlier, ok := stored.(roomPromise); ok && earlier.oldBytes == space.History {
		promise.by = earlier.by
	}
	tab.promises.Store(g, promise)
	return max(promise.by-now, 0)
}

// forgetPromises removes the promises of groups that have room again.
func (t *table) forgetPromises() {
	for g := range t.promises.Range {
		if !g.(*group).space().HasExcess() {
			t.promises.Delete(g)
		}
	}
}
