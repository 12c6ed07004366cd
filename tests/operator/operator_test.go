//go:build outages

package operator

import (
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/site"
)

var (
	seedsFlag = flag.String("seeds", "covering", "the seeds, separated by commas; 'covering' is a set in which "+
		"each pair of a choice and a step occurs, and 'fresh' as many random seeds")
	stepsFlag = flag.String("steps", "", "the steps, separated by commas, instead of those of the seed")
	timeFlag  = flag.Duration("time", 0, "begin random seeds for this long, instead of those of -seeds")
	listFlag  = flag.Bool("list", false, "only print the plans of the seeds")

	programFlag  = flag.String("program", "", "the program to test, instead of one built from this tree")
	previousFlag = flag.String("previous", "", "the program of the last release, instead of a new build of it")
)

// TestOperator plays the plans of seeds. Each seed has its own process and site, and -parallel says
// how many run side by side.
func TestOperator(t *testing.T) {
	setups := allSetups()
	seeds := parseSeeds(t, setups)
	if site.IsInside() {
		play(t, seeds[0], planOf(seeds[0], setups))
		return
	}

	if *listFlag {
		for _, seed := range seeds {
			t.Logf("seed %d: %v", seed, planOf(seed, setups))
		}
		return
	}

	upgrades := slices.ContainsFunc(seeds, func(seed uint64) bool {
		return slices.Contains(planOf(seed, setups).steps, stepUpgrade)
	})
	preparePrograms(t, upgrades || *timeFlag > 0)

	if *timeFlag == 0 {
		for _, seed := range seeds {
			t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
				t.Parallel()
				playInSite(t, seed, setups)
			})
		}
		return
	}

	var sites sync.WaitGroup
	end := time.Now().Add(*timeFlag)
	for range flag.Lookup("test.parallel").Value.(flag.Getter).Get().(int) {
		sites.Go(func() {
			for time.Now().Before(end) {
				seed := freshSeed()
				t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) { playInSite(t, seed, setups) })
			}
		})
	}
	sites.Wait()
}

func freshSeed() uint64 { return rand.Uint64N(1e9) }

// enterSite plays a seed in a process with namespaces of its own, and returns its output.
func enterSite(t *testing.T, seed uint64, flags ...string) ([]byte, error) {
	common := []string{"-test.run=^TestOperator$", "-test.v", "-test.timeout=30m", fmt.Sprint("-seeds=", seed)}
	return site.Reenter(t, append(common, flags...)...).CombinedOutput()
}

// playInSite plays a seed with the flags of this process. It must pass.
func playInSite(t *testing.T, seed uint64, setups []setup) {
	out, err := enterSite(t, seed, "-steps="+*stepsFlag, fmt.Sprint("-strict=", *strictFlag),
		"-program="+*programFlag, "-previous="+*previousFlag, "-planted="+*plantedFlag)
	t.Logf("%v\n%s", planOf(seed, setups), out)
	require.NoError(t, err, "repeat it with: make test-operator OPERATOR_SEEDS=%d", seed)
	if strings.Contains(string(out), "--- SKIP") {
		t.Skip("the site has not played its whole plan; its output says why")
	}
}

func parseSeeds(t *testing.T, setups []setup) (seeds []uint64) {
	for word := range strings.SplitSeq(*seedsFlag, ",") {
		switch word {
		case "covering":
			seeds = append(seeds, coveringSeeds(setups)...)
		case "fresh":
			for range coveringSeeds(setups) {
				seeds = append(seeds, freshSeed())
			}
		default:
			seed, err := strconv.ParseUint(word, 10, 64)
			require.NoError(t, err, "-seeds")
			seeds = append(seeds, seed)
		}
	}
	return seeds
}

// planOf returns the plan of a seed, with the steps of -steps if there are any. It draws a row for
// each step that names only a table, unless the step also stands alone.
func planOf(seed uint64, setups []setup) plan {
	p := drawPlan(seed, setups)
	if *stepsFlag != "" {
		p.steps = nil
		for name := range strings.SplitSeq(*stepsFlag, ",") {
			p.steps = append(p.steps, step(name))
		}
	}

	for i, name := range p.steps {
		if table := tables[name]; table != nil && actions[name] == nil {
			rows := slices.Collect(maps.Keys(table(p.setup)))
			p.steps[i] += ":" + step(shuffle(rows, fmt.Sprint(seed, " ", i))[0])
		}
	}
	return p
}

