package integration

import (
	"context"
	"io"
	"net/http"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness"
)

// TestTeamsPage follows the page beside the clients of both teams, which repeat no request.
func TestTeamsPage(t *testing.T) {
	t.Parallel()
	setUp, removal, found := strings.Cut(readText(t, docs+"teams.md"), "\n## Remove a team\n")
	require.True(t, found)
	r := newReader(t, false)
	r.follow(setUp)
	r.run("cp access.yaml both.yaml")

	dial := func(name string) *grpc.ClientConn {
		base := filepath.Join(r.dir, name)
		files := transport.TLSInfo{TrustedCAFile: r.dir + "/ca.crt", CertFile: base + ".crt", KeyFile: base + ".key"}
		cfg, err := files.ClientConfig()
		require.NoError(t, err)
		conn, err := grpc.NewClient(r.address("127.0.0.1:2379"), grpc.WithTransportCredentials(credentials.NewTLS(cfg)))
		require.NoError(t, err)
		t.Cleanup(func() { conn.Close() })
		return conn
	}
	ctx, cancel := context.WithTimeout(t.Context(), 2*memberPatience)
	defer cancel()
	watch := func(conn *grpc.ClientConn, key string) pb.Watch_WatchClient {
		stream, err := pb.NewWatchClient(conn).Watch(ctx)
		require.NoError(t, err)
		create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte(key)}}
		require.NoError(t, stream.Send(&pb.WatchRequest{RequestUnion: create}))
		created, err := stream.Recv()
		require.NoError(t, err)
		require.False(t, created.Canceled, created.CancelReason)
		return stream
	}
	billing, shop := dial("billing"), dial("shop")
	billingWatch, shopWatch := watch(billing, "/billing/k"), watch(shop, "/shop/k")
	login := &pb.AuthenticateRequest{Name: "shop", Password: "secret"}
	_, err := pb.NewAuthClient(billing).Authenticate(ctx, login)
	require.NoError(t, err)

	working, stop := context.WithCancel(ctx)
	var running sync.WaitGroup
	defer running.Wait()
	defer stop()
	running.Go(func() {
		for working.Err() == nil {
			_, putErr := pb.NewKVClient(billing).Put(ctx, &pb.PutRequest{Key: []byte("/billing/k")})
			if !assert.NoError(t, putErr) {
				return
			}
			_, getErr := pb.NewKVClient(billing).Range(ctx, &pb.RangeRequest{Key: []byte("/shop/orders/1")})
			event, watchErr := billingWatch.Recv()
			if !assert.NoError(t, getErr) || !assert.NoError(t, watchErr) || !assert.Len(t, event.Events, 1) {
				return
			}
		}
	})

	requireLockedOut := func() {
		_, err := pb.NewAuthClient(billing).Authenticate(ctx, login)
		require.ErrorIs(t, err, rpctypes.ErrGRPCAuthFailed)
		read := &pb.RangeRequest{Key: []byte("/shop/k")}
		_, err = pb.NewKVClient(shop).Range(ctx, read)
		require.Contains(t, []codes.Code{codes.Unavailable, codes.InvalidArgument}, status.Code(err), err)
		_, err = pb.NewKVClient(dial("shop")).Range(ctx, read)
		require.Equal(t, codes.Unavailable, status.Code(err), err)
	}
	r.follow(removal)
	requireLockedOut()

	// Another team gets the name.
	r.run(`SHOP_PASSWORD=other dolmen auth apply both.yaml
		dolmen certs client shop --out-dir=new
		dolmen ctl --cacert=ca.crt --cert=new/shop.crt --key=new/shop.key put /shop/k private
		dolmen ctl --user=shop:other get /shop/k`)
	requireLockedOut()
	_, err = shopWatch.Recv()
	require.Equal(t, codes.Unavailable, status.Code(err), err)
	stop()
	running.Wait()

	// The revocation is in the data directory, and in a backup.
	r.run("dolmen ctl snapshot save backup.db")
	require.Contains(t, r.run("dolmen snapshot restore backup.db --data-dir b.etcd"), "certificate revocations")
	for _, dir := range []string{"a.etcd", "b.etcd"} {
		r.followNote("stop a", "")
		r.run("dolmen --name a --data-dir " + dir + " --cluster-key=cluster.key")
		billing = dial("billing")
		requireLockedOut()
	}
}

