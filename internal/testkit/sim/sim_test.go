package sim

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

var (
	traces    = flag.Bool("traces", false, "write all traces")
	fault1    = flag.String("fault", "", "run members with this fault of TestCheckersNotice")
	seeds     = flag.Int("seeds", 4, "how many seeds to run")
	firstSeed = flag.Uint64("first-seed", 1, "the first of them")
	progress  = flag.Duration("progress", 0, "how often to say how far it is, 0 for never")
)

// maxFailures is how many seeds may fail before the rest is not worth running.
const maxFailures = 3

// TestSeeds runs seeds. Each must do all that makes it worth running.
func TestSeeds(t *testing.T) {
	said := time.Now()
	began, failures := said, 0
	var all Result
	for i := range *seeds {
		seed := *firstSeed + uint64(i)
		hasReplica := seed%3 == 1 && *fault1 == "" // the planted faults have their own seeds
		r, err := Run(Options{Seed: seed, Trace: *traces, Replica: hasReplica, bugs: faults[*fault1].breaks})
		if err != nil {
			t.Error(err)
			if *progress > 0 {
				fmt.Fprintf(os.Stderr, "sim: seed %d fails\n", seed)
			}
			if failures++; failures == maxFailures {
				break
			}
			continue
		}
		require.GreaterOrEqual(t, r.Operations, 1000)
		require.GreaterOrEqual(t, r.Leaders, 1+3, "three changes")
		require.GreaterOrEqual(t, r.Installs, 1)
		require.Positive(t, r.Watched)
		require.Positive(t, r.Notified)
		for _, line := range r.Trace {
			t.Log(line)
		}
		r.Trace = nil
		t.Logf("%+v", *r)
		all.add(r)
		if *progress > 0 && time.Since(said) > *progress {
			said = time.Now()
			fmt.Fprintf(os.Stderr, "sim: %d of %d seeds from %d on in %v, %d failed\n", i+1, *seeds, *firstSeed,
				said.Sub(began).Round(time.Second), failures)
		}
	}
	t.Logf("%d seeds in %v: %+v", *seeds, time.Since(began), all)
	if *progress > 0 {
		fmt.Fprintf(os.Stderr, "sim: %d seeds from %d on in %v, %d failed: %s\n", *seeds, *firstSeed,
			time.Since(began).Round(time.Second), failures, all.short())
	}
}

func (r *Result) add(s *Result) {
	r.Steps += s.Steps
	r.Time += s.Time
	r.Operations += s.Operations
	r.Unknown += s.Unknown
	r.Lost += s.Lost
	r.Repeated += s.Repeated
	r.Leaders += s.Leaders
	r.Installs += s.Installs
	r.CatchUps += s.CatchUps
	r.Early += s.Early
	r.Crashes += s.Crashes
	r.Changes += s.Changes
	r.Watched += s.Watched
	r.Notified += s.Notified
	r.Expired += s.Expired
	r.StallTransfers += s.StallTransfers
	r.Forced += s.Forced
	r.Interrupted += s.Interrupted
	r.Shrunk += s.Shrunk
	r.Regrown += s.Regrown
	r.Wiped += s.Wiped
	r.Outvoted += s.Outvoted
	r.Filled += s.Filled
	r.Renewed += s.Renewed
	r.AtReplica += s.AtReplica
}

func (r *Result) short() string {
	return fmt.Sprintf(
		"%d operations, %d of unknown outcome, %d lost with their leader, %d repeated, %d leaders, %d installs, %d catch-ups, %d early batches, %d crashes, %d membership changes, "+
			"%d events watched, %d progress responses, %d leases run out, %d hand-overs for a disk, %d members forced to be the only one, %d after an interruption, "+
			"%d clusters shrunk to one member, %d members without their data, %d outvoted, %d disks filled up, "+
			"%d answers of a read replica, %v simulated",
		r.Operations, r.Unknown, r.Lost, r.Repeated, r.Leaders, r.Installs, r.CatchUps, r.Early, r.Crashes,
		r.Changes, r.Watched, r.Notified, r.Expired,
		r.StallTransfers, r.Forced, r.Interrupted, r.Shrunk, r.Wiped, r.Outvoted, r.Filled, r.AtReplica,
		r.Time.Round(time.Second))
}

// TestASeedReplays runs seeds twice: everything that happens is the same.
func TestASeedReplays(t *testing.T) {
	slowtest.Skip(t)
	for seed := range uint64(2) {
		once, err := Run(Options{Seed: seed, Trace: true})
		require.NoError(t, err)
		again, err := Run(Options{Seed: seed, Trace: true})
		require.NoError(t, err)
		require.NotEmpty(t, once.Trace)
		require.Equal(t, len(once.Trace), len(again.Trace))
		for i, line := range once.Trace {
			if again.Trace[i] != line {
				t.Fatalf("line %d is once %q and once %q", i, line, again.Trace[i])
			}
		}
		require.Equal(t, once, again)
		short, err := Run(Options{Seed: seed})
		require.NoError(t, err)
		require.Equal(t, once.Digest, short.Digest, "whether the trace is kept changes nothing")
	}
}

