package online

import (
	"context"
	"fmt"
	"io"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/embed"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// startThree runs a cluster of three members until the test ends.
func startThree(t *testing.T) (members []*embed.Member) {
	var peers, cluster []string
	for i := range 3 {
		peers = append(peers, "http://"+servertest.Address(t))
		cluster = append(cluster, fmt.Sprintf("m%d=%s", i, peers[i]))
	}
	for i, peer := range peers {
		cfg, url := embed.NewConfig(), "http://"+servertest.Address(t)
		cfg.DataDir, cfg.StorageEngine = t.TempDir(), embed.EngineMemory
		cfg.Flags = []string{
			fmt.Sprint("--name=m", i), "--initial-cluster=" + strings.Join(cluster, ","), "--bcrypt-cost=4",
			"--listen-peer-urls=" + peer, "--initial-advertise-peer-urls=" + peer,
			"--listen-client-urls=" + url, "--advertise-client-urls=" + url,
		}
		m, err := embed.Launch(t.Context(), cfg)
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, m.Close(context.Background())) })
		members = append(members, m)
	}
	for _, m := range members {
		<-m.Ready()
	}
	return members
}

// TestTopNamesHarmfulClients: three clients do harm at members that are no endpoints, while more
// users than fit on the page send more requests than they do. Each look names all three.
func TestTopNamesHarmfulClients(t *testing.T) {
	slowtest.Skip(t)
	ctx, members := t.Context(), startThree(t)
	names := []string{"lister", "watcher", "lessee"}
	for i := range topRows + 2 {
		names = append(names, fmt.Sprint("good", i))
	}
	users := addUsers(t, members[0], names...)
	lister, watcher := connectAs(t, members[1], "lister"), connectAs(t, members[2], "watcher")
	lessee := connectAs(t, members[1], "lessee")
	for i := range 8 {
		change(t, users["root"], fmt.Sprint("/app/big/", i), strings.Repeat("x", 1<<20))
	}
	for _, name := range names[3:] {
		<-users[name].Watch(ctx, "/app/small", clientv3.WithCreatedNotify())
		for range 500 {
			_, err := users[name].Get(ctx, "/app/small", clientv3.WithSerializable())
			require.NoError(t, err)
		}
	}

	var lastLease clientv3.LeaseID
	for look := 1; look <= 10; look++ {
		if look%2 == 0 {
			_, err := lister.Get(ctx, "/app/big/", clientv3.WithPrefix())
			require.NoError(t, err)
		} else {
			stream, err := pb.NewKVClient(lister.ActiveConnection()).RangeStream(ctx,
				&pb.RangeRequest{Key: []byte("/app/big/"), RangeEnd: []byte("/app/big0")})
			for err == nil {
				_, err = stream.Recv()
			}
			require.ErrorIs(t, err, io.EOF)
		}
		for range 20 {
			<-watcher.Watch(ctx, "/app/leak", clientv3.WithCreatedNotify())
			granted, err := lessee.Grant(ctx, 1000)
			require.NoError(t, err)
			lastLease = granted.ID
		}

		out, _ := run(t, members[0].Endpoints()[0], command.StatusOK, "top", asRoot)
		require.NotContains(t, out, "not shown")
		require.Regexp(t, `\nUSER .*\n(root .*\n)?lister `, out)
		require.Regexp(t, fmt.Sprintf(`\nHELD BY .*\nuser lessee +0 +0 +%d\nuser watcher +%[1]d +1 +0\n`, 20*look), out)
	}

	_, err := lessee.Revoke(ctx, lastLease)
	require.NoError(t, err)
	out, _ := run(t, members[0].Endpoints()[0], command.StatusOK, "top", "--json", asRoot)
	require.Contains(t, out, `{"name":"user lessee","watches":0,"streams":0,"leases":199}`)
	// The user's own count also has its logins, which are small, and so are in the sample by chance.
	require.Regexp(t, `"name":"/app/big/","requests":18,"bytes":9227\d{4}}`, out, "large requests count exactly")
}
