package standby

import (
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// recordIn returns a record of the site B, whose other site is A, in a phase and with the epoch 1.
func recordIn(at phase) site.Record {
	r := site.Record{ID: "B", Role: site.Standby, Epoch: 1, Other: site.Address{ID: "A"}}
	r.BeforeDrill, r.Promoted = &site.SavedData{}, &site.Fingerprint{}
	r.Following = map[phase]site.Following{
		empty: {IsEmpty: true, NeedsCopy: true}, copying: {NeedsCopy: true}, diverged: {Stopped: "reason"},
		yielded: {HasYielded: true}, claiming: {Claimed: 2}, switching: {IsSwitching: true, Claimed: 2},
		paused: {IsPaused: true}, canceled: {IsCanceled: true},
	}[at]
	switch at {
	case none:
		return site.Record{}
	case primary, drill, fenced:
		r.Role = site.Role(at)
	default:
	}
	return r
}

// TestTransitions tries each transition in each phase. "a b>c" leads from a or b to c, and "a"
// alone stays.
func TestTransitions(t *testing.T) {
	all := []phase{
		none, primary, drill, fenced,
		empty, copying, following, diverged, yielded, claiming, switching, paused, canceled,
	}
	a := site.Address{ID: "A"}
	writing := &position{Record: site.Record{ID: "A", Role: site.Primary, Epoch: 1}}
	stopped := &position{Record: site.Record{
		ID: "A", Role: site.Standby, Epoch: 2, Other: site.Address{ID: "B"},
		Following: site.Following{HasYielded: true},
	}}
	const withData = "copying following diverged yielded claiming switching paused canceled drill fenced"

	for name, test := range map[string]struct {
		step transition
		want string
	}{
		"found":  {found(nil, ""), "none>empty"},
		"follow": {follow(a, writing), "none primary empty " + withData + ">copying"},
		"installCopy": {installCopy(writing, 1),
			"empty copying following yielded>following, claiming, switching, canceled"},
		"observe": {observe(&site.Following{IsSwitching: true, Claimed: 2}, writing),
			"following yielded claiming switching canceled>following"},
		"observe from before the claim": {observe(&site.Following{}, writing),
			"following yielded canceled>following, claiming, switching"},
		"observe a fence": {observe(&site.Following{Claimed: 2}, &position{HasEtcdFence: true}),
			"following yielded>following, claiming, switching, canceled"},
		"diverge": {diverge("reason", 0), "copying following yielded claiming switching canceled>diverged"},

		"claim":              {claimEpoch(2), "following claiming>claiming"},
		"claim an old epoch": {claimEpoch(1), ""},
		"yield":              {yield(a, 2), "none primary>yielded"},
		"yield an old epoch": {yield(a, 1), "none>yielded"},
		"beginSwitch":        {beginSwitch(), "following claiming switching yielded>switching"},
		"promote":            {promote(stopped, site.Fingerprint{}), "following claiming switching yielded>primary"},
		"promote from etcd":  {promote(&position{HasEtcdFence: true}, site.Fingerprint{}), "switching>primary"},
		"promote too early":  {promote(writing, site.Fingerprint{}), ""},

		"pause":                {pause(), "primary>paused"},
		"unpause":              {unpause(), "paused>primary"},
		"cancel":               {cancel(2, false), "following claiming switching paused>canceled, copying, diverged"},
		"cancel the own epoch": {cancel(1, false), "paused>canceled"},
		"cancel with a copy":   {cancel(1, true), "paused>copying"},
		"resume":               {resume("A", 1), "yielded following claiming diverged>primary"},
		"resume another epoch": {resume("A", 2), ""},
		"resume for another":   {resume("C", 1), ""},

		"beginDrill":   {beginDrill(5, 1000, &auth.View{}, nil), "following claiming yielded diverged>drill"},
		"beginRewind":  {beginRewind(), "drill copying diverged>diverged"},
		"finishRewind": {finishRewind(5), "diverged>following"},
		"forcePromote": {forcePromote(5, 1000), withData + ">primary"},
		"fenceSite":    {fenceSite(a, claim{Epoch: 2}), "none primary>fenced"},
		"fence late":   {fenceSite(a, claim{Epoch: 1}), "none>fenced"},
		"adoptOldSite": {adoptOldSite(writing), "primary"},
		"forget":       {forget(), "primary drill>primary"},
	} {
		want, got := map[phase]phase{}, map[phase]phase{}
		for row := range strings.SplitSeq(test.want, ", ") {
			from, to, changes := strings.Cut(row, ">")
			for at := range strings.FieldsSeq(from) {
				if !changes {
					to = at
				}
				want[phase(at)] = phase(to)
			}
		}

		for _, at := range all {
			r := recordIn(at)
			require.Equal(t, at, phaseOf(&r))
			if next, err := test.step.apply(r, time.Now()); err == nil {
				got[at] = phaseOf(&next)
			} else {
				require.ErrorIs(t, err, site.ErrOutdated)
			}
		}
		require.Equal(t, want, got, name)
	}
}

// TestAtMostOnePrimary lets two sites switch, cancel and resume at random. Each acts on any earlier
// state of the other one, and claims arrive at any time, also twice.
func TestAtMostOnePrimary(t *testing.T) {
	reached := map[string]int{}
	for seed := range uint64(100) {
		random := rand.New(rand.NewPCG(seed, 0))
		histories := [2][]site.Record{
			{{ID: "A", Role: site.Primary}}, {{ID: "B", Role: site.Standby, Other: site.Address{ID: "A"}}},
		}
		pickRecent := func(all []site.Record) site.Record {
			return all[len(all)-1-random.IntN(1+random.IntN(len(all)))]
		}

		for range 400 {
			i := random.IntN(2)
			own, other := histories[i][len(histories[i])-1], pickRecent(histories[1-i])
			steps := possibleSteps(&own, &other)
			name := slices.Sorted(maps.Keys(steps))[random.IntN(len(steps))]
			next, err := steps[name].apply(own, time.Now())
			if err != nil {
				continue
			}

			reached[name]++
			histories[i] = append(histories[i], next)
			require.GreaterOrEqual(t, next.Epoch, next.Canceled)
			current := histories[1-i][len(histories[1-i])-1]
			require.False(t, next.IsWritable() && current.IsWritable(), "seed %d, after %s", seed, name)
		}
	}
	require.Len(t, reached, 9, reached)
}

// possibleSteps returns what the members of a site might propose after they have seen other.
func possibleSteps(own, other *site.Record) map[string]transition {
	p := &position{Record: *other}
	steps := map[string]transition{
		"promote": promote(p, site.Fingerprint{}), "beginSwitch": beginSwitch(), "pause": pause(), "unpause": unpause(),
		"claim":  claimEpoch(max(own.Epoch, other.Epoch) + 1),
		"cancel": cancel(max(own.Epoch, own.Following.Claimed), false),
	}
	if other.Following.Claimed != 0 {
		steps["yield"] = yield(site.Address{ID: other.ID}, other.Following.Claimed)
	}
	if other.Canceled != 0 { // a claim or a receipt
		steps["resume"] = resume(other.ID, other.Canceled)
	}
	if checkSource(own, 0, p) == nil && !hasYielded(own, other) && !hasYielded(other, own) {
		steps["observe"] = observe(&own.Following, p)
	}
	return steps
}

func TestSwitchover(t *testing.T) {
	type round struct {
		isStopped, isFinal bool
		source, own        int64
		want               roundResult
	}
	for name, rounds := range map[string][]round{
		"the last round begins after the stop": {
			{false, false, 5, 5, sourceRuns}, {true, false, 5, 5, catchingUp}, {true, true, 5, 5, caughtUp},
		},
		"and after the last revision": {{true, true, 7, 5, catchingUp}, {true, true, 7, 7, caughtUp}},
		"etcd keeps deleting": {
			{true, true, 6, 5, catchingUp}, {true, true, 7, 6, catchingUp}, {true, true, 8, 7, catchingUp},
			{true, true, 9, 8, caughtUp},
		},
		"the fence was lifted in between": {
			{true, true, 6, 5, catchingUp}, {false, true, 7, 6, sourceRuns}, {true, true, 90, 7, catchingUp},
			{true, true, 90, 8, catchingUp}, {true, true, 90, 9, catchingUp},
		},
	} {
		var sw switchover
		for i, r := range rounds {
			require.Equal(t, r.want, sw.observe(r.isStopped, r.isFinal, r.source, r.own), "%s, round %d", name, i)
		}
	}
}

func TestTimeAtEtcd(t *testing.T) {
	const ttl = 10
	require.Equal(t, 4*time.Second, timeAtEtcd(&pb.LeaseTimeToLiveResponse{TTL: 3}, true, ttl, 0))
	require.Equal(t, time.Second, timeAtEtcd(&pb.LeaseTimeToLiveResponse{TTL: -2}, true, ttl, 0), "not revoked yet")
	require.Zero(t, timeAtEtcd(nil, true, ttl, 0))
	require.Equal(t, 7*time.Second, timeAtEtcd(nil, false, ttl, 4*time.Second))
	require.Negative(t, timeAtEtcd(nil, false, ttl, time.Hour))
}

func TestAddDeletions(t *testing.T) {
	many := slices.Repeat([][]byte{{'k'}}, maxDeletedKeys)
	d := addDeletions(addDeletions(site.Deletions{}, many[:1], 5), many, 6)
	require.Equal(t, site.Deletions{Through: 6, Count: maxDeletedKeys + 1, Keys: many}, d)

	d = addDeletions(site.Deletions{}, [][]byte{make([]byte, maxDeletedBytes+1)}, 5)
	require.Equal(t, site.Deletions{Through: 5, Count: 1}, d)
}
