package retention

import (
	"math"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// The tests give sizes in thousandths of the quota.
const unit, quota = 1000, 1000 * unit

func newSpace(current, history int64) Space {
	return Space{Quota: quota, Used: (current + history) * unit, History: history * unit}
}

// rewrites returns n revisions that each replace a value of one unit.
func rewrites(n int) []int64 { return slices.Repeat([]int64{1}, n) }

func TestChooseRevision(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		current, pending int64
		replaced         []int64 // by the revisions from 1 on
		want             int64
	}{
		"empty":                                  {},
		"history fits":                           {replaced: rewrites(750)},
		"a quarter goes":                         {replaced: rewrites(751), want: 188},
		"current data takes room":                {current: 350, replaced: rewrites(401), want: 101},
		"far above the quota":                    {current: 350, replaced: rewrites(2000), want: 1700},
		"a nearly full store keeps some history": {current: 900, replaced: rewrites(50)},
		"and trims it":                           {current: 900, replaced: rewrites(51), want: 13},
		"current data fills the store":           {current: 960, replaced: rewrites(39)},
		"no compaction would make room":          {current: 1100, replaced: rewrites(300)},
		"a removal under way is enough":          {pending: 200, replaced: rewrites(600)},
		"writes outrun a removal":                {pending: 100, replaced: rewrites(760), want: 197},

		"older history goes before a large deletion": {replaced: append(rewrites(100), 660), want: 100},
		"a large deletion stays while it fits":       {replaced: append([]int64{800}, rewrites(30)...)},
		"crumbs before it are not worth it":          {replaced: append(rewrites(4), 800)},
		"it goes near the quota":                     {replaced: append([]int64{800}, rewrites(40)...), want: 1},
		"it goes together with the crumbs":           {replaced: append(rewrites(20), 900), want: 21},
		"a deletion makes room in a full store":      {current: 700, replaced: []int64{300}, want: 1},
	} {
		t.Run(name, func(t *testing.T) {
			var savings []mvcc.Saving
			var history int64
			for i, size := range tc.replaced {
				history += size
				savings = append(savings, mvcc.Saving{Revision: int64(i + 1), Bytes: history * unit})
			}
			s := newSpace(tc.current, history+tc.pending)
			require.Equal(t, tc.want, s.ChooseRevision(savings))

			for _, s.Quota = range []int64{-1, 0, math.MaxInt64} {
				require.Zero(t, s.ChooseRevision(savings), "quota %d", s.Quota)
			}
		})
	}
}

func TestHasRoom(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		space          Space
		bySize, byHand bool
	}{
		"below 90%":                    {newSpace(500, 399), true, true},
		"a compaction would make room": {newSpace(500, 450), false, false},
		"only the least history":       {newSpace(890, 50), true, false},
		"too much current data":        {newSpace(900, 40), false, false},
		"no quota":                     {Space{Quota: -1, Used: 1 << 40}, true, true},
	} {
		require.Equal(t, tc.bySize, tc.space.HasRoom(true), name)
		require.Equal(t, tc.byHand, tc.space.HasRoom(false), name)
	}
	require.False(t, newSpace(500, 400).HasRoom(false))
}

func TestWouldCompact(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		space           Space
		added, replaced int64
		want            bool
	}{
		"the writes fit":                 {newSpace(100, 300), 300, 0, false},
		"a large deletion is undone":     {newSpace(100, 400), 400, 0, true},
		"the writes fill the store":      {newSpace(500, 200), 500, 0, true},
		"little history in a full store": {newSpace(800, 20), 20, 20, false},
		"overwrites make it more":        {newSpace(800, 30), 30, 30, true},
		"no quota":                       {Space{Quota: -1, Used: quota, History: quota}, 400, 0, false},
	} {
		t.Run(name, func(t *testing.T) {
			require.Equal(t, tc.want, tc.space.WouldCompact(tc.added*unit, tc.replaced*unit))
		})
	}
}

func TestMeasurementIsDue(t *testing.T) {
	t.Parallel()
	last := Measurement{newSpace(100, 700), 5000 * unit, false}
	lowered := last
	lowered.Quota /= 2
	for name, tc := range map[string]struct {
		now, last Measurement
		want      bool
	}{
		"the first excess":    {last, Measurement{}, true},
		"no excess":           {Measurement{newSpace(100, 600), 9000 * unit, false}, last, false},
		"few writes since":    {Measurement{newSpace(100, 709), 5009 * unit, false}, last, false},
		"more writes":         {Measurement{newSpace(100, 710), 5010 * unit, false}, last, true},
		"a removal goes on":   {Measurement{newSpace(100, 660), 5000 * unit, false}, last, false},
		"a deletion":          {Measurement{newSpace(50, 750), 5000 * unit, false}, last, true},
		"a received snapshot": {Measurement{newSpace(100, 700), 800 * unit, false}, last, true},
		"a compaction runs":   {Measurement{newSpace(100, 730), 5030 * unit, true}, last, false},
		"writes outrun it":    {Measurement{newSpace(100, 740), 5040 * unit, true}, last, true},
		"in a full store too": {Measurement{newSpace(900, 70), 5040 * unit, true}, last, true},
		"another quota":       {lowered, last, true},
	} {
		t.Run(name, func(t *testing.T) { require.Equal(t, tc.want, tc.now.IsDueAfter(tc.last)) })
	}
}

func TestPrefixRules(t *testing.T) {
	savings := func(percent int64) (all []mvcc.Saving) {
		for revision := range percent {
			all = append(all, mvcc.Saving{Revision: revision + 1, Bytes: (revision + 1) * 100})
		}
		return all
	}
	for name, test := range map[string]struct {
		current, old, latest, want int64 // percentages of the limit; each revision frees one
		isPostponed, willFit       bool
	}{
		"the history fits":               {current: 10, old: 60, latest: 99},
		"old enough":                     {current: 15, old: 90, latest: 99, want: 45, willFit: true},
		"partly old enough":              {current: 15, old: 90, latest: 20, want: 20, isPostponed: true, willFit: true},
		"too little is old enough":       {current: 15, old: 90, latest: 4, isPostponed: true, willFit: true},
		"full of keys":                   {current: 100, old: 50, latest: 99},
		"full of keys and their updates": {current: 100, old: 101, latest: 99, want: 44, willFit: true},
	} {
		s := PrefixSpace(10_000, mvcc.Usage{Bytes: (test.current + test.old) * 100, OldBytes: test.old * 100})
		revision, isPostponed := s.ChooseRevisionUpTo(savings(test.old), test.latest)
		require.Equal(t, []any{test.want, test.isPostponed, test.willFit}, []any{revision, isPostponed, s.WillFit(100)},
			name)
		require.False(t, s.WillFit(3000), name)
	}
}
