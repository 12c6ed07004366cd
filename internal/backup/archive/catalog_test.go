package archive

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/base/when"
)

// listing is a Target that has names only.
type listing struct {
	Target
	names []string
	// listed gets the names that are listed, if it is not nil.
	listed *[]string
}

// Open implements Target: the content is of no use.
func (listing) Open(context.Context, string) (io.ReadCloser, error) { return nil, ErrNotFound }

func (l listing) List(_ context.Context, prefix, after string, fn func(Object) error) error {
	names := slices.Clone(l.names)
	slices.Sort(names)
	for _, name := range names {
		if !strings.HasPrefix(name, prefix) || name <= after {
			continue
		}
		if l.listed != nil {
			*l.listed = append(*l.listed, name)
		}
		if err := fn(Object{Name: name, Size: int64(len(name))}); err != nil {
			return err
		}
	}
	return nil
}

// now is the clock of the tests of catalogs.
var now = time.Date(2026, 12, 20, 18, 0, 0, 0, time.UTC)

func parseClock(t *testing.T, text string) time.Time {
	layout := "15:04:05"
	if strings.Contains(text, "T") {
		layout = "01-02T15:04:05"
	}
	at, err := time.Parse(layout, text)
	require.NoError(t, err)
	if layout == "15:04:05" {
		return time.Date(now.Year(), now.Month(), now.Day(), at.Hour(), at.Minute(), at.Second(), 0, time.UTC)
	}
	return at.AddDate(now.Year(), 0, 0)
}

// parseOriginOf reads the rest of a row such as "timeline 14:00:00 cluster=1 from=1.20 restored",
// which has the numbers of earlier timelines.
func parseOriginOf(t *testing.T, ids []string, words []string) Origin {
	o := Origin{Timeline: ids[len(ids)-1]}
	find := func(number string) string {
		n, err := strconv.Atoi(number)
		require.NoError(t, err)
		return ids[n-1]
	}
	for _, word := range words {
		key, value, _ := strings.Cut(word, "=")
		switch key {
		case "cluster":
			o.Cluster = find(value)
		case "from":
			timeline, index, _ := strings.Cut(value, ".")
			n, err := strconv.ParseUint(index, 10, 64)
			require.NoError(t, err)
			o.From = PointID{Timeline: find(timeline), Index: n}
		case "restored":
			o.IsRestored = true
		}
	}
	return o
}

// parseArchive reads lines such as "full 10 rev=5 at=14:00:00" and "log 11-20 rev=12 at=14:01:00
// term=2", below "timeline 14:00:00".
func parseArchive(t *testing.T, text string) (names []string) {
	timeline, ids := "", []string(nil)
	for row := range strings.Lines(text) {
		words := strings.Fields(row)
		p := Position{Term: 1}
		for _, word := range words[2:] {
			key, value, _ := strings.Cut(word, "=")
			n, _ := strconv.ParseInt(value, 10, 64)
			switch key {
			case "rev":
				p.Revision = n
			case "term":
				p.Term = uint64(n)
			case "at":
				p.Time = parseClock(t, value)
			}
		}
		first, last, _ := strings.Cut(words[1], "-")
		from, _ := strconv.ParseUint(first, 10, 64)
		to, _ := strconv.ParseUint(last, 10, 64)
		switch words[0] {
		case "timeline":
			timeline = NewTimelineID(parseClock(t, words[1]), uint32(len(ids)+1))
			if ids = append(ids, timeline); len(words) > 2 {
				names = append(names, parseOriginOf(t, ids, words[2:]).Name())
			}
		case "label":
			names = append(names, Label{Cluster: timeline, Time: now, Text: words[1]}.Name())
		case "clocks": // clocks 20 at=14:00:00 earliest=09:00:00 latest=14:00:00
			note := ClockNote{Timeline: timeline, Index: from, Time: p.Time, Earliest: p.Time, Latest: p.Time}
			for _, word := range words[3:] {
				key, value, _ := strings.Cut(word, "=")
				*map[string]*time.Time{"earliest": &note.Earliest, "latest": &note.Latest}[key] = parseClock(t, value)
			}
			names = append(names, note.Name())
		case "end":
			names = append(names, End{Timeline: timeline, Index: from, Revision: p.Revision, Time: p.Time}.Name())
		case "full":
			p.Index = from
			names = append(names, Full{Timeline: timeline, Position: p, Checksum: 7}.Name())
		case "log":
			p.Index = to
			names = append(names, Segment{Timeline: timeline, First: from, Position: p, Checksum: 8}.Name())
		case "check":
			names = append(names, Check{Timeline: timeline, Index: from, Revision: p.Revision}.Name())
		default:
			t.Fatal(row)
		}
	}
	return names
}

