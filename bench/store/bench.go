package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strings"
	"time"

	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

// bench is a run of the benchmark.
type bench struct {
	options
	began  time.Time
	report *measure.Report
}

func newBench(o options) *bench {
	began := time.Now()
	r := measure.NewReport("storage", began, o.rounds, append([]string{measure.Reference}, o.engines...)...)
	r.Command, r.Conditions = reproduceCommand(os.Args[1:]), o.describeConditions()
	if slices.Contains(o.groups, groupGrowth) {
		r.Columns = growthColumns()
	}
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
	if kept == "" {
		return "make bench-store"
	}
	return fmt.Sprintf("make bench-store ARGS=%q", kept[1:])
}

// etcdVersion returns the version of the etcd module that is measured.
func etcdVersion() string {
	if info, ok := debug.ReadBuildInfo(); ok {
		for _, m := range info.Deps {
			if m.Path == "go.etcd.io/etcd/server/v3" {
				return m.Version[1:]
			}
		}
	}
	return ""
}

// logProgress writes a progress line to standard error.
func (b *bench) logProgress(format string, args ...any) {
	fmt.Fprintf(os.Stderr, "%4.0fs  %s\n", time.Since(b.began).Seconds(), fmt.Sprintf(format, args...))
}

func (b *bench) run() error {
	if err := b.report.WatchIdle(); err != nil {
		b.logProgress("docs/performance.md will not take these figures: %v", err)
	}
	for _, g := range []struct {
		name string
		run  func() error
	}{
		{groupReads, b.measureReads},
		{groupWhole, b.measureStores},
		{groupCompaction, b.measureCompactions},
		{groupServers, b.measureServers},
		{groupGrowth, b.measureGrowth},
	} {
		if !slices.Contains(b.groups, g.name) {
			continue
		}
		if err := g.run(); err != nil {
			return fmt.Errorf("%s: %w", g.name, err)
		}
	}
	return nil
}

// subjectOrder returns the subjects in the order of a round. Each round begins with another one.
func (b *bench) subjectOrder(round int) []string {
	n := round % len(b.report.Subjects)
	return slices.Concat(b.report.Subjects[n:], b.report.Subjects[:n])
}

// eachSubject calls fn for each subject in each round, with a new directory that is removed
// afterwards.
func (b *bench) eachSubject(what string, fn func(subject, dir string) error) error {
	for round := range b.rounds {
		for _, subject := range b.subjectOrder(round) {
			b.logProgress("round %d of %d: %s of %s", round+1, b.rounds, what, subject)
			dir, err := os.MkdirTemp(b.dir, subject+"-")
			if err != nil {
				return err
			}
			if err := fn(subject, dir); err != nil {
				return fmt.Errorf("%s: %w", subject, err)
			}
			if err := os.RemoveAll(dir); err != nil {
				return err
			}
		}
	}
	return nil
}

// The names of the groups in the report.
const (
	wholeGroup      = "stores: load, restart, memory"
	readsGroup      = "stores: reads"
	compactionGroup = "stores: latencies without and during a compaction"
	serversGroup    = "servers"
	// Those of the group growth. The first three are columns of one table.
	pieceCPUGroup     = "CPU of each"
	pieceMemoryGroup  = "memory of each"
	pieceGrowthGroup  = "CPU of each, against a tenth of the load"
	grownRestartGroup = "restart"
)

// growthColumns are the columns of the table of the group growth.
func growthColumns() []measure.Column {
	return []measure.Column{
		{Group: pieceCPUGroup, Ratio: true},
		{Group: pieceMemoryGroup, Ratio: true},
		{Group: pieceGrowthGroup},
	}
}

// measureStores measures the load of each store in one process and its restart in another.
func (b *bench) measureStores() error {
	return b.eachSubject(fmt.Sprintf("load and restart with %d keys", b.keys), func(subject, dir string) error {
		err := b.runWorker(subject, dir, wholeGroup, order{Do: "load", Keys: b.keys},
			order{Do: "held", Name: "the load", Keys: b.keys})
		if err != nil {
			return err
		}
		return b.runWorker(subject, dir, wholeGroup, order{Do: "open", Keys: b.keys},
			order{Do: "held", Name: "a restart", Keys: b.keys})
	})
}

