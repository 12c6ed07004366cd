package robustness

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// fault is one way to harm some members. heal undoes it, unless it is over by itself.
type fault struct {
	name   string
	often  int // of all faults' sum
	strike func(w *testCluster, victims []int, rng *rand.Rand)
	heal   func(w *testCluster, victims []int)
}

// faults returns all faults. They take random values only from rng, so that a seed always produces
// the same faults.
func faults() []fault {
	healed := func(w *testCluster, _ []int) { w.network.heal() }
	cut := func(w *testCluster, victims []int, into, out bool) {
		for _, v := range victims {
			others := w.otherMembers(victims)
			if len(others) == 0 { // all are victims: each is cut off from each
				others = w.otherMembers([]int{v})
			}
			for _, other := range others {
				if into {
					w.network.set(memberName(other), memberName(v), condition{cut: true})
				}
				if out {
					w.network.set(memberName(v), memberName(other), condition{cut: true})
				}
			}
		}
	}
	return []fault{
		{"kill", 20, func(w *testCluster, victims []int, _ *rand.Rand) {
			w.endMembers(victims, (*harness.Server).Kill)
		}, (*testCluster).restartMembers},
		{"stop", 4, func(w *testCluster, victims []int, _ *rand.Rand) { w.endMembers(victims, (*harness.Server).Stop) },
			(*testCluster).restartMembers},
		{"pause", 12, func(w *testCluster, victims []int, _ *rand.Rand) {
			for _, v := range victims {
				if !w.stopped[v] {
					w.cluster.Pause(v)
				}
			}
		}, (*testCluster).resumeMembers},
		{"isolate", 14, func(w *testCluster, victims []int, _ *rand.Rand) { cut(w, victims, true, true) }, healed},
		{"deafen", 9, func(w *testCluster, victims []int, _ *rand.Rand) { cut(w, victims, true, false) }, healed},
		{"mute", 9, func(w *testCluster, victims []int, _ *rand.Rand) { cut(w, victims, false, true) }, healed},
		{"delay", 8, func(w *testCluster, victims []int, rng *rand.Rand) {
			for _, v := range victims {
				for _, other := range w.otherMembers([]int{v}) {
					w.network.set(memberName(v), memberName(other),
						condition{delay: randomDuration(rng, time.Millisecond, 400*time.Millisecond)})
					w.network.set(memberName(other), memberName(v),
						condition{delay: randomDuration(rng, time.Millisecond, 400*time.Millisecond)})
				}
			}
		}, healed},
		{"reset", 6, func(w *testCluster, victims []int, _ *rand.Rand) {
			for _, v := range victims {
				w.proxies[v].reset()
			}
		}, func(*testCluster, []int) {}},
		{"slow disk", 10, func(w *testCluster, victims []int, rng *rand.Rand) {
			for _, v := range victims {
				w.disks.setDelay(v, randomDuration(rng, 10*time.Millisecond, time.Second))
			}
		}, (*testCluster).clearDelays},
		{"stalled disk", 8, func(w *testCluster, victims []int, _ *rand.Rand) {
			for _, v := range victims {
				w.stallDisk(v)
			}
		}, (*testCluster).clearDelays},
		{"full disk", 8, func(w *testCluster, victims []int, rng *rand.Rand) {
			leave := int64(nearlyFull)
			if rng.IntN(2) == 0 {
				leave = full
			}
			for _, v := range victims {
				w.fillDisk(v, leave)
			}
		}, (*testCluster).freeDisks},
		{silentConnections, 6, func(w *testCluster, victims []int, _ *rand.Rand) {
			for _, v := range victims {
				w.proxies[v].silence()
			}
		}, func(*testCluster, []int) {}},
		{renewedCertificates, 6, func(w *testCluster, _ []int, _ *rand.Rand) { w.certificates.renew() },
			func(*testCluster, []int) {}},
		{unreadableTable, 6, func(w *testCluster, victims []int, _ *rand.Rand) {
			for _, v := range victims {
				w.breakTable(v)
			}
		}, (*testCluster).repairTables},
		{laggingAppliers, 6, func(w *testCluster, _ []int, _ *rand.Rand) { w.lagAppliers() },
			func(w *testCluster, _ []int) { w.endLag() }},
	}
}

