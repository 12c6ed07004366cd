package audit

import (
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// TestQuotasOverTime floods all quotas under changing names. The lines and the summaries together
// never fill the rotated files within the protected time, and no request is lost from the count.
func TestQuotasOverTime(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	for _, f := range []File{
		{Path: "a", MaxSize: 1, MaxBackups: 1},
		{Path: "a", MaxSize: 1, MaxBackups: 10},
		{Path: "a", MaxSize: 1, MaxBackups: 2, Keep: 365 * 24 * time.Hour},
	} {
		random, now := rand.New(rand.NewPCG(1, 2)), time.Now()
		all := newQuotas(f, now)
		var log []byte
		const steps = 30_000
		counted := 0
		for step := range steps {
			now = now.Add(max(f.Keep, minQuotaPeriod) / steps)
			r := putOf(strings.Repeat("\x01", random.IntN(300)))
			r.Quota, r.Address = Quota(1+random.IntN(3)), fmt.Sprintf("10.0.0.%d:1", random.IntN(20))
			r.QuotaUser = fmt.Sprint("user", random.IntN(5000))

			q := all[r.Quota]
			if before := len(log); q.hasRoom(r, now) {
				log = r.appendLines(log)
				q.charge(r, len(log)-before)
			} else if q.count(r, now) {
				counted++
			}
			for _, q := range all {
				log = q.appendSummaries(log, now, step == steps-1)
			}
			q.dropIdleAccounts(now)
			require.LessOrEqual(t, len(q.accounts), q.maxCallers+1)
		}

		linked := (&chain{member: 1, head: Head{Chain: "0123456789abcdef"}}).appendLinked(nil, log)
		require.Less(t, len(linked), f.MaxBackups<<20, "%+v", f)
		require.EqualValues(t, counted, verifyLines(t, Expected{}, []string{string(linked)}).Chains[0].Counted)
	}
}

// TestKeepProtectsFiles: only files from before the period count as surplus.
func TestKeepProtectsFiles(t *testing.T) {
	t.Parallel()
	const day = 24 * time.Hour
	now, dir := time.Now(), t.TempDir()
	for _, age := range []time.Duration{0, time.Second, 89 * day, 91 * day} {
		name := "audit-" + now.Add(-age).UTC().Format(backupTime) + ".log"
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), nil, 0o600))
	}

	f := &rotatedFile{File: File{Path: filepath.Join(dir, "audit.log"), MaxBackups: 1, Keep: 90 * day}}
	f.removeOld(now)
	require.Len(t, f.backups(), 3)
	f.removeOld(now.Add(100 * day))
	require.Len(t, f.backups(), 1)
}
