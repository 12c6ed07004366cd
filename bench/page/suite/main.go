// Command suite runs a benchmark of the module of the tests with make, in the current directory, and
// writes its figures as a report. That module cannot import package measure.
package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"time"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/measure"
)

// suite is a benchmark with the target bench-NAME, which takes the flag -rows.
type suite struct {
	name       string
	roundsFlag string
	rounds     int
	conditions string
}

var suites = []suite{
	{"failover", "-kills", 30, "Three members get 100 puts a second from one clientv3 with all endpoints."},
	{"distance", "-rounds", 3, "Three members have a network namespace each, with delay between them."},
}

func main() {
	name := flag.String("name", "failover", "the benchmark: failover or distance")
	path := flag.String("json", "bin/bench-suite.json", "the file that gets the report")
	rounds := flag.Int("rounds", 0, "the number of rounds; 0 is that of the published figures")
	flag.Parse()

	err := fmt.Errorf("there is no benchmark %q", *name)
	if i := slices.IndexFunc(suites, func(s suite) bool { return s.name == *name }); i >= 0 {
		err = suites[i].run(context.Background(), *path, cmp.Or(*rounds, suites[i].rounds))
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "suite:", err)
		os.Exit(1)
	}
}

// run measures, and writes the report to path. It refuses a busy machine.
func (s suite) run(ctx context.Context, path string, rounds int) (err error) {
	target, args := "bench-"+s.name, fmt.Sprint(s.roundsFlag, " ", rounds)
	r := measure.NewReport(s.name, time.Now(), rounds, measure.Reference, goals.Dolmen)
	r.Command = fmt.Sprintf("make %s ARGS=%q", target, args)
	r.Conditions = []string{s.conditions}
	if err := r.WatchIdle(); err != nil {
		return err
	}

	dir, err := os.MkdirTemp("", s.name)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	rowsFile := filepath.Join(dir, "rows.json")
	cmd := exec.CommandContext(ctx, "make", target, fmt.Sprintf("ARGS=%s -rows %q", args, rowsFile))
	cmd.Stdout, cmd.Stderr = os.Stdout, os.Stderr
	if err := cmd.Run(); err != nil {
		return fmt.Errorf("make %s: %w", target, err)
	}

	rows, err := os.ReadFile(rowsFile)
	if err != nil {
		return err
	}
	if err := json.Unmarshal(rows, &r.Rows); err != nil {
		return fmt.Errorf("decode the benchmark's rows: %w", err)
	}
	return r.WriteFile(path)
}
