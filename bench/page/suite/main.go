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
	"regexp"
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
	{"apiserver", "-rounds", 3, "One kube-apiserver runs on three members with default flags."},
	{"distance", "-rounds", 3, "Three members have a network namespace each, with delay between them."},
}

func main() {
	name := flag.String("name", "failover", "the benchmark: failover, apiserver or distance")
	path := flag.String("json", "bin/bench-suite.json", "the file that gets the report")
	rounds := flag.Int("rounds", 0, "the number of rounds; 0 is that of the published figures")
	apiServer := flag.String("kube-apiserver", "", "the program for the benchmark apiserver")
	flag.Parse()

	err := fmt.Errorf("there is no benchmark %q", *name)
	if i := slices.IndexFunc(suites, func(s suite) bool { return s.name == *name }); i >= 0 {
		err = suites[i].run(context.Background(), *path, *apiServer, cmp.Or(*rounds, suites[i].rounds))
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "suite:", err)
		os.Exit(1)
	}
}

// run measures, and writes the report to path. It refuses a busy machine. A benchmark that has
// only missed a goal gets its report, and still returns an error.
func (s suite) run(ctx context.Context, path, apiServer string, rounds int) (err error) {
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
	if apiServer != "" {
		cmd.Args = append(cmd.Args, "KUBE_APISERVER="+apiServer)
	}
	if failure := cmd.Run(); failure != nil {
		defer func() { err = errors.Join(fmt.Errorf("make %s: %w", target, failure), err) }()
	}

	rows, err := os.ReadFile(rowsFile)
	if err != nil {
		return err
	}
	if apiServer != "" {
		version, err := exec.CommandContext(ctx, apiServer, "--version").Output()
		if err != nil {
			return fmt.Errorf("ask %s for its version: %w", apiServer, err)
		}
		r.Kubernetes = string(regexp.MustCompile(`\d+\.\d+\.\d+(-(alpha|beta|rc)\.\d+)?`).Find(version))
	}
	if err := json.Unmarshal(rows, &r.Rows); err != nil {
		return fmt.Errorf("decode the benchmark's rows: %w", err)
	}
	return r.WriteFile(path)
}
