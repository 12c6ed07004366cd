package rolling

import (
	"context"
	"errors"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/embed"
	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

// patience is the timeout for members on a busy machine.
const patience = time.Minute

// testSite starts and stops members in this process when the commands of a plan request it.
type testSite struct {
	t     *testing.T
	dir   string
	first *embed.Member
	// The running members. Only the goroutine of runRequests may use the map until it has ended.
	members map[string]*embed.Member
}

// member returns a member of a plan. Its start command writes the settings to a file, and its stop
// command creates another file. runRequests reads these files.
func (s *testSite) member(name string) PlannedMember {
	file := filepath.Join(s.dir, name)
	return PlannedMember{
		Name:       name,
		PeerURLs:   []string{"http://" + servertest.Address(s.t)},
		ClientURLs: []string{"http://" + servertest.Address(s.t)},
		Start:      "cat >" + file + ".new && mv " + file + ".new " + file + ".start",
		Stop:       "touch " + file + ".stop && while test -e " + file + ".stop; do sleep 0.01; done",
		Clear:      "rm -rf " + file + ".etcd",
	}
}

// start starts a member with settings that have the form of environment variables.
func (s *testSite) start(ctx context.Context, name, settings string) error {
	cfg := embed.NewConfig()
	cfg.DataDir = filepath.Join(s.dir, name+".etcd")
	cfg.StorageEngine = embed.EngineMemory
	// With the strict check, changes of members would be refused during the first 5 seconds of a
	// connection.
	cfg.Flags = []string{
		"--strict-reconfig-check=false", "--unsafe-no-fsync", "--heartbeat-interval=50", "--election-timeout=500",
	}
	for line := range strings.Lines(settings) {
		variable, value, _ := strings.Cut(strings.TrimSpace(line), "=")
		cfg.Flags = append(cfg.Flags,
			"--"+strings.ToLower(strings.ReplaceAll(strings.TrimPrefix(variable, "ETCD_"), "_", "-"))+"="+value)
	}
	m, err := embed.Start(ctx, cfg)
	if err == nil {
		s.members[name] = m
	}
	return err
}

// runRequests executes the requests of the plan's commands until ctx ends.
func (s *testSite) runRequests(ctx context.Context) error {
	for ctx.Err() == nil {
		orders, err := filepath.Glob(filepath.Join(s.dir, "*.st*"))
		if err != nil {
			return err
		}
		for _, order := range orders {
			settings, err := os.ReadFile(order)
			if err != nil {
				return err
			}
			name, what, _ := strings.Cut(filepath.Base(order), ".")
			if what == "start" {
				err = s.start(ctx, name, string(settings))
			} else if m := s.members[name]; m != nil {
				delete(s.members, name)
				_ = m.Close(ctx) // it has already stopped if it was removed
			}
			if err = errors.Join(err, os.Remove(order)); err != nil { // the stop command waits until the file is gone
				return err
			}
		}
		select {
		case <-ctx.Done():
		case <-time.After(10 * time.Millisecond):
		}
	}
	return nil
}

// newSite starts a cluster of one member, a, and returns a plan that replaces it by a2.
func newSite(t *testing.T) (*testSite, *Plan) {
	t.Helper()
	s := &testSite{t: t, dir: t.TempDir(), members: map[string]*embed.Member{}}
	p := &Plan{Timeout: Duration(patience), Members: []Replacement{{s.member("a"), s.member("a2")}}}
	a := &p.Members[0].PlannedMember
	for _, m := range []*PlannedMember{a, &p.Members[0].Successor} {
		require.Empty(t, m.validate("", map[string]string{}, map[string]string{}))
	}
	p.Endpoints = a.ClientURLs
	only := remote.Members{{Member: membership.Member{PeerURLs: a.PeerURLs}}}
	alone := (&Client{plan: p}).joinEnvironment(a, &Cluster{Members: only})
	require.NoError(t, s.start(t.Context(), "a", strings.ReplaceAll(strings.Join(alone, "\n"), "existing", "new")))
	s.first = s.members["a"]
	ctx, stop := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- s.runRequests(ctx) }()
	t.Cleanup(func() {
		stop()
		require.NoError(t, <-ended)
		for _, m := range s.members {
			_ = m.Close(context.Background()) // a removed member has already stopped
		}
	})
	return s, p
}

