package writer

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/replay"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/when"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// life is a cluster from its start, or from a restore, to its end.
type life struct {
	*clockedCluster
	began, ended time.Time // ended is zero while it runs
	// isKilled says that the members ended without archiving the rest, or noting that there was
	// none.
	isKilled bool
}

// settling is for how long after the beginning or the end of a life the archive may not tell what
// the cluster held.
const settling = time.Minute

// runsAt reports whether the cluster was running at a time, or had ended a while before.
func (l *life) runsAt(at time.Time, after time.Duration) bool {
	return !at.Before(l.began) && (l.ended.IsZero() || !at.After(l.ended.Add(after)))
}

// holdsAt reports whether the cluster had a number of entries at a time, to within what clocks may
// differ. If it was killed, the last ones may be missing.
func (l *life) holdsAt(at time.Time, entries int) bool {
	exact := l.tolerance(at)
	if l.isKilled && at.After(l.ended.Add(-settling)) {
		at = l.written[entries-1]
	}
	return !l.written[entries-1].After(at.Add(exact)) &&
		(entries == len(l.written) || l.written[entries].After(at.Add(-exact)))
}

// tolerance returns by how much times in the archive may be wrong without a question.
func (l *life) tolerance(at time.Time) time.Duration {
	if l.isUnsure(at) {
		return archive.ClockTolerance
	}
	return 5 * time.Second
}

// isCertain reports whether the archive has to tell by now what the cluster held at a time. A quiet
// cluster says only every few minutes that there was no other change, and members that end do not
// always know. After a restore, members may look for one that continues the archive.
func (l *life) isCertain(at time.Time) bool {
	isQuiet := len(l.written) == 0 || at.After(l.written[len(l.written)-1])
	isNoted := l.ended.IsZero() && time.Since(at) > quietInterval
	return l.runsAt(at, 0) && at.Sub(l.began) > yieldPeriod+settling && (!isQuiet || isNoted)
}

// isUnsure reports whether no majority of clocks was right at a moment between the changes around a
// time. Then the archive may not tell which of them came before it. Members compare their clocks
// every ten seconds, and then write the next segment.
func (l *life) isUnsure(at time.Time) bool {
	from, to := l.began, time.Now()
	for _, written := range l.written {
		if written.After(at) {
			to = written
			break
		}
		from = written
	}
	return slices.ContainsFunc(l.unsure, func(t time.Time) bool {
		return t.After(from.Add(-settling)) && t.Before(to.Add(settling))
	})
}

// end ends the cluster.
func (l *life) end(isKilled bool) {
	l.ended, l.isKilled = time.Now(), isKilled
	for _, m := range l.members {
		if !isKilled {
			require.NoError(l.t, m.archiver.ArchiveRest(l.t.Context()))
		}
	}
}

// histories are those of two clusters that archive into one target, and are restored from it again
// and again.
type histories struct {
	t      *testing.T
	rng    *rand.Rand
	target *memoryTarget
	lives  [2][]*life       // of each cluster, oldest first
	owners map[string]*life // by the names of their segments
	counts map[outcome]int
}

// outcome is what has come of something. TestHistories counts them.
type outcome string

const (
	restored      outcome = "a cluster was restored, and runs"
	right         outcome = "a time gave what the cluster held"
	refused       outcome = "the archive did not tell it"
	lost          outcome = "a time gave something, and no clock was right"
	manyTimelines outcome = "asked, because a restored cluster went on beside the one before"
	manyClocks    outcome = "asked, because no majority of clocks was right"
	manyClusters  outcome = "asked, because no cluster was chosen and both had a state"
)

// running returns the clusters that run.
func (h *histories) running() []*life {
	return slices.DeleteFunc(slices.Concat(h.lives[0], h.lives[1]), func(l *life) bool { return !l.ended.IsZero() })
}

// begin begins a life of a cluster, which goes on from a point if that is not empty.
func (h *histories) begin(of int, cluster, point string) {
	c := &clockedCluster{cluster: newCluster(h.t), rng: h.rng, ahead: make([]time.Duration, 1+h.rng.IntN(3))}
	l := &life{clockedCluster: c, began: time.Now()}
	l.target, l.now = h.target, l.began
	l.setClocks()
	for i := range l.ahead {
		m := l.addMember(i == 0)
		if point != "" {
			require.NoError(h.t, files.WriteJSON(m.files, filepath.Join("backup", archive.RestoreNoteFile),
				archive.RestoreNote{Cluster: cluster, Point: point}))
		}
		l.relaunch(m)
	}
	h.lives[of] = append(h.lives[of], l)
}

// pass lets time pass in a number of steps, in each of which clients may write.
func (h *histories) pass(steps int, step time.Duration, writes bool) {
	for s := range steps {
		for _, l := range h.running() {
			if writes && h.rng.IntN(4) == 0 {
				l.write(1 + h.rng.IntN(3))
				l.recordTimes()
			}
		}
		time.Sleep(step)
		for _, l := range h.running() {
			l.now = l.now.Add(step - time.Second)
			l.passSecond(step > time.Second || s%10 == 0)
		}
	}
}

