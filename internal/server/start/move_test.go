package start

import (
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

// serveIdentity returns the peer URL of a member of cluster 7.
func serveIdentity(t *testing.T, member uint64, run, flag string) string {
	mux := http.NewServeMux()
	mux.Handle(peers.IdentityPath, peers.Identity{Cluster: 7, Member: member, Run: run, NewPeerURLs: flag})
	mux.HandleFunc("/members", func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set(peers.ClusterHeader, "7")
		_, _ = w.Write([]byte("[]"))
	})
	server := httptest.NewServer(mux)
	t.Cleanup(server.Close)
	return server.URL
}

// newLocator returns the locator of member 1, and the URL at which that member answers.
func newLocator(t *testing.T) (Locator, string) {
	client := peers.NewClient(zap.NewNop(), time.Minute, nil)
	t.Cleanup(client.CloseIdleConnections)
	return Locator{
		Starter: Starter{Config: config.Default(), Client: client},
		Own:     peers.Identity{Cluster: 7, Member: 1, Run: "own", NewPeerURLs: "same"},
	}, serveIdentity(t, 1, "own", "same")
}

// membersAt returns the members a, b, ... with the IDs 1, 2, ...
func membersAt(urls ...string) (all []membership.Member) {
	for i, u := range urls {
		all = append(all, membership.Member{ID: uint64(i + 1), Name: string(rune('a' + i)), PeerURLs: []string{u}})
	}
	return all
}

func TestLocate(t *testing.T) {
	l, own := newLocator(t)
	silent, unused := "http://"+servertest.Address(t), "http://"+servertest.Address(t)
	for name, test := range map[string]struct {
		stored, flag string
		want         Location
	}{
		"outdated flag":       {own, silent, Location{}},
		"firewall":            {silent, silent, Location{IsUndecided: true}},
		"moved":               {silent, own, Location{URL: own}},
		"exchanged addresses": {serveIdentity(t, 2, "b", ""), own, Location{URL: own}},
		"old certificate":     {silent, unused, Location{URL: unused, IsGuess: true}},
	} {
		l.Config.AdvertisePeerURLs = types.MustNewURLs([]string{test.flag})
		got, err := l.Locate(t.Context(), membersAt(test.stored, unused))
		require.NoError(t, err, name)
		require.Equal(t, test.want, got, name)
	}

	original := serveIdentity(t, 1, "original", "")
	require.ErrorIs(t, l.CheckNoCopy(t.Context(), membersAt(original, unused)), datadir.ErrMismatch)
	require.NoError(t, l.CheckNoCopy(t.Context(), membersAt(original)))
}

func TestCheckMove(t *testing.T) {
	l, own := newLocator(t)
	silent, b := "http://"+servertest.Address(t), serveIdentity(t, 2, "b", "same")
	replica := membership.Member{Name: "r"}.AsReplica()
	replica.PeerURLs = []string{serveIdentity(t, replica.ID, "r", "")} // it runs, without the flag
	check := func(others, storedB, storedC string) error {
		l.Config.NewPeerURLs = "a=" + own + "," + others
		members := append(membersAt(silent, storedB, storedC), replica)
		move, err := l.PlanMove(members)
		if err != nil {
			return err
		}
		return l.CheckMove(t.Context(), move, members)
	}

	require.NoError(t, check("2="+b, silent, silent))
	require.NoError(t, check("b="+b, b, silent), "b has stayed")
	require.NoError(t, check("2="+b+",r="+silent, silent, silent), "a read replica is listed, but down")
	require.ErrorContains(t, check("", silent, silent), "majority")
	require.ErrorContains(t, check("x="+b, silent, silent), `0 members have the name or ID "x"`)
	require.ErrorContains(t, check("c="+b, silent, silent), "should be member c")
	require.ErrorContains(t, check("b="+silent, silent, silent), "does not answer")
	require.ErrorContains(t, check("b="+serveIdentity(t, 2, "b", ""), silent, silent), "the same --new-peer-urls")
	require.ErrorContains(t, check("b="+b, serveIdentity(t, 2, "original", ""), silent), "still answers")
	require.ErrorContains(t, check("b="+b, silent, serveIdentity(t, 3, "c", "")), "still answers")
}

func TestMoveExchangesAddresses(t *testing.T) {
	members, move := membersAt("x", "y", "z"), Move{1: {"y"}, 2: {"z"}, 3: {"x"}}
	for change, remains := move.Next(members); remains; change, remains = move.Next(members) {
		_, isTaken := memberAt(members, change.Member.PeerURLs[0])
		require.False(t, isTaken)
		members[change.ID-1].PeerURLs = change.Member.PeerURLs
	}
	require.Equal(t, membersAt("y", "z", "x"), members)
}

func TestMoveCountsOnlyIfCommitted(t *testing.T) {
	l, _ := newLocator(t)
	l.Disk, l.Config.DataDir = filesOnly{}, t.TempDir()
	require.NoError(t, os.Mkdir(l.memberDir(), 0o700))
	require.NoError(t, l.RecordMove(l.Disk.FileSystem(), 9))

	var from Result
	from.Consensus.Applied = 8
	require.False(t, l.RecallMove(from))
	from.Consensus.Applied = 9
	require.True(t, l.RecallMove(from))
}

func TestFollowMove(t *testing.T) {
	const old, moved = "http://203.0.113.1:7", "http://127.0.0.1:7"
	l, _ := newLocator(t)
	l.Disk, l.Resolver = filesOnly{}, net.DefaultResolver
	l.Config.DataDir, l.Config.Join = t.TempDir(), types.MustNewURLs([]string{moved})
	l.Config.AdvertiseClientURLs = types.MustNewURLs([]string{"http://0.0.0.0:8"})
	require.NoError(t, os.Mkdir(l.memberDir(), 0o700))
	require.NoError(t,
		files.WriteJSON(files.OS(), datadir.FoundingPath(l.memberDir()), Candidate{Place: Place{URL: old}}))

	self := selfOf(l.Config)
	self.PeerURLs = types.MustNewURLs([]string{old})
	self = l.FindSelf(t.Context(), self, []membership.Member{{ID: 1, PeerURLs: []string{moved, old}}})
	require.Equal(t, old, self.PeerURLs[0].String(), "a member behind NAT has got a second URL")

	self = l.FindSelf(t.Context(), self, membersAt(moved))
	require.Equal(t, "http://127.0.0.1:8", self.ClientURLs[0].String())
}

func TestOmittedNameKeepsStoredOne(t *testing.T) {
	l, _ := newLocator(t)
	members := []membership.Member{{ID: l.Own.Member, Name: "a"}}
	require.Equal(t, "b", l.FindSelf(t.Context(), Self{Name: "b"}, members).Name)

	l.Config.NameOmitted = true
	require.Equal(t, "a", l.FindSelf(t.Context(), selfOf(l.Config), members).Name)
}
