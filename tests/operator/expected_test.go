package operator

import (
	"flag"
	"regexp"
	"testing"
)

var strictFlag = flag.Bool("strict", false, "fail for the expected failures too")

// The checks of the package's comment, as failures name them.
const (
	oneCluster    = "check 1, one cluster"
	nothingLost   = "check 2, nothing lost"
	trueStatus    = "check 3, a true status"
	goodAdvice    = "check 4, advice that works"
	equalGuards   = "check 5, equal guards"
	fullAudit     = "check 6, a full audit log"
	trueAnswers   = "check 7, true answers"
	cleanBreak    = "check 8, a clean break"
	endedAccess   = "check 9, withdrawn access"
	trueClaims    = "check 10, true claims"
	checkedConfig = "check 11, checked settings"
	fairShare     = "check 12, no one stops the others"
	repairedFiles = "check 13, repaired files"
	sparedOther   = "check 14, the other cluster is spared"
)

// expectedFailure is a known fault that has not been mended yet.
type expectedFailure struct {
	check string
	// step and text are patterns for the name of the step, and for the message of the check.
	step, text string
	fault      string
}

// expectedFailures is the one list of known faults. The change that mends a fault deletes its
// entry. An entry that no longer occurs does no harm, but would hide the fault's return.
var expectedFailures = []expectedFailure{}

// reportFailed fails the test for a failed check, unless the failure is expected.
func reportFailed(t *testing.T, check string, at step, text string) (isExpected bool) {
	t.Helper()
	for _, e := range expectedFailures {
		if !*strictFlag && e.check == check && regexp.MustCompile(e.step).MatchString(string(at)) &&
			regexp.MustCompile(e.text).MatchString(text) {
			t.Logf("EXPECTED at %s, %s (%s): %.300s", at, check, e.fault, text)
			return true
		}
	}
	t.Errorf("FAILED at %s, %s: %s", at, check, text)
	return false
}
