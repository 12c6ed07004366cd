package replay

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/storage"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/when"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// sharedArchive is an archive of two clusters. Their raft logs have the same indexes, terms and
// times.
type sharedArchive struct {
	t                *testing.T
	rng              *rand.Rand
	production, test *recorder
	objects          map[string][]byte // as they were written
	before           map[string][]byte // as they were in the middle of that
	quiet            time.Time         // up to when production is known to have had no further changes
}

func recordSharedArchive(t *testing.T, seed uint64) *sharedArchive {
	a := &sharedArchive{
		t:          t,
		production: newRecorder(t, seed),
		test:       newRecorder(t, seed+1000),
		rng:        rand.New(rand.NewPCG(seed, 2)),
	}
	a.test.Target, a.test.target, a.test.Timeline = a.production.target, a.production.target,
		"20240506t143010z-00000001"
	for _, r := range []*recorder{a.production, a.test} {
		r.Origin = archive.Origin{Timeline: r.Timeline, Cluster: r.Timeline, Raft: 7}
		r.create(r.Origin.Name())
	}
	for i := range 3 {
		for _, r := range []*recorder{a.test, a.production} {
			r.Record(30)
			if a.quiet = r.Now().Time; i == 2 {
				a.quiet = a.quiet.Add(4 * time.Minute)
			}
			r.create(archive.End{Timeline: r.Timeline, Index: r.Now().Index, Revision: r.Now().Revision,
				Time: a.quiet}.Name())
		}
		if i == 1 {
			a.before = maps.Clone(a.production.target.Objects)
		}
	}
	a.test.Record(30) // which has more than production
	a.objects = maps.Clone(a.production.target.Objects)
	return a
}

func (r *recorder) create(name string) {
	require.NoError(r.t, r.Target.Create(r.t.Context(), name, strings.NewReader("")))
}

// pick returns the name of a random object whose name has a part.
func (a *sharedArchive) pick(part string) string {
	names := slices.DeleteFunc(slices.Sorted(maps.Keys(a.objects)), func(name string) bool {
		return !strings.Contains(name, part)
	})
	return names[a.rng.IntN(len(names))]
}

// findTwin returns the object of the other cluster that corresponds to one the best: its name has
// the longest beginning in common.
func (a *sharedArchive) findTwin(name string) string {
	timeline, other := a.production.Timeline, a.test.Timeline
	if strings.Contains(name, other) {
		timeline, other = other, timeline
	}
	wanted := strings.Replace(name, timeline, other, 1)
	for n := len(wanted); ; n-- {
		for _, twin := range slices.Sorted(maps.Keys(a.objects)) {
			if strings.HasPrefix(twin, wanted[:n]) {
				return twin
			}
		}
	}
}

// damages are what people and stores do to an archive. Each changes the objects to something that
// they may become.
var damages = map[string]func(a *sharedArchive, left map[string][]byte){
	"nothing": func(*sharedArchive, map[string][]byte) {},
	"missing objects": func(a *sharedArchive, left map[string][]byte) {
		for range 1 + a.rng.IntN(5) {
			delete(left, a.pick("lines/"))
		}
	},
	"missing directories": func(a *sharedArchive, left map[string][]byte) {
		for range 1 + a.rng.IntN(2) {
			dir := strings.Join(strings.Split(a.pick("lines/"), "/")[:3], "/")
			maps.DeleteFunc(left, func(name string, _ []byte) bool { return strings.HasPrefix(name, dir) })
		}
	},
	"a missing end": func(a *sharedArchive, left map[string][]byte) {
		first := a.pick("/log/")
		timeline, _, _ := strings.Cut(first, "/log/")
		maps.DeleteFunc(left, func(name string, _ []byte) bool {
			return name >= first && strings.HasPrefix(name, timeline+"/log/")
		})
	},
	"a truncated object": func(a *sharedArchive, left map[string][]byte) {
		name := a.pick(".zst")
		left[name] = left[name][:a.rng.IntN(len(left[name]))]
	},
	"an altered object": func(a *sharedArchive, left map[string][]byte) {
		name := a.pick(".zst")
		left[name] = bytes.Clone(left[name])
		left[name][a.rng.IntN(len(left[name]))] ^= 1 << a.rng.IntN(8)
	},
	"a doubled object": func(a *sharedArchive, left map[string][]byte) { left[a.pick(".zst")] = left[a.pick(".zst")] },
	"swapped objects": func(a *sharedArchive, left map[string][]byte) {
		name := a.pick([]string{"/full/", "/log/"}[a.rng.IntN(2)])
		twin := a.findTwin(name)
		left[name], left[twin] = left[twin], left[name]
	},
	"a segment in the wrong timeline": func(a *sharedArchive, left map[string][]byte) {
		name := a.pick("/log/")
		left[strings.Replace(name, a.test.Timeline, a.production.Timeline, 1)] = left[name]
	},
	"a full snapshot in the wrong timeline": func(a *sharedArchive, left map[string][]byte) {
		name := a.pick(a.test.Timeline + "/full/")
		left[strings.Replace(name, a.test.Timeline, a.production.Timeline, 1)] = left[name]
	},
	"a full snapshot of an early version in the wrong timeline": func(a *sharedArchive, left map[string][]byte) {
		name := a.pick(a.test.Timeline + "/full/")
		left[strings.Replace(name, a.test.Timeline, a.production.Timeline, 1)] = asEarly(name, left[name])
	},
	"full snapshots of an early version": func(_ *sharedArchive, left map[string][]byte) {
		for name, content := range left {
			if strings.Contains(name, "/full/") {
				left[name] = asEarly(name, content)
			}
		}
	},
	"half a copy": func(a *sharedArchive, left map[string][]byte) {
		last := a.pick("lines/")
		isFirst := a.rng.IntN(2) == 0
		maps.DeleteFunc(left, func(name string, _ []byte) bool { return (name > last) == isFirst })
	},
	"an old copy": func(a *sharedArchive, left map[string][]byte) {
		clear(left)
		maps.Copy(left, a.before)
	},
	"a copy that was not brought up to date": func(a *sharedArchive, left map[string][]byte) {
		maps.DeleteFunc(left, func(name string, _ []byte) bool { return a.before[name] == nil && a.rng.IntN(2) == 0 })
	},
}

