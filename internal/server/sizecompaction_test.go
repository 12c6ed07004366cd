package server

import (
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/member/prefixes"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/alarm"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/site"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

var percentTime = flag.Duration("percent-time", 20*time.Millisecond,
	"the time in which TestHistoryFitsTheQuota writes 1% of the quota")

// smallQuota holds about a hundred values of percentValue.
const smallQuota = 1 << 20

func percentValue() string { return strings.Repeat("x", smallQuota/100+1) }

// TestHistoryFitsTheQuota rewrites a few keys with five quotas. The leader crashes twice, each time
// just before its compaction is due, and returns later.
func TestHistoryFitsTheQuota(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newFleetWith(t, config.EnginePebble, 3, func(cfg *config.Config) {
		cfg.AutoCompactionMode, cfg.QuotaBackendBytes = config.CompactionSize, smallQuota
	})
	pace := time.NewTicker(*percentTime)
	defer pace.Stop()

	via, down, crashes := (f.leader()+1)%3, -1, 0
	var peak int64
	for n := range 500 {
		<-pace.C
		require.Eventually(t, func() bool {
			err := admitted(f.members[via], put(fmt.Sprint(n%3), percentValue()))
			return err == nil || errors.Is(err, state.ErrNoSpace) // an election may lose the write
		}, fleetPatience, time.Millisecond)
		require.Empty(t, alarms(f.members[via]), "after %d%% of the quota", n)

		used := f.members[via].storage.state.QuotaBytes()
		peak = max(peak, used)
		if n > 75 {
			require.Greater(t, used, int64(smallQuota/2), "history that fits is kept")
		}

		switch {
		case down >= 0 && n%200 == 0:
			f.open(down)
			f.awaitReady(down)
			down = -1
		case down < 0 && n > 100+200*crashes && used > smallQuota*73/100:
			down = f.leader()
			f.crash(down)
			via, crashes = (down+1)%3, crashes+1
		}
	}

	t.Logf("at most %d%% of the quota was used", 100*peak/smallQuota)
	require.Equal(t, 2, crashes)
	f.requireEqual()
}

// fullMember is the only member of a cluster in a bubble, with smallQuota.
type fullMember struct {
	*Member
	t    *testing.T
	cfg  *config.Config
	disk *crashDisk
}

// runFull runs a test in a bubble, with a member that it has filled with new keys until NOSPACE.
// Two of the keys were written twice.
func runFull(t *testing.T, name, mode string, test func(*testing.T, *fullMember)) {
	t.Run(name, func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			m := &fullMember{t: t, cfg: quietConfig(t, config.EngineMemory), disk: newCrashDisk(config.EngineMemory)}
			m.cfg.HeartbeatInterval, m.cfg.ElectionTimeout = time.Second, 10*time.Second
			m.cfg.AutoCompactionMode, m.cfg.QuotaBackendBytes = mode, smallQuota
			m.Member = startMember(t, m.cfg, m.disk)
			defer func() { stop(t, m.Member) }()

			propose(t, m.Member, "00", percentValue())
			propose(t, m.Member, "01", percentValue())
			m.fill()
			test(t, m)
		})
	})
}

func (m *fullMember) fill() {
	var err error
	for n := 0; err == nil; n++ {
		err = admitted(m.Member, put(fmt.Sprintf("%02d", n), percentValue()))
	}
	require.ErrorIs(m.t, err, state.ErrNoSpace)
	require.True(m.t, m.hasMarker())
}

// deleteKeys deletes about a percentage of the quota.
func (m *fullMember) deleteKeys(percent int) {
	keys := &pb.DeleteRangeRequest{Key: []byte("0"), RangeEnd: fmt.Appendf(nil, "%02d", percent)}
	require.NoError(m.t, admitted(m.Member, &pb.InternalRaftRequest{DeleteRange: keys}))
}

