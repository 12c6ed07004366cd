package archive

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/base/when"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// countedListing is a Target that has sorted names only, and counts requests as a bucket gets them.
type countedListing struct {
	listing
	requests int
	err      error // fails the next listing after its first object
}

func newCountedListing(names []string) *countedListing {
	slices.Sort(names)
	return &countedListing{listing: listing{names: slices.Compact(names)}}
}

func (l *countedListing) List(_ context.Context, prefix, after string, fn func(Object) error) error {
	l.requests++
	first, _ := slices.BinarySearch(l.names, max(prefix, after+"!"))
	for i, name := range l.names[first:] {
		if !strings.HasPrefix(name, prefix) {
			break
		}
		if i%1000 == 999 {
			l.requests++
		}
		if err := fn(Object{Name: name, Size: int64(len(name))}); err != nil {
			return err
		}
		if err := l.err; err != nil {
			l.err = nil
			return err
		}
	}
	return nil
}

// newSteadyArchive has segments of ten entries every 5 s until now, and a full snapshot at each
// 1000th.
func newSteadyArchive(segments int) *countedListing {
	at := Position{Term: 1, Time: now.Add(-time.Duration(segments) * 5 * time.Second)}
	timeline := NewTimelineID(at.Time, 1)
	names := []string{Origin{Timeline: timeline, Cluster: timeline, Raft: 7}.Name()}
	for i := range segments {
		at.Index, at.Revision, at.Time = at.Index+10, at.Revision+10, at.Time.Add(5*time.Second)
		names = append(names, Segment{Timeline: timeline, First: at.Index - 9, Position: at}.Name())
		if i%1000 == 0 {
			names = append(names, Full{Timeline: timeline, Position: at}.Name())
		}
	}
	return newCountedListing(names)
}

// TestOutlineCost: requests and kept segments follow what a reader needs, and not the archive's
// age.
func TestOutlineCost(t *testing.T) {
	const segments, age = 40_500, 40_500 * 5 * time.Second
	ctx, target := t.Context(), newSteadyArchive(segments)
	plan := func(w when.When) func(*Catalog) error {
		return func(c *Catalog) error { _, err := c.ReadPlan(ctx, target, w, Choice{}); return err }
	}
	for _, test := range []struct {
		name     string
		requests int
		read     func(*Catalog) error
	}{
		{"newest state", 10, plan(when.When{})},
		{"old time", 10, plan(when.When{Time: now.Add(-age / 2)})},
		{"old revision", 10, plan(when.When{Revision: 105_000})},
		{"retention", 12, func(c *Catalog) error {
			names, err := c.Clusters()[0].ReadExpired(ctx, target, age-3*time.Hour, now, "")
			require.Len(t, names, 2001+2)
			return err
		}},
		{"lead", 10, func(c *Catalog) error {
			lead, err := c.ReadLead(ctx, target, MemberLog{Raft: 7, Index: 205_005, Term: 1, Committed: 205_000})
			require.EqualValues(t, 205_000, lead.Shared)
			return err
		}},
		{"gaps", 45, func(c *Catalog) error { return ReadGaps(ctx, target, c.Timelines) }},
	} {
		t.Run(test.name, func(t *testing.T) {
			target.requests = 0
			c, err := ReadOutline(ctx, target)
			require.NoError(t, err)
			require.NoError(t, test.read(c))
			require.LessOrEqual(t, target.requests, test.requests)
			require.Less(t, len(c.Timelines[0].Segments), 4500)
		})
	}

	t.Run("ends after a long absence", func(t *testing.T) {
		isSegment := func(name string) bool { _, ok := ParseSegment(name); return ok }
		seen := target.names[slices.IndexFunc(target.names, isSegment)]
		c, err := ReadEnds(ctx, target, nil, []string{seen}, true)
		require.NoError(t, err)
		require.Equal(t, seen, c.Timelines[0].Segments[0].Name())
		require.Less(t, len(c.Timelines[0].Segments), 2000)
		require.Empty(t, c.Timelines[0].Gaps())
	})
}

// TestOutlineFailedListing: a listing that breaks off is neither a gap nor a reason to remove
// objects.
func TestOutlineFailedListing(t *testing.T) {
	ctx, target, old := t.Context(), newSteadyArchive(6000), when.When{Revision: 25_000}
	c, err := ReadOutline(ctx, target)
	require.NoError(t, err)
	_, err = c.Plan(old, Choice{})
	require.ErrorIs(t, err, ErrUnlisted)

	target.err = ErrUnavailable
	_, err = c.ReadPlan(ctx, target, old, Choice{})
	require.ErrorIs(t, err, ErrUnlisted)
	require.ErrorIs(t, err, ErrUnavailable)

	target.err = ErrUnavailable
	_, err = c.Clusters()[0].ReadExpired(ctx, target, time.Minute, now, "")
	require.ErrorIs(t, err, ErrUnavailable)

	target.err = ErrUnsorted
	p, err := c.ReadPlan(ctx, target, old, Choice{})
	require.NoError(t, err)
	require.Len(t, p.Segments, 500)
}

