package membership

import (
	"fmt"
	"maps"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// replacedCluster is a model of a cluster in which the voter 1 is lost. Everything that can happen
// to it is a copy with one difference.
type replacedCluster struct {
	view   *View
	health map[uint64]Health
}

func newReplacedCluster(voters int) replacedCluster {
	c := replacedCluster{&View{}, map[uint64]Health{}}
	for id := uint64(1); id <= uint64(voters); id++ {
		c.view.members = append(c.view.members,
			Member{ID: id, Name: fmt.Sprint(id), PeerURLs: []string{fmt.Sprintf("http://%d:1", id)}})
		c.health[id] = Healthy
	}
	c.health[1] = Down
	return c
}

func (c replacedCluster) String() string {
	text := ""
	for _, m := range c.view.members {
		text += fmt.Sprintln(m, c.health[m.ID])
	}
	return text
}

func (c replacedCluster) with(id uint64, h Health) replacedCluster {
	c.health = maps.Clone(c.health)
	c.health[id] = h
	return c
}

// count returns the number of voters, and how many of them are healthy.
func (c replacedCluster) count() (voters, healthy int) {
	for _, m := range c.view.members {
		if !m.IsLearner {
			voters++
			if c.health[m.ID] == Healthy {
				healthy++
			}
		}
	}
	return voters, healthy
}

// connected returns the connections of the voter 2, which gets the requests.
func (c replacedCluster) connected(id uint64) ConnectionState {
	up := c.health[id] != Down
	return ConnectionState{Connected: up, Stable: up}
}

// apply makes a change as the cluster does, with the checks before its proposal.
func (c replacedCluster) apply(t *testing.T, change Change) replacedCluster {
	t.Helper()
	var err error
	switch {
	case change.Promote:
		err = c.view.CheckPromote()
	case change.Kind == AddLearnerNode:
		change.ID, change.Member.ID = 100+uint64(len(c.view.removed)), 100+uint64(len(c.view.removed))
		err = c.view.CheckAdd(true, 2, c.connected)
	case change.Kind == RemoveNode:
		err = c.view.CheckRemove(change.ID, 2, c.connected)
	}
	require.NoError(t, err, "%v in\n%v", change, c)
	table := Table{maxLearners: 1, view: c.view}
	require.NoError(t, table.Apply(&engine.Batch{}, change), "%v in\n%v", change, c)
	c.view = table.view
	return c
}

// finish makes changes until there is none, and returns the last error. A new member gets its data
// at once.
func (c replacedCluster) finish(t *testing.T, r Replacement) (replacedCluster, error) {
	for range 10 {
		next, err := r.Next(c.view.members, c.healthOf)
		if err != nil {
			return c, err
		}
		c = c.apply(t, next)
		if next.Kind == AddLearnerNode {
			c = c.with(c.view.members[len(c.view.members)-1].ID, Healthy)
		}
	}
	require.Fail(t, "there is no end", "%v", c)
	return c, nil
}

func (c replacedCluster) healthOf(id uint64) Health { return c.health[id] }

// TestReplacement visits every state that a cluster can get into while a voter is replaced: the
// command or the leader ends after any change and another one continues, the lost voter comes back,
// another voter fails, and the new member lags or fails.
func TestReplacement(t *testing.T) {
	for voters := 3; voters <= 6; voters++ {
		begin := newReplacedCluster(voters)
		r := Replacement{Lost: 1}
		seen, waiting := map[string]bool{}, []replacedCluster{begin}
		for len(waiting) > 0 {
			c := waiting[0]
			waiting = waiting[1:]
			if len(c.view.removed) > 3 || seen[c.String()] { // the lost voter comes and goes
				continue
			}
			seen[c.String()] = true
			for _, m := range c.view.members {
				if m.ID <= 2 || m.IsLearner {
					for _, h := range []Health{Down, Lagging, Healthy} {
						waiting = append(waiting, c.with(m.ID, h))
					}
				}
			}
			c.requireEnd(t, r, voters)
			next, err := r.Next(c.view.members, c.healthOf)
			if err != nil {
				continue
			}
			if _, healthy := c.count(); healthy < Quorum(voters) {
				continue // there is no majority for a change
			}
			after := c.apply(t, next)
			c.requireSafe(t, next, after)
			waiting = append(waiting, after)
		}
		require.Greater(t, len(seen), 50)
	}
}

// requireSafe checks a change that leads from c to after.
func (c replacedCluster) requireSafe(t *testing.T, next Change, after replacedCluster) {
	t.Helper()
	text := fmt.Sprintf("%v in\n%v", next, c)
	_, healthy := c.count()
	voters, healthyAfter := after.count()
	require.GreaterOrEqual(t, healthyAfter, healthy, text)
	if next.Kind == RemoveNode && next.ID == 1 {
		require.Equal(t, Down, c.health[1], text)
		require.Equal(t, voters, healthyAfter, "another voter may need the data of the lost one: %s", text)
		require.True(t, slices.ContainsFunc(c.view.members, func(m Member) bool {
			return m.IsLearner && c.health[m.ID] == Healthy
		}), text)
	}
	if next.Promote {
		require.Equal(t, Healthy, c.health[next.ID], text)
	}
}

// requireEnd checks that a replacement can end in each state, if nothing else fails from now on.
func (c replacedCluster) requireEnd(t *testing.T, r Replacement, voters int) {
	t.Helper()
	c = c.with(2, Healthy)
	for _, m := range c.view.members {
		if m.IsLearner {
			c = c.with(m.ID, Healthy)
		}
	}
	if _, isMember := c.view.Member(1); isMember {
		back := c
		for _, m := range c.view.members { // the new member cannot run at the same address
			if m.IsLearner {
				back = back.with(m.ID, Down)
			}
		}
		back, err := back.with(1, Healthy).finish(t, r)
		require.ErrorIs(t, err, ErrNotLost)
		require.Equal(t, newReplacedCluster(voters).view.members, back.view.members)
	} else {
		r = Replacement{} // the next call does not know which member was lost
	}
	done, err := c.with(1, Down).finish(t, r)
	require.ErrorIs(t, err, ErrReplaced)
	all, healthy := done.count()
	require.Equal(t, []int{voters, voters}, []int{all, healthy}, "%v", done)
	require.True(t, done.view.Removed(1))
}

// TestReplacementAlone: the cluster itself refuses to replace two voters at once.
func TestReplacementAlone(t *testing.T) {
	c := newReplacedCluster(5)
	next, err := Replacement{Lost: 1}.Next(c.view.members, c.healthOf)
	require.NoError(t, err)
	c = c.apply(t, next).with(3, Down)
	_, err = Replacement{Lost: 3}.Next(c.view.members, c.healthOf)
	require.ErrorIs(t, err, ErrVoterDown)
	require.EqualError(t, err, "membership: another voter is not healthy: 1")
	next, err = Replacement{Lost: 3}.Next(c.view.members, c.with(1, Healthy).healthOf)
	require.NoError(t, err)
	require.ErrorIs(t, (&Table{view: c.view}).Apply(&engine.Batch{}, next), ErrPeerURLExists)
}

func TestReplacementAddress(t *testing.T) {
	c := newReplacedCluster(3)
	r := Replacement{Lost: 1, PeerURLs: []string{"http://other:1"}}
	c, err := c.finish(t, r)
	require.ErrorIs(t, err, ErrReplaced)
	require.Equal(t, r.PeerURLs, c.view.members[2].PeerURLs)

	// A new member that was added at another address, but has never run, gives way.
	c = newReplacedCluster(3)
	for range 2 {
		next, err := Replacement{Lost: 1}.Next(c.view.members, c.healthOf)
		require.NoError(t, err)
		c = c.apply(t, next)
	}
	c, err = c.finish(t, r)
	require.ErrorIs(t, err, ErrReplaced)
	require.Len(t, c.view.members, 3)
	require.Equal(t, r.PeerURLs, c.view.members[2].PeerURLs)

	// A learner that has joined before takes the place, unless the address is that of another one.
	c = newReplacedCluster(3).with(1, Healthy)
	c = c.apply(t, Change{Kind: AddLearnerNode, Member: Member{IsLearner: true, PeerURLs: []string{"http://joined:1"}}})
	successor, err := Replacement{Lost: 1}.FindSuccessor(c.view.members)
	require.NoError(t, err)
	require.Equal(t, "http://joined:1", successor.PeerURLs[0])
	successor, err = r.FindSuccessor(c.view.members)
	require.NoError(t, err)
	require.Zero(t, successor.ID)
}