// The cluster must grant and end leases while these faults last, see faultStep.servingMember.
const (
	silentConnections   = "silent connections"
	renewedCertificates = "renewed certificates"
	unreadableTable     = "unreadable table"
	laggingAppliers     = "lagging appliers"
)

// servingMember returns one of n voters that must serve clients while the faults of the step last.
// ok is false if the faults may stop the cluster. No fault of a read replica may do that.
func (s *faultStep) servingMember(n int) (member int, ok bool) {
	broken := map[int]bool{}
	for _, hit := range s.strikes {
		for _, v := range hit.victims {
			if v >= n {
				continue
			}
			switch hit.fault.name {
			case silentConnections, renewedCertificates, laggingAppliers:
			case unreadableTable:
				broken[v] = true
			default:
				return 0, false
			}
		}
	}

	for broken[member] {
		member++
	}
	return member, 2*len(broken) < n
}

// These are the bytes that stay free on a disk that is filled. The reserve of a member is 192 MB:
// two log segments and a flush. Below half of it the member takes no more writes.
const (
	nearlyFull = 100 << 20
	full       = 60 << 20
)

// fillDisk fills the disk of a member, if it has one of its own, until this many bytes are free.
func (t *testCluster) fillDisk(i int, leave int64) {
	if t.options.diskSize == 0 {
		return
	}
	t.journal.mayBeFull.Store(true)
	if err := fillDisk(t.cluster.Members[i].DataDir, leave); err != nil {
		t.tb.Errorf("fill the disk of %s: %v", memberName(i), err)
	}
}

// freeDisks makes space on the disks of some members again.
func (t *testCluster) freeDisks(victims []int) {
	for _, v := range victims {
		if err := freeDisk(t.cluster.Members[v].DataDir); err != nil {
			t.tb.Errorf("free the disk of %s: %v", memberName(v), err)
		}
	}
}

// stallDisk blocks each fsync of a member until clearDelays is called.
func (t *testCluster) stallDisk(i int) { t.disks.setDelay(i, time.Hour) }

// clearDelays removes the delay of the disks of some members.
func (t *testCluster) clearDelays(victims []int) {
	for _, v := range victims {
		t.disks.setDelay(v, 0)
	}
}

// resumeMembers lets paused processes go on.
func (t *testCluster) resumeMembers(victims []int) {
	for _, v := range victims {
		if !t.stopped[v] {
			t.cluster.Resume(v)
		}
	}
}

// endMembers stops or kills processes. It first heals the faults that would keep a process from
// stopping.
func (t *testCluster) endMembers(victims []int, how func(*harness.Server)) {
	t.resumeMembers(victims)
	t.clearDelays(victims)
	for _, v := range victims {
		if !t.stopped[v] {
			how(t.cluster.Members[v])
			t.stopped[v] = true
		}
	}
}

// restartMembers restarts processes after endMembers. It does not wait until they are ready.
func (t *testCluster) restartMembers(victims []int) {
	for _, v := range victims {
		if t.stopped[v] {
			t.cluster.StartNoWait(v)
			t.stopped[v] = false
		}
	}
}

// randomDuration draws a duration. Short ones are more frequent than long ones.
func randomDuration(rng *rand.Rand, least, most time.Duration) time.Duration {
	share := rng.Float64()
	return least + time.Duration(share*share*float64(most-least))
}

// otherMembers returns the members that are neither removed nor among some.
func (t *testCluster) otherMembers(some []int) []int {
	var all []int
	for i := range t.cluster.Members {
		if !t.removed[i] && !slices.Contains(some, i) {
			all = append(all, i)
		}
	}
	return all
}