// TestAFailureReplays runs a seed that fails twice: it fails at the same step, in the same way.
func TestAFailureReplays(t *testing.T) {
	broken := Options{Seed: 1, bugs: bugs{reorder: true}}
	_, err := Run(broken)
	var once, again *Failure
	require.ErrorAs(t, err, &once)
	_, err = Run(broken)
	require.ErrorAs(t, err, &again)
	require.Equal(t, once, again)
	require.Contains(t, once.Error(), "seed 1, step ")
	require.NotEmpty(t, once.Trace)
	require.LessOrEqual(t, len(once.Trace), traceLines)
}

// TestStandstillIsNoticed lets a cluster run of which no two members hear each other: nothing wrong
// happens, and nothing else either.
func TestStandstillIsNoticed(t *testing.T) {
	defer replaceEntropy(1)()
	w := newWorld(Options{Seed: 3}) // in which no member crashes at its start
	require.NoError(t, w.start())
	w.scenario.faults = []fault{-1} // no partition that ends
	for _, a := range w.members {
		for _, b := range w.members {
			w.net.cut[link{a.id, b.id}] = 1
		}
	}
	w.runUntil(10*time.Second, "anything", w.goalsReached)
	require.NotNil(t, w.failure)
	require.Equal(t, "progress", w.failure.Checker)
	require.Contains(t, w.failure.Text, "anything: not done after 10s: ")
	require.Zero(t, w.result.Leaders)
	require.Contains(t, w.failure.Text, "m1 State")
}

// TestLeaderWhoseDiskFills hands over to a member with room. When the disk is full, the others go
// on without it, and it catches up later.
func TestLeaderWhoseDiskFills(t *testing.T) {
	defer replaceEntropy(1)()
	w := newWorld(Options{Seed: 3}) // in which no member crashes at its start
	require.NoError(t, w.start())
	w.scenario.faults, w.scenario.fills = []fault{-1}, true // nothing else goes wrong
	w.runUntil(time.Minute, "a leader", func() bool { return w.leader() != nil })
	was := w.leader()
	was.space.take(1, w.now)
	w.runUntil(2*electionTimeout, "another leader", func() bool { return w.leader() != nil && w.leader() != was })
	require.Nil(t, w.failure)
	was.space.take(diskReserve, w.now)
	w.runUntil(time.Second, "it stops", func() bool { return was.disks.decision.Halt })
	applied, done := was.state.Applied().Index, w.result.Operations+100
	w.runUntil(30*time.Second, "work without it", func() bool { return w.result.Operations >= done })
	require.Nil(t, w.failure)
	require.Less(t, was.state.Applied().Index, applied+20, "only what it had accepted before")
	w.quiesce()
	w.runFinalChecks()
	require.Nil(t, w.failure)
}

// TestLeaderWhoseDiskHangs hands over to members whose disks do not, and is one of them again
// later.
func TestLeaderWhoseDiskHangs(t *testing.T) {
	defer replaceEntropy(1)()
	w := newWorld(Options{Seed: 3}) // in which no member crashes at its start
	require.NoError(t, w.start())
	w.scenario.faults = []fault{-1} // nothing else goes wrong
	leader := func() *simMember {
		for _, m := range w.members {
			if m.up && m.primary {
				return m
			}
		}
		return nil
	}
	w.runUntil(time.Minute, "a leader", func() bool { return leader() != nil })
	was := leader()
	term := was.node.Status().Term
	was.hungDisk = w.now + time.Minute
	w.runUntil(10*electionTimeout, "another leader", func() bool { return leader() != nil && leader() != was })
	require.Nil(t, w.failure)
	require.Equal(t, 1, w.result.StallTransfers)
	require.Equal(t, term+1, leader().node.Status().Term)
	done := w.result.Operations + 100
	w.runUntil(30*time.Second, "work without it", func() bool { return w.result.Operations >= done })
	require.True(t, was.node.Status().DiskStalled)
	w.quiesce()
	w.runFinalChecks()
	require.Nil(t, w.failure)
}

// broken is a member, or its disk, that is wrong in one way.
type broken struct {
	breaks   bugs
	first    uint64 // a seed that is known to get there; where it does not any more, the next ones are tried
	checkers []string
}

