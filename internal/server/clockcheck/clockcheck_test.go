package clockcheck

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// TestClocks: a member whose clock differs is named once, and once when its clock is right again. A
// slow answer is no reason.
func TestClocks(t *testing.T) {
	core, lines := observer.New(zap.InfoLevel)
	var (
		ahead, doubt time.Duration
		failure      error
	)
	members := []membership.Member{{ID: 0xa, Name: "a"}}
	c := New(Config{
		Logger: zap.New(core), Roster: membership.Roster{All: func() []membership.Member { return members }},
		Difference: func(context.Context, membership.Member) (time.Duration, time.Duration, error) {
			return ahead, doubt, failure
		},
		Backup:     &archive.TrustedClock{},
		HasLeader:  func() bool { return true },
		ReadTarget: func(context.Context) (archive.ClockReading, error) { return archive.ClockReading{}, failure },
	})
	registry := prometheus.NewRegistry()
	registry.MustRegister(c.Metric())
	for _, step := range []struct {
		ahead, doubt time.Duration
		lines        int
	}{
		{900 * time.Millisecond, 0, 0}, {3 * time.Second, 2500 * time.Millisecond, 0},
		{-1100 * time.Millisecond, 10 * time.Millisecond, 1},
		{-1200 * time.Millisecond, 10 * time.Millisecond, 1}, {10 * time.Millisecond, 0, 2},
		{time.Hour, time.Second, 3},
	} {
		ahead, doubt = step.ahead, step.doubt
		c.compare(t.Context())
		require.Len(t, lines.All(), step.lines, step.ahead)
		families, err := registry.Gather()
		require.NoError(t, err)
		require.InDelta(t, ahead.Seconds(), families[0].GetMetric()[0].GetGauge().GetValue(), 1e-9)
	}
	require.Equal(t, map[string]any{"remote-member-id": "a", "remote-member-name": "a", "ahead": time.Hour},
		lines.All()[2].ContextMap())

	members, ahead = append(members, membership.Member{ID: 0xb, Name: "always right"}), 0
	c.compare(t.Context())
	failure = errors.New("it does not answer")
	c.compare(t.Context())
	families, err := registry.Gather()
	require.NoError(t, err)
	require.Empty(t, families, "their clocks are unknown")
}

// TestRun: the backup learns the time only in a cluster with a leader. Until then, the clocks are
// compared at each step.
func TestRun(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var (
			hasLeader atomic.Bool
			rounds    atomic.Int64
			backup    archive.TrustedClock
		)
		c := New(Config{
			Logger: zap.NewNop(), Backup: &backup, HasLeader: hasLeader.Load,
			Roster: membership.Roster{All: func() []membership.Member { return []membership.Member{{ID: 2}, {ID: 3}} }},
			Difference: func(_ context.Context, m membership.Member) (time.Duration, time.Duration, error) {
				if m.ID == 2 {
					rounds.Add(1)
				}
				return 0, time.Millisecond, nil
			},
			ReadTarget: func(context.Context) (archive.ClockReading, error) {
				return archive.ClockReading{}, errors.ErrUnsupported
			},
		})
		go c.Run(t.Context())

		time.Sleep(5*clockStep + clockStep/2)
		require.False(t, backup.IsKnown())
		require.EqualValues(t, 6, rounds.Swap(0))

		hasLeader.Store(true)
		time.Sleep(clockInterval)
		require.True(t, backup.IsKnown())
		require.EqualValues(t, 1, rounds.Load())
	})
}
