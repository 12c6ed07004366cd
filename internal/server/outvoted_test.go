package server

import (
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// saveValues returns a snapshot file in which a key has had the values.
func saveValues(t *testing.T, values ...string) string {
	t.Helper()
	m := serve(t, quietConfig(t, config.EngineMemory))
	defer stop(t, m)
	for _, value := range values {
		propose(t, m, "k", value)
	}
	return saveFrom(t, m)
}

// TestOutvoted restores the first of three members from another snapshot than the others.
func TestOutvoted(t *testing.T) {
	for name, test := range map[string]struct {
		values      []string
		isCompacted bool
	}{
		"other value":   {values: []string{"1", "x"}},
		"compacted":     {values: []string{"1", "x"}, isCompacted: true},
		"missing write": {values: []string{"1"}},
		"extra write":   {values: []string{"1", "2", "3"}},
	} {
		t.Run(name, func(t *testing.T) {
			sound := saveValues(t, "1", "2")
			snapshots := []string{saveValues(t, test.values...), sound, sound}
			f := newEmptyFleet(t)
			for range snapshots {
				require.NoError(t, f.configure(config.EngineMemory).FeatureGates.Set("InitialCorruptCheck=false"))
			}
			for i, path := range snapshots {
				f.cfgs[i].InitialCluster = f.cluster()
				_, err := restoreSnapshot(t.Context(), f.cfgs[i], datadir.RestoreOptions{Snapshot: path})
				require.NoError(t, err)
				f.open(i)
			}
			f.running(func(i int, _ *Member) { f.awaitReady(i) })
			if test.isCompacted {
				require.NoError(t, f.members[f.leader()].requests.proposer.Compact(t.Context(), 3))
				f.running(func(_ int, m *Member) {
					require.NoError(t, m.requests.reader.AwaitCompaction(t.Context(), 3))
				})
			}

			f.running(func(i int, m *Member) {
				isOutvoted, err := m.archiving.IsOutvoted(t.Context())
				require.NoError(t, err)
				require.Equal(t, i == 0, isOutvoted, "member %d", i)
				require.Equal(t, isOutvoted, m.archiving.status().IsOutvoted)
				require.Equal(t, isOutvoted, m.Status().IsOutvoted)
			})

			f.crash(2)
			isOutvoted, err := f.members[0].archiving.IsOutvoted(t.Context())
			require.NoError(t, err)
			require.True(t, isOutvoted, "the end of the majority does not clear it")
		})
	}
}

// TestSoundVotersStayBesideOutvoted: members neither remove nor replace them by themselves.
func TestSoundVotersStayBesideOutvoted(t *testing.T) {
	t.Parallel() // it waits most of the time
	for fromLeader, name := range []string{"leader", "follower"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := newFleetWith(t, config.EngineMemory, 3, func(c *config.Config) { c.ReplaceAfter = time.Second })
			await := func(holds func() bool) {
				t.Helper()
				require.Eventually(t, holds, fleetPatience, 10*time.Millisecond)
			}
			at := f.leader()
			leader, outvoted := f.members[at], f.members[(at+fromLeader)%3]
			outvoted.wasOutvoted.Store(true)
			await(func() bool { return leader.serving.operator.Connected(f.members[(at+1)%3].id.Member).Stable })
			before := leader.appliedMembers()

			leaves := func(m membership.Member) bool { return m.ID != outvoted.id.Member }
			await(func() bool { return errors.Is(leader.RemoveNext(t.Context(), leaves), membership.ErrTooFewWork) })

			f.crash((at + 2) % 3)
			const refusal = "cannot replace a lost member at the moment"
			await(func() bool { return f.lines[at].FilterMessage(refusal).Len() > 0 })
			require.Equal(t, before, leader.appliedMembers())

			outvoted.wasOutvoted.Store(false)
			await(func() bool { return len(leader.appliedMembers()) == 4 })
		})
	}
}

// TestOutvotedLeaderSendsNoSnapshot: a member that lags gets its data only from the next leader.
func TestOutvotedLeaderSendsNoSnapshot(t *testing.T) {
	t.Parallel() // it waits most of the time
	f := newFleet(t, config.EngineMemory, 3)
	at := f.leader()
	sound, lagging := (at+1)%3, (at+2)%3
	f.members[at].wasOutvoted.Store(true)
	f.crash(lagging)
	for range 200 { // more than the log keeps
		f.put(at, "k", "v")
	}

	f.open(lagging)
	require.Eventually(t, func() bool {
		return f.lines[at].FilterMessageSnippet("could not make a snapshot").Len() > 0
	}, fleetPatience, 10*time.Millisecond)
	require.NoError(t, f.members[at].serving.operator.MoveLeader(t.Context(), f.members[sound].id.Member))
	f.awaitReady(lagging)
	f.requireEqual()
	require.Zero(t, f.lines[at].FilterMessageSnippet("sending a snapshot").Len())
}

// TestOnlyVoterIsNotOutvoted: new members can copy the data that the operator has kept.
func TestOnlyVoterIsNotOutvoted(t *testing.T) {
	m := newFleet(t, config.EngineMemory, 1).members[0]
	m.wasOutvoted.Store(true)
	require.False(t, m.archiving.status().IsOutvoted)
}