// archiveMaker makes the names of an archive with mishaps.
type archiveMaker struct {
	*rand.Rand
	names    []string
	segments []Segment
	origins  []Origin
}

func (a *archiveMaker) oneIn(n int) bool { return a.IntN(n) == 0 }

func (a *archiveMaker) anySegment() Segment { return a.segments[a.IntN(len(a.segments))] }

// addTimeline adds a timeline of a new cluster, or one that branches off from an earlier timeline.
func (a *archiveMaker) addTimeline() {
	at, began := Position{Term: 1, Revision: 1, Time: now}, now
	var from Segment
	if n := len(a.segments); n > 0 {
		from = a.segments[n-1]
		if a.oneIn(2) {
			from = a.anySegment()
		}
		previous, _ := parseTimelineID(a.origins[len(a.origins)-1].Timeline)
		at.Time = []time.Time{a.segments[n-1].Time, from.Time}[a.IntN(2)]
		began = later(previous.Add(time.Second), at.Time)
	}

	id := NewTimelineID(began, uint32(len(a.origins)))
	o := Origin{Timeline: id, Cluster: id, Raft: 7}
	if from.Timeline != "" && !a.oneIn(4) {
		parent := a.origins[slices.IndexFunc(a.origins, func(o Origin) bool { return o.Timeline == from.Timeline })]
		o.Cluster, o.From, o.IsRestored = parent.Cluster, PointID{Timeline: from.Timeline, Index: from.Index},
			a.oneIn(2)
		at.Revision = from.Revision
		if !o.IsRestored {
			at.Index, at.Term = from.Index, from.Term
		}
	}
	a.origins = append(a.origins, o)
	if !a.oneIn(5) {
		a.names = append(a.names, o.Name())
	} else if at.Index != 0 { // an early version has repeated the last segment
		from.Timeline = id
		a.names = append(a.names, from.Name())
	}
	a.addObjects(id, at)
}

// addObjects adds the objects of a timeline after a position. Each kind of mishap is absent from
// most timelines, because any that shows makes an outline list more.
func (a *archiveMaker) addObjects(timeline string, at Position) {
	rarity := func(n int) int { return []int{n, 1 << 30, 1 << 30}[a.IntN(3)] }
	gaps, disputes, wrongFulls, alarms, quiet := rarity(150), rarity(300), rarity(6), rarity(150), rarity(1)
	add := func(o interface{ Name() string }) { a.names = append(a.names, o.Name()) }
	for i := range 20 + a.IntN(500) {
		first := at.Index + 1
		at.Index += 1 + a.Uint64N(4)
		at.Time = at.Time.Add(5 * time.Second)
		if !a.oneIn(quiet) || a.oneIn(60) {
			at.Revision += a.Int64N(3)
		}
		if a.oneIn(100) { // an election, and the clock steps forward
			at.Term, at.Time = at.Term+1, at.Time.Add(time.Duration(a.IntN(600))*time.Second)
		}

		s := Segment{Timeline: timeline, First: first, Position: at, Checksum: uint32(at.Index), Member: 1}
		a.segments = append(a.segments, s)
		if a.oneIn(80) {
			s.Revision = 0
		}
		if !a.oneIn(gaps) {
			add(s)
		}
		if a.oneIn(80) { // a second writer, whose clock is behind
			s.First, s.Member, s.Time = first-min(first-1, a.Uint64N(6)), 2, s.Time.Add(-7*time.Second)
			add(s)
		}

		if i == 2 || a.oneIn(45) {
			f := Full{Timeline: timeline, Position: at, Checksum: s.Checksum, Member: 1 + a.Uint64N(2)}
			f.Index = first + a.Uint64N(at.Index-first+1)
			if a.oneIn(wrongFulls) {
				f.Time = f.Time.Add(time.Duration(a.IntN(600)-300) * time.Second)
			}
			add(f)
			add(Check{Timeline: timeline, Index: at.Index, Member: f.Member})
		}
		if a.oneIn(12) {
			add(End{Timeline: timeline, Index: at.Index, Time: at.Time.Add(time.Duration(a.IntN(100)) * time.Second)})
		}
		if a.oneIn(disputes) {
			doubt := time.Duration(a.IntN(3)) * 10 * time.Minute
			add(ClockNote{
				Timeline: timeline, Index: at.Index, Time: at.Time, Earliest: at.Time.Add(-doubt),
				Latest: at.Time.Add(doubt),
			})
		}
		if a.oneIn(alarms) {
			add(Suspicion{Timeline: timeline, Index: at.Index, Member: a.Uint64N(3), HasEnded: a.oneIn(2)})
		}
	}
}

