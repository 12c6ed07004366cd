package repair

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/testkit/embedtest"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

func TestChooseMembers(t *testing.T) {
	t.Parallel()
	const pod = "http://pod-3.peers:2380"
	members := []membership.Member{
		{ID: 0xa1, Name: "x", PeerURLs: []string{"http://one:1"}},
		{ID: 0xb2, Name: "X", PeerURLs: []string{"http://one:2"}},
		{ID: 0xc3, Name: "pod-3", PeerURLs: []string{pod}, IsLearner: true},
		{ID: 0xd4, Name: "pod-3", PeerURLs: []string{"http://127.0.0.1:0", "http://127.0.0.1:0?" + pod}},
		{ID: 0xe5, PeerURLs: []string{"http://new:1"}},
	}
	for _, ifNeeded := range []bool{false, true} {
		chosen, err := chooseMembers(members, []string{"new", "gone", "", "a1", "one:1"}, ifNeeded)
		require.NoError(t, err)
		require.Equal(t, []removal{{0xe5, "new"}, {0xa1, "x"}}, chosen)

		chosen, err = chooseMembers(members, []string{""}, ifNeeded)
		require.NoError(t, err)
		require.Empty(t, chosen)

		for _, text := range []string{"x", "one", "pod-3", "pod-3.peers"} {
			_, err := chooseMembers(members, []string{"new", text}, ifNeeded)
			require.ErrorContains(t, err, "several members match", text)
		}
	}

	_, err := chooseMembers(members, []string{pod}, false)
	require.EqualError(t, err, `several members match "`+pod+`"; give the ID of one:`+
		"\n  c3  pod-3 at "+pod+", a learner\n  d4  pod-3 at "+pod+", is being replaced")
	chosen, err := chooseMembers(members, []string{pod}, true)
	require.NoError(t, err)
	require.Equal(t, []removal{{0xd4, "pod-3"}, {0xc3, "pod-3"}}, chosen)
}

// TestRemoveAfterOtherRemoval: a removal ends at once if a voter that should stay is gone.
func TestRemoveAfterOtherRemoval(t *testing.T) {
	client, err := embedtest.Start(t, "--strict-reconfig-check=false").Client()
	require.NoError(t, err)
	added, err := client.MemberAddAsLearner(t.Context(), []string{"http://127.0.0.2:0"})
	require.NoError(t, err)

	attempts := 0
	require.ErrorContains(t, retryRemoval(t.Context(), func() error {
		attempts++
		return removeMember(t.Context(), client, added.Member.ID, []membership.Member{{ID: 1, Name: "gone"}})
	}), "member gone was removed meanwhile")
	require.Equal(t, 1, attempts)
}

func TestPutSilentVotersFirst(t *testing.T) {
	t.Parallel()
	members := []membership.Member{{ID: 1}, {ID: 2}, {ID: 3}, {ID: 4, IsLearner: true}}
	answers := func(m membership.Member) bool { return m.ID == 3 }
	require.Equal(t, []removal{{id: 2}, {id: 4}, {id: 3}},
		putSilentVotersFirst([]removal{{id: 4}, {id: 3}, {id: 2}}, members, answers))
}

// TestRemoveBesideLostVoter: while a voter is down, a learner can be removed, but no other voter.
func TestRemoveBesideLostVoter(t *testing.T) {
	t.Parallel()
	members := []membership.Member{
		{ID: 1, Name: "lost"}, {ID: 2, Name: "b"}, {ID: 3, Name: "c"}, {ID: 4, IsLearner: true},
	}
	ask := func(m membership.Member) (string, error) {
		if m.Name == "lost" {
			return "", context.DeadlineExceeded
		}
		return m.Name, nil
	}

	_, urls, err := findStayingVoters(members, []removal{{id: 4}}, ask)
	require.NoError(t, err)
	require.Equal(t, []string{"b", "c"}, urls)

	_, _, err = findStayingVoters(members, []removal{{id: 4}, {id: 3}}, ask)
	require.ErrorContains(t, err, "member lost does not answer")
}

// TestRemoveBesideCorruptVoter: the sound copies of the data stay as long as a corrupt one does.
func TestRemoveBesideCorruptVoter(t *testing.T) {
	t.Parallel()
	members := []membership.Member{{ID: 1, Name: "a"}, {ID: 2}, {ID: 3}, {ID: 4}, {ID: 5, IsLearner: true}}
	alarms := []*pb.AlarmMember{
		{MemberID: 1, Alarm: pb.AlarmType_CORRUPT}, {MemberID: 2, Alarm: pb.AlarmType_CORRUPT},
		{MemberID: 3, Alarm: pb.AlarmType_NOSPACE},
	}
	require.ErrorContains(t, checkCorruption(members, []removal{{id: 2}, {id: 3}}, alarms),
		"member a has other data")
	require.NoError(t, checkCorruption(members, []removal{{id: 2}, {id: 5}}, alarms))
	require.NoError(t, checkCorruption(members, []removal{{id: 1}, {id: 2}, {id: 4}}, alarms))

	ofNoMember := []*pb.AlarmMember{{Alarm: pb.AlarmType_CORRUPT}}
	require.ErrorContains(t, checkCorruption(members, []removal{{id: 1}}, ofNoMember),
		"a may have the only sound copy")
	require.NoError(t, checkCorruption(members, []removal{{id: 5}}, ofNoMember))
}