func newRunner(t *testing.T, p *Plan, direction Direction, lines *[]string) *Runner {
	t.Helper()
	client, err := NewClient(p, "")
	require.NoError(t, err)
	t.Cleanup(client.Close)
	task := &Task{Moves: p.Moves(direction), Command: "again"}
	return &Runner{Plan: p, Client: client, ErrorTimeout: patience, Task: task,
		Print: func(line string) { *lines = append(*lines, line) }, Progress: func(Progress) {}}
}

// TestRun replaces a member, and then brings it back.
func TestRun(t *testing.T) {
	s, p := newSite(t)
	client, err := s.first.Client()
	require.NoError(t, err)
	_, err = client.Put(t.Context(), "k", "v")
	require.NoError(t, err)

	var lines []string
	broken := *p
	broken.Members = []Replacement{p.Members[0]}
	broken.Members[0].Successor.Start = "echo no such host >&2; exit 3"
	err = newRunner(t, &broken, ToDolmen, &lines).Run(t.Context())
	var failed *CommandError
	require.ErrorAs(t, err, &failed)
	require.Equal(t, "no such host", failed.Output)
	require.ErrorContains(t, err, "the start command of a2 failed: exit status 3")

	r := newRunner(t, p, ToDolmen, &lines)
	r.Task.WantedKind = remote.Dolmen
	require.NoError(t, r.Run(t.Context()))
	require.Equal(t, []string{
		"add a2 as a learner, at " + p.Members[0].Successor.PeerURLs[0], "start a2", "start a2",
		"promote a2 to a voter",
		"hand leadership over to a2", "remove a from the cluster", "stop a",
	}, lines, "the second run goes on where the first ended")

	require.NoError(t, newRunner(t, p, BackToEtcd, &lines).Run(t.Context()))
	_, err = r.Client.ReadCluster(t.Context())
	require.NoError(t, err)
	_, err = pb.NewMaintenanceClient(r.Client.etcd.ActiveConnection()).Alarm(t.Context(),
		&pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 7, Alarm: pb.AlarmType_NOSPACE})
	require.NoError(t, err)
	seen, err := r.Client.ReadCluster(t.Context())
	require.NoError(t, err)
	require.Equal(t, []string{"memberID:7 alarm:NOSPACE"}, seen.Alarms)
	require.Len(t, seen.Members, 1)
	require.Equal(t, "a", seen.Members[0].Name)
	require.Equal(t, remote.Dolmen, seen.Members[0].Kind)
	got, err := r.Client.etcd.Get(t.Context(), "k")
	require.NoError(t, err)
	require.Equal(t, int64(1), got.Count)
}

// growingCluster is a cluster of two members that receives 5000 entries between two status
// requests.
type growingCluster struct {
	clientv3.Cluster
	clientv3.Maintenance
	more uint64
}

func (c *growingCluster) MemberList(
	ctx context.Context, opts ...clientv3.OpOption,
) (*clientv3.MemberListResponse, error) {
	list, err := c.Cluster.MemberList(ctx, opts...)
	if err == nil {
		list.Members = append(list.Members, list.Members[0])
	}
	return list, err
}

func (c *growingCluster) Status(ctx context.Context, u string) (*clientv3.StatusResponse, error) {
	says, err := c.Maintenance.Status(ctx, u)
	if c.more += 5000; err == nil {
		says.RaftIndex, says.RaftAppliedIndex = says.RaftIndex+c.more, says.RaftAppliedIndex+c.more
	}
	return says, err
}

// TestLookAtBusyCluster: members are asked one after another. A member does not count as lagging
// only because others were asked later.
func TestLookAtBusyCluster(t *testing.T) {
	_, p := newSite(t)
	var lines []string
	c := newRunner(t, p, ToDolmen, &lines).Client
	_, err := c.ReadCluster(t.Context())
	require.NoError(t, err)
	b := &growingCluster{Cluster: c.etcd.Cluster, Maintenance: c.etcd.Maintenance}
	c.etcd.Cluster, c.etcd.Maintenance = b, b
	seen, err := c.ReadCluster(t.Context())
	require.NoError(t, err)
	require.Len(t, seen.Members, 2)
	for i := range seen.Members {
		require.Empty(t, seen.faultsOf(&seen.Members[i]).Obstacle(membership.KeepsData))
	}
}

// TestKnock: an address where no server listens is distinguished from one that cannot be reached.
func TestKnock(t *testing.T) {
	require.Equal(t, "nothing listens at x",
		describeStall(&remote.Member{Member: membership.Member{PeerURLs: []string{"x"}}, ConnRefused: true},
			time.Minute))
	require.Equal(t, "no answer from x, which this machine must reach to see the member start",
		describeStall(&remote.Member{Member: membership.Member{PeerURLs: []string{"x"}}}, time.Minute))
}

