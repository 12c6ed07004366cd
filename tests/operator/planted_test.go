//go:build outages

package operator

import (
	"flag"
	"regexp"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

var plantedFlag = flag.String("planted", "", "the check whose fault a -program of TestPlantedFaults is to have; "+
	"the seed ends when that check fails")

// TestPlantedFaults tests the checks: each one must find its fault of plantedFaults.
func TestPlantedFaults(t *testing.T) {
	program, err := proc.Program{
		Path: "dolmen-planted", Package: proc.DolmenPackage, Flags: []string{plantFaults(t).Flag(t)},
	}.Build(t.Context())
	require.NoError(t, err)

	setups := allSetups()
	for _, f := range plantedFaults {
		t.Run(f.check, func(t *testing.T) {
			t.Parallel()
			seed := uint64(1)
			for drawPlan(seed, setups).setup != f.setup {
				seed++
			}

			out, _ := enterSite(t, seed, "-steps="+f.steps, "-program="+program, "-planted="+f.check) // it must fail

			// The further lines of a message are indented more than its first one.
			pattern := `FAILED at [^,]*, ` + regexp.QuoteMeta(f.check) + `: .*(\n {8}.*)*`
			failure := regexp.MustCompile(pattern).Find(out)
			if !regexp.MustCompile("(?s)" + f.text).Match(failure) {
				t.Fatalf("seed %d with the steps %s has not found the fault by %q:\n%s", seed, f.steps, f.text, out)
			}
			t.Logf("seed %d: %.300s", seed, failure)
		})
	}
}
