// Package parts divides the CPU time of a request among the parts of Dolmen, based on CPU
// profiles.
package parts

import (
	"fmt"
	"slices"
	"strings"

	"github.com/google/pprof/profile"

	"github.com/dolmen-io/dolmen/bench/measure"
)

const internal = "github.com/dolmen-io/dolmen/internal/"

// parts are in the order of the table: those that a request passes, then those of the Go runtime. A
// sample belongs to a part if the name of its function begins with one of the part's words. A
// function that belongs to no part, such as an allocation or a copy, counts for its caller.
var parts = []struct {
	name  string
	words []string
}{
	{"kernel: network, disk", []string{"syscall.", "internal/runtime/syscall"}},
	{"transport", []string{internal + "rpc", "google.golang.org/grpc"}},
	{"services", []string{internal + "api/", internal + "member", internal + "server"}},
	{"consensus", []string{internal + "consensus", "go.etcd.io/raft/"}},
	{"log", []string{internal + "wal", "go.etcd.io/etcd/server/v3/storage/wal"}},
	{"state and index", []string{internal + "state"}},
	{"watch", []string{internal + "watch"}},
	{"engine", []string{internal + "engine", "github.com/cockroachdb/pebble/"}},
	{"garbage collection",
		[]string{"runtime.gc", "runtime._GC", "runtime.(*gcWork)", "runtime.wbBufFlush", "runtime.(*sweep",
			"runtime.sweepone", "runtime.bgsweep", "runtime.bgscavenge"}},
	// Waking a goroutine runs on the stack of the goroutine that wakes it. The rest of the
	// scheduler runs on stacks that contain no other part.
	{"scheduling and the rest", []string{"runtime.ready", "runtime.wakep", "runtime.startm"}},
}

// Report divides the time of requests in some scenarios.
type Report struct {
	Date      string
	Machine   measure.Machine
	Scenarios []Scenario
}

// Scenario is the division for the requests of one scenario.
type Scenario struct {
	Name string
	// Samples is the number of samples in the profiles. With few samples the shares are not
	// reliable.
	Samples int
	Parts   []Part
}

// Part is the time that a part takes of a request: as a fraction of 1, and in microseconds.
type Part struct {
	Name         string
	Share        float64
	Microseconds float64
}

// DivideTime divides the duration of a request, in microseconds, in proportion to the samples of
// the profiles.
func DivideTime(name string, microseconds float64, profiles ...*profile.Profile) (Scenario, error) {
	s := Scenario{Name: name}
	counts := make([]int, len(parts))
	for _, p := range profiles {
		for _, sample := range p.Sample {
			n := int(sample.Value[0]) // the first value in Go's CPU profiles is the count, the second the time
			counts[partOf(sample)] += n
			s.Samples += n
		}
	}
	if s.Samples == 0 {
		return s, fmt.Errorf("the profiles of %q have no samples: measure for a longer time", name)
	}
	for i, n := range counts {
		share := float64(n) / float64(s.Samples)
		s.Parts = append(s.Parts, Part{parts[i].name, share, share * microseconds})
	}
	return s, nil
}

// partOf returns the index of the part that the deepest matching frame belongs to, or the last part
// if no frame matches.
func partOf(sample *profile.Sample) int {
	for _, location := range sample.Location { // the deepest frame comes first, also among inlined functions
		for _, line := range location.Line {
			for i, part := range parts {
				if slices.ContainsFunc(part.words, func(word string) bool {
					return strings.HasPrefix(line.Function.Name, word)
				}) {
					return i
				}
			}
		}
	}
	return len(parts) - 1
}

// Markdown returns the report as a table.
func (r *Report) Markdown() string {
	rows := [][]string{{"us per request (share)"}}
	for _, part := range parts {
		rows = append(rows, []string{part.name})
	}
	rows = append(rows, []string{"all"}, []string{"samples"})
	for _, s := range r.Scenarios {
		cells, all := []string{s.Name}, 0.
		for _, part := range s.Parts {
			cell := "0"
			if part.Share > 0 {
				cell = fmt.Sprintf("%s (%.0f%%)", measure.FormatNumber(part.Microseconds), 100*part.Share)
			}
			cells = append(cells, cell)
			all += part.Microseconds
		}
		for i, cell := range append(cells, measure.FormatNumber(all), fmt.Sprint(s.Samples)) {
			rows[i] = append(rows[i], cell)
		}
	}
	var b strings.Builder
	fmt.Fprintf(&b, "%s, %s.\n\n", r.Date, r.Machine)
	for i, row := range rows {
		fmt.Fprintf(&b, "| %s |\n", strings.Join(row, " | "))
		if i == 0 {
			fmt.Fprintf(&b, "|---|%s\n", strings.Repeat("--:|", len(r.Scenarios)))
		}
	}
	return b.String()
}
