package prefixes

import (
	"cmp"
	"context"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/prefix"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

const (
	// markInterval is the time between two marks of the writes, and between two log lines about
	// refusals. growthInterval is that between two marks of the bytes. Rates and growth are
	// measured from the older of two marks, so over one to two intervals.
	markInterval   = 10 * time.Second
	growthInterval = 30 * time.Minute

	// maxLoggedPrefixes limits the length of the log line.
	maxLoggedPrefixes = 10
)

// markPair has the values that a count or a clock had at the last two marks.
type markPair[T any] struct{ older, newer T }

// newMarkPair returns a pair whose marks both have the value v.
func newMarkPair[T any](v T) markPair[T] { return markPair[T]{older: v, newer: v} }

// add records a new mark, and drops the older one.
func (p *markPair[T]) add(v T) { p.older, p.newer = p.newer, v }

// marks are earlier values of the counts of a group. They are 0 if the group did not exist then.
type marks struct {
	writes, bytes markPair[int64]
	refused       int64 // at the last call of Tracker.mark
}

// resetMarks makes the present counts the base of the rates and the growth. No other goroutine may
// have the table yet.
func (t *table) resetMarks(now time.Duration) {
	t.writesAt, t.bytesAt = newMarkPair(now), newMarkPair(now)
	for g := range t.groups {
		g.marks = marks{writes: newMarkPair(g.writes.Load()), bytes: newMarkPair(g.bytes.Load())}
	}
}

// Run sets the marks and logs refusals until ctx ends.
func (t *Tracker) Run(ctx context.Context) error {
	deadline.Every(ctx, markInterval, func(time.Time) { t.mark() })
	return nil
}

// mark saves the current counts of each group of keys. Page compares later counts with these saved
// values, the marks, to compute write rates and growth. mark also logs the writes that were refused
// since the last call, and asks the applier to rebuild the table if that is stale.
func (t *Tracker) mark() {
	t.mu.Lock()
	defer t.mu.Unlock()
	tab := t.current.Load()
	if tab == nil { // the keys are not counted yet
		return
	}

	// In a stale table, prefixes share a group although there is now room for a group each. The
	// table stays in use until the new one is complete, so it still gets its marks.
	if tab.isStale.Load() {
		t.Wake() // the applier then counts the keys into a new table
	}

	tab.forgetPromises()

	// The writes get a mark at each call, and the bytes once in growthInterval.
	now := t.uptime()
	tab.writesAt.add(now)
	isBytesMarkDue := now-tab.bytesAt.newer >= growthInterval
	if isBytesMarkDue {
		tab.bytesAt.add(now)
	}

	var refusing []string // the labels of groups with new refusals
	for g := range tab.groups {
		m := &g.marks
		m.writes.add(g.writes.Load())
		if isBytesMarkDue {
			m.bytes.add(g.bytes.Load())
		}
		refused := g.refused.Load()
		if refused > m.refused && len(refusing) < maxLoggedPrefixes {
			refusing = append(refusing, g.label())
		}
		m.refused = refused
	}
	t.logRefusalsLocked(refusing)
}

// logRefusalsLocked logs one line for all refusals since the previous line, if there were any.
// prefixes are the labels of the groups that the line names. The caller holds t.mu.
func (t *Tracker) logRefusalsLocked(prefixes []string) {
	var all int64
	for k := range t.refusals {
		all += t.refusals[k].Load()
	}

	// Admit counts a refusal before it stores it, so last may still be nil at the first refusal.
	last := t.lastRefusal.Load()
	if all == t.mu.logged || last == nil {
		return
	}

	slices.Sort(prefixes)
	t.lg.Warn("refused writes because of --prefix-limits; `dolmen top --prefixes` shows the usage of each prefix",
		zap.Int64("refused", all-t.mu.logged), zap.Strings("prefixes", prefixes), zap.String("last", last.Error()))
	t.mu.logged = all
}

// label returns the printable name of a group. The root of a rule is named by its pattern.
func (g *group) label() string {
	if g.parent == nil {
		return g.name
	}
	return prefix.Escape(g.name)
}

// Page returns the usage of each prefix that has data, the largest first. It leaves the field
// Member of the result empty.
func (t *Tracker) Page() *protocol.PrefixPage {
	t.mu.Lock()
	defer t.mu.Unlock()
	tab := t.current.Load()

	// The lists are never nil, so that JSON has [] for them instead of null.
	page := &protocol.PrefixPage{
		Counting: !t.hasWantedRules(tab),
		Rules:    append([]prefix.Rule{}, t.live.Load().PrefixLimits.List()...),
		Prefixes: []protocol.PrefixUsage{},
	}
	if tab == nil { // the keys are not counted yet
		return page
	}

	// Rates are taken over at least a second, so that a few writes do not look like a flood.
	seconds := max(t.uptime()-tab.writesAt.older, time.Second).Seconds()
	rows := map[*group]int{} // the position of each shown group in page.Prefixes
	for g := range tab.groups {
		has := g.usage()
		if has.Bytes == 0 {
			continue
		}

		// Several groups may share a row, and the first of them adds it.
		shown := g.shownAs()
		if _, known := rows[shown]; !known {
			rows[shown] = len(page.Prefixes)

			// A rule's root group counts the keys of all its prefixes for which the table has no
			// room. These prefixes share one limit, so the row is marked as Shared.
			isRootOfRule := shown.parent == nil && shown.limit != nil
			page.Prefixes = append(page.Prefixes, protocol.PrefixUsage{
				Prefix: shown.label(), Shared: isRootOfRule, Limit: shown.limit,
			})
		}

		// Add g to its row. Growth and rate compare the present counts with earlier ones that
		// Tracker.mark has saved.
		u := &page.Prefixes[rows[shown]]
		u.Bytes += has.Bytes
		u.OldBytes += has.OldBytes
		u.Keys += has.Keys
		u.GrownBytes += has.Bytes - g.marks.bytes.older
		u.WritesPerSecond += float64(g.writes.Load()-g.marks.writes.older) / seconds
		u.Refused += g.refused.Load()

		// Full can be overwritten: a row has several groups only if they have no limit, and such
		// groups are never full.
		u.Full = g.isFull(u.Share())
	}

	slices.SortFunc(page.Prefixes, func(a, b protocol.PrefixUsage) int {
		return cmp.Or(cmp.Compare(b.Bytes, a.Bytes), cmp.Compare(a.Prefix, b.Prefix))
	})
	page.Tracked = len(page.Prefixes)
	if !page.Counting {
		page.Unmatched = tab.unmatchedPatterns()
	}
	return page
}

// shownAs returns the group whose row in a page includes the usage of g. That is usually g itself.
// But keys without a rule are grouped by two names, as in /a/b/. If the parent /a/ had no room for
// some of its children, all its children are added to the row of the parent.
func (g *group) shownAs() *group {
	hasTwoNames := g.parent != nil && g.parent.parent != nil
	if hasTwoNames && g.parent.closed.Load() {
		return g.parent
	}
	return g
}

// unmatchedPatterns returns the patterns of the rules that apply to no stored key.
func (t *table) unmatchedPatterns() (patterns []string) {
	hasData := map[*prefix.Limit]bool{} // the groups of a rule share the pointer
	for g := range t.groups {
		if g.limit != nil && g.bytes.Load() > 0 {
			hasData[g.limit] = true
		}
	}
	for i := range t.ruleRoots {
		if root := &t.ruleRoots[i]; !hasData[root.limit] {
			patterns = append(patterns, root.name)
		}
	}
	return patterns
}

// isFull reports whether the group refuses new keys. New keys alone never reach the limit on
// bytes, so a group is also full if it is near this limit and the last refused ones do not fit.
func (g *group) isFull(share float64) bool {
	return share >= 1 ||
		share >= protocol.PrefixWarningShare && g.limit.Bytes > 0 && g.bytes.Load()+g.wanted.Load() > g.limit.Bytes
}
