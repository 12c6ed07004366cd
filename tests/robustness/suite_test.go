package robustness

import (
	"flag"
	"testing"
)

// skipUnlessNamed skips a test that has a suite of its own, if all tests of the package run.
func skipUnlessNamed(t *testing.T) {
	t.Helper()
	if flag.Lookup("test.run").Value.String() == "" {
		t.Skip("it has a target of make, and runs only with -run")
	}
}
