package main

import (
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/server"
)

// bench is a run of the benchmark.
type bench struct {
	options
	began  time.Time
	report *measure.Report
}

func newBench(o options) *bench {
	began := time.Now()
	r := measure.NewReport("growth", began, o.rounds, append([]string{measure.Reference}, o.engines...)...)
	r.Command, r.Conditions = reproduceCommand(os.Args[1:]), o.describeConditions()
	r.Columns = growthColumns()
	return &bench{options: o, began: began, report: r}
}

// reproduceCommand returns the command that reproduces the report, with the given flags except
// those that name paths.
func reproduceCommand(args []string) string {
	kept := ""
	for i := 0; i < len(args); i++ {
		name, _, whole := strings.Cut(strings.TrimLeft(args[i], "-"), "=")
		text := args[i]
		if !whole && i+1 < len(args) && !strings.HasPrefix(args[i+1], "-") {
			i++
			text += " " + args[i]
		}
		if !slices.Contains([]string{"json", "dir", "dolmen", "etcd"}, name) {
			kept += " " + text
		}
	}
	return "cd bench && go run ./growth" + kept
}

// logProgress writes a progress line to standard error.
func (b *bench) logProgress(format string, args ...any) {
	fmt.Fprintf(os.Stderr, "%4.0fs  %s\n", time.Since(b.began).Seconds(), fmt.Sprintf(format, args...))
}

func (b *bench) run() error {
	if err := b.report.WatchIdle(); err != nil {
		b.logProgress("bench/REPORT.md will not take these figures: %v", err)
	}
	return b.measureGrowth()
}

// subjectOrder returns the subjects in the order of a round. Each round begins with another one.
func (b *bench) subjectOrder(round int) []string {
	n := round % len(b.report.Subjects)
	return slices.Concat(b.report.Subjects[n:], b.report.Subjects[:n])
}

// The names of the groups in the report. The first three are columns of one table.
const (
	pieceCPUGroup     = "CPU of each"
	pieceMemoryGroup  = "memory of each"
	pieceGrowthGroup  = "CPU of each, against a tenth of the load"
	grownRestartGroup = "restart"
)

// growthColumns are the columns of the table.
func growthColumns() []measure.Column {
	return []measure.Column{
		{Group: pieceCPUGroup, Ratio: true},
		{Group: pieceMemoryGroup, Ratio: true},
		{Group: pieceGrowthGroup},
	}
}

// loadedServer is the server of a subject, with its directory.
type loadedServer struct {
	*server.Server
	subject string
	dir     string
}

// newServer prepares a server with the flags of all, and with some more.
func (b *bench) newServer(programs server.Programs, subject string, flags ...string) (*loadedServer, error) {
	dir, err := os.MkdirTemp(b.dir, subject+"-")
	if err != nil {
		return nil, err
	}
	binary, args := programs.Etcd, []string(nil)
	if subject != measure.Reference {
		binary, args = programs.Dolmen, []string{"--storage-engine=" + subject}
	}
	s, err := server.New(binary, dir, slices.Concat(args, b.serverFlags, flags)...)
	return &loadedServer{Server: s, subject: subject, dir: dir}, err
}

// keyName returns the key with number i. Consecutive numbers are in different namespaces.
func keyName(i int) []byte {
	return fmt.Appendf(nil, "/registry/pods/namespace-%02d/pod-%08d", i%100, i/100)
}

// randomValue returns a value that does not compress. It is the same for all subjects.
func randomValue(key int, generation byte, size int) []byte {
	seed := [32]byte{generation}
	copy(seed[1:], keyName(key)[len("/registry/pods/"):])
	value := make([]byte, size)
	_, _ = rand.NewChaCha8(seed).Read(value) // it never fails
	return value
}
