package config

import (
	"cmp"
	"context"
	"errors"
	"net"
	"net/netip"
	"net/url"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/state/membership"
)

func TestInitialMembers(t *testing.T) {
	peer := func(hosts ...string) (urls []url.URL) {
		for _, h := range hosts {
			urls = append(urls, url.URL{Scheme: "http", Host: h})
		}
		return urls
	}
	tests := []struct {
		name, cluster, self string
		advertised          []url.URL
		want                string // error
		members             int
	}{
		{"one", "a=http://h:1", "a", peer("h:1"), "", 1},
		{"two, in any order of URLs", "b=http://h:3,a=http://h:2,a=http://h:1", "a", peer("h:2", "h:1"), "", 2},
		{"no such name", "a=http://h:1", "b", peer("h:1"),
			`couldn't find local name "b" in the initial cluster configuration`, 0},
		{"no member", "", "a", peer("h:1"), `couldn't find local name "a" in the initial cluster configuration`, 0},
		{"no URL", "a=h:1", "a", peer("h:1"), "read --initial-cluster: ", 0},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			cfg := Default()
			cfg.InitialCluster, cfg.Name, cfg.AdvertisePeerURLs = tt.cluster, tt.self, tt.advertised
			told, err := ReadInitialCluster(cfg)
			if tt.want != "" {
				require.ErrorContains(t, err, tt.want)
				return
			}
			require.NoError(t, err)
			require.NoError(t, told.CheckAdvertised(t.Context(), cfg, zap.NewNop()))
			require.Len(t, told.Members, tt.members)
			require.Equal(t, "a", told.Self.Name)
			require.Contains(t, told.Members, told.Self)
			require.True(t, slices.IsSortedFunc(told.Members, func(a, b membership.Member) int {
				return cmp.Compare(a.ID, b.ID)
			}))
			require.NoError(t, told.CheckDuplicates())
		})
	}
}

// TestRestored: members of a restored cluster are refused if their addresses do not match.
func TestRestored(t *testing.T) {
	const one, other = "http://127.0.0.1:1", "http://127.0.0.1:2"
	for _, tc := range []struct {
		cluster, advertised, want string
	}{
		{"a=" + one + ",b=" + other, one, ""},
		{"a=" + one + ",b=" + one, one, "has duplicate url: " + one + ` is that of "a" and of "b"`},
		{"a=" + one, other,
			"--initial-cluster has a=" + one + " but missing from --initial-advertise-peer-urls=" + other},
		{"a=" + one, one + "," + other,
			"--initial-advertise-peer-urls has " + other + " but missing from --initial-cluster=a=" + one},
	} {
		cfg := Default()
		cfg.Name = "a"
		require.NoError(t, cfg.SetPeers(tc.cluster, tc.advertised))
		_, err := InitialClusterForRestore(t.Context(), cfg, zap.NewNop())
		if tc.want == "" {
			require.NoError(t, err)
			continue
		}
		require.ErrorContains(t, err, tc.want)
	}
}

// records is a Resolver with these records, by "_service._proto.name".
type records map[string][]*net.SRV

var errNoSuchHost = errors.New("no such host")

func (r records) LookupSRV(_ context.Context, service, proto, name string) (string, []*net.SRV, error) {
	full := "_" + service + "._" + proto + "." + name
	if r[full] == nil {
		return "", nil, errNoSuchHost
	}
	return full, r[full], nil
}

func (records) LookupNetIP(context.Context, string, string) ([]netip.Addr, error) {
	return nil, errNoSuchHost
}

func TestLookUp(t *testing.T) {
	r := records{
		"_etcd-client-ssl._tcp.example.com":   {{Target: "a.example.com.", Port: 2379, Priority: 1, Weight: 5}},
		"_etcd-client._tcp.example.com":       {{Target: "b.example.com.", Port: 2381}},
		"_etcd-client-blue._tcp.example.com":  {{Target: "::1", Port: 2379}},
		"_etcd-server-ssl._tcp.example.com":   {{Target: "peer.example.com.", Port: 2380}},
		"_etcd-client-ssl._tcp.empty.example": {},
	}
	urls := func(domain, suffix string) (all []string) {
		found, err := LookUpSRV(t.Context(), r, domain, suffix)
		require.NoError(t, err)
		for _, e := range found {
			all = append(all, e.URL())
		}
		return all
	}
	require.Equal(t, []string{"https://a.example.com:2379", "http://b.example.com:2381"}, urls("example.com", ""))
	require.Equal(t, []string{"http://[::1]:2379"}, urls("example.com", "blue"))

	found, err := LookUpSRV(t.Context(), r, "example.com", "")
	require.NoError(t, err)
	require.Equal(t, &net.SRV{Target: "a.example.com", Port: 2379, Priority: 1, Weight: 5}, found[0].SRV)

	_, err = LookUpSRV(t.Context(), r, "absent.example", "")
	require.ErrorIs(t, err, errNoSuchHost)
	require.ErrorContains(t, err, "_etcd-client-ssl._tcp.absent.example")
}