// shorten replaces a name by the words of parseArchive.
func shorten(name string) string {
	c := &Catalog{}
	c.add(Object{Name: name})
	l := c.Timelines[0]
	number := strings.TrimLeft(l.ID[len(l.ID)-8:], "0")
	for _, f := range l.Fulls {
		return fmt.Sprintf("timeline %s: full %d", number, f.Index)
	}
	for _, s := range l.Segments {
		return fmt.Sprintf("timeline %s: log %d-%d", number, s.First, s.Index)
	}
	for _, e := range l.Ends {
		return fmt.Sprintf("timeline %s: end %d", number, e.Index)
	}
	if l.Origin != nil {
		return fmt.Sprintf("timeline %s: origin", number)
	}
	return fmt.Sprintf("timeline %s: check %d", number, l.Checks[0].Index)
}

func TestCatalog(t *testing.T) {
	var c *Catalog
	datadriven.RunTest(t, "testdata/catalog", func(t *testing.T, d *datadriven.TestData) string {
		var out strings.Builder
		switch d.Cmd {
		case "archive":
			var err error
			c, err = ReadCatalog(t.Context(), listing{names: parseArchive(t, d.Input)})
			require.NoError(t, err)
			for _, l := range c.Timelines {
				last, sum := l.Last()
				fmt.Fprintf(&out, "%s ends at %d, checksum %d\n", l.ID, last.Index, sum)
				for _, r := range l.Ranges() {
					fmt.Fprintf(&out, "  %d-%d rev %d-%d %s-%s\n", r.From.Index, r.To.Index, r.From.Revision,
						r.To.Revision,
						r.From.Time.Format(time.TimeOnly), r.To.Time.Format(time.TimeOnly))
				}
			}
		case "plan":
			choice := Choice{AllowMissing: d.HasArg("allow-missing")}
			d.MaybeScanArgs(t, "timeline", &choice.Timeline)
			d.MaybeScanArgs(t, "cluster", &choice.Cluster)
			d.MaybeScanArgs(t, "current", &choice.Current)
			for text := range strings.Lines(d.Input) {
				w, err := when.Parse(text, now)
				require.NoError(t, err)
				p, err := c.Plan(w, choice)
				if err != nil {
					fmt.Fprintf(&out, "%v\n", err)
					requireSelectable(t, c, w, err)
					continue
				}
				fmt.Fprint(&out, shorten(p.Full.Name()))
				for _, s := range p.Segments {
					fmt.Fprintf(&out, ", %d-%d", s.First, s.Index)
				}
				fmt.Fprintf(&out, "; %d checks; until %s", len(p.Checks), describeUntil(p.Until))
				if p.End.Index > 0 {
					fmt.Fprintf(&out, "; changes after %d may be missing", p.End.Index)
				}
				fmt.Fprintln(&out)
			}
		case "expired":
			var keep, current string
			d.ScanArgs(t, "keep", &keep)
			d.MaybeScanArgs(t, "current", &current)
			period, err := time.ParseDuration(keep)
			require.NoError(t, err)
			until := now.AddDate(1, 0, 0)
			if d.HasArg("until") {
				var clock string
				d.ScanArgs(t, "until", &clock)
				until = parseClock(t, clock)
			}
			for _, of := range c.Clusters() {
				for _, name := range of.Expired(period, until, current) {
					fmt.Fprintln(&out, shorten(name))
				}
			}
		}
		return out.String()
	})
}

