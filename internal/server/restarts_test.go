package server

import (
	"io/fs"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// A member that restarts more often than its retention, or than the interval of its checks, still
// compacts.
func TestCompactionAcrossRestarts(t *testing.T) {
	for mode, tc := range map[string]struct {
		retention string
		want      []int64 // the compacted revision after each run
	}{
		"periodic":                {"2m", []int64{0, 0, 0, 0, 0, 0, 2, 3}},
		config.CompactionRevision: {"3", []int64{0, 0, 1, 2}},
	} {
		t.Run(mode, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cfg, d := quietConfig(t, config.EngineMemory), newCrashDisk(config.EngineMemory)
				cfg.AutoCompactionMode, cfg.AutoCompactionRetention = mode, tc.retention

				var got []int64
				for range tc.want {
					m := startMember(t, cfg, d)
					propose(t, m, "k", "v")
					time.Sleep(21 * time.Second)
					_, compacted := m.storage.state.Revisions()
					got = append(got, max(compacted, 0))
					stop(t, m)
					time.Sleep(time.Hour) // does not count, because the clock may have been set
				}
				require.Equal(t, tc.want, got)
			})
		})
	}
}

func TestFirstDataCheck(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg := quietConfig(t, config.EngineMemory)
		cfg.HeartbeatInterval, cfg.ElectionTimeout, cfg.CorruptCheckTime = 2*time.Second, 20*time.Second, 24*time.Hour
		core, lines := observer.New(zap.InfoLevel)
		m, err := openOn(t, cfg, zap.New(core), newCrashDisk(config.EngineMemory))
		require.NoError(t, err)
		defer stop(t, m)

		time.Sleep(31 * time.Minute)
		require.Equal(t, 1, lines.FilterMessage("finished peer corruption check").Len())
	})
}

// TestRestartsLeaveNoFiles: each start of Pebble makes some files obsolete. They must not add up.
func TestRestartsLeaveNoFiles(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newFleet(t, config.EnginePebble, 1)
	restart := func(times int) (count int) {
		for range times {
			f.stopClean(0)
			f.start(0)
		}
		require.NoError(t, filepath.WalkDir(f.cfgs[0].DataDir, func(path string, _ fs.DirEntry, err error) error {
			if filepath.Ext(path) != ".sst" { // tables wait for a compaction
				count++
			}
			return err
		}))
		return count
	}

	before := restart(3)
	require.Less(t, restart(15), before+10)
}
