package config

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// A number without a unit, which may mean days or hours, must not expire the backup.
func TestBackupKeepWithoutUnit(t *testing.T) {
	for text, want := range map[string]struct {
		keep  time.Duration
		shown string
	}{
		"30":      {0, "30"},
		`"0.5"`:   {0, "0.5"},
		"86399":   {0, "86399"},
		"2592000": {0, "2592000"}, // 30 days in seconds, but so large a number counts nanoseconds
		"86400":   {24 * time.Hour, "24h0m0s"},
		"1m":      {0, "1m0s"}, // may mean a month
		"1h":      {time.Hour, "1h0m0s"},
		"0":       {0, "0s"},
		"-1":      {-time.Second, "-1s"}, // validation refuses it
	} {
		t.Run(text, func(t *testing.T) {
			cfg := Default()
			value := newOptionTable(cfg).find("backup-keep").Value
			require.NoError(t, value.Set("7"))
			require.NoError(t, value.Set(text))
			require.Equal(t, want.keep, cfg.Backup.Keep)
			require.Equal(t, want.shown, value.String(), "a reload and cluster replace parse this again")
			require.Equal(t, want.keep, ParseReportedKeep(want.shown))
		})
	}
}
