package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync/atomic"
	"time"

	"github.com/dolmen-io/dolmen/bench/load"
	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/server"
	"github.com/dolmen-io/dolmen/internal/testkit/slowdisk"
)

// target is a server or a cluster, with its keys.
type target struct {
	dataset
	subject      string
	servers      []*server.Server // empty if the server was not started by this run
	addresses    []string
	tlsAddresses []string
	certificate  *server.Certificate // what the servers use at tlsAddresses
	parent       string              // of dir; "" means the directory of the run
	dir          string
	created      map[space]int  // number of keys created in each space
	disk         *slowdisk.Disk // nil if the servers' disk is as fast as it is

	paused time.Time // when the last pause began
}

// useSlowDisk has the servers started on a disk that can be slow.
func (t *target) useSlowDisk() (err error) {
	if t.disk, err = slowdisk.New(filepath.Join(t.dir, "disk")); err != nil {
		return err
	}
	for _, s := range t.servers {
		s.Launcher = t.disk.Launcher()
	}
	return nil
}

// cpuTimes is the CPU time that the servers and this process have used up to a time, and that the
// hypervisor has withheld.
type cpuTimes struct {
	at                     time.Time
	server, client, stolen time.Duration
}

func (t *target) cpuUsed() (u cpuTimes, err error) {
	u.at, u.client, u.stolen = time.Now(), measure.SelfCPU(), measure.StolenTime()
	u.server, err = server.ReadCPU(t.servers...)
	return u, err
}

// readKernelThreads reads the CPU time of this machine's kernel threads. They complete and flush
// the members' writes, which the members' own CPU time does not show.
func readKernelThreads() measure.KernelThreads { return measure.ReadKernelThreads(os.DirFS("/proc")) }

// awaitQuiet waits until the servers have finished their background work, but at most for limit.
func (t *target) awaitQuiet(ctx context.Context, limit time.Duration) error {
	const interval, quiet = 300 * time.Millisecond, 30 * time.Millisecond
	var before time.Duration
	for end := time.Now().Add(limit); time.Until(end) > interval; {
		used, err := server.ReadCPU(t.servers...)
		if err != nil || used-before <= quiet {
			return err
		}
		before = used
		select {
		case <-time.After(interval):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	return nil
}

// peakMemory returns the most resident memory of one server since resetPeakMemory, in bytes.
func (t *target) peakMemory() (most float64, err error) {
	for _, s := range t.servers {
		peak, err := measure.PeakMemory(s.Pid())
		if err != nil {
			return 0, err
		}
		most = max(most, peak)
	}
	return most, nil
}

func (t *target) resetPeakMemory() (err error) {
	for _, s := range t.servers {
		err = errors.Join(err, measure.ResetPeakMemory(s.Pid()))
	}
	return err
}

// residentMemory returns the resident memory of the servers in bytes, and its anonymous part.
func (t *target) residentMemory() (sum, anonymous float64, err error) {
	for _, s := range t.servers {
		anon, file, err := measure.ResidentMemory(s.Pid())
		if err != nil {
			return 0, 0, err
		}
		sum, anonymous = sum+anon+file, anonymous+anon
	}
	return sum, anonymous, nil
}

// memberMemory returns the most anonymous memory of one server, and the most pages of files, in
// MiB.
func (t *target) memberMemory() (mostAnon, mostFile float64, err error) {
	for _, s := range t.servers {
		anon, file, err := measure.ResidentMemory(s.Pid())
		if err != nil {
			return 0, 0, err
		}
		mostAnon, mostFile = max(mostAnon, anon/(1<<20)), max(mostFile, file/(1<<20))
	}
	return mostAnon, mostFile, nil
}

// wakeUps returns the mean number of wake-ups that a server has had.
func (t *target) wakeUps() (mean float64) {
	for _, s := range t.servers {
		mean += measure.WakeUps(s.Pid()) / float64(len(t.servers))
	}
	return mean
}

// checkRunning returns an error if a server has exited by itself.
func (t *target) checkRunning() (err error) {
	for _, s := range t.servers {
		err = errors.Join(err, s.CheckRunning())
	}
	return err
}

// pause suspends the servers while others are measured, so that their background work does not
// disturb these.
func (t *target) pause() (err error) {
	t.paused = time.Now()
	for _, s := range t.servers {
		err = errors.Join(err, s.Pause())
	}
	return err
}

// Members give up connections that were silent for five seconds. Writes that a follower forwards
// before it has reconnected are lost. So a cluster gets reconnectTime after a pause of longPause.
const (
	longPause     = 3 * time.Second
	reconnectTime = time.Second
)

// resume ends a pause, and waits until the servers can serve requests.
func (t *target) resume() (err error) {
	for _, s := range t.servers {
		err = errors.Join(err, s.Resume())
	}
	if len(t.servers) > 1 && time.Since(t.paused) > longPause {
		time.Sleep(reconnectTime)
	}
	return err
}

// killServers kills the servers and removes their data.
func (t *target) killServers() (err error) {
	for _, s := range t.servers {
		err = errors.Join(err, s.Kill())
	}
	if t.disk != nil {
		err = errors.Join(err, t.disk.Close())
	}
	if t.dir != "" {
		err = errors.Join(err, os.RemoveAll(t.dir))
	}
	return err
}

// makerConnections is the number of concurrent transactions that create keys, each on its own
// connection.
const makerConnections = 8

// makeKeys creates keys in a space until it has this many.
func (t *target) makeKeys(ctx context.Context, s space, until int) (err error) {
	var next atomic.Int64
	next.Store(int64(t.created[s]))
	callers := make([][]load.Caller, makerConnections)
	for i := range callers {
		callers[i] = []load.Caller{
			&keyMaker{
				revisionCheck: revisionCheck{witness: &witness{}},
				dataset:       t.dataset,
				space:         s,
				next:          &next,
				end:           until,
			},
		}
	}
	l, err := load.Dial(ctx, load.Config{Addresses: t.addresses[:1], Callers: callers})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, l.Close()) }()
	const limit = 10 * time.Minute
	if _, err := l.Run(limit, 0); err != nil {
		return fmt.Errorf("make keys: %w", err)
	}
	t.created[s] = until
	return nil
}
