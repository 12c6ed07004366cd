//go:build outages

package standby

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/tests/harness"
)

// The backup of a standby admits a break of the link, both meanwhile and later.
func TestBackupDuringBreak(t *testing.T) {
	t.Parallel()
	w, target := newWorld(t), t.TempDir()
	w.a.found(program(t, harness.EtcdPath), 1)
	w.b.foundStandby(1, "--backup-to="+target)
	awaitBackup := func() {
		w.b.awaitEqual()
		w.await("the backup works", func(context.Context) error {
			_, err := w.b.tryDolmen("backup", "now")
			_, statusErr := w.b.tryDolmen("backup", "status")
			return errors.Join(err, statusErr)
		})
	}
	w.a.put("/before", "v")
	awaitBackup()
	deadline.Sleep(t.Context(), 2*time.Second)
	connected := time.Now()
	deadline.Sleep(t.Context(), 12*time.Second) // for the next mark

	w.link.Cut()
	w.a.put("/during", "v")
	deadline.Sleep(t.Context(), 2*time.Second)
	apart := time.Now()
	w.await("the lag exceeds 15 s", func(context.Context) error {
		if lag, err := w.b.members[0].metric("dolmen_backup_lag_seconds"); err != nil || lag <= 15 {
			return errors.Join(err, fmt.Errorf("it is %v", lag))
		}
		return nil
	})
	status, err := w.b.tryDolmen("backup", "status")
	require.ErrorContains(t, err, "has not heard from its source")
	require.Regexp(t, `behind by +[1-9]\d`, status)

	w.link.Heal()
	awaitBackup()
	fetch := func(at time.Time) (output string) {
		w.await("the state is archived", func(ctx context.Context) error {
			out, err := w.outside.Command(ctx, dolmenProgram(t), "backup", "fetch", target,
				"--at="+at.Format(time.RFC3339), "-o", filepath.Join(t.TempDir(), "state.db")).CombinedOutput()
			output = string(out)
			return err
		})
		return output
	}
	require.Contains(t, fetch(connected), "its last change by then")
	output := fetch(apart)
	require.Contains(t, output, "last known to be up to date")
	require.NotContains(t, output, "its last change by then")
}
