package integration

import (
	"encoding/json"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

// replacing is a running "dolmen cluster replace".
type replacing struct {
	*proc.Process
	t      *testing.T
	events *json.Decoder
}

// replace starts a command that replaces a member.
func (o *operator) replace(command string) *replacing {
	cmd := o.shell(o.Context(), "exec "+command+" --json")
	cmd.Stderr = io.Discard
	p := harness.StartProcess(o.T, cmd)
	return &replacing{p, o.T, json.NewDecoder(p.Follow())}
}

// await returns the command that starts the new member, which is printed with the step "start", and
// the ID of the new member.
func (r *replacing) await(step string) (command, id string) {
	r.t.Helper()
	var event struct{ Step, New, Command string }
	for event.Step != step {
		require.NoError(r.t, r.events.Decode(&event), "before the step %s", step)
	}
	return event.Command, event.New
}

// TestReplace replaces a member that has lost its directory. The operator's command and the leader
// are killed meanwhile, and the lost directory comes back, first before the new member has started,
// and then when it is too late.
func TestReplace(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, harness.Dolmen, 3, harness.ClusterOptions{})
	o := newOperator(t, "--endpoints="+strings.Join(c.Endpoints(), ","))
	kv := pb.NewKVClient(c.Members[0].Dial())
	put := func(key string) {
		t.Helper()
		_, err := kv.Put(t.Context(), &pb.PutRequest{Key: []byte(key), Value: []byte(key)})
		require.NoError(t, err)
	}
	put("before")
	const replace = "dolmen cluster replace M2 "
	out, err := o.run(replace + o.flags)
	require.Error(t, err)
	require.Contains(t, out, "member m2 runs")

	lost := c.Members[2]
	lost.Kill()
	first := o.replace(replace + o.flags)
	first.await("start")
	require.NoError(t, first.Signal(syscall.SIGKILL))
	require.Error(t, first.Wait())
	put("while lost")
	c.Restart(2) // its disk was only not mounted
	second := o.replace(replace + o.flags)
	second.await("remove")
	second.await("kept")
	require.NoError(t, second.Wait())
	o.awaitProblems(o.flags)

	lost.Kill()
	old := filepath.Join(t.TempDir(), "old")
	require.NoError(t, os.Rename(lost.DataDir, old))
	third := o.replace(replace + o.flags)
	start, id := third.await("start")
	require.Contains(t, start, "dolmen --name=m2 ")
	c.Members[1].Kill() // which may lead
	c.Restart(1)
	successor := o.startMember(start)
	third.await("done")
	require.NoError(t, third.Wait())

	list, err := pb.NewClusterClient(lost.Dial()).MemberList(t.Context(), &pb.MemberListRequest{Linearizable: true})
	require.NoError(t, err)
	require.Len(t, list.GetMembers(), 3)
	for _, m := range list.GetMembers() {
		require.False(t, m.GetIsLearner())
		require.NotContains(t, m.GetPeerURLs()[0], ":0")
	}
	require.Equal(t, id, fmt.Sprintf("%x", list.GetHeader().GetMemberId()))
	c.Members[1].Kill()
	for _, key := range []string{"before", "while lost"} {
		got, err := pb.NewKVClient(lost.Dial()).Range(t.Context(), &pb.RangeRequest{Key: []byte(key)})
		require.NoError(t, err, "two of three members are a majority")
		require.Len(t, got.GetKvs(), 1)
	}

	require.NoError(t, successor.Process().Signal(syscall.SIGKILL))
	require.Error(t, successor.Wait())
	require.NoError(t, os.Rename(old, lost.DataDir))
	c.StartNoWait(2)
	require.Error(t, lost.Await())
	require.Contains(t, lost.Log(), "the member has been permanently removed from the cluster")
}

// TestReplaceBesideEtcd: a member of etcd accepts the changes too.
func TestReplaceBesideEtcd(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, harness.Dolmen, 3, harness.ClusterOptions{Kinds: []harness.Kind{harness.Etcd}})
	o := newOperator(t, "--endpoints="+c.Endpoints()[0])
	c.Members[2].Kill()
	r := o.replace("dolmen cluster replace m2 " + o.flags)
	start, _ := r.await("start")
	c.Members[0].Stop()
	c.Restart(0) // it reads the unusual URLs from its disk
	successor := o.startMember(start)
	r.await("done")
	require.NoError(t, r.Wait())
	require.NoError(t, successor.Process().Signal(syscall.SIGKILL))
	require.Error(t, successor.Wait())
	_, err := pb.NewKVClient(c.Members[0].Dial()).Put(t.Context(), &pb.PutRequest{Key: []byte("k")})
	require.NoError(t, err, "two of three members are a majority")
}

// TestPromoteAndRemove: a typing error gives no learner a vote. A removal of two members goes on
// although its only endpoint is the one that is removed first.
func TestPromoteAndRemove(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, harness.Dolmen, 2, harness.ClusterOptions{})
	o := newOperator(t, "--endpoints="+c.Endpoints()[0])
	i, peer := c.PrepareMember()
	o.eventually("dolmen ctl member add m2 --learner --peer-urls="+peer+" "+o.flags, "added")
	c.Restart(i)

	out, err := o.run("dolmen cluster replace nosuchname " + o.flags)
	require.Error(t, err, out)
	require.Contains(t, out, `no member is called "nosuchname"`)
	require.Contains(t, o.must("dolmen ctl member list "+o.flags), ", true\n")
	require.Contains(t, o.must("dolmen cluster replace m2 "+o.flags), "has the vote")

	require.Contains(t, o.must("dolmen cluster remove m1 m2 --endpoints="+c.Endpoints()[1]), "Removed m1, m2")
	c.MarkRemoved(1)
	c.MarkRemoved(2)
	o.awaitProblems(o.flags)
}
