// Package prefixes counts the bytes, keys and writes of each key prefix, and refuses the puts that
// --prefix-limits forbids.
//
// The counts are not stored. After a start, a snapshot or a change of the rules, the applier walks
// the key index in small steps between its turns. From then on the store reports each change. The
// check precedes the proposal and reads the counts without a lock. The counts lack the writes in
// flight, so these are limited for each prefix. The check never affects how an entry is applied, so
// members may have different rules, or run etcd.
//
// A put to a prefix with a limit on bytes or keys waits until the count has ended, and until the
// prefix has room for another write in flight. A write with an unknown outcome keeps its room until
// an empty transaction has passed through the log after it.
package prefixes

import (
	"cmp"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/mvcc/retention"
)

// versionsPerStep is the number of versions that CountStep examines. A write waits less than
// half a millisecond for such a step, unless one key has more versions.
const versionsPerStep = 1024

// Tracker has the usage of the prefixes of one member. Any goroutine may call its methods, unless
// their comments say otherwise.
type Tracker struct {
	lg    *zap.Logger
	live  *live.Current
	state *state.State

	bounds    bounds
	stepLimit int

	compactsBySize bool

	// settled has the groups with too much history in which ChooseCompaction has found nothing to
	// remove at any age. Only that method uses it.
	settled map[*group]retention.Measurement

	// uptime returns the time since NewTracker.
	uptime func() time.Duration

	// due has an element while the applier should call CountStep.
	due chan struct{}

	// current is the last complete table, whose rules are in force. It is nil until the keys of the
	// present state are counted. next is the table of the count in progress, which only the applier
	// uses.
	current atomic.Pointer[table]
	next    *table

	// flights is paused while current is nil.
	flights *flights

	refusals    [numKinds]atomic.Int64
	lastRefusal atomic.Pointer[LimitError]

	// mu also guards the marks of the current table and of its groups. The applier never takes it.
	mu struct {
		sync.Mutex

		// logged is the number of refusals at the last log line.
		logged int64
	}
}

// NewTracker returns a tracker that has counted nothing yet.
func NewTracker(c member.Config) *Tracker {
	begun := time.Now()
	t := &Tracker{
		lg: c.Logger, live: c.Live, state: c.State, bounds: defaultBounds(), stepLimit: versionsPerStep,
		uptime:         func() time.Duration { return time.Since(begun) },
		compactsBySize: c.CompactsBySize,
		due:            make(chan struct{}, 1),
		flights:        newFlights(c.RequestTimeout, c.Halted),
	}
	t.LoadRules()
	return t
}

// LoadRules warns of the limits that the rules of the settings drop, and begins a count if these
// rules are new. The member calls it after a change of its settings.
func (t *Tracker) LoadRules() {
	for _, d := range t.live.Load().PrefixLimits.Drops() {
		t.lg.Warn("a narrower rule in --prefix-limits drops a limit of a wider one",
			zap.Stringer("rule", d.Rule), zap.String("drops", d.DescribeLost()),
			zap.Stringer("to-keep", d.Keeping()), zap.Stringer("if-meant", d.Waiving()))
	}
	t.Wake()
}

// Due returns the channel that tells the applier to call CountStep.
func (t *Tracker) Due() <-chan struct{} { return t.due }

// Wake makes the tracker check whether it must count anew.
func (t *Tracker) Wake() { chans.Wake(t.due) }

// StateReplaced drops all counts. The applier calls it after a snapshot has replaced the state.
func (t *Tracker) StateReplaced() {
	t.flights.pause()
	t.current.Store(nil)
	t.next = nil
	t.Wake()
}

// CountStep does one short step of counting the keys by prefix. It begins a new count if one is
// needed, and does nothing if the present counts are up to date. After the last step, the new
// counts and their rules take effect. Only the applier may call it.
func (t *Tracker) CountStep() {
	// Each count fills a new table. There are two reasons to begin one:
	//   - There is no table, or the newest one has outdated rules. Any count in progress is
	//     abandoned.
	//   - The current table is stale: it counts some prefixes together for lack of room, and there
	//     is room again. This can wait until no count is in progress.
	newest := cmp.Or(t.next, t.current.Load())
	isCounting := t.next != nil
	isMissingOrOutdated := !t.hasWantedRules(newest)
	if isMissingOrOutdated || (!isCounting && newest.isStale.Load()) {
		t.next = newTable(t.live.Load().PrefixLimits, t.bounds)
		t.state.BeginCount(t.next)
	}
	if t.next == nil { // there is nothing to count
		return
	}
	if !t.state.ContinueCount(t.stepLimit) {
		t.Wake() // ask the applier for another step
		return
	}

	// The count is complete, so its table takes effect.
	t.next.resetMarks(t.uptime())
	t.current.Store(t.next)
	t.next = nil
	t.flights.resume()
}

// hasWantedRules reports whether a table, which may be nil, has the rules of the settings.
func (t *Tracker) hasWantedRules(tab *table) bool {
	wanted := t.live.Load().PrefixLimits
	return tab != nil && (tab.rules == wanted || slices.Equal(tab.rules.List(), wanted.List()))
}
