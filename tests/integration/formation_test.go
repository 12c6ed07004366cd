package integration

import (
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness"
)

// TestDiscoveryThrough: three members find each other through a member of each kind, and one more
// is too late.
func TestDiscoveryThrough(t *testing.T) {
	t.Parallel()
	program, err := harness.DolmenPath()
	require.NoError(t, err)
	for _, kind := range []harness.Kind{harness.Etcd, harness.Dolmen} {
		t.Run(kind.String(), func(t *testing.T) {
			service := harness.Start(t, kind, harness.Options{NoFsync: true})
			c := clientOf(t, service.Endpoint())
			_, err := c.Put(testContext(t), "/_etcd/registry/t/_config/size", "3")
			require.NoError(t, err)
			dir := t.TempDir()
			var endpoints []string
			start := func(name string) *harness.Member {
				client, peer := servertest.Address(t), servertest.Address(t)
				endpoints = append(endpoints, client)
				m := harness.NewMember(t, name)
				m.Launch(exec.Command(program, append(harness.URLFlags("http://"+client, "http://"+peer),
					"--name="+name, "--data-dir="+filepath.Join(dir, name),
					"--heartbeat-interval=50", "--election-timeout=500",
					"--discovery-token=t", "--discovery-endpoints=http://"+service.Endpoint())...))
				return m
			}
			// The first is stopped by a signal while it waits, and comes back.
			first := start("m0")
			require.NoError(t, first.AwaitLog("waiting for peers from discovery service"))
			first.Stop()
			require.Error(t, first.Wait(), "a signal ends it")
			require.Contains(t, first.Log(), "stopped before the member was open")
			endpoints = nil
			// its address is another one now
			_, err = c.Delete(testContext(t), "/_etcd/registry/t/members/", clientv3.WithPrefix())
			require.NoError(t, err)

			for _, member := range []*harness.Member{start("m0"), start("m1"), start("m2")} {
				require.NoError(t, member.Await())
			}
			members, err := clientOf(t, endpoints...).MemberList(testContext(t))
			require.NoError(t, err)
			require.Len(t, members.Members, 3)

			late := start("late")
			require.Error(t, late.Wait())
			require.Equal(t, 1, late.Process().ExitStatus())
			require.Contains(t, late.Log(), "discovery: cluster is full")
			require.Contains(t, late.Log(),
				"do not reuse discovery token; generate a new one to bootstrap a cluster")
		})
	}
}