// asEarly returns a full snapshot as early versions wrote it: without its name.
func asEarly(name string, content []byte) []byte {
	_, content, _ = bytes.Cut(content, []byte(name))
	return content
}

// ask returns a state to restore: the latest, a revision or a time, and the last entry of
// production that it should have.
func (a *sharedArchive) ask() (w when.When, want uint64) {
	truths := a.production.Truths
	has := func(archive.Position) bool { return true }
	switch a.rng.IntN(4) {
	case 0:
		w.Revision = truths[a.production.Fulls[0].Index+uint64(a.rng.IntN(60))].Revision
		has = func(p archive.Position) bool { return p.Revision <= w.Revision }
	case 1, 2:
		w.Time = truths[a.production.Fulls[0].Index].Time.Add(
			time.Duration(a.rng.Int64N(int64(a.quiet.Sub(truths[1].Time)))))
		has = func(p archive.Position) bool { return !p.Time.After(w.Time) }
	}
	for _, truth := range truths[1:] {
		if has(truth.Position) {
			want = truth.Index
		}
	}
	return w, want
}

// lastKnown returns the last entry of which the names of production's objects tell.
func (a *sharedArchive) lastKnown() (index uint64) {
	c, err := archive.ReadCatalog(a.t.Context(), a.production.target)
	require.NoError(a.t, err)
	for _, l := range c.Timelines {
		if l.ID == a.production.Timeline {
			last, _ := l.Last()
			index = last.Index
			for _, e := range l.Ends {
				index = max(index, e.Index)
			}
		}
	}
	return index
}

// restore restores a state and requires that it is right, or that there is an error or a note. It
// reports whether it was restored.
func (a *sharedArchive) restore(w when.When, want uint64, choice archive.Choice) bool {
	c, err := archive.ReadCatalog(a.t.Context(), a.production.target)
	require.NoError(a.t, err)
	p, err := c.Plan(w, choice)
	if err != nil {
		return false
	}
	var sum uint32
	o := a.production.options(p)
	point, err := o.run(a.t.Context(), func(ctx context.Context, eng engine.Engine) error {
		sn, err := eng.Snapshot()
		require.NoError(a.t, err)
		sum, err = etcdfile.Hash(ctx, sn)
		require.NoError(a.t, err)
		return sn.Close()
	})
	if err != nil {
		return false
	}
	known := a.lastKnown()
	if p.Timeline != a.production.Timeline {
		// A revision that production is not known to have had can only be of the other cluster.
		require.True(a.t, known == 0 || a.production.Truths[known].Revision < w.Revision,
			"%v was restored from the wrong cluster", w)
		return true
	}
	require.Less(a.t, int(point.Index), len(a.production.Truths),
		"%v was restored from a snapshot of the other cluster", w)
	require.Equal(a.t, a.production.Truths[point.Index].Hash, sum, "%v: the data is not that of entry %d",
		w, point.Index)
	if p.End.Index == 0 && point.Index < known {
		require.Equal(a.t, want, point.Index, "%v", w)
	}
	require.LessOrEqual(a.t, point.Index, want, "%v", w)
	return true
}

