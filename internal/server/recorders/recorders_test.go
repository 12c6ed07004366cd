package recorders

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
)

func TestOnlyAWordEndsARecorder(t *testing.T) {
	// Each start has its flags, after what it has lost.
	for name, starts := range map[string][]string{
		"never had one": {"", ""},
		"backup":        {"--backup-to=/b", "backup!", "backup!", "--backup-to=/c", "backup!", "--no-backup", ""},
		"audit log":     {"--audit-log=a", "audit!", "--audit-level=none", ""},
		"its file":      {"--audit-log=a --audit-level=all", "audit!--audit-level=all", "--audit-log=stdout"},
		"its level":     {"--audit-level=all --audit-rules=/a/=all", "audit!--audit-rules=/a/=all"},
		"rules beside none": {
			"--audit-level=none --audit-rules=/a/=all", "rules!--audit-level=none",
			"--removed-settings=audit-rules", "",
		},
		"its rules":           {"--audit-rules=/a/=all", "audit!"},
		"a level for nothing": {"--audit-level=all --audit-rules=/a/=all", "--audit-level=none --audit-rules=/a/=all"},
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			require.NoError(t, os.Mkdir(datadir.MemberDir(dir), 0o700))

			for _, flags := range starts {
				var want Lost
				flags, want.Backup = strings.CutPrefix(flags, "backup!")
				flags, want.Audit = strings.CutPrefix(flags, "audit!")
				flags, want.AuditRules = strings.CutPrefix(flags, "rules!")
				cfg, _, err := config.Parse(append(strings.Fields(flags), "--data-dir="+dir), nil, nil)
				require.NoError(t, err)

				require.Equal(t, want, FindLost(cfg), flags)
				require.Equal(t, &want, NewTracker(cfg, files.Unsynced(), zap.NewNop()).lost.Load(), flags)
			}
		})
	}
}

// TestBackupOfEarlierRelease: 1.5 has left no record, but the files of its spool.
func TestBackupOfEarlierRelease(t *testing.T) {
	dir := t.TempDir()
	spooled := filepath.Join(datadir.BackupDir(dir), "0000000000000001.log")
	require.NoError(t, os.MkdirAll(filepath.Dir(spooled), 0o700))
	cfg, _, err := config.Parse([]string{"--data-dir=" + dir}, nil, nil)
	require.NoError(t, err)
	require.False(t, FindLost(cfg).Backup, "a restore creates the directory too")

	require.NoError(t, os.WriteFile(spooled, nil, 0o600))
	require.True(t, FindLost(cfg).Backup)
	NewTracker(cfg, files.Unsynced(), zap.NewNop())
	require.NoError(t, os.Remove(spooled))
	require.True(t, FindLost(cfg).Backup, "after the start has emptied the spool")
}

func TestShorterRetentionWaits(t *testing.T) {
	const day = 24 * time.Hour
	var record datadir.Recorders
	for _, start := range []struct {
		day   int64
		flags string
		keep  time.Duration // of the longer retention
		until int64         // a day, or 0
	}{
		{0, "--audit-log=a --audit-keep=365d", 0, 0},
		{1, "--audit-log=a", 365 * day, 8},
		{2, "--audit-log=a --audit-keep=365d", 0, 0},
		{3, "--audit-log=a --audit-keep=90d", 365 * day, 10},
		{4, "--audit-log=a --audit-keep=90d", 365 * day, 10},
		{9, "--audit-log=a", 365 * day, 16},
		{16, "--audit-log=a", 0, 0},
		{17, "--audit-log=a --audit-max-backups=0", 0, 0},
		{18, "", 0, 0},
		{30, "--audit-log=a", 0, 37},
	} {
		cfg, _, err := config.Parse(strings.Fields(start.flags), nil, nil)
		require.NoError(t, err)
		var next datadir.Recorders
		followRetention(&next, record, &cfg.Audit, time.Unix(start.day*86400, 0))
		record = next

		require.Equal(t, start.keep, record.LongerRetention.Keep, start.day)
		require.Equal(t, start.until*86400, record.LongerUntil, start.day)
	}
}

// TestRetentionOfEarlierRelease: 1.6 has left no record, but its files.
func TestRetentionOfEarlierRelease(t *testing.T) {
	dir, now := t.TempDir(), time.Date(2027, 2, 1, 0, 0, 0, 0, time.UTC)
	for day := range 20 {
		name := fmt.Sprintf("audit-2027-01-%02dT00-00-00.000.log", day+1)
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), nil, 0o600))
	}

	for flag, waits := range map[string]bool{
		"--audit-level=all": true, "--audit-keep=3d": true, "--audit-keep=365d": false, "--audit-max-backups=20": false,
	} {
		cfg, _, err := config.Parse([]string{"--audit-log=" + filepath.Join(dir, "audit.log"), flag}, nil, nil)
		require.NoError(t, err)
		var next datadir.Recorders
		followRetention(&next, datadir.Recorders{AuditFile: true}, &cfg.Audit, now)

		require.Equal(t, waits, next.LongerUntil != 0, flag)
		require.Zero(t, next.LongerRetention.MaxBackups, flag)
	}
}