// requireSelectable checks that the choice of each candidate selects it, and that the reachable
// state can be restored.
func requireSelectable(t *testing.T, c *Catalog, w when.When, err error) {
	var ambiguous *AmbiguousError
	if errors.As(err, &ambiguous) {
		for _, candidate := range ambiguous.Candidates {
			if candidate.Plan != nil {
				requireLeadsTo(t, c, candidate)
				continue
			}
			candidate.Choice.AllowMissing = true
			p, err := c.Plan(w, candidate.Choice)
			if clocks := (*AmbiguousError)(nil); errors.As(err, &clocks) && clocks.Candidates[0].Plan != nil {
				continue // the next question
			}
			require.NoError(t, err)
			require.Equal(t, candidate.Timeline, p.Timeline)
			require.Equal(t, candidate.Cluster.ID, p.Cluster.ID)
		}
	}
	var missing *MissingError
	if errors.As(err, &missing) && missing.Reachable.Index > 0 {
		p, err := c.Plan(w, Choice{AllowMissing: true})
		if errors.As(err, &ambiguous) {
			return
		}
		require.NoError(t, err)
		require.Equal(t, missing.Reachable, p.End)
	}
}

// requireLeadsTo checks that the point of a candidate is the state to which its plan leads, as far
// as names tell.
func requireLeadsTo(t *testing.T, c *Catalog, candidate Candidate) {
	p, err := c.Plan(when.When{Point: PointID{Timeline: candidate.Timeline, Index: candidate.Last.Index}.String()},
		Choice{})
	require.NoError(t, err)
	require.Equal(t, p.Cluster.ID, candidate.Cluster.ID)
	require.Equal(t, candidate.Last, p.lastBefore())
}

func describeUntil(u Until) string {
	switch {
	case u.After != 0:
		return fmt.Sprintf("%s, from index %d to %d", u.Time.UTC().Format(time.TimeOnly), u.After, u.Before)
	case u.Index != 0:
		return fmt.Sprintf("index %d", u.Index)
	case u.Revision != 0:
		return fmt.Sprintf("revision %d", u.Revision)
	case !u.Time.IsZero():
		return u.Time.UTC().Format(time.TimeOnly)
	}
	return "the end"
}

func TestForeignFilesAreIgnored(t *testing.T) {
	f := Full{Timeline: NewTimelineID(now, 1), Position: Position{Index: 1, Time: now}}
	c, err := ReadCatalog(t.Context(), listing{names: []string{
		"readme", "full/x", "lines/20261220t143000z-9f3a1c02", "lines/20261220t143000z-9f3a1c02/full/",
		"lines/20261220t143000z-9f3a1c02/other/1",
		f.Name(), f.Name() + ".tmp", "copy/" + f.Name(), strings.TrimPrefix(f.Name(), "lines/"),
		"lines/" + f.Timeline + "/log/notes",
		"lines/" + f.Timeline + "/check/notes",
	}})
	require.NoError(t, err)
	f.Size = int64(len(f.Name()))
	require.Equal(t, []*Timeline{{ID: f.Timeline, Fulls: []Full{f}}}, c.Timelines)
	require.Empty(t, c.Clusters()[0].Expired(1, now, ""))
}

func TestStrayFileIsNoTimeline(t *testing.T) {
	names := []string{"lines/.DS_Store", "lines/notes/a"}
	found, err := HasTimeline(t.Context(), listing{names: names})
	require.NoError(t, err)
	require.False(t, found)

	f := Full{Timeline: NewTimelineID(now, 1), Position: Position{Index: 1, Time: now}}
	found, err = HasTimeline(t.Context(), listing{names: append(names, f.Name())})
	require.NoError(t, err)
	require.True(t, found)
}

