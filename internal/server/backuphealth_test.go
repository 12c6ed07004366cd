package server

import (
	"context"
	"os"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/dolmen-io/dolmen/internal/backup/writer"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

// TestBackupHealth: the metrics that `dolmen status` reads show a failure of the backup for just as
// long as `dolmen backup status` does.
func TestBackupHealth(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg, target := configWithArchive(t, quietConfig(t, config.EngineMemory)), t.TempDir()
		cfg.Backup.To, cfg.Backup.Keep, cfg.Backup.KeepWithoutUnit = target, 0, "30"
		core, lines := observer.New(zap.WarnLevel)
		m, err := openOn(t, cfg, zap.New(core), newCrashDisk(config.EngineMemory))
		require.NoError(t, err)
		defer m.Stop(context.Background())
		<-m.Ready()

		registry := prometheus.NewRegistry()
		registry.MustRegister(writer.NewMetrics(m.archiving.Status)...)
		requireFailing := func(want int) {
			t.Helper()
			propose(t, m, "k", "v")
			time.Sleep(30 * time.Second)
			families, err := registry.Gather()
			require.NoError(t, err)
			metrics := diagnosis.Metrics{}
			for _, f := range families {
				metrics[f.GetName()] = f
			}
			require.Equal(t, want == 1, m.archiving.Status().Error != "")
			require.Equal(t, protocol.Number(want), metrics.Value("dolmen_backup_failing"))
			require.Equal(t, protocol.Number(1), metrics.Value("dolmen_backup_beside_data"))
			require.Equal(t, protocol.Number(1), metrics.Value("dolmen_backup_keep_without_unit"))
		}

		requireFailing(0)
		require.NoError(t, os.Rename(target, target+".gone"))
		requireFailing(1)
		require.NoError(t, os.Rename(target+".gone", target))
		requireFailing(0)
		require.Equal(t, 1, lines.FilterMessageSnippet("on the same file system as the data").Len())
		require.Equal(t, 1, lines.FilterMessageSnippet("--backup-keep has no unit").Len())
	})
}
