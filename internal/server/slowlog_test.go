package server

import (
	"context"
	"fmt"
	"hash/crc32"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/machine"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/site"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// slowLogQuota is the quota of the member with the slow log.
const slowLogQuota = 1 << 20

// newSlowLogFleet returns three members. The gate holds up the log of the first one, whose disk
// counts as stalled after an election timeout.
func newSlowLogFleet(t *testing.T, engineName string, election time.Duration) (*fleet, *gate) {
	t.Helper()
	f, g := newEmptyFleet(t), newGate()
	t.Cleanup(g.release)
	for range 3 {
		f.configure(engineName).ElectionTimeout = election
	}
	for _, cfg := range f.cfgs {
		cfg.InitialCluster = f.cluster()
	}
	f.cfgs[0].Backup.To, f.cfgs[0].QuotaBackendBytes = t.TempDir(), slowLogQuota

	d, err := openDirectory(t.Context(), f.cfgs[0], machine.Budget{}, zap.NewNop())
	require.NoError(t, err)
	f.members[0], err = openConnected(t, f.cfgs[0], zap.NewNop(), hangingLogDisk{d.(directory), g})
	require.NoError(t, err)
	f.open(1)
	f.open(2)
	for i := range 3 {
		f.awaitReady(i)
	}
	require.NoError(t, d.LogBarrier().AwaitLog()) // the leader sends freely only after an acknowledgement
	return f, g
}

// A member serves its clients while its log writes nothing. Each job that writes a file waits at the
// barrier, and no file of the directory changes. The mover has a test of its own.
func TestNoFileOvertakesTheLog(t *testing.T) {
	for engineName, flush := range map[string]string{
		config.EnginePebble: "(*logAwaitingFS).Create", config.EngineMemory: "(*Engine).writeCheckpoint",
	} {
		t.Run(engineName, func(t *testing.T) {
			f, log := newSlowLogFleet(t, engineName, 30*time.Second)
			m, dir := f.members[0], f.cfgs[0].DataDir
			var jobs sync.WaitGroup
			defer jobs.Wait()
			defer log.release()

			// Otherwise the gate would drop the proposal of a site's entry.
			f.running(func(_ int, m *Member) { require.NoError(t, m.network.siteGate.CheckMembers(t.Context())) })

			// A job that has passed the barrier before the log hangs may still write. The time of
			// revisions is written each second, so all such jobs have ended when that one waits.
			log.hang()
			f.put(0, "early", "v")
			unwritten := m.storage.state.AppliedIndex()
			awaitAtBarrier(t, "(*Recorder).sample")
			before := readFiles(t, dir)

			if m.keyIndex != nil {
				jobs.Go(func() { newKeyIndexWriter(m.localCopy, m.applier).Write() })
			}
			for i := range 3 * f.cfgs[0].SnapshotCount { // these make a flush due
				f.put(0, fmt.Sprint(i), "v")
			}
			f.require("early", "v")
			named := put("named", "v") // only the names of users are saved
			named.Header = &pb.RequestHeader{Username: "alice"}
			_, err := m.requests.proposer.Propose(t.Context(), named)
			require.NoError(t, err)

			jobs.Go(m.history.SaveWriters)
			jobs.Go(m.spooler.Spool().Sync)
			jobs.Go(func() { _ = m.requests.quota.Admit(t.Context(), put("large", strings.Repeat("v", slowLogQuota))) })
			awaitAtBarrier(t, flush, "(*WriterIndex).Save", "(*store).writeChunks", "(*Quota).proposeAlarm")

			// The first entry of a site changes the directory's format, and so holds up the applier.
			jobs.Go(func() {
				_ = f.members[1].requests.proposer.CommitSiteEntries(t.Context(), 0, site.Entry{Kind: site.Compact})
			})
			awaitAtBarrier(t, "(*Applier).applyBatch")
			require.Equal(t, before, readFiles(t, dir))

			log.release()
			jobs.Wait()
			require.Eventually(t, func() bool {
				durable, err := state.DurableApplied(m.storage.eng)
				return err == nil && durable.Index >= unwritten
			}, fleetPatience, time.Millisecond)
			f.killAll()
		})
	}
}

// awaitAtBarrier returns when each of the functions waits for the log on some goroutine.
func awaitAtBarrier(t *testing.T, functions ...string) {
	t.Helper()
	stacks := make([]byte, 16<<20)
	for _, function := range functions {
		require.Eventually(t, func() bool {
			goroutines := strings.Split(string(stacks[:runtime.Stack(stacks, true)]), "\n\n")
			return slices.ContainsFunc(goroutines, func(stack string) bool {
				return strings.Contains(stack, "(*LogBarrier).Wait") && strings.Contains(stack, function)
			})
		}, fleetPatience, 20*time.Millisecond, "%s must wait for the log", function)
	}
}

// readFiles returns the checksum of each file below a directory. It leaves out the log's own files,
// empty ones, and PROGRESS, which a timer updates with what the log has made durable.
func readFiles(t *testing.T, dir string) map[string]uint32 {
	t.Helper()
	sums := map[string]uint32{}
	require.NoError(t, filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.Name() == "wal":
			return fs.SkipDir
		case entry.IsDir(), strings.HasPrefix(entry.Name(), "PROGRESS"):
			return nil
		}
		content, err := os.ReadFile(path)
		if len(content) > 0 {
			sums[path] = crc32.ChecksumIEEE(content)
		}
		return err
	}))
	return sums
}

func TestHangingLogBlocksNoStop(t *testing.T) {
	slowtest.Skip(t)
	f, log := newSlowLogFleet(t, config.EnginePebble, 10*time.Second)
	m := f.members[0]
	log.hang()
	f.put(0, "early", "v")
	m.flusher.RequestFlush()

	ctx, cancel := context.WithTimeout(t.Context(), fleetPatience)
	defer cancel()
	require.ErrorIs(t, m.life.stop(ctx), consensus.ErrLogBehind)

	log.release()
	m.life.lateClose.Wait()
	f.open(0)
	f.require("early", "v")
}