// makeRoom is deleteKeys with a compaction.
func (m *fullMember) makeRoom(percent int) {
	m.deleteKeys(percent)
	current, _ := m.storage.state.Revisions()
	require.NoError(m.t, m.requests.proposer.Compact(m.t.Context(), current))
	require.NoError(m.t, m.requests.reader.AwaitCompaction(m.t.Context(), current))
}

// raise raises NOSPACE as an operator does.
func (m *fullMember) raise(id uint64) {
	require.NoError(m.t, proposed(m.Member, &pb.InternalRaftRequest{Alarm: &pb.AlarmRequest{
		Action: pb.AlarmRequest_ACTIVATE, MemberID: id, Alarm: pb.AlarmType_NOSPACE,
	}}))
}

func (m *fullMember) crash() {
	after := m.disk.crash(rand.New(rand.NewPCG(1, 1)), 0)
	stop(m.t, m.Member)
	m.disk, m.Member = after, startMember(m.t, m.cfg, after)
}

func (m *fullMember) hasMarker() bool { return files.Exists(m.disk.files, datadir.NoSpaceFile) }

// requireAlarms waits, and then requires NOSPACE alarms for exactly these members.
func (m *fullMember) requireAlarms(after time.Duration, ids ...uint64) {
	m.t.Helper()
	time.Sleep(after)
	var want []alarm.Alarm
	for _, id := range ids {
		want = append(want, alarm.Alarm{Member: id, Type: alarm.NoSpace})
	}
	require.ElementsMatch(m.t, want, alarms(m.Member))
}

func TestAlarmEndsWithItsCause(t *testing.T) {
	const mode, soon, late = config.CompactionPeriodic, 62 * time.Second, 3 * time.Minute
	runFull(t, "after a minute with room", mode, func(t *testing.T, m *fullMember) {
		m.requireAlarms(late, m.id.Member)
		m.makeRoom(5)
		m.requireAlarms(late, m.id.Member)
		m.makeRoom(20)
		m.requireAlarms(59*time.Second, m.id.Member)
		m.requireAlarms(3 * time.Second)
		require.False(t, m.hasMarker())
		require.NoError(t, admitted(m.Member, put("a", "")))
	})
	runFull(t, "after a crash that replays an earlier alarm", mode, func(t *testing.T, m *fullMember) {
		disarm(t, m.Member)
		require.False(t, m.hasMarker())
		m.fill()
		m.makeRoom(20)
		m.crash()
		m.requireAlarms(soon)
	})
	runFull(t, "after a restart with a higher quota", mode, func(_ *testing.T, m *fullMember) {
		m.cfg.QuotaBackendBytes *= 2
		m.crash()
		m.requireAlarms(soon)
	})
	runFull(t, "a fence stays", mode, func(_ *testing.T, m *fullMember) {
		m.raise(site.FenceID)
		m.makeRoom(20)
		m.requireAlarms(late, site.FenceID)
	})
	runFull(t, "an operator's alarm stays", mode, func(t *testing.T, m *fullMember) {
		disarm(t, m.Member)
		m.raise(m.id.Member)
		require.ErrorIs(t, admitted(m.Member, put("a", percentValue())), state.ErrNoSpace)
		m.makeRoom(20)
		m.requireAlarms(late, m.id.Member)
		m.crash()
		m.requireAlarms(late, m.id.Member)
	})
	runFull(t, "a marker without an alarm goes", mode, func(t *testing.T, m *fullMember) {
		m.makeRoom(20)
		disarm(t, m.Member)
		marker := map[string]uint64{"after": m.storage.state.AppliedIndex()}
		require.NoError(t, files.WriteJSON(m.disk.files, datadir.NoSpaceFile, marker))
		m.crash()
		m.requireAlarms(2 * time.Second)
		require.False(t, m.hasMarker())
	})
	runFull(t, "by size, deleting keys is enough", config.CompactionSize, func(t *testing.T, m *fullMember) {
		m.requireAlarms(late, m.id.Member)
		_, compacted := m.storage.state.Revisions()
		require.EqualValues(t, -1, compacted, "current data fills the store, so a compaction would be in vain")
		m.deleteKeys(20)
		m.requireAlarms(soon + time.Second)
	})
	runFull(t, "by size, the least history is no obstacle", config.CompactionSize, func(_ *testing.T, m *fullMember) {
		for percent := 1; percent <= 12; percent++ {
			m.deleteKeys(percent)
		}
		m.requireAlarms(soon + time.Second)
	})
}

