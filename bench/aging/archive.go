package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/objects"
	"github.com/dolmen-io/dolmen/bench/server"
	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

// An archive with the default settings, of a cluster that changes all the time.
const (
	segmentInterval = 5 * time.Second
	segmentsPerFull = int(6 * time.Hour / segmentInterval)
	monthOfSegments = int(30 * 24 * time.Hour / segmentInterval)
)

// archived is a member with a backup.
type archived struct {
	*store
	program string
	dir     string // of the archive
	objects objects.Cluster
}

// archiveCosts are peaks of resident memory, in MiB.
type archiveCosts struct{ backup, verify float64 }

// measureArchive compares the memory of a full backup and of `backup verify` with a young archive,
// and with the same archive after it was given a past of 30 days.
func measureArchive(ctx context.Context, o options, program string) (_ []measure.Figure, err error) {
	a := &archived{program: program, dir: filepath.Join(o.dir, "archive")}
	a.objects = objects.ClusterOfSize(16e6 * o.scale)
	if a.store, err = startStore(ctx, program, o.dir, "--backup-to="+a.dir); err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, a.close(), os.RemoveAll(a.dir)) }()

	// Each segment of the past needs a raft index of its own.
	segments := max(int(float64(monthOfSegments)*o.scale), 1)
	if err := a.spendIndexes(ctx, segments); err != nil {
		return nil, err
	}
	past, err := a.stopAndList(ctx)
	if err != nil {
		return nil, err
	}

	// The first pass is not counted. It writes the older of the two snapshots that verify reads.
	var young archiveCosts
	for range 2 {
		if young, err = a.measure(ctx); err != nil {
			return nil, fmt.Errorf("young archive: %w", err)
		}
	}
	if err := a.replacePast(ctx, past, segments); err != nil {
		return nil, err
	}
	old, err := a.measure(ctx)
	if err != nil {
		return nil, fmt.Errorf("old archive: %w", err)
	}
	return append(compare(goals.BackupMemory, "MiB", "30 days", "young", old.backup, young.backup),
		compare(goals.VerifyMemory, "MiB", "30 days", "young", old.verify, young.verify)...), nil
}

// spendIndexes makes n tiny puts and compacts them. It then fills the store.
func (a *archived) spendIndexes(ctx context.Context, n int) error {
	if err := a.update(ctx, n, func(i int) (key, value []byte) { return []byte{byte(i)}, nil }); err != nil {
		return err
	}
	if err := a.compactTo(ctx, int64(n)); err != nil {
		return err
	}
	return a.fill(ctx, a.objects)
}

// stopAndList archives all entries and stops the member. It returns the names of all snapshots and
// segments, of which the newest segment is the last.
func (a *archived) stopAndList(ctx context.Context) (names []string, err error) {
	if err := errors.Join(a.backUp(ctx), a.Stop()); err != nil {
		return nil, err
	}
	err = fs.WalkDir(os.DirFS(a.dir), ".", func(name string, _ fs.DirEntry, err error) error {
		if strings.HasSuffix(name, ".zst") {
			names = append(names, name)
		}
		return err
	})
	if err == nil && names == nil {
		err = errors.New("the archive is empty")
	}
	return names, err
}

// replacePast replaces a result of stopAndList by n segments of the same entries, and the snapshots
// among them. These files are empty, because only their names are read.
func (a *archived) replacePast(ctx context.Context, past []string, n int) (err error) {
	last, ok := archive.ParseSegment(past[len(past)-1])
	if !ok {
		return errors.New("the archive has no segment")
	}
	for _, name := range past {
		err = errors.Join(err, os.Remove(filepath.Join(a.dir, name)))
	}

	var lastDir string
	create := func(name string) error {
		path := filepath.Join(a.dir, name)
		if dir := filepath.Dir(path); dir != lastDir {
			if err := os.MkdirAll(dir, 0o700); err != nil {
				return err
			}
			lastDir = dir
		}
		return os.WriteFile(path, nil, 0o600)
	}

	// Each segment has one entry, and the last one has the rest.
	for i := 1; i <= n && err == nil && ctx.Err() == nil; i++ {
		s := last
		s.First = uint64(i)
		if i < n {
			s.Index, s.Revision = uint64(i), int64(i)
			s.Time = last.Time.Add(-time.Duration(n-i) * segmentInterval)
		}
		err = create(s.Name())
		if i%segmentsPerFull == 1 {
			full := archive.Full{Timeline: s.Timeline, Position: s.Position, Checksum: s.Checksum, Member: s.Member}
			err = errors.Join(err, create(full.Name()))
		}
	}
	return errors.Join(err, ctx.Err())
}

// measure starts the member, lets it write a full backup, stops it, and verifies the archive.
func (a *archived) measure(ctx context.Context) (c archiveCosts, err error) {
	if _, err := a.Start(ctx); err != nil {
		return c, err
	}
	if err := errors.Join(measure.ResetPeakMemory(a.Pid()), a.update(ctx, 1, a.objects.Update)); err != nil {
		return c, err
	}
	if err := a.backUp(ctx); err != nil {
		return c, err
	}

	// The member looks for expired objects after its answer. A listing counts as no read.
	if err := a.awaitIdle(ctx); err != nil {
		return c, err
	}
	peak, err := measure.PeakMemory(a.Pid())
	if err = errors.Join(err, a.Stop()); err != nil {
		return c, err
	}
	c.backup = peak / (1 << 20)

	peak, err = a.runBackupCommand(ctx, "verify", a.dir, "--at=latest", "--scratch-dir="+filepath.Dir(a.dir))
	c.verify = peak / (1 << 20)
	return c, err
}

// backUp lets the member write a full snapshot.
func (a *archived) backUp(ctx context.Context) error {
	_, err := a.runBackupCommand(ctx, "now", "--endpoints="+a.Address(), "--command-timeout=10m")
	return err
}

// awaitIdle waits until the member has used nearly no CPU time for a while.
func (a *archived) awaitIdle(ctx context.Context) error {
	const idle = 10 * time.Millisecond
	for {
		used, err := a.MeasureCPU(ctx, func() error { return server.Settle(ctx, a.Server) })
		if err != nil || used <= idle {
			return err
		}
	}
}

// runBackupCommand runs `dolmen backup`, and returns its peak of resident memory. It polls that,
// because the peak that wait4 reports includes the memory of this process before the exec.
func (a *archived) runBackupCommand(ctx context.Context, args ...string) (peak float64, err error) {
	cmd := exec.CommandContext(ctx, a.program, append([]string{"backup"}, args...)...)
	cmd.Env = proc.PlainEnvironment()
	p, err := proc.Start(cmd)
	if err != nil {
		return 0, err
	}

	for ; !p.HasEnded(); deadline.Sleep(ctx, 2*time.Millisecond) {
		bytes, _ := measure.PeakMemory(p.Pid()) // 0 if it has just ended
		peak = max(peak, bytes)
	}
	if err := p.Wait(); err != nil {
		return 0, fmt.Errorf("backup %s: %w: %s", args[0], err, p.Output.String())
	}
	return peak, nil
}