// TestRotation follows the page's steps for a certificate and a password. The team's client moves
// when the page says so, and sees no error.
func TestRotation(t *testing.T) {
	t.Parallel()
	r := newReader(t, false)
	_, rest, _ := strings.Cut(readText(t, docs+"revoke.md"), startAnew)
	followUntil := func(words string) {
		part, after, found := strings.Cut(rest, words)
		require.True(t, found, words)
		r.follow(part)
		rest = after
	}

	// work starts a client that writes until it is stopped, and once more then.
	work := func(dir, user, password string) (stop func()) {
		base := filepath.Join(r.dir, dir, "shop")
		files := transport.TLSInfo{TrustedCAFile: r.dir + "/ca.crt", CertFile: base + ".crt", KeyFile: base + ".key"}
		cfg, err := files.ClientConfig()
		require.NoError(t, err)
		client, err := clientv3.New(clientv3.Config{
			Endpoints: []string{r.address("127.0.0.1:2379")}, TLS: cfg, Username: user, Password: password,
		})
		require.NoError(t, err)
		put := func() bool {
			ctx, cancel := context.WithTimeout(context.Background(), memberPatience)
			defer cancel()
			_, err := client.Put(ctx, "/shop/k", "")
			return assert.NoError(t, err)
		}

		var isStopped atomic.Bool
		var running sync.WaitGroup
		running.Go(func() {
			for !isStopped.Load() && put() {
			}
		})
		stop = sync.OnceFunc(func() {
			isStopped.Store(true)
			running.Wait()
			put()
			client.Close()
		})
		t.Cleanup(stop)
		return stop
	}

	followUntil("\n## Rotate a certificate\n")
	stop := work(".", "shop", "secret")
	followUntil("When all clients of the team")
	stop()
	stop = work("renewed", "shop", "secret")
	followUntil("When all clients log in")
	stop()
	stop = work("renewed", "shop-b", "second-secret")
	r.follow(rest)
	stop()

	// The old credentials have ended, and the client that was missed is named.
	require.Contains(t, r.runClient("dolmen ctl --user=shop:secret get /shop/k", true), "authentication failed")
	r.runClient("dolmen ls --cacert=ca.crt --cert=shop.crt --key=shop.key --command-timeout=1s", true)
	require.Regexp(t, `revoked certificate.*"shop" at 127.0.0.1`, r.run("dolmen status"))
	require.Contains(t, r.runClient("dolmen certs revoke shop --keep shop.crt", true), "already revoked")
	r.runClient("dolmen certs revoke shop --keep=", true)
	r.run("dolmen certs create other.key && dolmen certs client shop --cluster-key=other.key --out-dir=other")
	for _, verb := range []string{"revoke", "unrevoke"} {
		require.Contains(t, r.runClient("dolmen certs "+verb+" shop --keep other/shop.crt", true),
			"not from this cluster")
	}
	r.run("dolmen certs revoke shop --keep renewed/shop.crt")
	work("renewed", "", "")()
}

// TestConsoleAfterRevocation: the next certificate of a name does not inherit the session of a
// revoked one.
func TestConsoleAfterRevocation(t *testing.T) {
	t.Parallel()
	c := &keyedCluster{t: t, key: harness.NewClusterKey(t)}
	peer := servertest.Address(t)
	c.members = []*keyedMember{launchKeyed(t, c.key, "a", peer, "--join="+peer, "--expect=1", "--console=read")}
	require.NoError(t, c.members[0].Await())
	for _, words := range []string{"user add root --no-password", "auth enable", "put visible v"} {
		require.Contains(t, c.dolmen(c.key, "ctl "+words), succeeded)
	}
	readKeys := func(files harness.ClientFiles) (string, error) {
		client := &http.Client{Transport: &http.Transport{TLSClientConfig: files.TLS, DisableKeepAlives: true}}
		res, err := client.Get("https://" + c.members[0].client + "/console/keys")
		if err != nil {
			return "", err
		}
		defer res.Body.Close()
		page, err := io.ReadAll(res.Body)
		return string(page), err
	}

	for range 2 {
		files := c.key.Issue("root")
		page, err := readKeys(files)
		require.NoError(t, err)
		require.Contains(t, page, "visible")
		require.Contains(t, c.dolmen(c.key, "certs revoke root"), succeeded)
		_, err = readKeys(files)
		require.Error(t, err)
	}
}

// TestAuthFileWithEtcd: both commands need nothing but etcd's API.
func TestAuthFileWithEtcd(t *testing.T) {
	t.Parallel()
	r := newReader(t, true)
	const file = "authentication: on\nusers:\n  root:\n    roles: [root]\n  shop:\n    roles: [shop]\n" +
		"roles:\n  shop:\n    - {access: read, key: /shop}\n    - {access: read, prefix: /shop}\n"
	withPasswords := strings.ReplaceAll(file, "]\n", "]\n    password-env: PASSWORD\n")
	servertest.WriteFile(t, r.dir, "wide.yaml", []byte(strings.ReplaceAll(withPasswords, "read", "readwrite")))
	servertest.WriteFile(t, r.dir, "access.yaml", []byte(withPasswords))

	r.run(`etcd --name a --data-dir a.etcd --bcrypt-cost=4
		PASSWORD=first dolmen auth apply wide.yaml
		PASSWORD=second dolmen auth apply access.yaml --user=root:first --prune
		PASSWORD=second dolmen auth apply access.yaml --user=root:second --prune --dry-run`)
	require.Equal(t, file, r.run("dolmen auth export --user=root:second"))
}