// actions has the steps that stand alone.
var actions = map[step]func(*operator){
	stepSupervisor: (*operator).forceTooEarly, stepNewAddresses: (*operator).changeAddresses,
	stepKill: (*operator).kill, stepWipe: (*operator).wipe, stepFullDisk: (*operator).fillDisk,
	stepFirewall: (*operator).firewall, stepLostMajority: (*operator).loseMajority,
	stepAllLost: (*operator).loseAll, stepStaleCopy: (*operator).startStaleCopy,
	stepOtherSettings: (*operator).changeSettings, stepFullQuota: (*operator).fillQuota,
	stepFullPrefix: (*operator).fillPrefix, stepGrow: (*operator).grow, stepShrink: (*operator).shrink,
	stepReplace: (*operator).moveMember, stepRenew: (*operator).renewCertificates,
	stepUpgrade: (*operator).upgrade, stepUndo: (*operator).undo, stepRestore: (*operator).restoreEarlierState,
	stepUnmounted: (*operator).unmountShare, stepLostPassword: (*operator).losePassword,
	stepTwoOperators: (*operator).workAtOnce, stepSecondSite: (*operator).runSecondSite,
	stepCutLink: (*operator).cutLink, stepSwapped: (*operator).swapVolumes,
	stepDeleted: (*operator).deleteDirectory, stepReadd: (*operator).readd,
	stepBusyJoin: (*operator).joinBesideWrites, stepNeighbour: (*operator).workBesideNeighbour,
}

// table has mishaps of one kind, by the names of their rows. A name has no comma.
type table map[string]func(*operator)

// tables has the steps that come from tables. Each function returns the rows that fit a set-up.
var tables = map[step]func(setup) table{
	stepSlip: listSlips, stepBurst: listBursts, stepWithdraw: listWithdrawals, stepAccounts: listAccountWork,
	stepDamage: listDamages, stepNeighbour: listNeighbourWork,
}

// findAction returns what a step does, or nil if the set-up has no such step.
func (s setup) findAction(name step) func(*operator) {
	if kind, row, hasRow := strings.Cut(string(name), ":"); hasRow && tables[step(kind)] != nil {
		return tables[step(kind)](s)[row]
	}
	return actions[name]
}

// preparePrograms builds the programs that the flags do not name, and sets the flags.
func preparePrograms(t *testing.T, upgrades bool) {
	if upgrades && *previousFlag == "" {
		// The scripts of failures name this file, so it outlasts the test.
		*previousFlag = harness.BuildLatestRelease(t)
	}

	if *programFlag == "" {
		var err error
		*programFlag, err = harness.DolmenPath()
		require.NoError(t, err)
	}
}

// session is what the operators of two neighbouring clusters share.
type session struct {
	t      *testing.T
	site   *site.Site
	seed   uint64
	step   step       // the present one; a repeated step begins with "again:"
	random *rand.Rand // draws the details of the step
	pages  map[string]string
	// names counts the names that the operator has made up, such as those of files.
	names int
}

// operator runs one cluster through the steps of a plan.
type operator struct {
	*session
	setup
	// keyDir is the directory below home with the cluster key and the certificates of clients.
	keyDir string
	// neighbours has this cluster and staging, once that exists.
	neighbours []*neighbour

	// machines has all machines that were ever created, and members those that should be voters
	// now.
	machines, members []*machine
	standby           []*machine // the members of the other site, if there is one
	// readReplica is nil while the cluster has none.
	readReplica, proxy *machine

	ledger  *ledger
	history history
	audited auditState
	// withdrawn has the tenants whose access has ended.
	withdrawn []*tenant
	// witness is a write from the end of the last step, for the claims of status.
	witness witness
	// lastRestore is what the shell's history has of the last stepRestore.
	lastRestore rollback
	// temporary has settings that all members have during the present step.
	temporary settings
	// wantedLeader, if set, gets the leadership back during each wait.
	wantedLeader *machine
	// recipient is the public key of an encrypted backup.
	recipient string
}

func newOperator(shared *session, s setup, keyDir string) *operator {
	return &operator{
		session: shared, setup: s, keyDir: keyDir, ledger: newLedger(), audited: newAuditState(),
		history: history{doors: map[string]*door{}},
	}
}

