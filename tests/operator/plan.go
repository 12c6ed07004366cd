package operator

import (
	"crypto/sha256"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
)

// The ways of forming a cluster.
const (
	byJoin   = "join"  // all machines have --join and --expect
	byGrowth = "grown" // the first machine has --expect=1, and the others join it
	byFlags  = "flags" // etcd's flags
)

// The kinds of continuous backup.
const (
	noBackup        = "none"
	plainBackup     = "plain"
	encryptedBackup = "encrypted"
)

// setup is how the operator installs the cluster.
type setup struct {
	formation, backup string
	members           int

	tls, users, audit, replaceAfter bool
	// clusterKey says that TLS comes from a cluster key, and not from files of the operator's own
	// CA.
	clusterKey bool
	replica    bool // the cluster has a read replica
	// ranAlone says that the first machines ran once without settings, as after the installation of
	// the package.
	ranAlone bool
}

// choices returns a text for each choice of the set-up.
func (s setup) choices() []string {
	return []string{
		"formation=" + s.formation, "backup=" + s.backup, fmt.Sprint("members=", s.members),
		fmt.Sprint("tls=", s.tls), fmt.Sprint("users=", s.users), fmt.Sprint("audit=", s.audit),
		fmt.Sprint("replace-after=", s.replaceAfter), fmt.Sprint("ran-alone=", s.ranAlone),
		fmt.Sprint("cluster-key=", s.clusterKey), fmt.Sprint("replica=", s.replica),
	}
}

// isPossible reports whether the choices fit together. With users, a replica needs a certificate.
func (s setup) isPossible() bool { return s.tls || (!s.clusterKey && (!s.replica || !s.users)) }

// allSetups returns every possible combination of choices.
func allSetups() (all []setup) {
	for _, formation := range []string{byJoin, byGrowth, byFlags} {
		for _, backup := range []string{noBackup, plainBackup, encryptedBackup} {
			for _, members := range []int{1, 3, 5} {
				for bits := range 1 << 7 {
					all = append(all, setup{
						formation: formation, backup: backup, members: members,
						tls: bits&1 != 0, users: bits&2 != 0, audit: bits&4 != 0,
						replaceAfter: bits&8 != 0, ranAlone: bits&16 != 0,
						clusterKey: bits&32 != 0, replica: bits&64 != 0,
					})
				}
			}
		}
	}
	return slices.DeleteFunc(all, func(s setup) bool { return !s.isPossible() })
}

// step is a mishap with its repair, or a piece of ordinary work. A step that comes from a table has
// the name of its row after a colon, as in "withdraw:password".
type step string

const (
	stepKill          step = "kill"
	stepWipe          step = "wipe"
	stepFullDisk      step = "full-disk"
	stepSupervisor    step = "supervisor"
	stepNewAddresses  step = "new-addresses"
	stepFirewall      step = "firewall"
	stepLostMajority  step = "lost-majority"
	stepAllLost       step = "all-lost"
	stepStaleCopy     step = "stale-copy"
	stepOtherSettings step = "other-settings"
	stepFullQuota     step = "full-quota"
	stepFullPrefix    step = "full-prefix"
	stepUnmounted     step = "unmounted-share"
	stepLostPassword  step = "lost-password"
	stepTwoOperators  step = "two-operators"
	stepCutLink       step = "cut-link"
	stepSwapped       step = "swapped-volumes"
	stepDeleted       step = "deleted-directory"

	stepGrow     step = "grow"
	stepShrink   step = "shrink"
	stepReplace  step = "replace"
	stepRenew    step = "renew-certificates"
	stepUpgrade  step = "upgrade"
	stepUndo     step = "undo"
	stepRestore  step = "restore"
	stepReadd    step = "re-add"
	stepBusyJoin step = "busy-join"

	// Each of these steps is a table of mishaps, see tables.
	stepSlip     step = "slip"
	stepBurst    step = "burst"
	stepWithdraw step = "withdraw"
	stepAccounts step = "accounts"
	stepDamage   step = "damage"

	// stepAgain repeats the step before it, with the same choices.
	stepAgain step = "again"

	// stepSecondSite can only be the last step. The others expect one cluster, and the release of
	// stepUpgrade refuses the directories of a site.
	stepSecondSite step = "second-site"
	// stepNeighbour can only be the last step too. It plays all rows of its table, which share the
	// cost of founding another cluster.
	stepNeighbour step = "neighbour"
)

