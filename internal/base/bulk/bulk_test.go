package bulk

import (
	"bytes"
	"context"
	"io"
	"os"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/base/machine"
)

const (
	period   = 100 * time.Millisecond
	stepTime = 500 * time.Microsecond
	workTime = 2 * time.Second
)

// model is a process on the clock of synctest. Its clients use a constant number of cores.
type model struct {
	system
	began    time.Time
	worked   time.Duration
	byPeriod map[time.Duration]time.Duration // the CPU time of the work
}

func newModel(t *testing.T, quota, clients float64) *model {
	m := &model{began: time.Now(), byPeriod: map[time.Duration]time.Duration{}}
	m.readQuota = func() machine.Quota { return machine.Quota{Cores: quota, Period: period} }
	m.readCPUTime = func() time.Duration { return m.worked + scale(time.Since(m.began), clients) }
	go m.protect(t.Context().Done())
	synctest.Wait()
	return m
}

// work computes for workTime, and returns how long that took with its rests.
func (m *model) work(ctx context.Context) (time.Duration, error) {
	p := Pacer{system: &m.system}
	for m.worked < workTime {
		m.byPeriod[time.Since(m.began)/period] += stepTime
		time.Sleep(stepTime)
		m.worked += stepTime
		if err := p.Add(ctx, stepBytes); err != nil {
			return time.Since(m.began), err
		}
	}
	return time.Since(m.began), nil
}

func TestRests(t *testing.T) {
	for _, test := range []struct {
		name           string
		quota, clients float64
		want           float64 // the cores that the work gets
	}{
		{"no quota", 0, 3, 1},
		{"a small quota", 0.1, 0, 0.1 * maxLoad},
		{"one core", 1, 0, maxLoad},
		{"clients come first", 1, 0.2, maxLoad - 0.2},
		{"a quota with room", 2, 0.1, 1},
		{"busy clients and a small quota", 0.1, 0.055, 0.1 / MaxSlowdown},
		{"busy clients and a large quota", 2, 1.4, 2.0 / MaxSlowdown},
		{"one core is a small share", 8, 6, 1},
	} {
		t.Run(test.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				m := newModel(t, test.quota, test.clients)
				took, err := m.work(t.Context())
				require.NoError(t, err)
				require.InEpsilon(t, test.want, workTime.Seconds()/took.Seconds(), 0.03)
				if test.quota == 0 {
					return
				}
				for _, used := range m.byPeriod {
					require.LessOrEqual(t, used, scale(period, test.quota-test.clients), "the kernel would throttle")
				}
			})
		})
	}
}

func TestNoRestsWithoutProtect(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newModel(t, 0.1, 0)
		m.protectors.Store(0)
		took, _ := m.work(t.Context())
		require.Equal(t, workTime, took)
	})
}

func TestRestEndsWithContext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		time.AfterFunc(time.Second, cancel)
		took, err := newModel(t, 0.01, 0).work(ctx)
		require.ErrorIs(t, err, context.Canceled)
		require.LessOrEqual(t, took, time.Second+stepTime)
	})
}

func TestRestsKeepDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), workTime+workTime/10)
		defer cancel()
		took, err := newModel(t, 0.1, 0).work(ctx)
		require.NoError(t, err)
		require.Greater(t, took, workTime)
	})
}

// TestLongStep: a step that exceeds many quotas is followed by one bounded rest.
func TestLongStep(t *testing.T) {
	quota, now := machine.Quota{Cores: 0.1, Period: 10 * period}, time.Unix(1, 0)
	var p planner
	require.Zero(t, p.endStep(reading{now, 0}, quota))
	require.Equal(t, maxRest, p.endStep(reading{now.Add(time.Minute), time.Minute}, quota))
}

func TestQuotaChanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newModel(t, 0.1, 0)
		before := m.findQuota()
		m.readQuota = func() machine.Quota { return machine.Quota{} }
		require.Equal(t, before, m.findQuota())
		time.Sleep(2 * quotaLifetime)
		require.Zero(t, m.findQuota())
	})
}

func TestPaceChild(t *testing.T) {
	for quota, want := range map[float64]float64{0: 1, 0.1: 0.1 * (maxLoad - 0.1), 1: maxLoad - 0.1} {
		synctest.Test(t, func(t *testing.T) {
			var used time.Duration
			since, isStopped := time.Now(), false
			readCPUTime := func() time.Duration {
				if !isStopped {
					used += time.Since(since)
				}
				since = time.Now()
				return used
			}

			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			newModel(t, quota, quota/10).paceChild(ctx, readCPUTime, func(s os.Signal) {
				readCPUTime()
				isStopped = s == syscall.SIGSTOP
			})
			require.False(t, isStopped)
			require.InEpsilon(t, want, readCPUTime().Minutes(), 0.03)
		})
	}
}

func TestReader(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	content := bytes.Repeat([]byte("abc"), stepBytes)
	r := NewReader(ctx, bytes.NewReader(content))
	read, err := io.ReadAll(io.LimitReader(r, 2*stepBytes))
	require.NoError(t, err)
	require.Equal(t, content[:2*stepBytes], read)

	cancel()
	_, err = r.Read(read)
	require.ErrorIs(t, err, context.Canceled)
}
