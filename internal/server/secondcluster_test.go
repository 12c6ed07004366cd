package server

import (
	"context"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest/observer"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// newGrownFleet returns a cluster of size voters, which all have the first founders in --join. It
// has the key k.
func newGrownFleet(t *testing.T, founders, size int) *fleet {
	f := newFounders(t, founders)
	f.openTogether(nil)
	f.put(0, "k", "v")
	for i := founders; i < size; i++ {
		cfg := f.configure(config.EngineMemory)
		cfg.InitialCluster, cfg.Join = "", f.cfgs[0].Join
		f.open(i)
		f.awaitReady(i)
	}
	f.awaitVoters(size-1, size)
	return f
}

// awaitVoters waits until member i knows n voters, and no other member.
func (f *fleet) awaitVoters(i, n int) {
	f.t.Helper()
	require.Eventually(f.t, func() bool {
		members := f.members[i].appliedMembers()
		return len(members) == n && membership.CountLearners(members) == 0
	}, fleetPatience, 10*time.Millisecond)
}

// wipe kills a member and gives it an empty disk.
func (f *fleet) wipe(i int) {
	f.crash(i)
	f.cfgs[i].DataDir = f.t.TempDir()
}

// seeker is a machine that looks for its cluster in the background.
type seeker struct {
	f      *fleet
	i      int
	result chan opened
	// stop ends the search. It does nothing after awaitMember.
	stop func()
}

func (f *fleet) seek(i int) *seeker {
	core, lines := observer.New(zapcore.InfoLevel)
	ctx, cancel := context.WithCancel(f.t.Context())
	s := &seeker{f: f, i: i, result: make(chan opened, 1)}
	f.lines[i] = lines
	go func() {
		defer close(s.result)
		m, err := Open(ctx, f.cfgs[i], zap.New(core))
		s.result <- opened{m, err}
	}()
	s.stop = func() {
		cancel()
		if r := <-s.result; r.member != nil {
			kill(r.member)
		}
	}
	f.t.Cleanup(s.stop)
	return s
}

// awaitReason waits until the machine logs that it waits for a reason that contains a text, and
// returns the fields of that line.
func (s *seeker) awaitReason(text string) (fields map[string]any) {
	s.f.t.Helper()
	require.Eventually(s.f.t, func() bool {
		for _, line := range s.f.lines[s.i].FilterMessageSnippet("belongs to no cluster yet").All() {
			if fields = line.ContextMap(); strings.Contains(fields["for"].(string), text) {
				return true
			}
		}
		return len(s.result) > 0
	}, fleetPatience, 10*time.Millisecond)
	require.Empty(s.f.t, s.result, "the machine does not wait for %q", text)
	return fields
}

// awaitMember waits until the machine serves clients.
func (s *seeker) awaitMember() {
	s.f.t.Helper()
	require.Eventually(s.f.t, func() bool { return len(s.result) > 0 }, fleetPatience, 10*time.Millisecond)
	r := <-s.result
	require.NoError(s.f.t, r.err)
	s.f.members[s.i] = r.member
	s.f.awaitReady(s.i)
}

// TestWipedFounder: the only founder of a cluster that has grown loses its disk. It founds no
// second cluster, also if its callers fall silent, and returns with its flags when it is replaced.
func TestWipedFounder(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel() // it waits most of the time
	f := newGrownFleet(t, 1, 3)
	lost, cluster := f.members[0].id.Member, f.members[0].id.Cluster
	f.wipe(0)
	s := f.seek(0)
	s.awaitReason("`dolmen cluster replace m0 --endpoints=http://")
	s.stop()

	f.crash(1)
	f.crash(2)
	s = f.seek(0)
	s.awaitReason("--ignore-cluster=" + types.ID(cluster).String())
	f.open(1)
	f.open(2)

	// These are the changes of "dolmen cluster replace".
	health := func(id uint64) membership.Health {
		if id == lost {
			return membership.Down
		}
		return membership.Healthy
	}
	for range 2 {
		leader := f.members[f.leader()]
		f.require("k", "v")
		next, err := membership.Replacement{Lost: lost}.Next(leader.appliedMembers(), health)
		require.NoError(t, err)
		if next.Kind == membership.AddLearnerNode {
			next.ID, next.Member.ID = 7, 7
		}
		_, err = leader.serving.operator.Reconfigure(t.Context(), next)
		require.NoError(t, err)
	}
	s.awaitMember()
	require.Equal(t, cluster, f.members[0].id.Cluster)
	require.Equal(t, "v", string(read(t, f.members[0], "k").Value))
}

// TestWipedMajorityOfFounders: three founders of a cluster of five lose their disks, and found no
// second cluster. A survivor can be forced while they wait. They join it when one of them has
// it in --join.
func TestWipedMajorityOfFounders(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel() // it waits most of the time
	f := newGrownFleet(t, 3, 5)
	cluster := f.members[0].id.Cluster
	var seekers []*seeker
	for i := range 3 {
		f.wipe(i)
	}
	for i := range 3 {
		seekers = append(seekers, f.seek(i))
	}
	for _, s := range seekers {
		s.awaitReason("2 of 5 voters answer")
	}

	f.crash(3)
	f.crash(4)
	f.cfgs[3].ForceNewCluster = true
	f.open(3)
	f.awaitReady(3)
	seekers[0].awaitReason("add " + f.cfgs[3].ListenPeerURLs[0].String() + " to --join")
	seekers[0].stop()
	f.cfgs[0].Join = slices.Concat(f.cfgs[0].Join, f.cfgs[3].ListenPeerURLs)
	seekers[0] = f.seek(0)
	for _, s := range seekers {
		s.awaitMember()
		require.Equal(t, cluster, f.members[s.i].id.Cluster)
	}
}

// TestWipedFounderAfterForce: the founder starts without data when it is no member any more, so
// that no raft message is meant for it. It neither founds a cluster nor joins the caller on its
// own.
func TestWipedFounderAfterForce(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel() // it waits most of the time
	f := newGrownFleet(t, 1, 1)
	cfg := f.configure(config.EngineMemory)
	cfg.InitialCluster, cfg.Join = "", f.cfgs[0].Join
	f.open(1)
	f.awaitReady(1)
	f.wipe(0)
	f.crash(1)

	cfg.ForceNewCluster = true
	f.open(1)
	f.awaitReady(1)
	s := f.seek(0)
	reason := s.awaitReason("--ignore-cluster=" + types.ID(f.members[1].id.Cluster).String())["for"]
	require.Contains(t, reason, "add "+cfg.ListenPeerURLs[0].String()+" to --join")
	require.Len(t, f.members[1].appliedMembers(), 1)
	s.stop()

	f.cfgs[0].IgnoreCluster = f.members[1].id.Cluster
	f.seek(0).awaitMember()
	require.NotEqual(t, f.members[1].id.Cluster, f.members[0].id.Cluster)
}

// TestIgnoreCluster: a machine founds a new cluster at the address of a member if the operator says
// so.
func TestIgnoreCluster(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel() // it waits most of the time
	f := newGrownFleet(t, 1, 1)
	cfg := f.configure(config.EngineMemory)
	cfg.InitialCluster, cfg.Join, cfg.Expect = "", cfg.ListenPeerURLs, 1
	old := f.members[0]
	_, err := old.serving.operator.Reconfigure(t.Context(),
		addition(membership.AddLearnerNode, 7, cfg.Join[0].String()))
	require.NoError(t, err)

	cfg.IgnoreCluster = old.id.Cluster
	f.seek(1).awaitMember()
	require.NotEqual(t, old.id.Cluster, f.members[1].id.Cluster)
}

// runAlone starts and stops member i as a cluster of its own, with the default peer URL.
func (f *fleet) runAlone(i int) {
	cfg := *f.cfgs[i]
	defaults := config.Default()
	cfg.Name, cfg.InitialCluster, cfg.AdvertisePeerURLs = defaults.Name, defaults.InitialCluster,
		defaults.AdvertisePeerURLs
	cfg.Join, cfg.Expect = nil, 0
	stop(f.t, serve(f.t, &cfg))
}

// requireRefusal checks that member i does not start, and returns the error's text.
func (f *fleet) requireRefusal(i int, text string) string {
	f.t.Helper()
	m, err := Open(f.t.Context(), f.cfgs[i], zap.NewNop())
	f.members[i] = m
	require.ErrorIs(f.t, err, datadir.ErrMismatch)
	require.ErrorContains(f.t, err, text)
	return err.Error()
}

// TestRanAloneBefore: machines that once ran without settings do not serve three clusters when they
// get the flags for one. They found it after the command that they print.
func TestRanAloneBefore(t *testing.T) {
	slowtest.Skip(t)
	for _, flag := range []string{"--expect=3", "--initial-cluster"} {
		t.Run(flag, func(t *testing.T) {
			f := newFounders(t, 3)
			if flag == "--initial-cluster" {
				for _, cfg := range f.cfgs {
					cfg.Join, cfg.Expect, cfg.AdvertisePeerURLs = nil, 0, cfg.ListenPeerURLs
				}
				for _, cfg := range f.cfgs {
					cfg.InitialCluster = f.cluster()
				}
			}
			for i := range 3 {
				f.cfgs[i].DataDir += "/it's here"
				f.runAlone(i)
				runAdvice(t, f.requireRefusal(i, flag))
			}
			f.openTogether(nil)
			f.awaitVoters(0, 3)
		})
	}
}

// TestLoneMemberWithJoin: a cluster of one member starts if other machines are to join it. It does
// not start if it is meant to join them.
func TestLoneMemberWithJoin(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel() // it waits most of the time
	f := newFounders(t, 3)
	join := f.cfgs[0].Join
	restart := func(i int) {
		t.Helper()
		f.open(i)
		f.awaitReady(i)
		f.crash(i)
	}

	f.runAlone(0)
	f.cfgs[0].Expect = 1 // as the refusal advises
	restart(0)
	f.cfgs[0].Join, f.cfgs[0].Expect = f.cfgs[1].ListenPeerURLs, 0
	f.requireRefusal(0, "--join has only other machines")

	f.cfgs[1].Join, f.cfgs[1].Expect = f.cfgs[1].ListenPeerURLs, 1
	restart(1)
	f.cfgs[1].Join, f.cfgs[1].Expect = join, 3
	f.open(1)
	f.awaitReady(1)
	f.cfgs[0].Join, f.cfgs[0].Expect = join, 1
	f.requireRefusal(0, f.cfgs[1].ListenPeerURLs[0].String()+" of --join belongs to another one")
	f.crash(1)

	// This cluster was shrunk to one member.
	f.open(0)
	f.awaitReady(0)
	for _, change := range []membership.Change{
		addition(membership.AddLearnerNode, 7, "http://127.0.0.1:1"), {Kind: membership.RemoveNode, ID: 7},
	} {
		_, err := f.members[0].serving.operator.Reconfigure(t.Context(), change)
		require.NoError(t, err)
	}
	f.crash(0)
	f.cfgs[0].Expect = 3
	restart(0)
}

// TestRestoredMemberWithJoin: a cluster that was restored as one member does not start as one of
// three that it knows nothing about. Otherwise it starts, also beside a member of another cluster.
func TestRestoredMemberWithJoin(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel() // it waits most of the time
	f := newFounders(t, 3)
	unpackReleased(t, "restored", f.cfgs[0].DataDir)
	f.requireRefusal(0, "restore again with the member's --join and --expect")

	f.cfgs[1].Join, f.cfgs[1].Expect = f.cfgs[1].ListenPeerURLs, 1
	f.open(1)
	f.awaitReady(1)
	f.cfgs[0].Expect = 1 // as the refusal advises
	for range 2 {
		f.seek(0).awaitMember()
		warnings := f.lines[0].FilterMessageSnippet("stop the member there")
		require.Equal(t, 1, warnings.FilterField(zap.String("peer-url", f.cfgs[1].Join[0].String())).Len())
		stop(t, f.members[0])
		f.members[0] = nil
	}
}

// TestJoinWithWrongCertificates: the log of a machine says that TLS fails, and why.
func TestJoinWithWrongCertificates(t *testing.T) {
	f := newFounders(t, 2)
	join := slices.Clone(f.cfgs[0].Join)
	for i, cfg := range f.cfgs {
		ca, dir := servertest.NewAuthority(t, fmt.Sprint("authority", i)), t.TempDir()
		cfg.PeerTLS = config.TLS{TrustedCAFile: servertest.WriteFile(t, dir, "ca.crt", ca.PEM())}
		cfg.PeerTLS.CertFile, cfg.PeerTLS.KeyFile = ca.Issue("member", []string{"127.0.0.1"}).WriteFiles(dir, "member")
		cfg.ListenPeerURLs = []url.URL{{Scheme: "https", Host: cfg.ListenPeerURLs[0].Host}}
		cfg.Join, join[i].Scheme = join, "https"
	}
	f.seek(1)
	fields := f.seek(0).awaitReason("--peer-trusted-ca-file")
	require.Contains(t, fields["error"], "certificate signed by unknown authority")
	require.NotContains(t, fields["for"], "open its port")
}
