package repair

import (
	"context"
	"fmt"
	"io"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/embed"
	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/testkit/embedtest"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

func TestFindMember(t *testing.T) {
	member := func(id uint64, name, peer, client string) membership.Member {
		return membership.Member{ID: id, Name: name, PeerURLs: []string{peer}, ClientURLs: []string{client}}
	}
	members := []membership.Member{
		member(0xa1, "a", "http://10.0.0.1:2380", "http://10.0.0.1:2379"),
		member(0xb2, "B", "http://node2:2380", "http://node2:2379"),
		member(0xc3, "c", "http://127.0.0.1:0", ""), member(0xd4, "c", "http://10.0.0.3:2380", ""),
		member(0xe5, "A", "http://[::1]:1", ""),
	}
	members[2].PeerURLs = append(members[2].PeerURLs, "http://127.0.0.1:0?http://10.0.0.3:2380")
	for text, want := range map[string]uint64{
		"a":                  0xa1,
		"A":                  0xe5,
		"b":                  0xb2,
		" B ":                0xb2,
		"b2":                 0xb2,
		"0xB2":               0xb2,
		"10.0.0.1":           0xa1,
		"10.0.0.1:2379":      0xa1,
		"http://node2:2380/": 0xb2,
		"::1":                0xe5, "c": 0xc3, "10.0.0.3": 0xc3, "d4": 0xd4,
	} {
		m, err := findMember(members, text)
		require.NoError(t, err, text)
		require.Equal(t, want, m.ID, text)
	}
	_, err := findMember(members, "x")
	require.EqualError(t, err, `no member is called "x"; the members are a, B, c, c, A`)
	members[0].Name = "B"
	_, err = findMember(members, "B")
	require.ErrorContains(t, err, "give the ID of one")

	// The lost member was removed, but the new one has no vote yet.
	members = members[:3]
	members[2].IsLearner = true
	_, err = findMember(members, "x")
	require.ErrorContains(t, err, "name the new one, c, to give it the vote")
}

func TestCompleteAddress(t *testing.T) {
	lost := []string{"https://10.0.0.3:2390"}
	for text, want := range map[string]string{
		"10.0.0.9":     "https://10.0.0.9:2390",
		"node9:1/":     "https://node9:1",
		"http://node9": "http://node9:2390",
		"::1":          "https://[::1]:2390",
		"[::1]:1":      "https://[::1]:1",
	} {
		urls, err := completeAddress(text, lost)
		require.NoError(t, err, text)
		require.Equal(t, []string{want}, urls)
	}
	for _, text := range []string{"a/b", "ftp://a"} {
		_, err := completeAddress(text, lost)
		require.ErrorContains(t, err, "--address="+text+": ", text)
	}
}

func TestStartCommand(t *testing.T) {
	members := []membership.Member{
		{ID: 1, Name: "a", PeerURLs: []string{"http://node1:2380"}},
		{ID: 3, Name: "c", PeerURLs: []string{"http://127.0.0.1:0"}},
	}
	for own, want := range map[string]string{
		"http://node4:2380":  "dolmen --name=c --join=node1,node4 --listen-client-urls=http://0.0.0.0:4001 --insecure=true",
		"http://10.0.0.4:81": "dolmen --name=c --join=node1,10.0.0.4:81 --listen-peer-urls=http://10.0.0.4:81 --listen-client-urls=http://10.0.0.4:4001",
	} {
		c := replacer{
			lost:      membership.Member{ID: 3, Name: "c", ClientURLs: []string{"http://node3:4001"}},
			successor: membership.Member{ID: 4, PeerURLs: []string{own}},
		}
		line := func() string {
			settings, _ := c.startSettings(&clusterView{
				Cluster: &diagnosis.Cluster{},
				members: append(members, c.successor),
			})
			text := "dolmen"
			for _, s := range settings {
				text += " --" + s.Flag + "=" + s.Value
			}
			return text
		}
		require.Equal(t, want, line())
		c.lost.ClientURLs = []string{"http://node3:4001", "http://10.0.0.3:4001", "unix://c:0", "https://node3:4002"}
		require.Regexp(t, `--listen-client-urls=http://[\d.]+:4001,https://[\d.]+:4002( --insecure=true)?$`, line())
		c.lost.ClientURLs = nil
		require.NotContains(t, line(), "client")
	}
}

// TestExplainReplacement: each reason for which there is no next change has a text that helps.
func TestExplainReplacement(t *testing.T) {
	var stdout strings.Builder
	c := &replacer{ReplaceOptions: ReplaceOptions{
		Client:  &remote.Client{Access: &remote.Access{Endpoints: []string{"a:1"}}},
		OnEvent: func(e Event) { stdout.WriteString(e.String()) },
	}}
	c.lost = membership.Member{
		ID:       0xa1,
		Name:     "a",
		PeerURLs: []string{"http://127.0.0.1:0", "http://127.0.0.1:0?https://10.0.0.1:2380"},
	}
	c.successor = membership.Member{ID: 0xb2, PeerURLs: []string{"https://10.0.0.1:2380"}, IsLearner: true}
	v := &clusterView{
		Cluster: &diagnosis.Cluster{},
		members: []membership.Member{
			c.lost, c.successor, {ID: 0xc3, Name: "c", PeerURLs: []string{"https://10.0.0.3:2380"}},
		},
	}
	require.ErrorIs(t, c.explain(t.Context(), v, membership.ErrLearnerNotReady), membership.ErrLearnerNotReady)
	require.Contains(t, stdout.String(),
		"dolmen --name=a --join=https://10.0.0.1,https://10.0.0.3 --listen-peer-urls=https://10.0.0.1:2380\n")
	require.Contains(t, stdout.String(), "\n    DOLMEN_NAME=a\n")
	require.Contains(t, stdout.String(), "--initial-cluster-state=existing")
	require.Contains(t, stdout.String(), "flags for TLS")
	require.ErrorIs(t, c.explain(t.Context(), v, membership.ErrReplaced), membership.ErrReplaced)
	require.Contains(t, stdout.String(), "Member without a name (b2) at https://10.0.0.1:2380 has the vote")
	for reason, text := range map[error]string{
		membership.ErrVoterDown: "`dolmen status --endpoints=a:1` says why",
		membership.ErrNotLost:   "stop one of them",
		io.ErrUnexpectedEOF:     "unexpected EOF",
	} {
		require.ErrorContains(t, c.explain(t.Context(), v, reason), text)
	}
	v.members = v.members[2:]
	require.ErrorContains(t, c.explain(t.Context(), v, membership.ErrNotLost), "stop it first")
	c.begun = true
	require.ErrorContains(t, c.explain(t.Context(), v, membership.ErrNotLost), "keeps its place")
	c.wasBack = true
	require.ErrorIs(t, c.explain(t.Context(), v, membership.ErrNotLost), errTakenBack)
}

// TestReplace replaces one of three members by one at another address. Tests with processes are in
// tests/integration.
func TestReplace(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	var urls, initial []string
	for i := range 4 {
		urls = append(urls, "http://"+servertest.Address(t))
		initial = append(initial, fmt.Sprintf("m%d=%s", i, urls[i]))
	}
	members := make([]*embed.Member, len(urls))
	start := func(i int, state string, cluster []string) {
		members[i] = embedtest.Start(t, fmt.Sprint("--name=m", i), "--initial-cluster-state="+state,
			"--listen-peer-urls="+urls[i], "--initial-advertise-peer-urls="+urls[i],
			"--initial-cluster="+strings.Join(cluster, ","), "--strict-reconfig-check=false", "--unsafe-no-fsync")
	}
	var starting sync.WaitGroup
	for i := range 3 {
		starting.Go(func() { start(i, "new", initial[:3]) })
	}
	starting.Wait()

	client, err := remote.NewClient(&remote.Access{Endpoints: members[0].Endpoints()})
	require.NoError(t, err)
	defer client.Close()
	var steps []string
	var applied int64
	o := ReplaceOptions{
		Client: client, Address: urls[3],
		OnProgress: func(done, _ int64, _ bool) { applied = done },
		OnEvent: func(e Event) {
			if e.Step != "wait" { // only on a slow machine
				steps = append(steps, e.Step)
			}
			if e.Step == "start" {
				start(3, "existing", []string{initial[0], initial[1], initial[3]})
			}
		},
	}
	require.ErrorContains(t, Replace(ctx, "m2", o), "member m2 runs")

	require.NoError(t, members[2].Close(ctx))
	o.Confirm = func(context.Context, string) error { return io.EOF }
	require.ErrorContains(t, Replace(ctx, "m2", o), io.EOF.Error(), "the operator has not agreed")
	require.Empty(t, steps)

	o.Confirm = func(context.Context, string) error { return nil }
	require.NoError(t, Replace(ctx, "m2", o))
	require.Equal(t, []string{"start", "remove", "done"}, steps)
	require.Positive(t, applied)

	etcd, list, err := client.FindMembers(ctx, nil)
	require.NoError(t, err)
	defer etcd.Close()
	after := &clusterView{members: remote.ConvertMembers(list.Members)}
	require.ElementsMatch(t, []string{"m0", "m1", "m3"}, after.voterLabels())
}

// TestReplaceBesideReplica: a read replica is neither replaced, nor taken for a successor.
func TestReplaceBesideReplica(t *testing.T) {
	at := func(id uint64, name string) membership.Member {
		return membership.Member{ID: id, Name: name, PeerURLs: []string{"http://" + name + ":2380"}}
	}
	v := &clusterView{
		Cluster: &diagnosis.Cluster{}, members: []membership.Member{at(1, "a"), at(2, "b"), at(3, "r").AsReplica()},
	}
	newReplacer := func(address string) *replacer {
		c := &replacer{}
		c.Client, c.Address = &remote.Client{Access: &remote.Access{}}, address
		return c
	}

	require.ErrorContains(t, newReplacer("").choose(v, "r"), "is a read replica")
	require.ErrorContains(t, newReplacer("r").choose(v, "b"), "is the address of member r")
	require.NotContains(t, newReplacer("").choose(v, "c").Error(), "give it the vote")

	c := newReplacer("")
	c.successor = at(4, "d")
	settings, _ := c.startSettings(v)
	require.Contains(t, settings, diagnosis.NewSetting("join", "a,b"))
}
