package server

import (
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/server/revisiontimes"
)

// TestMemoryIsShown: the budget is in one line at the start and in the metrics.
func TestMemoryIsShown(t *testing.T) {
	core, logs := observer.New(zap.InfoLevel)
	cfg := quietConfig(t, config.EngineMemory)
	cfg.MemoryBudget = 64 << 20
	m, err := openOn(t, cfg, zap.New(core), directoryOf(t, cfg))
	require.NoError(t, err)
	defer stop(t, m)
	lines := logs.FilterMessage("memory budget, in bytes").AllUntimed()
	require.Len(t, lines, 1)
	fields := lines[0].ContextMap()
	require.EqualValues(t, 64<<20, fields["budget"])
	require.EqualValues(t, 32<<20, fields["values"])
	shown := map[string]float64{}
	families, err := m.Registry().Gather()
	require.NoError(t, err)
	for _, f := range families {
		if f.GetName() == "dolmen_memory_budget_bytes" {
			for _, metric := range f.GetMetric() {
				shown[metric.GetLabel()[0].GetValue()] = metric.GetGauge().GetValue()
			}
		}
	}
	require.Equal(t, map[string]float64{
		"total": 64 << 20, "block-cache": 8 << 20, "memtables": 12 << 20, "values": 32 << 20, "responses": 8 << 20,
		"requests": 12 << 20, "request-buffers": 32 << 20, "writes": 36 << 20, "queued-writes": 64 << 20,
		"backlog": 16 << 20,
	}, shown)
}

// TestEngineMetrics: a scrape shows what the engine tells of itself.
func TestEngineMetrics(t *testing.T) {
	for _, test := range []struct {
		engine string
		shown  []string
	}{
		{config.EngineMemory, nil},
		{config.EnginePebble, []string{
			"level_bytes", "level_tables", "memtable_bytes", "cache_bytes", "cache_hits_total", "cache_misses_total",
			"flushes_total", "flushed_bytes_total", "compactions_total", "compacted_bytes_total", "compactions_running",
			"compaction_debt_bytes", "garbage_bytes", "read_runs", "write_stalls_total", "write_stall_seconds_total",
		}},
	} {
		t.Run(test.engine, func(t *testing.T) {
			m, err := openOn(t, quietConfig(t, test.engine), zap.NewNop(), directoryOf(t, quietConfig(t, test.engine)))
			require.NoError(t, err)
			require.NoError(t, m.storage.eng.Flush())
			shown := map[string]float64{}
			families, err := m.Registry().Gather()
			require.NoError(t, err)
			for _, f := range families {
				if name, ok := strings.CutPrefix(f.GetName(), "dolmen_engine_"); ok {
					shown[name] = f.GetMetric()[0].GetGauge().GetValue() + f.GetMetric()[0].GetCounter().GetValue()
				}
			}
			require.ElementsMatch(t, append(test.shown, "disk_bytes", "live_bytes", "memory_bytes", "heap_bytes"),
				slices.Collect(maps.Keys(shown)))
			if test.engine == config.EnginePebble {
				require.Positive(t, shown["disk_bytes"])
				require.Positive(t, shown["memtable_bytes"])
				require.Positive(t, shown["flushes_total"])
			}
			stop(t, m)
			require.Empty(t, m.storage.eng.Metrics(), "it is closed")
		})
	}
}

// TestRevisionTimes: a member knows at which time it wrote which revision, after a restart too.
func TestRevisionTimes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg, d := quietConfig(t, config.EngineMemory), newCrashDisk(config.EngineMemory)
		m := startMember(t, cfg, d)
		synctest.Wait() // the member takes the first sample at once, so that the first write has a time
		res, err := m.requests.proposer.Propose(t.Context(), put("a", "1"))
		require.NoError(t, err)
		require.NotNil(t, res)
		time.Sleep(time.Second) // until the next sample
		synctest.Wait()
		v := m.storage.state.AcquireView()
		revision := v.KV.CurrentRevision()
		v.Release()
		written, err := m.history.TimeOf(revision)
		require.NoError(t, err)
		require.WithinDuration(t, time.Now(), written, time.Minute)
		w := httptest.NewRecorder()
		m.frontend.handlers.Client.ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/revision?at=2", nil))
		require.Equal(t, http.StatusOK, w.Code)
		require.Regexp(t, `^\[{"revision":2,"time":"`, w.Body.String())
		stop(t, m)
		time.Sleep(time.Second)
		_, err = m.history.TimeOf(revision)
		require.ErrorIs(t, err, revisiontimes.ErrNotRecorded)
		_, err = m.history.RevisionAt(written)
		require.ErrorIs(t, err, revisiontimes.ErrNotRecorded)

		m = startMember(t, cfg, d)
		defer stop(t, m)
		synctest.Wait()
		again, err := m.history.TimeOf(revision)
		require.NoError(t, err)
		require.True(t, again.Equal(written))
		at, err := m.history.RevisionAt(written)
		require.NoError(t, err)
		require.Equal(t, revision, at)
	})
}

func TestTimeOfWriteBeforeStop(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg, d := quietConfig(t, config.EngineMemory), newCrashDisk(config.EngineMemory)
		m := startMember(t, cfg, d)
		synctest.Wait()
		propose(t, m, "a", "1")
		written := time.Now()
		stop(t, m)

		time.Sleep(time.Hour)
		m = startMember(t, cfg, d)
		defer stop(t, m)
		synctest.Wait()
		found, err := m.history.TimeOf(2)
		require.NoError(t, err)
		require.WithinDuration(t, written, found, time.Second)
	})
}
