package writer

import (
	"cmp"
	"context"
	"io"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/config/live"
)

// otherRecipients is ArchiverConfig.OtherRecipients.
func (m *member) otherRecipients() (others []Recipients, asked bool) {
	for _, o := range m.members {
		isRemoved := o.archiver == nil && len(m.members) == 2 && m.leads // otherwise m could not lead
		if o != m && !o.runsEtcd && !isRemoved {
			others = append(others,
				Recipients{Member: o.id, Leads: o.leads, Keys: o.settings.Recipients, IsSilent: o.archiver == nil})
		}
	}
	return others, true
}

// keyedTarget records for which recipients each object was written.
type keyedTarget struct {
	*memoryTarget
	recipients string
	keys       map[string]string // by the name of the object
}

func (k keyedTarget) Create(ctx context.Context, name string, r io.Reader) error {
	err := k.memoryTarget.Create(ctx, name, r)
	if err == nil {
		k.mu.Lock()
		defer k.mu.Unlock()
		k.keys[name] = k.recipients
	}
	return err
}

// keyedCluster has three members with the same recipients. The first one leads.
type keyedCluster struct {
	*cluster
	keys map[string]string
}

func newKeyedCluster(t *testing.T, recipients string) keyedCluster {
	c := keyedCluster{newCluster(t), map[string]string{}}
	for i := range 3 {
		c.addMember(i == 0)
	}
	for _, m := range c.members {
		c.restart(m, recipients)
	}
	c.work()
	return c
}

// restart gives a member other recipients.
func (c keyedCluster) restart(m *member, recipients string) {
	m.settings.Recipients = recipients
	m.start()
	m.archiver.OpenTarget = func(b *live.Backup) (archive.Target, error) {
		return keyedTarget{c.target, b.Recipients, c.keys}, nil
	}
}

// work writes for a while, and then gives the archivers less time than a takeover needs.
func (c keyedCluster) work() {
	for range 3 {
		c.write(3)
		c.pass(10 * time.Second)
	}
}

// requireRestorable checks that all changes are archived, and that a key restores the newest state.
func (c keyedCluster) requireRestorable(key string) {
	c.t.Helper()
	timelines := c.catalog().Timelines
	require.Len(c.t, timelines, 1)
	l := timelines[0]
	require.EqualValues(c.t, len(c.log), l.Segments[len(l.Segments)-1].Index)

	full := l.Fulls[len(l.Fulls)-1]
	require.Equal(c.t, key, c.keys[full.Name()], full.Name())
	for _, s := range l.Segments {
		if s.Index > full.Index {
			require.Equal(c.t, key, c.keys[s.Name()], s.Name())
		}
	}
}

// TestLeaderWithOtherRecipients: the leader writes nothing, and another member takes over at once.
func TestLeaderWithOtherRecipients(t *testing.T) {
	for _, wrong := range []string{"", "other"} {
		c := newKeyedCluster(t, "key")
		leader := c.members[0]
		c.restart(leader, wrong)
		c.work()
		c.requireRestorable("key")
		require.Equal(t, reasonOtherRecipients, leader.archiver.Status(c.now).Waiting.Reason)

		// It remembers the recipients while the others do not answer.
		c.members[1].archiver, c.members[2].archiver = nil, nil
		c.restart(leader, wrong)
		c.work()
		for name, key := range c.keys {
			require.Equal(t, "key", key, name)
		}
	}
}

// TestSilentMemberKeepsTheEncryption: members without keys never outvote one that is down.
func TestSilentMemberKeepsTheEncryption(t *testing.T) {
	others := []Recipients{{Member: 2}, {Member: 3, Keys: "key", IsSilent: true}}
	require.Equal(t, "key", electRecipients("", "key", others))
	require.Equal(t, "key", electRecipients("", "", others), "at a new member")
	require.Equal(t, "new", electRecipients("new", "key", append(others, Recipients{Member: 4, Keys: "new"})))
	require.Equal(t, unencrypted, electRecipients("", unencrypted, others))
	require.Equal(t, unencrypted, electRecipients("", "", []Recipients{{Member: 3, IsSilent: true}}))
}

// TestRollingChangeOfRecipients changes one member after the other, beginning with each of them.
func TestRollingChangeOfRecipients(t *testing.T) {
	for _, change := range [][2]string{{"old", "new"}, {"", "new"}, {"old", unencrypted}, {"old", "new,old"}} {
		for first := range 3 {
			t.Run(cmp.Or(change[0], "none")+" to "+cmp.Or(change[1], "none"), func(t *testing.T) {
				c := newKeyedCluster(t, change[0])
				for i := range 3 {
					c.restart(c.members[(first+i)%3], change[1])
					c.work()
				}
				c.requireRestorable(change[1])
			})
		}
	}
}

// TestForgottenRecipients: an encrypted archive goes on in clear text only by an explicit word.
func TestForgottenRecipients(t *testing.T) {
	c := newKeyedCluster(t, "key")
	for _, m := range c.members {
		c.restart(m, "")
	}
	c.work()
	for name, key := range c.keys {
		require.Equal(t, "key", key, name)
	}
	require.Equal(t, errWouldReveal.Error(), c.members[0].archiver.Status(c.now).Error)

	c.restart(c.members[0], unencrypted)
	c.work()
	c.requireRestorable(unencrypted)
}

// TestRecipientsChangeWithoutWrites: the new full snapshot needs a name of its own.
func TestRecipientsChangeWithoutWrites(t *testing.T) {
	c := keyedCluster{newCluster(t), map[string]string{}}
	m := c.addMember(true)
	c.restart(m, "old")
	c.pass(20 * time.Second)
	m.settings.Recipients = "new"
	c.pass(20 * time.Second)
	c.requireRestorable("new")
}

// TestFirstLeaderAwaitsRecipients: a leader without recipients begins no archive while the others
// have not answered, as in the first seconds of a cluster. They may have recipients.
func TestFirstLeaderAwaitsRecipients(t *testing.T) {
	for _, leadsAtOnce := range []bool{true, false} {
		c := newCluster(t)
		m := c.addMember(leadsAtOnce)
		others := []Recipients{{Member: 2, IsSilent: true}, {Member: 3, IsSilent: true}}
		m.archiver.OtherRecipients = func() ([]Recipients, bool) { return others, true }
		c.write(1)
		c.pass(time.Second)
		c.elect(0)
		c.pass(10 * time.Second)
		require.Zero(t, c.target.created)

		others[0].IsSilent = false
		c.pass(10 * time.Second)
		c.requireArchived(1, 1)
	}
}

// TestFirstLeaderWithMemberDown: the leader begins the archive although the only member that may
// share its target stays down. Its majority consists of members of etcd, or of itself.
func TestFirstLeaderWithMemberDown(t *testing.T) {
	c := newCluster(t)
	m := c.addMember(true)
	m.archiver.OtherRecipients = func() ([]Recipients, bool) { return []Recipients{{Member: 2, IsSilent: true}}, true }
	c.write(1)
	c.pass(30 * time.Second)
	c.requireArchived(1, 1)
}
