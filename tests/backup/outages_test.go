//go:build outages

package backup

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// maxLag is for how long an acknowledged write may be missing in the archive while nothing fails.
const maxLag = 15 * time.Second

// TestOutages kills the member that archives, or all, and has the store fail. Writes that were
// acknowledged some time before can be restored at once. After the outage the archive has no gap.
func TestOutages(t *testing.T) {
	c := startCluster(t)
	rng := rand.New(rand.NewPCG(*seed, 0))
	for began := time.Now(); time.Since(began) < *length; {
		c.sufferOutage(rng)
	}
	last, _ := c.finishLoad()
	for range *revisions {
		c.requireRecorded(c.store.address(), 1+rng.Int64N(last))
	}
	_, err := c.run("backup", "verify", c.store.address(), "--scratch-dir="+t.TempDir())
	require.NoError(t, err)
}

// sufferOutage lets a fault strike that is drawn from rng, checks what can be restored, and ends
// the fault.
func (c *testCluster) sufferOutage(rng *rand.Rand) {
	c.t.Helper()
	c.awaitArchived(c.load.findAcknowledged(time.Now()))
	c.awaitWrites(maxLag + drawDuration(rng, 10*time.Second))
	var upload sync.WaitGroup
	if rng.IntN(2) == 0 { // the fault strikes during a full snapshot
		member := rng.IntN(len(c.Members))
		upload.Go(func() { _ = c.takeFull(member) })
		c.awaitProgress(rng.Int64N(50))
	}
	writer, storeFails := c.findWriter(), rng.IntN(2) == 0
	killed := [][]int{nil, {writer}, {0, 1, 2}}[rng.IntN(3)]
	if len(killed) == 0 {
		storeFails = true
	}
	struck, what := time.Now(), fmt.Sprintf("members %v are killed", killed)
	if storeFails {
		what += ", " + c.store.fail(rng)
	}
	for _, i := range killed {
		c.Members[i].Kill()
	}
	revision := c.load.findAcknowledged(struck.Add(-maxLag))
	c.t.Logf("%s: %s", struck.Format("15:04:05.000"), what)
	timelines, err := c.list(c.store.files())
	require.NoError(c.t, err)
	require.GreaterOrEqual(c.t, findArchived(timelines), revision, "seed %d: %s", *seed, what)
	c.awaitRecorded(revision)
	c.requireRecorded(c.store.files(), revision)

	if len(killed) < 2 {
		c.awaitWrites(drawDuration(rng, 40*time.Second))
	}
	repairFirst := rng.IntN(2) == 0
	if repairFirst {
		c.store.repair()
	}
	for _, i := range killed {
		c.StartNoWait(i)
	}
	for _, i := range killed {
		c.AwaitReady(i)
	}
	if !repairFirst {
		c.store.repair()
	}
	upload.Wait()
}

func drawDuration(rng *rand.Rand, longest time.Duration) time.Duration {
	return time.Duration(rng.Int64N(int64(longest)))
}

// awaitWrites returns when clients are told of writes after a while.
func (c *testCluster) awaitWrites(after time.Duration) {
	c.t.Helper()
	began := time.Now()
	require.Eventually(c.t, func() bool { return c.load.newestAcknowledgement().Sub(began) >= after }, patience,
		50*time.Millisecond)
}

// findWriter returns the member that has archived last.
func (c *testCluster) findWriter() (writer int) {
	c.t.Helper()
	require.Eventually(c.t, func() bool {
		for i, m := range c.Members {
			text, err := c.run("backup", "status", "--json", "--endpoints="+m.Endpoint(),
				"--user="+rootUser+":"+rootUser)
			var status struct{ Writer bool }
			if err == nil && json.Unmarshal([]byte(text), &status) == nil && status.Writer {
				writer = i
				return true
			}
		}
		return false
	}, patience, 100*time.Millisecond)
	return writer
}

// findAcknowledged returns the newest revision that a client was told of before a time, 0 if there
// is none.
func (l *load) findAcknowledged(before time.Time) (newest int64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, a := range l.mu.acknowledged {
		if a.at.Before(before) {
			newest = max(newest, a.revision)
		}
	}
	return newest
}

// newestAcknowledgement returns when a client was last told of a write.
func (l *load) newestAcknowledgement() time.Time {
	l.mu.Lock()
	defer l.mu.Unlock()
	if n := len(l.mu.acknowledged); n > 0 {
		return l.mu.acknowledged[n-1].at
	}
	return time.Time{}
}
