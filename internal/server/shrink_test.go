package server

import (
	"context"
	"slices"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// TestShrink: members that shrink their cluster side by side leave one that takes writes.
func TestShrink(t *testing.T) {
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
					assert.NoError(t, m.Shrink(ctx, leaves))
					assert.Equal(t, at(i) != survivor, member.IsClosed(m.Done()), "member %d has stopped", i)
				})
			}
			calls.Wait()

			f.put(survivor, "after", "v")
			require.False(t, slices.ContainsFunc(f.members[survivor].appliedMembers(), leaves))
			require.Equal(t, int64(1), versionOf(t, f.members[survivor], "before"))
		})
	}
}