// possibleSteps returns the steps that can happen to a set-up in any order. A step that needs more
// or fewer members first grows or shrinks the cluster.
func (s setup) possibleSteps() []step {
	steps := []step{
		stepSupervisor, stepNewAddresses,
		stepKill, stepWipe, stepFullDisk, stepFirewall, stepLostMajority, stepAllLost, stepStaleCopy,
		stepOtherSettings, stepFullQuota, stepFullPrefix, stepGrow, stepShrink, stepReplace, stepUpgrade,
		stepUndo, stepRestore, stepTwoOperators, stepCutLink, stepSwapped, stepDeleted,
		stepReadd, stepBusyJoin, stepSlip, stepBurst, stepDamage,
	}
	if s.users {
		steps = append(steps, stepLostPassword, stepAccounts)
	}
	if s.users || s.clusterKey {
		steps = append(steps, stepWithdraw)
	}
	if s.tls && !s.clusterKey {
		steps = append(steps, stepRenew)
	}
	if s.backup != noBackup {
		steps = append(steps, stepUnmounted)
	}
	return steps
}

// stepsPerPlan is large enough for most steps to meet a cluster that earlier steps have changed,
// and small enough for a plan to take a few minutes. A plan also repeats one of them.
const stepsPerPlan = 7

// extraLots has the steps with large tables. They take part in the draw so many more times.
var extraLots = map[step]int{stepSlip: 5, stepBurst: 2, stepDamage: 2}

// lastSteps returns the steps of which a plan may end with one. Each takes as long as several
// others. A neighbour shares the target of the backup, so it needs one.
func (s setup) lastSteps() []step {
	if s.backup == noBackup {
		return []step{stepSecondSite}
	}
	return []step{stepSecondSite, stepNeighbour}
}

// plansPerLastStep says that one in so many plans ends with a step.
var plansPerLastStep = map[step]int{stepSecondSite: 3, stepNeighbour: 8}

// plan is what a seed means.
type plan struct {
	setup
	steps []step
}

// drawPlan returns the plan of a seed.
func drawPlan(seed uint64, setups []setup) plan {
	random := rand.New(rand.NewPCG(seed, 0))
	p := plan{setup: setups[random.IntN(len(setups))]}

	var lots []string
	for _, s := range p.possibleSteps() {
		for i := range 1 + extraLots[s] {
			lots = append(lots, fmt.Sprint(s, " ", i))
		}
	}
	for _, lot := range shuffle(lots, fmt.Sprint(seed))[:stepsPerPlan] {
		name, _, _ := strings.Cut(lot, " ")
		p.steps = append(p.steps, step(name))
	}

	p.steps = slices.Insert(p.steps, 1+random.IntN(stepsPerPlan), stepAgain)
	for _, last := range p.lastSteps() {
		if random.IntN(plansPerLastStep[last]) == 0 {
			p.steps = append(p.steps, last)
			break
		}
	}
	return p
}

// shuffle returns names in an order that depends on a salt. A further name leaves the order of the
// others unchanged, so most seeds keep their plans when the test gets a step or a row.
func shuffle(names []string, salt string) []string {
	ranks := map[string]string{}
	for _, name := range names {
		sum := sha256.Sum256([]byte(salt + " " + name))
		ranks[name] = string(sum[:])
	}
	return slices.SortedFunc(slices.Values(names), func(a, b string) int { return strings.Compare(ranks[a], ranks[b]) })
}

func (p plan) String() string { return fmt.Sprint(p.choices(), " ", p.steps) }

// pair is a choice of the set-up together with a step.
type pair struct {
	choice string
	step   step
}

func (p plan) pairs() (all []pair) {
	for _, choice := range p.choices() {
		for _, step := range p.steps {
			all = append(all, pair{choice, step})
		}
	}
	return all
}

// possiblePairs returns the set of all pairs that a plan can have.
func possiblePairs(setups []setup) map[pair]bool {
	all := map[pair]bool{}
	for _, s := range setups {
		for _, p := range (plan{s, slices.Concat(s.possibleSteps(), s.lastSteps(), []step{stepAgain})}).pairs() {
			all[p] = true
		}
	}
	return all
}

// coveringSeeds returns a few seeds whose plans together have every possible pair. It takes the
// seed with the most missing pairs again and again.
func coveringSeeds(setups []setup) (seeds []uint64) {
	const candidates = 2000
	pairsOf := make([][]pair, candidates)
	for i := range pairsOf {
		pairsOf[i] = drawPlan(uint64(i+1), setups).pairs()
	}

	for missing := possiblePairs(setups); len(missing) > 0; {
		gains := make([]int, candidates)
		for i, pairs := range pairsOf {
			for _, p := range pairs {
				if missing[p] {
					gains[i]++
				}
			}
		}
		best := slices.Index(gains, slices.Max(gains))
		if gains[best] == 0 {
			panic(fmt.Sprint("no seed has the pairs ", missing))
		}

		seeds = append(seeds, uint64(best+1))
		for _, p := range pairsOf[best] {
			delete(missing, p)
		}
	}
	return seeds
}
