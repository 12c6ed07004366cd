// Command failover runs `make bench-failover` in the current directory, and writes its figures as a
// report. That benchmark is in the module of the tests, which cannot import package measure.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"time"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/measure"
)

func main() {
	path := flag.String("json", "bin/bench-failover.json", "the file that gets the report")
	rounds := flag.Int("rounds", 30, "how often to kill the leader")
	flag.Parse()
	if err := run(context.Background(), *path, *rounds); err != nil {
		fmt.Fprintln(os.Stderr, "failover:", err)
		os.Exit(1)
	}
}

// run measures failovers, and writes the report to path. It refuses a busy machine.
func run(ctx context.Context, path string, rounds int) (err error) {
	r := measure.NewReport("failover", time.Now(), rounds, measure.Reference, goals.Dolmen)
	r.Command = fmt.Sprintf(`make bench-failover ARGS="-kills %d"`, rounds)
	r.Conditions = []string{"Three members get 100 puts a second from one clientv3 with all endpoints."}
	if err := r.WatchIdle(); err != nil {
		return err
	}

	dir, err := os.MkdirTemp("", "failover")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	rowsFile := filepath.Join(dir, "rows.json")
	cmd := exec.CommandContext(ctx, "make", "bench-failover", fmt.Sprintf("ARGS=-kills %d -rows %q", rounds, rowsFile))
	cmd.Stdout, cmd.Stderr = os.Stdout, os.Stderr
	if err := cmd.Run(); err != nil {
		return fmt.Errorf("make bench-failover: %w", err)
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