// TestReadEnds reads the end of an archive of three timelines, of which a caller has seen two.
func TestReadEnds(t *testing.T) {
	nameSegment := func(timeline, last int) string {
		at := now.Add(time.Duration(timeline) * time.Hour)
		return Segment{Timeline: NewTimelineID(at, 1), First: 1,
			Position: Position{Index: uint64(last), Time: at}}.Name()
	}
	full := func(index uint64) *Full {
		return &Full{Timeline: NewTimelineID(now, 1), Position: Position{Index: index, Time: now}}
	}
	older := []string{full(1).Name(), nameSegment(-1, 9)}
	for i := range 100 {
		older = append(older, nameSegment(0, 10+i), nameSegment(2, 10+i))
	}
	ends := []string{nameSegment(0, 1000), nameSegment(2, 1000)}
	recent := []string{
		full(5).Name(), full(6).Name(), ends[0], nameSegment(0, 5000), nameSegment(1, 7), ends[1], nameSegment(2, 5000),
		nameSegment(3, 8),
	}
	var listed []string
	c, err := ReadEnds(t.Context(), listing{names: slices.Concat(older, recent), listed: &listed}, full(5), ends, false)
	require.NoError(t, err)
	var found []string
	for _, l := range c.Timelines {
		for _, f := range l.Fulls {
			found = append(found, f.Name())
		}
		for _, s := range l.Segments {
			found = append(found, s.Name())
		}
	}
	require.Equal(t, recent, found)
	require.LessOrEqual(t, len(listed), len(recent)+1, "it reads one name of a timeline that it knows")

	c, err = ReadEnds(t.Context(), listing{names: slices.Concat(older, recent)}, nil, ends[:1], false)
	require.NoError(t, err)
	require.Len(t, c.Timelines[0].Fulls, 3)
	require.Len(t, c.Timelines[2].Segments, 102)
}

// TestExpiredKeepsWhatIsRestorable removes what expired of random archives, and compares what can
// be restored before and after.
func TestExpiredKeepsWhatIsRestorable(t *testing.T) {
	for seed := range uint64(500) {
		random := rand.New(rand.NewPCG(seed, 0))
		names, last := randomArchive(random)
		before, err := ReadCatalog(t.Context(), listing{names: names})
		require.NoError(t, err)
		keep := time.Duration(1+random.IntN(100)) * time.Minute
		expired := before.Clusters()[0].Expired(keep, last, "")
		left := slices.DeleteFunc(slices.Clone(names), func(name string) bool { return slices.Contains(expired, name) })
		require.Len(t, left, len(names)-len(expired), "each name is one of the archive")
		after, err := ReadCatalog(t.Context(), listing{names: left})
		require.NoError(t, err)
		for _, l := range before.Timelines {
			for _, r := range l.Ranges() {
				if r.To.Time.Before(last.Add(-keep)) {
					continue
				}
				from := r.From.Time
				if from.Before(last.Add(-keep)) {
					from = last.Add(-keep)
				}
				for _, at := range []time.Time{from, r.To.Time} {
					_, err := after.Plan(when.When{Time: at}, Choice{Timeline: l.ID})
					require.NoError(t, err, "seed %d", seed)
				}
			}
		}
	}
}

// randomArchive returns an archive with gaps and overlaps, and its newest restorable time.
func randomArchive(random *rand.Rand) (names []string, last time.Time) {
	at := now
	for timeline := range uint32(1 + random.IntN(3)) {
		id, index := NewTimelineID(at, timeline), uint64(1)
		names = append(names, Full{Timeline: id, Position: Position{Index: index, Time: at}}.Name())
		last = at
		hasGap := false
		for range random.IntN(60) {
			at = at.Add(time.Duration(random.IntN(300)) * time.Second)
			switch random.IntN(10) {
			case 0:
				index += 5
				hasGap = true
			case 1:
				names = append(names, Full{Timeline: id, Position: Position{Index: index, Time: at}}.Name())
				last, hasGap = at, false
			default:
				first := max(index+1, 4) - uint64(random.IntN(3))
				index += 1 + uint64(random.IntN(9))
				names = append(names,
					Segment{Timeline: id, First: min(first, index), Position: Position{Index: index, Time: at}}.Name())
				if !hasGap {
					last = at
				}
			}
		}
	}
	return names, last
}
