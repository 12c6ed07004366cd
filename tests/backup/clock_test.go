package backup

import (
	"fmt"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

// clockVariable says by how many seconds the clock of a process is ahead, if its program was built
// by buildWithClock.
const clockVariable = "CLOCK_AHEAD"

// clockReader is what buildWithClock adds to the package time.
const clockReader = `package time

import "syscall"

var secondsAhead = readSecondsAhead()

func readSecondsAhead() int64 {
	text, _ := syscall.Getenv("` + clockVariable + `")
	seconds, _ := atoi(text)
	return int64(seconds)
}
`

// sourceDir is the directory of our module.
var sourceDir = filepath.Dir(harness.ModuleDir())

// buildWithClock builds our program from a directory, with a time.Now that clockVariable moves. It
// lies below a name beside the other programs of the tests: all tests of a run share it. Go
// programs ask the kernel without the C library, and time namespaces have the same date, so nothing
// outside the program can give it another one.
func buildWithClock(t *testing.T, directory, name string) (program string) {
	t.Helper()
	const reading = "sec, nsec, mono := runtimeNow()\n"
	overlay := harness.Overlay{}
	source := overlay.EditLibrary(t, "time/time.go", reading, reading+"\tsec += secondsAhead\n")
	overlay[filepath.Join(filepath.Dir(source), "seconds_ahead.go")] = clockReader
	program, err := proc.Program{
		Path: name, Module: directory, Package: proc.DolmenPackage,
		Flags: []string{overlay.Flag(t)},
	}.Build(t.Context())
	require.NoError(t, err)
	return program
}

// launchWithClock has the clock of the first member ten minutes ahead. Those of the others are
// right.
func launchWithClock(i int) []string {
	ahead := 0
	if i == 0 {
		ahead = 600
	}
	return []string{"env", fmt.Sprintf("%s=%d", clockVariable, ahead)}
}
