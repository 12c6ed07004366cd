package config

import (
	"context"
	"errors"
	"net/netip"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// hostTable resolves the names that it has, and addresses.
type hostTable struct {
	SRVResolver
	hosts map[string]string
}

func (h hostTable) LookupNetIP(_ context.Context, _, host string) (all []netip.Addr, err error) {
	if ip, err := netip.ParseAddr(host); err == nil {
		return []netip.Addr{ip}, nil
	}
	for _, address := range strings.Fields(h.hosts[host]) {
		all = append(all, netip.MustParseAddr(address))
	}
	if len(all) == 0 {
		return nil, errors.New("no such host")
	}
	return all, nil
}

func TestRestoredFounders(t *testing.T) {
	resolver := hostTable{hosts: map[string]string{
		"a": "10.0.0.1", "b": "10.0.0.2", "c": "10.0.0.3", "debian": "127.0.1.1", "all": "10.0.0.3 10.0.0.2 10.0.0.1",
	}}
	for _, tc := range []struct {
		join, listen, advertise string
		expect                  uint
		self, err               string
	}{
		{join: "c,b,a", expect: 3, self: "http://b:2380"},
		{join: "a,b,gone", expect: 3, self: "http://b:2380"},
		{join: "a,c,debian", expect: 3, self: "http://debian:2380"},
		{join: "all", expect: 3, self: "http://10.0.0.2:2380"},
		{join: "a,c,192.0.2.1", advertise: "192.0.2.1:2380", expect: 3, self: "http://192.0.2.1:2380"},
		{join: "a,b,c", expect: 1, err: ErrNoFounder.Error()},
		{join: "a,b,c", err: ErrNoFounder.Error()},
		{join: "a,c,192.0.2.1", expect: 3, err: ErrNotInJoin.Error()},
		{join: "a,b,c", listen: "http://localhost:2380", expect: 3, err: ErrNotInJoin.Error()},
		{join: "a,c", expect: 1, err: ErrNotInJoin.Error()},
		{join: "a,c,gone", expect: 3, err: "no such host"},
		{join: "a,b,10.0.0.2", expect: 3, err: "more than once"},
		{join: "all", expect: 5, err: "--expect is 5"},
		{join: "all", expect: 1, err: "--expect is 1"},
	} {
		c := Default()
		c.Name, c.Expect = "vm", tc.expect
		require.NoError(t, peerListValue{&c.Join}.Set(tc.join))
		c.completeURLs()
		c.completeJoin()
		if tc.listen != "" {
			require.NoError(t, peerListValue{&c.ListenPeerURLs}.Set(tc.listen))
		}
		if tc.advertise != "" {
			require.NoError(t, c.SetPeers("", tc.advertise))
		}

		founders, err := c.RestoredFounders(t.Context(), resolver, []netip.Addr{netip.MustParseAddr("10.0.0.2")})
		if tc.err != "" {
			require.ErrorContains(t, err, tc.err, tc.join)
			continue
		}
		require.NoError(t, err, tc.join)
		require.Len(t, founders.Members, 3)
		require.Equal(t, []string{tc.self}, founders.Self.PeerURLs)

		require.Equal(t, "vm", c.RestoredName(founders, []membership.Member{{Name: "vm"}, {Name: "other"}}))
		if tc.self == "http://b:2380" {
			require.Equal(t, "vm-2", c.RestoredName(founders, []membership.Member{{Name: "vm"}, {Name: "vm-2"}}))
		}
	}
}