func findNothing(context.Context) *diagnosis.Cluster { return &diagnosis.Cluster{} }

func checkCorruption(members []membership.Member, leaving []removal, alarms []*pb.AlarmMember) error {
	return checkFitness(members, leaving, collectFaults(&diagnosis.Cluster{}, members, alarms))
}

func TestRemoveKeepsQuorum(t *testing.T) {
	t.Parallel()
	members := []membership.Member{{ID: 1}, {ID: 2}, {ID: 3}, {ID: 4}}
	for name, test := range map[string]struct {
		voters    int
		faults    faultsByID
		isRefused bool
	}{
		"one of two would lack its files": {3, faultsByID{2: membership.FilesGone}, true},
		"one of three would":              {4, faultsByID{2: membership.FilesGone}, false},
		"the one that leaves is no help":  {3, faultsByID{1: membership.Silent, 2: membership.DiskLow}, false},
		"only the survey got no answer":   {3, faultsByID{2: membership.Silent}, false},
	} {
		t.Run(name, func(t *testing.T) {
			err := checkFitness(members[:test.voters], []removal{{id: 1}}, test.faults)
			require.Equal(t, test.isRefused, err != nil, err)
		})
	}
}

// lateJoiner is a cluster to which a learner is added just after the first removal.
type lateJoiner struct {
	clientv3.Cluster
	urls []string
}

func (l *lateJoiner) MemberRemove(ctx context.Context, id uint64) (*clientv3.MemberRemoveResponse, error) {
	response, err := l.Cluster.MemberRemove(ctx, id)
	if err == nil && l.urls != nil {
		_, err = l.MemberAddAsLearner(ctx, l.urls)
		l.urls = nil
	}
	return response, err
}

// TestRemoveLateJoiner: the chart's job also removes a member that joins while it runs.
func TestRemoveLateJoiner(t *testing.T) {
	access := &remote.Access{Endpoints: embedtest.Start(t, "--strict-reconfig-check=false").Endpoints()}
	client, err := access.Connect()
	require.NoError(t, err)
	defer client.Close()
	urls := []string{"http://127.0.0.2:0", "http://127.0.0.3:0"}
	_, err = client.MemberAddAsLearner(t.Context(), urls[:1])
	require.NoError(t, err)
	client.Cluster = &lateJoiner{Cluster: client.Cluster, urls: urls[1:]}

	removed, err := Remove(t.Context(), client, findNothing, time.Minute, urls, true)
	require.NoError(t, err)
	require.Equal(t, urls, removed)
}

// advertisedMembers is a cluster of one voter that advertises a URL.
type advertisedMembers struct {
	clientv3.Cluster
	url string
}

func (a advertisedMembers) MemberList(context.Context, ...clientv3.OpOption) (*clientv3.MemberListResponse, error) {
	return &clientv3.MemberListResponse{Members: []*pb.Member{{ID: 1, Name: "a", ClientURLs: []string{a.url}}}}, nil
}

// TestRemoveSendsNoTokenInClearText: an operator with only TLS endpoints learns why a member cannot
// be asked, and gets no advice to replace it.
func TestRemoveSendsNoTokenInClearText(t *testing.T) {
	access := &remote.Access{Endpoints: []string{"https://" + servertest.Address(t)}, Token: "secret"}
	client, err := access.Connect()
	require.NoError(t, err)
	defer client.Close()
	client.Cluster = advertisedMembers{url: embedtest.Start(t).Endpoints()[0]}

	_, err = Remove(t.Context(), client, findNothing, time.Minute, []string{"b"}, false)
	require.ErrorContains(t, err, "member a cannot be asked")
	require.ErrorContains(t, err, "has no TLS")
}

func TestDescribeShrink(t *testing.T) {
	list := []*pb.Member{{ID: 1, Name: "x"}, {ID: 2, Name: "y"}, {ID: 3, Name: "z", IsLearner: true}}
	require.Contains(t, DescribeShrink(list, []string{"y", "z"}), "1 of 2")
	require.Empty(t, DescribeShrink(list, []string{"z", "absent"}))
}