// strike has something happen to a cluster.
func (h *histories) strike(of int) {
	l := h.lives[of][len(h.lives[of])-1]
	switch h.rng.IntN(5) {
	case 0:
		l.elect(h.rng.IntN(len(l.members)))
	case 1:
		l.relaunch(l.members[h.rng.IntN(len(l.members))])
	case 2:
		l.setClocks()
		for range h.rng.IntN(3) {
			l.setWrong(h.rng.IntN(len(l.ahead) + 1))
		}
	case 3:
		h.restore(of)
	}
}

// restore restores a cluster to a time that is drawn. The one before may go on beside it.
func (h *histories) restore(of int) {
	plan, end := h.restoreTo(of, h.drawTime(of, time.Now()))
	if plan == nil {
		return
	}
	h.counts[restored]++
	for _, l := range h.lives[of] {
		if l.ended.IsZero() && h.rng.IntN(4) > 0 {
			l.end(h.rng.IntN(2) == 0)
		}
	}
	h.begin(of, plan.Cluster.ID, archive.PointID{Timeline: plan.Timeline, Index: end.Index, Bump: 1000}.String())
}

// drawTime returns a time since a cluster began.
func (h *histories) drawTime(of int, until time.Time) time.Time {
	began := h.lives[of][0].began
	return began.Add(time.Duration(h.rng.Int64N(int64(until.Sub(began)) + 1)))
}

// ownerOf returns the life that has written a segment.
func (h *histories) ownerOf(s archive.Segment) *life {
	if owner := h.owners[s.Name()]; owner != nil {
		return owner
	}
	errRead := errors.New("the entry is read")
	err := archive.ReadSegment(bytes.NewReader(h.target.Objects[s.Name()]),
		func(_ *archive.SegmentHeader, e *archive.Entry) error {
			for _, l := range slices.Concat(h.lives[0], h.lives[1]) {
				if string(e.Data) == fmt.Sprintf("%d at %p", e.Index, l.cluster) {
					h.owners[s.Name()] = l
				}
			}
			return errRead
		})
	require.ErrorIs(h.t, err, errRead)
	return h.owners[s.Name()]
}

// restoreTo restores what a cluster held at a time, and checks that. The plan is nil if the archive
// does not say what that was.
func (h *histories) restoreTo(of int, at time.Time) (*archive.Plan, archive.Position) {
	catalog, err := archive.ReadCatalog(h.t.Context(), h.target)
	require.NoError(h.t, err)
	cluster := ""
	for _, c := range catalog.Clusters() {
		if slices.Contains(h.lives[of], h.ownerOf(c.Timelines[0].Segments[0])) {
			cluster = c.ID
		}
	}
	var possible []*life
	for _, l := range h.lives[of] {
		if l.runsAt(at, settling) {
			possible = append(possible, l)
		}
	}
	what := fmt.Sprintf("cluster %d at %v", of, at)
	plan, err := catalog.Plan(when.When{Time: at}, archive.Choice{Cluster: cluster})
	var ambiguous *archive.AmbiguousError
	if errors.As(err, &ambiguous) && strings.Contains(err.Error(), "may be that of a test cluster") {
		// The operator knows that the restore was no test.
		h.expect(of, len(h.lives[of]) > 1, "%s: there was no restore: %v", what, err)
		plan, err = catalog.Plan(when.When{Time: at}, ambiguous.Candidates[1].Choice)
	}
	if errors.As(err, &ambiguous) && ambiguous.Candidates[0].Plan != nil {
		if plan, err = replay.LocateCandidates(h.t.Context(), replay.Options{Target: h.target},
			ambiguous); plan == nil && err == nil {
			h.checkClocks(of, at, ambiguous)
			return nil, archive.Position{}
		}
	}
	switch {
	case errors.As(err, new(*archive.AmbiguousError)):
		if len(possible) > 1 {
			h.counts[manyTimelines]++
			return nil, archive.Position{}
		}
		h.counts[manyClocks]++ // a restored cluster began later, but its clocks do not tell that
		mayBegin := slices.ContainsFunc(h.lives[of], func(l *life) bool {
			return l.began.After(at) && l.isUnsure(l.began)
		})
		h.expect(of, mayBegin, "%s: a needless question: %v", what, err)
		return nil, archive.Position{}
	case errors.As(err, new(*archive.MissingError)):
		h.counts[refused]++
		h.expect(of, !slices.ContainsFunc(possible, func(l *life) bool { return l.isCertain(at) && !l.isUnsure(at) }),
			"%s: it has the state: %v", what, err)
		return nil, archive.Position{}
	}
	require.NoError(h.t, err, what)
	end, err := replay.Locate(h.t.Context(), replay.Options{Target: h.target, Plan: plan})
	require.NoError(h.t, err, what)
	for _, s := range plan.Segments {
		owner := h.ownerOf(s)
		if owner.isLost && owner.isUnsure(at) {
			h.counts[lost]++
			return plan, end.Position
		}
		isRight := slices.Contains(possible, owner) && owner.holdsAt(at, int(end.Index)) &&
			(plan.End != (archive.Position{}) || owner.runsAt(at, owner.tolerance(at)))
		h.expect(of, isRight, "%s: entry %d of %v in life %d, noted %v", what, end.Index, end.Time,
			slices.Index(h.lives[of], owner), plan.End)
	}
	h.counts[right]++
	return plan, end.Position
}