// hookedHashKV calls do before it returns the first checksum.
type hookedHashKV struct {
	clientv3.Maintenance
	once sync.Once
	do   func()
}

func (k *hookedHashKV) HashKV(ctx context.Context, u string, revision int64) (*clientv3.HashKVResponse, error) {
	k.once.Do(k.do)
	return k.Maintenance.HashKV(ctx, u, revision)
}

// TestLookAgain: another run adds the member while this run compares data, which may take minutes.
// This run must then not execute the step that it chose before. Above all, it must not move the
// data directory of a member that has started.
func TestLookAgain(t *testing.T) {
	_, p := newSite(t)
	cleared := filepath.Join(t.TempDir(), "cleared")
	p.Members[0].Successor.Clear, p.Members[0].Successor.Start = "touch "+cleared, "true"
	var lines []string
	r, other := newRunner(t, p, ToDolmen, &lines), newRunner(t, p, ToDolmen, &lines)
	_, err := r.Client.ReadCluster(t.Context())
	require.NoError(t, err)
	r.Client.etcd.Maintenance = &hookedHashKV{Maintenance: r.Client.etcd.Maintenance, do: func() {
		_, err := other.Client.ReadCluster(t.Context())
		require.NoError(t, err)
		require.NoError(t, other.Client.changeCluster(t.Context(), Step{Action: Add, Member: p.Members[0].Successor}))
	}}
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	r.Print = func(line string) {
		lines = append(lines, line)
		cancel()
	}
	require.ErrorIs(t, r.Run(ctx), context.Canceled)
	require.Equal(t, []string{"start a2"}, lines)
	require.NoFileExists(t, cleared)
}

// TestRunEnds: the error of Run says whether its patience is over or it was interrupted.
func TestRunEnds(t *testing.T) {
	_, p := newSite(t)
	var lines []string
	r := newRunner(t, p, ToDolmen, &lines)
	r.ErrorTimeout = time.Millisecond
	r.Task.Lost = []string{"a"}
	require.ErrorContains(t, r.Run(t.Context()), "a answers and is not lost")

	p.Members[0].Successor.Start = "true" // but nothing is started
	r = newRunner(t, p, ToDolmen, &lines)
	r.ErrorTimeout = time.Second
	r.Print = func(line string) {
		if strings.HasPrefix(line, "wait until a2 has all data: so far nothing listens at") {
			p.Timeout = Duration(time.Millisecond) // until then its data may have been coming in
		}
	}
	require.ErrorContains(t, r.Run(t.Context()), "a2 does not come up: nothing listens at")
	require.Equal(t, Duration(time.Millisecond), p.Timeout)

	l, err := net.Listen("tcp", strings.TrimPrefix(p.Members[0].Successor.PeerURLs[0], "http://"))
	require.NoError(t, err)
	silent := &httptest.Server{Listener: l, Config: &http.Server{Handler: http.NotFoundHandler()}}
	silent.Start()
	defer silent.Close()
	p.Timeout = Duration(time.Millisecond)
	require.ErrorContains(t, newRunner(t, p, ToDolmen, &lines).Run(t.Context()),
		"it runs, but has received no new data for 1ms")

	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	require.ErrorIs(t, r.Run(ctx), context.Canceled)
}

// TestCompare finds members whose data differ: here of two clusters. Both advertise the first one's
// URL before their own, as members do that advertise 127.0.0.1.
func TestCompare(t *testing.T) {
	var seen remote.Members
	var client *Client
	for _, value := range []string{"one", "other"} {
		s, p := newSite(t)
		etcd, err := s.first.Client()
		require.NoError(t, err)
		for range 2 {
			_, err = etcd.Put(t.Context(), "k", value)
			require.NoError(t, err)
		}
		var lines []string
		client = newRunner(t, p, ToDolmen, &lines).Client
		c, err := client.ReadCluster(t.Context())
		require.NoError(t, err)
		require.NoError(t, client.compareHashes(t.Context(), c))
		seen = append(seen, c.Members...)
	}
	first, second := &seen[0], &seen[1]
	again, err := client.members.ReadMembers(t.Context(), client.etcd, []*pb.Member{
		{ID: second.ID, Name: second.Name, ClientURLs: slices.Concat(first.ClientURLs, second.ClientURLs)},
	})
	require.NoError(t, err)
	*second = again[0]
	require.True(t, second.Answers)
	err = client.compareHashes(t.Context(), &Cluster{Members: seen})
	require.ErrorContains(t, err, "a and a have different data at revision 3")
	require.True(t, isFinal(err))

	_, err = client.etcd.Compact(t.Context(), 2)
	require.NoError(t, err)
	err = client.compareHashes(t.Context(), &Cluster{Members: seen})
	require.ErrorContains(t, err, "is compacted to revision")
	require.False(t, isFinal(err), "members are soon compacted alike")
}

