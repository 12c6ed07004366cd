//go:build outages

package operator

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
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

	upgrades := slices.ContainsFunc(seeds, func(seed uint64) bool {
		return slices.Contains(planOf(seed, setups).steps, stepUpgrade)
	})
	preparePrograms(t, upgrades)

	for _, seed := range seeds {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			t.Parallel()
			out, err := site.Reenter(t, "-test.run=^TestOperator$", "-test.v", "-test.timeout=30m",
				fmt.Sprint("-seeds=", seed), "-steps="+*stepsFlag,
				"-program="+*programFlag, "-previous="+*previousFlag).CombinedOutput()
			t.Logf("%v\n%s", planOf(seed, setups), out)
			require.NoError(t, err, "repeat it with: make test-operator OPERATOR_SEEDS=%d", seed)
		})
	}
}

func parseSeeds(t *testing.T, setups []setup) (seeds []uint64) {
	for word := range strings.SplitSeq(*seedsFlag, ",") {
		switch word {
		case "covering":
			seeds = append(seeds, coveringSeeds(setups)...)
		case "fresh":
			for range coveringSeeds(setups) {
				seeds = append(seeds, rand.Uint64N(1e9))
			}
		default:
			seed, err := strconv.ParseUint(word, 10, 64)
			require.NoError(t, err, "-seeds")
			seeds = append(seeds, seed)
		}
	}
	return seeds
}

// planOf returns the plan of a seed, with the steps of -steps if there are any.
func planOf(seed uint64, setups []setup) plan {
	p := drawPlan(seed, setups)
	if *stepsFlag != "" {
		p.steps = nil
		for name := range strings.SplitSeq(*stepsFlag, ",") {
			p.steps = append(p.steps, step(name))
		}
	}
	return p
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

// operator runs one cluster through the steps of a plan.
type operator struct {
	setup
	t      *testing.T
	site   *site.Site
	random *rand.Rand // draws the details of steps
	pages  map[string]string

	// machines has all machines that were ever created, and members those that should be voters
	// now.
	machines, members []*machine
	standby           []*machine // the members of the other site, if there is one
	ledger            *ledger
	audited           auditState
	// wantedLeader, if set, gets the leadership back during each wait.
	wantedLeader *machine
	// recipient is the public key of an encrypted backup.
	recipient string
	// names counts the names that the operator has made up, such as those of files.
	names int
}

// play plays a plan on a new site.
func play(t *testing.T, seed uint64, p plan) {
	o := &operator{
		setup: p.setup, t: t, random: rand.New(rand.NewPCG(seed, 1)), ledger: newLedger(),
		pages: map[string]string{}, audited: newAuditState(),
	}
	for _, name := range []string{"archive.md", "certificates.md", "recover.md", "snapshots.md", "undo.md"} {
		text, err := os.ReadFile(filepath.Join("../../docs", name))
		require.NoError(t, err)
		o.pages[name] = string(text)
	}
	o.site = site.New(t)
	o.site.Note("Seed %d: %v", seed, p)
	t.Cleanup(o.reportFailure)

	actions := map[step]func(){
		stepSupervisor: o.forceTooEarly, stepNewAddresses: o.changeAddresses,
		stepKill: o.kill, stepWipe: o.wipe, stepFullDisk: o.fillDisk, stepFirewall: o.firewall,
		stepLostMajority: o.loseMajority, stepAllLost: o.loseAll, stepStaleCopy: o.startStaleCopy,
		stepOtherSettings: o.changeSettings, stepFullQuota: o.fillQuota, stepFullPrefix: o.fillPrefix,
		stepGrow: o.grow, stepShrink: o.shrink, stepReplace: o.moveMember, stepRenew: o.renewCertificates,
		stepUpgrade: o.upgrade, stepUndo: o.undo, stepRestore: o.restoreEarlierState,
		stepUnmounted: o.unmountShare, stepLostPassword: o.losePassword, stepTwoOperators: o.workAtOnce,
		stepSecondSite: o.runSecondSite, stepCutLink: o.cutLink, stepSwapped: o.swapVolumes,
		stepDeleted: o.deleteDirectory,
	}
	o.runStep("install", o.install)
	for _, name := range p.steps {
		require.Contains(t, actions, name)
		o.runStep(name, actions[name])
	}
}

// runStep runs a step, and checks that it leaves a healthy cluster.
func (o *operator) runStep(name step, action func()) {
	began := time.Now()
	o.site.Note("---- %s, at %s", name, began.UTC().Format(time.TimeOnly))
	defer func() { o.t.Logf("%s: %.0f s, %d members", name, time.Since(began).Seconds(), len(o.members)) }()

	action()
	o.checkRepaired()
	o.checkAudit(name)
	o.tidyUp()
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
	for _, m := range o.machines {
		servertest.WriteFile(o.t, dir, m.Name+".log", []byte(m.Journal()))
	}
	o.t.Logf("the script and the members' logs are in %s", dir)
}

// The checks of the package's comment, as failures name them.
const (
	oneCluster  = "check 1, one cluster"
	nothingLost = "check 2, nothing lost"
	trueStatus  = "check 3, a true status"
	goodAdvice  = "check 4, advice that works"
	equalGuards = "check 5, equal guards"
	fullAudit   = "check 6, a full audit log"
)

// complain reports a failed check that leaves the cluster intact. The test fails, but goes on to
// find more.
func (o *operator) complain(check, format string, args ...any) {
	o.t.Helper()
	text := fmt.Sprintf("FAILED %s: %s", check, fmt.Sprintf(format, args...))
	o.site.Note("%s", text)
	o.t.Error(text)
}

// violate reports a failed check, and ends the test.
func (o *operator) violate(check, format string, args ...any) {
	o.t.Helper()
	o.complain(check, format, args...)
	o.t.FailNow()
}

const (
	// patience is how long the operator waits for the effect of a command. The machine that runs
	// the test may be very busy.
	patience = time.Minute
	// pollInterval is the pause between two looks at something that the operator waits for.
	pollInterval = 500 * time.Millisecond
)

// poll calls look until it returns nil. After the timeout it returns the last error.
func poll(timeout time.Duration, look func() error) error {
	deadline := time.Now().Add(timeout)
	for {
		err := look()
		if err == nil || time.Now().After(deadline) {
			return err
		}
		time.Sleep(pollInterval)
	}
}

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
