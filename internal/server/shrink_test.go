package server

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// shrink lets a member remove those that leaves selects, until it has nothing more to do.
func shrink(ctx context.Context, m *Member, leaves func(membership.Member) bool) error {
	for {
		err := m.RemoveNext(ctx, leaves)
		if errors.Is(err, membership.ErrShrunk) {
			return nil
		}
		if ctx.Err() != nil {
			return err
		}
	}
}

// TestShrink: members that shrink their cluster side by side leave one that takes writes.
func TestShrink(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel() // it waits most of the time
	for name, c := range map[string]struct {
		size            int
		down, shrinking []int // members are numbered from the leader on
	}{
		"all take part":      {size: 3, shrinking: []int{0, 1, 2}},
		"only those that go": {size: 5, shrinking: []int{0, 2, 3, 4}},
		"one is down":        {size: 3, down: []int{2}, shrinking: []int{0}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := newFleet(t, config.EngineMemory, c.size)
			leader := f.leader()
			at := func(i int) int { return (leader + i) % c.size }
			survivor := at(1)
			leaves := func(m membership.Member) bool { return m.Name != f.cfgs[survivor].Name }
			f.put(leader, "before", "v")
			for _, i := range c.down {
				f.crash(at(i))
			}

			ctx, cancel := context.WithTimeout(t.Context(), fleetPatience)
			defer cancel()
			var calls sync.WaitGroup
			for _, i := range c.shrinking {
				calls.Go(func() {
					m := f.members[at(i)]
					assert.NoError(t, shrink(ctx, m, leaves))
					assert.Equal(t, at(i) != survivor, chans.IsClosed(m.Done()), "member %d has stopped", i)
				})
			}
			calls.Wait()

			f.put(survivor, "after", "v")
			require.False(t, slices.ContainsFunc(f.members[survivor].appliedMembers(), leaves))
			require.Equal(t, int64(1), versionOf(t, f.members[survivor], "before"))
		})
	}
}

// TestShrinkToHangingMember: a member that is connected but cannot write must not become the only
// voter, nor one of two.
func TestShrinkToHangingMember(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel() // it waits most of the time
	f, gates := newHangingFleet(t, 3)
	f.put(0, "k", "v")
	f.require("k", "v")
	leader := f.leader()
	hanging := (leader + 1) % 3
	leaves := func(m membership.Member) bool { return m.Name != f.cfgs[hanging].Name }

	gates[hanging].hang()
	require.Eventually(t, func() bool {
		return errors.Is(f.members[leader].RemoveNext(t.Context(), leaves), membership.ErrTooFewWork)
	}, fleetPatience, time.Millisecond)
	require.Len(t, f.members[leader].appliedMembers(), 3)
}

// TestShrinkToCorruptMember: the sound members stay if only a corrupt one would remain.
func TestShrinkToCorruptMember(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newFleet(t, config.EngineMemory, 3)
	corrupt := f.members[0].id.Member
	require.NoError(t, f.members[1].requests.proposer.Commit(t.Context(), &pb.InternalRaftRequest{
		Alarm: &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: corrupt, Alarm: pb.AlarmType_CORRUPT},
	}))

	leaves := func(m membership.Member) bool { return m.ID != corrupt }
	require.Eventually(t, func() bool {
		return errors.Is(f.members[1].RemoveNext(t.Context(), leaves), membership.ErrTooFewWork)
	}, fleetPatience, time.Millisecond)
	require.Len(t, f.members[1].appliedMembers(), 3)
}
