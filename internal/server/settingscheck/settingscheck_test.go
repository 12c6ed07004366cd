package settingscheck

import (
	"context"
	"errors"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/dolmen-io/dolmen/internal/backup/writer"
	"github.com/dolmen-io/dolmen/internal/base/release"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/member/operations"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// cluster has the checkers of the members that answer. It implements Peers.
type cluster map[uint64]*Checker

// add adds a member. Its contacts are all other members, except between learners.
func (all cluster) add(members []membership.Member, self membership.Member, change func(*config.Config)) *Checker {
	flags := config.Default()
	change(flags)
	all[self.ID] = New(Config{
		Logger: zap.NewNop(), Flags: flags, Peers: all, Leader: func() uint64 { return 1 },
		Roster: membership.Roster{
			Self: self.ID, All: func() []membership.Member { return members },
			IsInContact: func(uint64) bool { return !self.IsLearner },
		},
	})
	return all[self.ID]
}

func (all cluster) AskProgram(_ context.Context, m membership.Member) (protocol.Program, error) {
	if all[m.ID] == nil {
		return protocol.Program{}, errors.New("no answer")
	}
	if m.Name == "old" {
		return protocol.Program{Dolmen: "1.2.0"}, nil
	}
	return protocol.Program{Dolmen: release.Number}, nil
}

func (all cluster) PresentSettings(ctx context.Context, m membership.Member, settings any) error {
	return all.Settings(ctx, m, settings)
}

func (all cluster) Settings(_ context.Context, m membership.Member, settings any) error {
	if all[m.ID] == nil {
		return errors.New("no answer")
	}
	*settings.(*protocol.Settings) = all[m.ID].Own()
	return nil
}

func (all cluster) Learners(_ context.Context, voter membership.Member, report any) (bool, error) {
	if all[voter.ID] == nil {
		return false, errors.New("no answer")
	}
	*report.(*map[uint64]memberBackup) = all[voter.ID].LearnersReport().(map[uint64]memberBackup)
	return true, nil
}

func TestDifference(t *testing.T) {
	all, members := cluster{}, []membership.Member{{ID: 1}, {ID: 2}}
	own := all.add(members, members[0], func(*config.Config) {})
	core, lines := observer.New(zap.WarnLevel)
	own.Logger = zap.New(core)

	all.add(members, members[1], func(*config.Config) {})
	own.compare(t.Context())
	require.False(t, own.Differ())

	other := all.add(members, members[1], func(c *config.Config) { c.MaxLearners++ })
	own.compare(t.Context())
	own.compare(t.Context())
	require.True(t, own.Differ())
	require.NotEqual(t, own.Digests().Settings, other.Digests().Settings)
	require.Equal(t, 1, lines.Len(), "a difference is logged once")

	delete(all, 2)
	own.compare(t.Context())
	require.False(t, own.Differ(), "a silent member may have been corrected")
	require.Equal(t, other.Own(), own.All()["2"])
}

func TestSkippedVersion(t *testing.T) {
	all, members := cluster{}, []membership.Member{{ID: 1}, {ID: 2, Name: "old"}}
	own := all.add(members, members[0], func(*config.Config) {})
	all.add(members, members[1], func(*config.Config) {})
	core, lines := observer.New(zap.WarnLevel)
	own.Logger = zap.New(core)

	own.compare(t.Context())
	own.compare(t.Context())
	require.Equal(t, 1, lines.Len())
	require.Contains(t, lines.All()[0].Message, "runs Dolmen 1.2.0; install 1.6 there first")
	require.Equal(t, []string{"old"}, own.AskLearnerTerms(t.Context()).Unaware)
}

// TestRecipientsOfLearners: a learner learns the recipients of another one from a voter, and asks
// that learner only if no voter answers.
func TestRecipientsOfLearners(t *testing.T) {
	const key = "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p"
	all, target := cluster{}, t.TempDir()
	members := []membership.Member{{ID: 1}, {ID: 2, IsLearner: true}, {ID: 3, IsLearner: true}}
	voter := all.add(members, members[0], func(*config.Config) {})
	own := all.add(members, members[1], func(c *config.Config) { c.Backup.To = target })
	all.add(members, members[2], func(c *config.Config) { c.Backup.To, c.Backup.Recipients = target, key })
	_, isComplete := own.Recipients()
	require.False(t, isComplete)

	voter.compare(t.Context())
	own.compare(t.Context())
	others, isComplete := own.Recipients()
	require.True(t, isComplete)
	require.Equal(t, []writer.Recipients{{Member: 3, Keys: key}}, others)
	require.NotContains(t, own.All(), "3")

	delete(all, 1)
	own.compare(t.Context())
	others, _ = own.Recipients()
	require.Equal(t, []writer.Recipients{{Member: 1, Leads: true, IsSilent: true}, {Member: 3, Keys: key}}, others)
	require.Contains(t, own.All(), "3")
}

func TestAskLearnerTerms(t *testing.T) {
	withLimit := func(n int) func(*config.Config) { return func(c *config.Config) { c.MaxLearners = n } }
	replica := membership.Member{ID: 9 << 32, ClientURLs: []string{"r"}}.AsReplica()
	members := []membership.Member{{ID: 1, Name: "a"}, {ID: 2, Name: "b"}, {ID: 3, Name: "c"}, replica}
	all := cluster{}
	a, r := all.add(members, members[0], withLimit(5)), all.add(members, replica, withLimit(1))
	all.add(members, members[1], withLimit(5))
	require.Equal(t, operations.LearnerTerms{Limit: 5, Unaware: []string{"c"}}, a.AskLearnerTerms(t.Context()),
		"a read replica's limit does not count, and c has never answered")

	all.add(members, members[2], withLimit(1))
	a.compare(t.Context())
	delete(all, 3)
	require.Equal(t, operations.LearnerTerms{Limit: 1, LimitedBy: "c"}, a.AskLearnerTerms(t.Context()),
		"the last report of a silent member counts")

	all.add(members, members[2], withLimit(4))
	for _, asker := range []*Checker{a, r} {
		require.Equal(t, operations.LearnerTerms{Limit: 4, LimitedBy: "c"}, asker.AskLearnerTerms(t.Context()))
	}

	r.compare(t.Context())
	require.False(t, r.Differ(), "a read replica needs no limit of its own")
}