// TestCompactionBySizeAndTime: a retention applies beside the size.
func TestCompactionBySizeAndTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg := quietConfig(t, config.EngineMemory)
		cfg.HeartbeatInterval, cfg.ElectionTimeout = time.Second, 10*time.Second
		cfg.AutoCompactionMode, cfg.AutoCompactionRetention = config.CompactionSize, "1m"
		m := startMember(t, cfg, newCrashDisk(config.EngineMemory))
		defer stop(t, m)
		propose(t, m, "k", "v")
		time.Sleep(3 * time.Minute)
		current, compacted := m.storage.state.Revisions()
		require.Equal(t, current, compacted)
	})
}

// TestPrefixHistoryIsCompacted rewrites one key in a limited prefix, in a store far below its
// quota.
func TestPrefixHistoryIsCompacted(t *testing.T) {
	slowtest.Skip(t)
	type rewriter struct {
		*Member
		rewrite func() error
	}
	runWith := func(name, mode string, test func(*testing.T, rewriter)) {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cfg := quietConfig(t, config.EngineMemory)
				cfg.HeartbeatInterval, cfg.ElectionTimeout = time.Second, 10*time.Second
				cfg.AutoCompactionMode, cfg.PrefixLimits = mode, "/*/=1MiB"
				m := startMember(t, cfg, newCrashDisk(config.EngineMemory))
				defer stop(t, m)
				for range 3 {
					propose(t, m, "/other/key", "value")
				}
				time.Sleep(10 * time.Minute)

				test(t, rewriter{m, func() error {
					req, users := put("/shop/key", percentValue()), m.storage.state.Users()
					flight, err := m.serving.prefixes.Admit(t.Context(), req, auth.Identity{}, users, 0)
					if err != nil {
						return err
					}
					defer flight.End(prefixes.Settled)
					return proposed(m, req)
				}})
			})
		})
	}
	fill := func(m rewriter) (err error) {
		for err == nil {
			err = m.rewrite()
		}
		return err
	}
	compacted := func(m rewriter) int64 { _, revision := m.storage.state.Revisions(); return revision }

	runWith("a burst waits for five minutes", config.CompactionSize, func(t *testing.T, m rewriter) {
		require.ErrorContains(t, fill(m), "wait at most 5m20s for the automatic compaction")
		time.Sleep(5*time.Minute - time.Second)
		require.ErrorContains(t, m.rewrite(), "wait at most 21s")
		require.LessOrEqual(t, compacted(m), int64(0), "the old history of others would make no room")
		time.Sleep(21 * time.Second)
		require.NoError(t, m.rewrite())
	})
	runWith("a steady writer is never refused", config.CompactionSize, func(t *testing.T, m rewriter) {
		const perFiveMinutes = 75
		for range 4 * perFiveMinutes {
			require.NoError(t, m.rewrite())
			current, _ := m.storage.state.Revisions()
			require.LessOrEqual(t, compacted(m), max(current-perFiveMinutes, 0))
			time.Sleep(5 * time.Minute / perFiveMinutes)
		}
	})
	runWith("only the mode size", config.CompactionPeriodic, func(t *testing.T, m rewriter) {
		require.ErrorContains(t, fill(m), "compact to remove all old revisions")
		time.Sleep(6 * time.Minute)
		require.ErrorContains(t, m.rewrite(), "compact to remove all old revisions")
	})
}