// checkClocks checks that a question about clocks was needed, and that the state at a time is
// between the candidates.
func (h *histories) checkClocks(of int, at time.Time, e *archive.AmbiguousError) {
	h.counts[manyClocks]++
	isNeeded := slices.ContainsFunc(h.lives[of], func(l *life) bool { return l.isUnsure(at) })
	h.expect(of, isNeeded, "%v: a majority of clocks was right: %v", at, e)
	for i, c := range e.Candidates {
		if len(c.Plan.Segments) == 0 {
			continue
		}
		l, last := h.ownerOf(c.Plan.Segments[0]), int(c.Last.Index)
		if l.isLost {
			continue
		}
		isEarliest := i == 0 && len(e.Candidates) > 1
		h.expect(of, !isEarliest || !l.written[last-1].After(at.Add(l.tolerance(at))),
			"%v: the first state is too late: %v", at, e)
		h.expect(of, isEarliest || last == len(l.written) || l.written[last].After(at.Add(-l.tolerance(at))),
			"%v: the last state is too early: %v", at, e)
	}
}

// chooseNone asks for a time without a cluster. The archive must not choose one if both had a
// state.
func (h *histories) chooseNone(at time.Time) {
	for _, lives := range h.lives {
		if !slices.ContainsFunc(lives, func(l *life) bool { return l.isCertain(at) }) {
			return
		}
	}
	catalog, err := archive.ReadCatalog(h.t.Context(), h.target)
	require.NoError(h.t, err)
	_, err = catalog.Plan(when.When{Time: at}, archive.Choice{})
	require.ErrorAs(h.t, err, new(*archive.AmbiguousError), "%v", at)
	h.counts[manyClusters]++
}

// expect reports a wrong answer, with what the cluster went through.
func (h *histories) expect(of int, isRight bool, format string, args ...any) {
	if isRight {
		return
	}
	defer h.t.FailNow()
	h.t.Errorf(format, args...)
	describe := func(at time.Time) string { return at.Format("02-01-06 15:04:05") }
	for i, l := range h.lives[of] {
		h.t.Logf("life %d from %s to %s with %d entries of %d members, killed: %v", i, describe(l.began),
			describe(l.ended), len(l.written), len(l.members), l.isKilled)
	}
	catalog, err := archive.ReadCatalog(h.t.Context(), h.target)
	require.NoError(h.t, err)
	for _, l := range catalog.Timelines {
		life := slices.Index(h.lives[of], h.ownerOf(l.Segments[0]))
		if life < 0 {
			continue
		}
		h.t.Logf("timeline %s of life %d, %+v", l.ID, life, *l.Origin)
		for _, r := range l.Ranges() {
			h.t.Logf("  entries %d to %d, %s to %s", r.From.Index, r.To.Index, describe(r.From.Time),
				describe(r.To.Time))
		}
		for _, n := range l.Clocks {
			h.t.Logf("  clocks after entry %d of %s: %s, %s to %s", n.Index,
				describe(h.lives[of][life].written[max(n.Index, 1)-1]), describe(n.Time), describe(n.Earliest),
				describe(n.Latest))
		}
	}
}

// live has two clusters go through a random history.
func (h *histories) live() {
	for of := range h.lives {
		h.begin(of, "", "")
		h.pass(30, time.Second, true)
	}
	for range 15 {
		h.strike(h.rng.IntN(len(h.lives)))
		step := time.Second
		if h.rng.IntN(4) == 0 {
			step = 30 * time.Second
		}
		h.pass(h.rng.IntN(60), step, h.rng.IntN(5) > 0)
	}
	ended := time.Now()
	// a quiet cluster says so in the archive
	h.pass(int((quietInterval+settling)/(10*time.Second)), 10*time.Second, false)
	for range 10 {
		for of := range h.lives {
			h.restoreTo(of, h.drawTime(of, ended))
		}
		h.chooseNone(h.drawTime(0, ended))
	}
}

// TestHistories: two clusters archive into one target, while leaders change, members restart,
// clocks jump by up to a year, and both are restored again and again. A restore to a time gives
// what the cluster held then. It asks only if no majority of clocks was right, or if several
// histories have a state.
func TestHistories(t *testing.T) {
	slowtest.Skip(t)
	seeds := 5
	if slowtest.IsSweep() {
		seeds = 200
	}
	counts := map[outcome]int{}
	for seed := range uint64(seeds) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				h := &histories{
					t:      t,
					rng:    rand.New(rand.NewPCG(seed, 0)),
					target: newMemoryTarget(),
					owners: map[string]*life{},
					counts: counts,
				}
				h.live()
			})
		})
	}
	for _, o := range slices.Sorted(maps.Keys(counts)) {
		t.Logf("%5d  %s", counts[o], o)
	}
}