func TestClient(t *testing.T) {
	_, err := NewClient(&Plan{CACert: "absent"}, "")
	require.ErrorContains(t, err, "cacert, cert and key: ")
	nobody := &Plan{
		Endpoints: []string{"http://" + servertest.Address(t), servertest.Address(t), "http://%zz"},
		User:      "root",
	}
	c, err := NewClient(nobody, "secret")
	require.NoError(t, err)
	_, err = c.ReadCluster(t.Context())
	require.ErrorContains(t, err, "no member answers at "+nobody.Endpoints[0])
}

func TestRunCommand(t *testing.T) {
	t.Setenv("ETCD_NAME", "somebody else")
	t.Setenv("ETCD_DATA_DIR", "elsewhere")
	out := filepath.Join(t.TempDir(), "out")
	run := func(command string, limit time.Duration) error {
		return runCommand(t.Context(), &PlannedMember{Name: "m"}, "start", command,
			[]string{"ETCD_NAME=m", "ETCD_X=a=b"}, limit)
	}
	require.NoError(t, run("{ echo $ETCD_NAME $ETCD_X $ETCD_DATA_DIR; cat; } >"+out, patience))
	text, err := os.ReadFile(out)
	require.NoError(t, err)
	require.Equal(t, "m a=b\nETCD_NAME=m\nETCD_X=a=b\n", string(text))

	require.NoError(t, run("sleep 60 & echo $! >"+out, patience), "what it leaves behind is not waited for")
	text, err = os.ReadFile(out)
	require.NoError(t, err)
	require.NoError(t, run("kill "+string(text), patience))

	err = run("echo begun; sleep 60", 50*time.Millisecond)
	require.ErrorContains(t, err, "the start command of m failed: it did not end within 50ms")
	var failed *CommandError
	require.ErrorAs(t, run("head -c 100000 /dev/zero | tr '\\0' x; echo end; exit 1", patience), &failed)
	require.Len(t, failed.Output, maxOutput-1)
	require.True(t, strings.HasSuffix(failed.Output, "xend"))
}

// TestSettingsPrecedeTheCommand: the input of a command is a complete file, so it does not depend on
// this process, which may be killed.
func TestSettingsPrecedeTheCommand(t *testing.T) {
	const command = `test -f /dev/stdin && test "$(cat)" = ETCD_NAME=m`
	require.NoError(t,
		runCommand(t.Context(), &PlannedMember{Name: "m"}, "start", command, []string{"ETCD_NAME=m"}, time.Minute))
}

// withDeadReplica is a cluster that also lists a read replica, at which no server listens.
type withDeadReplica struct{ clientv3.Cluster }

func (c withDeadReplica) MemberList(
	ctx context.Context, opts ...clientv3.OpOption,
) (*clientv3.MemberListResponse, error) {
	list, err := c.Cluster.MemberList(ctx, opts...)
	if err == nil {
		list.Members = append(list.Members, &pb.Member{
			ID: membership.Member{}.AsReplica().ID, IsLearner: true, PeerURLs: []string{"unix://replica:0"},
		})
	}
	return list, err
}

// TestDeadReplica: a read replica blocks no step, but a joining etcd must be told of it.
func TestDeadReplica(t *testing.T) {
	_, p := newSite(t)
	c := newRunner(t, p, ToDolmen, new([]string)).Client
	_, err := c.ReadCluster(t.Context())
	require.NoError(t, err)
	c.etcd.Cluster = withDeadReplica{c.etcd.Cluster}
	seen, err := c.ReadCluster(t.Context())
	require.NoError(t, err)

	task := &Task{Moves: p.Moves(ToDolmen), WantedKind: remote.Etcd}
	step, err := task.NextStep(seen)
	require.NoError(t, err)
	require.Equal(t, Add, step.Action)
	require.Contains(t, c.joinEnvironment(&step.Member, seen)[1], "=unix://replica:0")
	require.Contains(t, strings.Join(task.Warnings(seen), " "), "--max-learners")
}