var faults = map[string]broken{
	"the log loses what it said was durable": {
		bugs{log: Faults{LateSyncs: true}},
		2,
		[]string{"entries", "log", "durability"},
	},
	"and nobody compares logs": {
		bugs{log: Faults{LateSyncs: true}, without: []string{"entries", "log"}},
		32,
		[]string{"revisions", "state"},
	},
	"nor revisions": {
		bugs{log: Faults{LateSyncs: true}, without: []string{"entries", "log", "revisions", "state", "durability"}},
		94,
		[]string{"lost write"},
	},
	"entries are applied out of order":      {bugs{reorder: true}, 1, []string{"revisions", "state", "answers"}},
	"reads are served without a read index": {bugs{staleReads: true}, 1, []string{"real time"}},
	"and nobody compares revisions": {
		bugs{staleReads: true, without: []string{"real time"}},
		1,
		[]string{"linearizability"},
	},
	"a deposed leader renews leases":         {bugs{trustLeader: true}, 133, []string{"leases"}},
	"a leader ignores its unapplied entries": {bugs{trustApplier: true}, 31, []string{"leases"}},
	"a new leader loses the time of leases":  {bugs{forgetLeases: true}, 1, []string{"leases"}},
	"lease work is forwarded to a leader":    {bugs{forwardLeases: true}, 60, []string{"leases"}},
	"watchers miss what they catch up with":  {bugs{shortHistory: true}, 15, []string{"watch"}},
	"an engine changes by itself":            {bugs{bitRot: true}, 1, []string{"state"}},
	"an installed snapshot is not recorded":  {bugs{log: Faults{ForgetInstalled: true}}, 28, []string{"start"}},
	"replaced entries of the log come back":  {bugs{oldReader: true}, 104, []string{"entries"}},
	"a turn is one batch, however large":     {bugs{largeBatches: true}, 28, []string{"failure"}},
	"entries of a replaced snapshot stay": {
		bugs{log: Faults{KeepFollowers: true}, without: []string{"log"}},
		379,
		[]string{"failure"},
	},
	"a leader that stops ends leases":    {bugs{drainFirst: true}, 203, []string{"leases"}},
	"nobody notices that a disk hangs":   {bugs{trustDisk: true}, 86, []string{"stall"}},
	"requests are sent to two leaders":   {bugs{resend: true}, 1, []string{"twice"}},
	"a bound proposal is passed on":      {bugs{ignoreTerm: true}, 1, []string{"twice"}},
	"and its client is told it failed":   {bugs{ignoreTerm: true}, 46, []string{"certain failure"}},
	"a request in doubt is repeated":     {bugs{repeatInDoubt: true}, 58, []string{"twice"}},
	"a nearly full disk refuses writes":  {bugs{refuseWhenLow: true}, 15, []string{"space"}},
	"a full disk goes on taking entries": {bugs{ignoreFull: true}, 90, []string{"space"}},
	"a refused snapshot disconnects":     {bugs{trustRequests: true}, 155, []string{"connected"}},
	"a forced member keeps what it knows": {
		bugs{forceKnown: true},
		277,
		[]string{"log", "revisions", "state", "lost write", "real time", "answers"},
	},
	"a member without data trusts silence": {
		bugs{trustSilence: true},
		28,
		[]string{"log", "revisions", "state", "lost write"},
	},
	"an engine gets ahead of its log":       {bugs{ignoreBarrier: true}, 1, []string{"start"}},
	"a restart forgets the verdict":         {bugs{forgetVerdict: true}, 2, []string{"outvoted"}},
	"each renewal takes a round of its own": {bugs{singleRenewal: true}, 3, []string{"leases"}},

	"a repair begins while a voter is down":  {bugs{repair: beginsUnhealthy}, 93, []string{"repair: begin"}},
	"a repair removes a copy that is needed": {bugs{repair: removesNeeded}, 170, []string{"repair: majority"}},
	"a repair removes before it has a copy":  {bugs{repair: removesEarly}, 30, []string{"repair: copy"}},
	"a repair promotes before it removes":    {bugs{repair: promotesFirst}, 30, []string{"repair: voters"}},
	"a repair makes two changes at a time":   {bugs{repair: overlapsChanges}, 30, []string{"repair: order"}},
}

// TestCheckersNotice breaks a member or its disk on purpose, each time in one way, and holds that a
// checker notices, and which. Not every seed gets into the situation in which it matters, and in
// some another checker is first.
func TestCheckersNotice(t *testing.T) {
	if !slowtest.IsSweep() {
		t.Skip("searches for minutes when a change has made its seeds stale; it runs with -sweep")
	}
	const tries = 1000
	for name, tc := range faults {
		t.Run(name, func(t *testing.T) {
			for seed := range uint64(tries) {
				_, err := Run(Options{Seed: tc.first + seed, bugs: tc.breaks})
				var f *Failure
				if !errors.As(err, &f) {
					require.NoError(t, err)
					continue
				}
				t.Logf("seed %d, step %d: %s: %s", f.Seed, f.Step, f.Checker, f.Text)
				if slices.Contains(tc.checkers, f.Checker) {
					return
				}
			}
			t.Fatal("no checker has noticed")
		})
	}
}