// play plays a plan on a new site.
func play(t *testing.T, seed uint64, p plan) {
	o := newOperator(&session{t: t, seed: seed, pages: map[string]string{}}, p.setup, ".")
	for _, name := range []string{
		"archive.md", "certificates.md", "recover.md", "snapshots.md", "undo.md",
	} {
		text, err := os.ReadFile(filepath.Join("../../docs", name))
		require.NoError(t, err)
		o.pages[name] = string(text)
	}
	o.site = site.New(t)
	o.site.Note("Seed %d: %v", seed, p)
	if *plantedFlag == "" {
		t.Cleanup(o.reportFailure)
	} else {
		o.site.Must("printf %s " + site.Quote(*plantedFlag) + " >" + plantedMarker)
	}
	defer o.closeDoors()

	o.runStep("install", 0, (*operator).install)
	for i, name := range p.steps {
		first := i
		for p.steps[first] == stepAgain {
			first--
		}
		if name == stepAgain {
			name += ":" + p.steps[first]
		}
		action := o.findAction(p.steps[first])
		require.NotNil(t, action, "the set-up has no step %s", name)
		o.runStep(name, uint64(first+1), action)
	}
	o.endEpoch()
}

// runStep runs a step, and then checks all promises. Steps with the same number make the same
// random choices.
func (o *operator) runStep(name step, number uint64, action func(*operator)) {
	began := time.Now()
	o.step, o.random = name, rand.New(rand.NewPCG(o.seed, number+1))
	o.site.Note("---- %s, at %s", name, began.UTC().Format(time.TimeOnly))
	var acted time.Duration
	defer func() {
		o.t.Logf("%s: %.0f s, of which %.0f s for the step itself; %d members", name, time.Since(began).Seconds(),
			acted.Seconds(), len(o.members))
	}()

	action(o)
	acted = time.Since(began)
	o.checkPromises()
	o.tidyUp()
}

// isRepeated reports whether the present step repeats the one before it.
func (o *operator) isRepeated() bool { return strings.HasPrefix(string(o.step), string(stepAgain)) }

// checkPromises checks everything that must hold after a step, whichever step it was.
func (o *operator) checkPromises() {
	o.t.Helper()
	o.awaitServing(o.members...)
	o.tendDoors()
	o.checkRepaired()
	o.resumeClients()

	o.checkClaims()
	o.checkHistory()
	o.checkWithdrawn()
	o.checkAudit()
	o.checkStarts()
	o.checkSurvival()
	o.checkNeighbours()
}

// reportFailure prints the script and keeps the members' logs if the test has failed.
func (o *operator) reportFailure() {
	if !o.t.Failed() {
		return
	}
	o.t.Logf("the steps as a shell script:\n%s", o.site.Script())

	dir, err := os.MkdirTemp("", "dolmen-operator-")
	require.NoError(o.t, err)
	servertest.WriteFile(o.t, dir, "steps.sh", []byte(o.site.Script()))
	machines := o.machines
	for _, n := range o.neighbours {
		machines = append(without(machines, n.machines...), n.machines...)
	}
	for _, m := range machines {
		servertest.WriteFile(o.t, dir, m.Name+".log", []byte(m.Journal()))
	}
	o.t.Logf("the script and the members' logs are in %s", dir)
}

// complain reports a failed check that leaves the cluster intact. The test goes on to find more. It
// fails, unless the failure is expected.
func (o *operator) complain(check, format string, args ...any) (isExpected bool) {
	o.t.Helper()
	text := fmt.Sprintf(format, args...)
	o.site.Note("FAILED %s: %s", check, text)
	isExpected = reportFailed(o.t, check, o.step, text)
	if check == *plantedFlag {
		o.t.FailNow()
	}
	return isExpected
}

// violate reports a failed check, and ends the test.
func (o *operator) violate(check, format string, args ...any) {
	o.t.Helper()
	if o.complain(check, format, args...) {
		o.t.Skip("the cluster is broken by an expected failure")
	}
	o.t.FailNow()
}

// patience is how long the operator waits for the effect of a command. The machine that runs the
// test may be very busy.
const patience = time.Minute

// await calls look until it returns nil. The check fails if that takes longer than patience.
func (o *operator) await(check string, look func() error) {
	o.t.Helper()
	err := poll(patience, func() error {
		if o.wantedLeader != nil {
			if err := o.askToLead(o.wantedLeader); err != nil {
				return err
			}
		}
		return look()
	})
	if err != nil {
		o.violate(check, "after %v: %v", patience, err)
	}
}

// chance returns true once in n times.
func (o *operator) chance(n int) bool { return o.random.IntN(n) == 0 }

// newName returns a name that the operator has not used before.
func (o *operator) newName(prefix string) string {
	o.names++
	return fmt.Sprint(prefix, o.names)
}