// TestDamagedArchive damages an archive of two clusters in every way that a person or a store can.
// A restore then gives the right data, says that changes may be missing, or fails.
func TestDamagedArchive(t *testing.T) {
	slowtest.Skip(t)
	seeds := uint64(1)
	if slowtest.IsSweep() {
		seeds = 3
	}
	for seed := range seeds {
		a := recordSharedArchive(t, seed)
		for _, name := range slices.Sorted(maps.Keys(damages)) {
			t.Run(fmt.Sprintf("%s %d", name, seed), func(t *testing.T) {
				a.t, a.production.t = t, t
				restored := 0
				for range 20 {
					left := maps.Clone(a.objects)
					damages[name](a, left)
					a.production.target.Objects = left
					w, want := a.ask()
					choices := []archive.Choice{
						{},
						{Cluster: a.production.Timeline},
						{Cluster: a.production.Timeline, AllowMissing: true},
					}
					if a.restore(w, want, choices[a.rng.IntN(len(choices))]) {
						restored++
					}
				}
				require.Positive(t, restored)
			})
		}
	}
}

// withoutTimeline is a target that does not have a timeline.
type withoutTimeline struct {
	archive.Target
	timeline string
}

func (w withoutTimeline) List(ctx context.Context, prefix, after string, fn func(archive.Object) error) error {
	return w.Target.List(ctx, prefix, after, func(o archive.Object) error {
		if w.timeline != "" && strings.Contains(o.Name, w.timeline) {
			return nil
		}
		return fn(o)
	})
}

// TestEarlyArchive reads an archive that the first version with continuous backups has written:
// timelines of production, of a test cluster, and of production after a restore.
func TestEarlyArchive(t *testing.T) {
	early, err := storage.Open("testdata/early", storage.Options{})
	require.NoError(t, err)
	const production, test, restored = "20261221t103844z-8530d6af", "20261221t103857z-f7cd9124",
		"20261221t103912z-38d28d1d"
	read := func(c *archive.Catalog, w when.When, cluster string) (found []string) {
		p, err := c.Plan(w, archive.Choice{Cluster: cluster})
		if err != nil {
			require.ErrorAs(t, err, new(*archive.AmbiguousError))
			return []string{"ambiguous"}
		}
		o := Options{Target: early, Plan: p, Files: files.OS(), Dir: filepath.Join(t.TempDir(), "scratch")}
		_, err = ReadKeys(t.Context(), o, Range{Key: []byte{0}, End: []byte{0}}, func(kv *mvccpb.KeyValue) error {
			found = append(found, fmt.Sprintf("%s=%s", kv.Key, kv.Value))
			return nil
		})
		require.NoError(t, err)
		return found
	}
	latest := when.When{}
	at := func(clock string) when.When {
		parsed, err := time.Parse(time.DateTime, "2026-12-21 "+clock)
		require.NoError(t, err)
		return when.When{Time: parsed}
	}

	shared, err := archive.ReadCatalog(t.Context(), withoutTimeline{Target: early})
	require.NoError(t, err)
	require.Len(t, shared.Clusters(), 3, "either of the others may have been restored")
	require.Equal(t, []string{"a=2", "owner=production"}, read(shared, at("10:38:50"), ""),
		"there was no other cluster yet")
	require.Equal(t, []string{"ambiguous"}, read(shared, at("10:39:03"), ""), "production had no changes")
	require.Equal(t, []string{"a=2", "owner=production"}, read(shared, at("10:39:03"), production))
	require.Equal(t, []string{"b=2", "owner=test"}, read(shared, at("10:39:03"), test))
	require.Equal(t, []string{"ambiguous"}, read(shared, latest, ""))
	require.Equal(t, []string{"a=4", "owner=production"}, read(shared, latest, restored))

	own, err := archive.ReadCatalog(t.Context(), withoutTimeline{early, test})
	require.NoError(t, err)
	require.Len(t, own.Clusters(), 1)
	require.Equal(t, []string{"a=2", "owner=production"}, read(own, at("10:38:50"), ""))
	require.Equal(t, []string{"a=4", "owner=production"}, read(own, latest, ""))
}
