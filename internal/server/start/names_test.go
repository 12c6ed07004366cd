package start

import (
	"net"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// TestJoinResolvesOnlyDifferentURLs: the name of a stopped member is gone from DNS. A joining
// member does not wait for it, and still recognizes another member by its address.
func TestJoinResolvesOnlyDifferentURLs(t *testing.T) {
	defer func(r *net.Resolver) { net.DefaultResolver = r }(net.DefaultResolver) // etcd's comparison uses it
	net.DefaultResolver = nameServer(t, fakeResolver{
		hosts: map[string]string{"b.test": "10.0.0.2", "c.test": "10.0.0.3"},
	})

	listed, err := types.NewURLsMap("a=http://gone.test:2380,b=http://10.0.0.2:2380,c=http://c.test:2380")
	require.NoError(t, err)
	flags, err := config.NewInitialCluster("c", listed, "token")
	require.NoError(t, err)
	running := runningCluster{members: []membership.Member{
		{ID: 1, PeerURLs: []string{"http://gone.test:2380"}},
		{ID: 2, PeerURLs: []string{"http://b.test:2380"}},
		{ID: 3, PeerURLs: []string{"http://c.test:2380"}},
	}}

	core, warnings := observer.New(zap.WarnLevel)
	self, err := Starter{Logger: zap.New(core)}.matchMembers(t.Context(), flags, running)
	require.NoError(t, err)
	require.EqualValues(t, 3, self.ID)
	require.Empty(t, warnings.All())
}

// TestInitialClusterMayLackReplicas: a voter that has lost its data rejoins with its old flags, also
// after read replicas were added. Other learners still count.
func TestInitialClusterMayLackReplicas(t *testing.T) {
	match := func(list string, added membership.Member) error {
		listed, err := types.NewURLsMap(list)
		require.NoError(t, err)
		flags, err := config.NewInitialCluster("b", listed, "token")
		require.NoError(t, err)

		running := runningCluster{members: []membership.Member{
			{ID: 1, PeerURLs: []string{"http://10.0.0.1:2380"}},
			{ID: 2, PeerURLs: []string{"http://10.0.0.2:2380"}},
			added,
		}}
		_, err = Starter{Logger: zap.NewNop()}.matchMembers(t.Context(), flags, running)
		return err
	}
	const voters = "a=http://10.0.0.1:2380,b=http://10.0.0.2:2380"
	learner := membership.Member{ID: 3 << 32, PeerURLs: []string{"http://10.0.0.3:2380"}, IsLearner: true}

	require.NoError(t, match(voters, learner.AsReplica()))
	require.NoError(t, match(voters+",c=http://10.0.0.3:2380", learner.AsReplica()))
	require.ErrorContains(t, match(voters, learner), "member count is unequal")
}

// TestSRVRecordsOfBothSchemes: each member finds the same members, with the URLs that they
// advertise.
func TestSRVRecordsOfBothSchemes(t *testing.T) {
	hosts := map[string]string{
		"a.d": "10.0.0.1",
		"b.d": "10.0.0.2",
		"c.d": "10.0.0.3",
		"a.e": "10.1.0.1",
		"b.e": "10.1.0.2",
		"c.e": "10.1.0.3",
	}
	on := func(port uint16, hosts ...string) []*net.SRV {
		all := records(hosts...)
		for _, r := range all {
			r.Port = port
		}
		return all
	}
	all := []string{"a.d", "b.d", "c.d"}

	for name, tc := range map[string]struct {
		secure, plain []*net.SRV
		members       string // the URLs of each member, which spaces separate
	}{
		"one port, https":  {on(1, all...), on(1, all...), "https://a.d:1 https://b.d:1 https://c.d:1"},
		"one port, http":   {on(1, all...), on(1, all...), "http://a.d:1 http://b.d:1 http://c.d:1"},
		"two ports, https": {on(1, all...), on(2, all...), "https://a.d:1 https://b.d:1 https://c.d:1"},
		"two ports, http":  {on(1, all...), on(2, all...), "http://a.d:2 http://b.d:2 http://c.d:2"},
		"two ports, both": {on(1, all...), on(2, all...),
			"http://a.d:2,https://a.d:1 http://b.d:2,https://b.d:1 http://c.d:2,https://c.d:1"},
		"two networks": {on(1, all...), on(2, "a.e", "b.e", "c.e"),
			"http://a.e:2,https://a.d:1 http://b.e:2,https://b.d:1 http://c.e:2,https://c.d:1"},
		"each with its scheme": {on(1, "c.d"), on(1, "a.d", "b.d"), "http://a.d:1 http://b.d:1 https://c.d:1"},
		"one has both":         {on(1, all...), on(2, "c.d"), "https://a.d:1 https://b.d:1 http://c.d:2,https://c.d:1"},
		"one machine":          {on(1, "a.d"), on(2, "a.d"), "https://a.d:1 http://a.d:2"},
	} {
		t.Run(name, func(t *testing.T) {
			resolver := fakeResolver{
				map[string][]*net.SRV{"_etcd-server-ssl._tcp.d": tc.secure, "_etcd-server._tcp.d": tc.plain}, hosts,
			}
			want := strings.Fields(tc.members)
			for _, own := range want {
				q := srvQuery{Domain: "d", Name: "m", Advertised: urls(t, strings.Split(own, ",")...)}
				cluster, err := q.LookUp(t.Context(), resolver, zap.NewNop())
				require.NoError(t, err)
				byName, err := types.NewURLsMap(cluster)
				require.NoError(t, err)

				var got []string
				for _, memberURLs := range byName {
					got = append(got, memberURLs.String())
				}
				require.ElementsMatch(t, want, got, "as %s sees it", own)
				require.Equal(t, own, byName["m"].String())
			}
		})
	}
}