// measureCompactions measures latencies with and without a compaction. The stores are prepared
// once, and each round uses a copy.
func (b *bench) measureCompactions() error {
	prepared := map[string]string{}
	for _, subject := range b.report.Subjects {
		b.logProgress("%d keys overwritten %d times for the compaction of %s", b.compactKeys, b.overwrites, subject)
		dir, err := os.MkdirTemp(b.dir, subject+"-")
		if err != nil {
			return err
		}
		prepared[subject] = dir
		if err := b.runWorker(subject, dir, compactionGroup,
			order{Do: "overwrite", Keys: b.compactKeys, Times: b.overwrites}); err != nil {
			return fmt.Errorf("%s: %w", subject, err)
		}
	}
	return b.eachSubject("compaction under load", func(subject, dir string) error {
		dir = filepath.Join(dir, "copy")
		if err := os.CopyFS(dir, os.DirFS(prepared[subject])); err != nil {
			return err
		}
		return b.runWorker(subject, dir, compactionGroup, order{Do: "reopen", Keys: b.compactKeys},
			order{Do: "quiet", Keys: b.compactKeys}, order{Do: "compact", Keys: b.compactKeys})
	})
}

// runWorker starts a worker, gives it orders, and then closes its store and ends it.
func (b *bench) runWorker(subject, dir, group string, orders ...order) error {
	w, err := b.startWorker(subject, dir)
	if err != nil {
		return err
	}
	return errors.Join(w.execute(b.report, group, append(orders, order{Do: "close"})...), w.end())
}

// measureReads measures the reads of all stores in turns. Each store has its own process.
func (b *bench) measureReads() (err error) {
	workers := map[string]*process{}
	defer func() {
		for _, w := range workers {
			err = errors.Join(err, w.end())
		}
	}()
	for _, subject := range b.report.Subjects {
		b.logProgress("%d keys for the reads of %s", b.readKeys, subject)
		dir, err := os.MkdirTemp(b.dir, subject+"-")
		if err != nil {
			return err
		}
		w, err := b.startWorker(subject, dir)
		if err != nil {
			return err
		}
		workers[subject] = w
		if err := w.execute(b.report, readsGroup, order{Do: "history", Keys: b.readKeys}); err != nil {
			return fmt.Errorf("%s: %w", subject, err)
		}
	}
	for round := range b.rounds {
		b.logProgress("round %d of %d: reads", round+1, b.rounds)
		for _, name := range readNames(b.readKeys) {
			for _, subject := range b.subjectOrder(round) {
				if err := workers[subject].execute(b.report, readsGroup, order{Do: "read", Name: name}); err != nil {
					return fmt.Errorf("%s: %s: %w", subject, name, err)
				}
			}
		}
	}
	for _, w := range workers {
		err = errors.Join(err, w.execute(b.report, readsGroup, order{Do: "close"}))
	}
	return err
}

// process is a running worker.
type process struct {
	*proc.Process
	orders  io.WriteCloser
	encoder *json.Encoder
	decoder *json.Decoder
	subject string
}

// startWorker starts this program as a worker for one store.
func (b *bench) startWorker(subject, dir string) (*process, error) {
	self, err := os.Executable()
	if err != nil {
		return nil, err
	}
	text, err := json.Marshal(workerConfig{
		Subject:   subject,
		Dir:       filepath.Clean(dir),
		ValueSize: b.valueSize,
		Profiles:  b.profiles,
		Quiet:     b.quiet,
		Call:      b.call,
		CPU:       b.cpu,
	})
	if err != nil {
		return nil, err
	}
	cmd := exec.Command(self)
	cmd.Env = append(os.Environ(), workerVariable+"="+string(text))
	cmd.Stderr = os.Stderr
	orders, err := cmd.StdinPipe()
	if err != nil {
		return nil, err
	}
	p, err := proc.StartGroup(cmd)
	if err != nil {
		return nil, err
	}
	return &process{p, orders, json.NewEncoder(orders), json.NewDecoder(p.Follow()), subject}, nil
}

// execute executes orders one after the other and adds their figures to a report.
func (p *process) execute(r *measure.Report, group string, orders ...order) error {
	for _, o := range orders {
		if err := p.encoder.Encode(o); err != nil {
			return err
		}
		var a answer
		if err := p.decoder.Decode(&a); err != nil {
			return fmt.Errorf("the process ended: %w", err)
		}
		if a.Error != "" {
			return fmt.Errorf("%s: %s", o.Do, a.Error)
		}
		for _, f := range a.Figures {
			r.Add(group, p.subject, f)
		}
	}
	return nil
}

// end ends the worker and waits for its exit.
func (p *process) end() error {
	_ = p.orders.Close() // fails if the worker has ended
	return p.Wait()
}
