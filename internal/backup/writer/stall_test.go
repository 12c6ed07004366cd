package writer

import (
	"context"
	"io"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/config/live"
)

// stallingTarget never confirms the first full snapshot.
type stallingTarget struct {
	archive.Target
	hasStalled atomic.Bool
}

func (s *stallingTarget) Create(ctx context.Context, name string, r io.Reader) error {
	if !strings.Contains(name, "/full/") || s.hasStalled.Swap(true) {
		return s.Target.Create(ctx, name, r)
	}
	_, _ = io.Copy(io.Discard, r)
	<-ctx.Done()
	return ctx.Err()
}

// TestStalledFull: an upload that stands still is reported, given up and repeated.
func TestStalledFull(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.now = time.Now()
		m := c.addMember(true)
		target := &stallingTarget{Target: c.target}
		m.archiver.OpenTarget = func(*live.Backup) (archive.Target, error) { return target, nil }
		c.write(1)
		defer c.run()()

		time.Sleep(time.Minute)
		status := m.archiver.Status(time.Now())
		require.True(t, status.UploadingFull)
		require.EqualValues(t, 1, status.Failures)
		require.Contains(t, status.FullError, "nor confirms the upload")

		time.Sleep(5 * time.Minute)
		status = m.archiver.Status(time.Now())
		require.Empty(t, status.BackupErrors)
		require.NotNil(t, status.LastFull)
	})
}

// TestFailedRequestIsRepeated: the error of a requested full snapshot ends soon after its cause,
// although no other snapshot is due.
func TestFailedRequestIsRepeated(t *testing.T) {
	for changes := range 2 {
		c := newCluster(t)
		m := c.addMember(true)
		c.pass(10 * time.Second)
		c.write(changes)

		c.target.refuse = "/full/"
		m.archiver.fulls.waiting = append(m.archiver.fulls.waiting, make(chan fullResult, 1))
		c.pass(10 * time.Second)
		require.NotEmpty(t, m.archiver.Status(c.now).FullError)

		c.target.refuse = ""
		c.pass(fullPause + surveyInterval)
		require.Empty(t, m.archiver.Status(c.now).BackupErrors)
		c.requireArchived(1, 1+changes)
	}
}