// anyRequest returns a state near a segment, and a choice of timelines.
func (a *archiveMaker) anyRequest() (when.When, Choice) {
	s := a.anySegment()
	w := []when.When{
		{},
		{Revision: s.Revision},
		{Time: s.Time},
		{Time: s.Time.Add(time.Duration(a.IntN(400)-200) * time.Second)},
		{Point: PointID{Timeline: s.Timeline, Index: s.First}.String()},
	}[a.IntN(5)]
	choice := []Choice{{}, {Timeline: s.Timeline}, {Current: a.anySegment().Timeline}}[a.IntN(3)]
	choice.AllowMissing = a.oneIn(3)
	return w, choice
}

// describeOutcome returns all that a caller learns from a plan or its error.
func describeOutcome(p *Plan, err error) string {
	var ambiguous *AmbiguousError
	var missing *MissingError
	switch {
	case errors.As(err, &ambiguous):
		text := err.Error()
		for _, c := range ambiguous.Candidates {
			text += fmt.Sprintln(c.Choice, c.Timeline, c.Last, describeOutcome(c.Plan, nil))
		}
		return text
	case errors.As(err, &missing):
		return fmt.Sprint(err, missing.Reachable, missing.Next)
	case p == nil:
		return fmt.Sprint(err)
	}
	return fmt.Sprintln(p.Cluster.ID, p.Timeline, p.Full, p.IsOwn, p.doubt, p.Avoided, p.Until, p.End, p.Checks,
		p.Segments)
}

// TestOutlineDecidesAlike compares outlines of random archives with their whole catalogs.
func TestOutlineDecidesAlike(t *testing.T) {
	slowtest.Skip(t)
	const head = 10
	ctx, seeds, skipping := t.Context(), uint64(100), 0
	if slowtest.IsSweep() {
		seeds = 1000
	}
	for seed := range seeds {
		a := &archiveMaker{Rand: rand.New(rand.NewPCG(seed, 0))}
		for range 1 + a.IntN(3) {
			a.addTimeline()
		}
		target := newCountedListing(a.names)
		whole, err := ReadCatalog(ctx, target)
		require.NoError(t, err)
		outline := func() *Catalog {
			c, err := readOutline(ctx, target, head)
			require.NoError(t, err)
			return c
		}

		for range 4 {
			c := outline()
			for range 3 {
				w, choice := a.anyRequest()
				require.Equal(t, describeOutcome(whole.Plan(w, choice)),
					describeOutcome(c.ReadPlan(ctx, target, w, choice)), "seed %d: %+v %+v", seed, w, choice)
			}
		}

		s := a.anySegment()
		keep, current := time.Duration(1+a.IntN(1500))*time.Second, []string{"", s.Timeline}[a.IntN(2)]
		until := a.anySegment().Time.Add(keep)
		expired, err := outline().ClusterOf(s.Timeline).ReadExpired(ctx, target, keep, until, current)
		require.NoError(t, err)
		require.Equal(t, whole.ClusterOf(s.Timeline).Expired(keep, until, current), expired, "seed %d", seed)

		log := MemberLog{Raft: 7, Index: s.Index, Term: s.Term, Committed: s.Index / 2}
		wantedLead, _ := whole.Compare(log)
		lead, _ := outline().ReadLead(ctx, target, log)
		require.Equal(t, wantedLead, lead, "seed %d", seed)

		c := outline()
		wantedNext, _, _ := findTimeline(whole.Timelines, s.Timeline).ReadNext(ctx, target, s.Index/2, s.Time)
		next, _, err := findTimeline(c.Timelines, s.Timeline).ReadNext(ctx, target, s.Index/2, s.Time)
		require.NoError(t, err)
		require.Equal(t, wantedNext, next, "seed %d", seed)

		c = outline()
		if slices.ContainsFunc(c.Timelines[0].Segments, Segment.isUnlisted) {
			skipping++
		}
		require.Equal(t, describeBranches(whole), describeBranches(c), "seed %d", seed)
		require.NoError(t, ReadGaps(ctx, target, c.Timelines))
		require.Equal(t, describeRanges(whole), describeRanges(c), "seed %d", seed)
	}
	require.Greater(t, skipping, int(seeds/10), "too few outlines have skipped segments")
}

func describeBranches(c *Catalog) (text string) {
	for _, l := range c.Timelines {
		cluster := c.ClusterOf(l.ID)
		last, _ := l.Last()
		text += fmt.Sprintln(cluster.ID, l.Before(), last, l.HighestRevision())
		if abandoned := cluster.FindAbandoned(l.ID); abandoned != nil {
			text += abandoned.ID
		}
	}
	return text
}

func describeRanges(c *Catalog) (text string) {
	for _, l := range c.Timelines {
		var size int64
		for _, s := range l.Segments {
			size += s.Size
		}
		text += fmt.Sprintln(l.Ranges(), l.Gaps(), size)
	}
	return text
}
