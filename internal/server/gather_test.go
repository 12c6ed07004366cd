package server

import (
	"context"
	"fmt"
	"net/netip"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest/observer"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// newFounders returns a fleet of machines that are to found a cluster together by --join.
func newFounders(t *testing.T, n int) *fleet {
	f := newEmptyFleet(t)
	var join types.URLs
	for range n {
		join = append(join, f.configure(config.EnginePebble).ListenPeerURLs...)
	}
	join.Sort()
	for _, cfg := range f.cfgs {
		cfg.InitialCluster, cfg.Join, cfg.Expect = "", join, uint(n)
		// the member finds its address in --join
		cfg.AdvertisePeerURLs = []url.URL{{Scheme: "http", Host: "0.0.0.0:2380"}}
	}
	return f
}

// TestJoinFounds: three machines with the same --join and --expect found a cluster, also if they
// have the same name and one of them was stopped while it waited. Later they restart with the same
// flags.
func TestJoinFounds(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel() // it waits most of the time
	f := newFounders(t, 3)
	f.cfgs[1].Name = f.cfgs[0].Name
	core, lines := observer.New(zapcore.InfoLevel)
	ctx, cancel := context.WithCancel(t.Context())
	stopped := make(chan error, 1)
	go func() {
		_, err := Open(ctx, f.cfgs[0], zap.New(core))
		stopped <- err
	}()
	require.Eventually(t, func() bool { return lines.FilterMessageSnippet("belongs to no cluster yet").Len() > 0 },
		fleetPatience, time.Millisecond)
	cancel()
	require.ErrorIs(t, <-stopped, context.Canceled)

	f.openTogether(nil)
	f.put(0, "k", "v")
	f.require("k", "v")
	names := map[string]bool{}
	for _, m := range f.members[0].appliedMembers() {
		names[m.Name] = true
		require.NotContains(t, m.PeerURLs[0]+m.ClientURLs[0], "0.0.0.0")
	}
	require.Len(t, names, 3)

	f.crash(1)
	f.open(1)
	f.awaitReady(1)
	f.put(1, "k", "w")
	f.require("k", "w")
}

// TestJoinAfterMemberUpdate: a member that has found its cluster by --join does not warn about its
// peer URL after "member update", because no flag could end the warning.
func TestJoinAfterMemberUpdate(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newFounders(t, 1)
	f.openTogether(nil)

	self := f.members[0].appliedMembers()[0]
	self.PeerURLs = []string{"http://" + servertest.Address(t)}
	_, err := f.members[0].serving.operator.Reconfigure(t.Context(),
		membership.Change{Kind: membership.UpdateNode, ID: self.ID, Member: self})
	require.NoError(t, err)

	f.stopClean(0)
	f.open(0)
	f.awaitReady(0)
	require.Empty(t, f.lines[0].FilterMessageSnippet("by other URLs").All())
}

// TestJoinLater: a machine joins a running cluster by the address of one member. It is a learner
// until a third one comes, because two voters survive no more losses than one. Both then get votes.
func TestJoinLater(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel() // it waits most of the time
	f := newFounders(t, 1)
	for range 2 {
		cfg := f.configure(config.EnginePebble)
		cfg.InitialCluster, cfg.Join = "", f.cfgs[0].Join
	}
	f.open(0)
	f.awaitReady(0)
	f.put(0, "k", "v")
	f.open(1)
	f.awaitReady(1)
	f.crash(1) // its record says that it still has to ask for a vote
	f.open(1)
	f.awaitReady(1)
	learners := func() int { return membership.CountLearners(f.members[0].appliedMembers()) }
	require.Equal(t, 1, learners())
	f.open(2)
	f.awaitReady(2)
	require.Eventually(t, func() bool { return learners() == 0 }, fleetPatience, 10*time.Millisecond)
	require.Len(t, f.members[0].appliedMembers(), 3)
	f.put(2, "k", "w")
	f.require("k", "w")

	// A machine that has lost its data says how to replace the member.
	f.crash(2)
	f.cfgs[2].DataDir = t.TempDir()
	f.seek(2).awaitReason("`dolmen cluster replace m2 --endpoints=http://")
}

// TestJoinWithBackup: machines without data do not found a cluster if there is a backup. Their logs
// have the command that restores it.
func TestJoinWithBackup(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel() // it waits most of the time
	f := newFounders(t, 1)
	dir := t.TempDir()
	f.cfgs[0].Backup.To = "file://" + dir
	require.NoError(t, os.MkdirAll(filepath.Join(dir, "lines", "20261219t090012z-9f3a1c02"), 0o755))
	require.NoError(t, os.WriteFile(filepath.Join(dir, "lines", "20261219t090012z-9f3a1c02", "x"), nil, 0o600))
	f.seek(0).awaitReason("dolmen snapshot restore file://" + dir + " --at latest --data-dir " + f.cfgs[0].DataDir +
		" --name m0 --join http://127.0.0.1")
}

// TestStandbyJoinsWithBackup: the backup of its source does not keep a standby from being founded.
func TestStandbyJoinsWithBackup(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel() // it waits most of the time
	target := "file://" + t.TempDir()
	var source []url.URL
	timelines := map[string]bool{}
	for range 2 {
		f := newFounders(t, 1)
		f.cfgs[0].Backup.To, f.cfgs[0].Standby.Of = target, source
		f.seek(0).awaitMember()
		full, err := f.members[0].archiving.TakeFull(t.Context())
		require.NoError(t, err)
		timelines[full.Timeline] = true
		source = []url.URL{{Scheme: "http", Host: clientAddress(f.members[0])}}
	}
	require.Len(t, timelines, 2)
}

// TestJoinInPods: pods that join a single member wait for their votes, and so can be deleted
// without an outage.
func TestJoinInPods(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel() // it waits most of the time
	f := newFounders(t, 1)
	for range 2 {
		cfg := f.configure(config.EngineMemory)
		cfg.InitialCluster, cfg.Join, cfg.Pod.UID = "", f.cfgs[0].Join, cfg.Name
	}
	for i, cfg := range f.cfgs {
		cfg.MaxLearners = 2
		f.open(i)
		f.awaitReady(i)
	}

	waits := func() bool { return f.lines[2].FilterMessageSnippet("waits before it asks for a vote").Len() > 0 }
	require.Eventually(t, waits, fleetPatience, 10*time.Millisecond)
	f.crash(1)
	f.crash(2)
	f.put(0, "k", "v")

	// A learner that has lost its data says how to remove the member.
	f.cfgs[2].DataDir = t.TempDir()
	f.seek(2).awaitReason("`dolmen cluster remove ")
}

// TestJoinWithUsers: with users, only administrators may add and promote members. A machine with a
// certificate of the cluster's authority may join anyway.
func TestJoinWithUsers(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel() // it waits most of the time
	ca, dir := servertest.NewAuthority(t, "authority"), t.TempDir()
	files := config.TLS{TrustedCAFile: servertest.WriteFile(t, dir, "ca.crt", ca.PEM())}
	files.CertFile, files.KeyFile = ca.Issue("member", []string{"127.0.0.1"}).WriteFiles(dir, "member")
	f := newFounders(t, 1)
	join := []url.URL{{Scheme: "https", Host: f.cfgs[0].Join[0].Host}}
	f.configure(config.EngineMemory)
	f.configure(config.EngineMemory)
	for _, cfg := range f.cfgs {
		cfg.InitialCluster, cfg.Join, cfg.PeerTLS = "", join, files
		cfg.ListenPeerURLs = []url.URL{{Scheme: "https", Host: cfg.ListenPeerURLs[0].Host}}
		cfg.AdvertisePeerURLs = cfg.ListenPeerURLs
	}
	f.open(0)
	f.awaitReady(0)
	secure(t, f.members[0])
	f.open(1)
	f.awaitReady(1)
	f.open(2)
	f.awaitReady(2)
	require.Eventually(t, func() bool { return membership.CountLearners(f.members[0].appliedMembers()) == 0 },
		fleetPatience, 10*time.Millisecond)
}

// TestJoinWithUsersWithoutCertificates: the logs have the commands with which an administrator adds
// and promotes a machine.
func TestJoinWithUsersWithoutCertificates(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel() // it waits most of the time
	f := newGrownFleet(t, 1, 1)
	secure(t, f.members[0])
	access := " --endpoints=" + f.members[0].appliedMembers()[0].ClientURLs[0] + " --user=root`"
	for i := 1; i <= 2; i++ {
		cfg := f.configure(config.EngineMemory)
		cfg.InitialCluster, cfg.Join = "", f.cfgs[0].Join
	}

	s, own := f.seek(1), f.cfgs[1].AdvertisePeerURLs[0].String()
	s.awaitReason("`dolmen ctl member add m1 --learner --peer-urls=" + own + access)
	_, err := f.members[0].serving.operator.Reconfigure(t.Context(), addition(membership.AddLearnerNode, 7, own))
	require.NoError(t, err)
	s.awaitMember()

	f.seek(2) // with a third machine in sight, the second one wants its vote
	promote := zap.String("advice", "run `dolmen ctl member promote 7"+access)
	require.Eventually(t, func() bool { return f.lines[1].FilterField(promote).Len() > 0 }, fleetPatience,
		10*time.Millisecond)
}

// growingName is DNS in which a name has three addresses, but shows only two of them at first.
type growingName struct {
	config.SRVResolver
	lookups atomic.Int64
}

func (n *growingName) LookupNetIP(context.Context, string, string) ([]netip.Addr, error) {
	all := []netip.Addr{
		netip.MustParseAddr("127.0.0.1"), netip.MustParseAddr("127.0.0.2"), netip.MustParseAddr("127.0.0.3"),
		netip.MustParseAddr("::1"),
	}
	if at := n.lookups.Add(1); at < 10 {
		return slices.Delete(all, int(at%3), int(at%3)+1), nil
	}
	return all, nil
}

// TestJoinByName: three machines found one cluster, although their common name shows only a part of
// them to each at first.
func TestJoinByName(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel() // it waits most of the time
	f := newFounders(t, 3)
	port := f.cfgs[0].ListenPeerURLs[0].Port()
	for i, cfg := range f.cfgs {
		cfg.Join = []url.URL{{Scheme: "http", Host: "members.test:" + port}}
		cfg.ListenPeerURLs = []url.URL{{Scheme: "http", Host: fmt.Sprintf("127.0.0.%d:%s", i+1, port)}}
	}
	f.openTogether(&growingName{})
	f.put(0, "k", "v")
	f.require("k", "v")
	require.Len(t, f.members[2].appliedMembers(), 3)
}