// findLeader returns the number of the member that leads, -1 if none says so within a moment. Of
// two that say so, it is the one of the newer term.
func (t *testCluster) findLeader() int {
	leader, term := -1, uint64(0)
	for _, i := range t.otherMembers(nil) {
		if i == len(t.etcds) {
			continue // a new member, without a client so far
		}
		ctx, cancel := context.WithTimeout(context.Background(), 300*time.Millisecond)
		status, err := t.etcds[i].Status(ctx, t.cluster.Members[i].Endpoint())
		cancel()
		if err == nil && status.Leader == status.Header.MemberId && status.RaftTerm > term {
			leader, term = i, status.RaftTerm
		}
	}
	return leader
}

// faultStep is one part of a schedule: one fault or two, for a while, and a while without.
type faultStep struct {
	strikes     []strike
	lasts, rest time.Duration
	compact     bool
}

const theLeader = "the leader"

// strike is a fault and the members that it hits.
type strike struct {
	fault   fault
	whom    string // the leader, one, or many
	victims []int  // instead of a leader, if there is none when it strikes
}

// drawStep draws a step for n members.
func drawStep(rng *rand.Rand, n int) faultStep {
	var s faultStep
	for range 1 + rng.IntN(4)/3 {
		s.strikes = append(s.strikes, drawStrike(rng, n))
	}
	s.lasts = randomDuration(rng, 50*time.Millisecond, 9*time.Second)
	s.rest = randomDuration(rng, 0, 4*time.Second)
	s.compact = rng.IntN(3) == 0
	return s
}

func drawStrike(rng *rand.Rand, n int) strike {
	all := faults()
	sum := 0
	for _, f := range all {
		sum += f.often
	}
	at := 0
	for left := rng.IntN(sum); left >= all[at].often; at++ {
		left -= all[at].often
	}
	s := strike{fault: all[at]}
	order := rng.Perm(n)
	switch whom := rng.IntN(10); {
	case whom < 4:
		s.whom, s.victims = theLeader, order[:1]
	case whom < 7:
		s.whom, s.victims = "one", order[:1]
	default:
		s.whom, s.victims = "many", order[:1+rng.IntN(n)]
	}
	return s
}

// runStep runs one step of the schedule and logs it. Every fault is healed at the end of the step,
// but a restarted member may not be ready yet.
func (t *testCluster) runStep(s faultStep, rng *rand.Rand) {
	t.tb.Helper()
	var told []string
	leader := t.findLeader()
	for i := range s.strikes {
		hit := &s.strikes[i]
		if hit.whom == theLeader && leader >= 0 {
			hit.victims = []int{leader}
		}
		told = append(told, fmt.Sprintf("%s %s %v", hit.fault.name, hit.whom, hit.victims))
		hit.fault.strike(t, hit.victims, rng)
	}
	t.tb.Logf("%6.1f s, the leader is %d: %s for %v, then rest for %v", t.journal.now().Seconds(), leader,
		strings.Join(told, " and "),
		s.lasts.Round(time.Millisecond), s.rest.Round(time.Millisecond))
	sleepContext(context.Background(), s.lasts)
	if i, ok := s.servingMember(t.options.members); ok {
		t.checkLeaseEnds(i)
	}
	t.freeDisks(t.otherMembers(nil)) // first: what starts needs room
	for _, hit := range s.strikes {
		hit.fault.heal(t, hit.victims)
	}
	t.checkAlive()
	sleepContext(context.Background(), s.rest)
	if s.compact {
		t.compactKnown()
	}
	t.checkAlive()
}

// checkAlive fails the test if a member has ended by itself.
func (t *testCluster) checkAlive() {
	t.tb.Helper()
	for i, m := range t.cluster.Members {
		if last, died := m.Died(); died && !t.removed[i] {
			t.tb.Fatalf("%s has ended by itself:\n%s", memberName(i), last)
		}
	}
}

// compactKnown compacts revisions that every watcher has received.
func (t *testCluster) compactKnown() {
	// Watchers also receive the previous value of a key, which must not be compacted.
	known, _ := t.watchedRevision()
	revision := known - 2
	if revision < 2 {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
	defer cancel()
	if _, err := t.all.Compact(ctx, revision); err != nil && !errors.Is(err, rpctypes.ErrCompacted) {
		t.journal.recordError(err, "a compaction")
	}
}
