package standby_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/dolmen-io/dolmen/embed"
	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

const patience = time.Minute

// cluster is a site whose members keep their addresses and data over restarts. Its client is root.
type cluster struct {
	*clientv3.Client
	t         *testing.T
	configs   []*embed.Config
	members   []*embed.Member
	endpoints []string
}

func startCluster(t *testing.T, size int, flags ...string) *cluster {
	c := &cluster{t: t, members: make([]*embed.Member, size)}
	var peers []string
	for i := range size {
		cfg := embed.NewConfig()
		cfg.Name, cfg.DataDir = fmt.Sprint("m", i), t.TempDir()
		cfg.ListenClientURLs = []string{"http://" + servertest.Address(t)}
		cfg.ListenPeerURLs = []string{"http://" + servertest.Address(t)}
		cfg.Logger = zaptest.NewLogger(t, zaptest.Level(zap.ErrorLevel))
		c.configs, c.endpoints = append(c.configs, cfg), append(c.endpoints, cfg.ListenClientURLs[0])
		peers = append(peers, cfg.Name+"="+cfg.ListenPeerURLs[0])
	}
	for _, cfg := range c.configs {
		cfg.Flags = append([]string{
			"--initial-cluster=" + strings.Join(peers, ","), "--bcrypt-cost=4", "--standby-user=root:pw",
		}, flags...)
	}
	t.Cleanup(c.stop)
	c.start()
	return c
}

func (c *cluster) asSource() string { return "--standby-of=" + strings.Join(c.endpoints, ",") }

func (c *cluster) ctx() context.Context {
	ctx, cancel := context.WithTimeout(c.t.Context(), patience)
	c.t.Cleanup(cancel)
	return ctx
}

// start starts the members that do not run.
func (c *cluster) start() {
	errs := make([]error, len(c.configs))
	var starting sync.WaitGroup
	for i, cfg := range c.configs {
		if c.members[i] == nil {
			starting.Go(func() { c.members[i], errs[i] = embed.Start(c.ctx(), cfg) })
		}
	}
	starting.Wait()
	require.NoError(c.t, errors.Join(errs...))
	c.Client = c.logIn("root")
}

func (c *cluster) logIn(user string) *clientv3.Client {
	client, err := clientv3.New(clientv3.Config{
		Endpoints: c.endpoints, Username: user, Password: "pw", DialTimeout: patience, Logger: zap.NewNop(),
		MaxUnaryRetries: 3,
	})
	require.NoError(c.t, err)
	c.t.Cleanup(func() { client.Close() })
	return client
}

func (c *cluster) stopMember(i int) {
	if c.members[i] != nil {
		require.NoError(c.t, c.members[i].Close(context.Background()))
		c.members[i] = nil
	}
}

func (c *cluster) stop() {
	for i := range c.members {
		c.stopMember(i)
	}
}

func must[T any](result T, err error) T {
	if err != nil {
		panic(err)
	}
	return result
}

func (c *cluster) put(key, value string, opts ...clientv3.OpOption) int64 {
	c.t.Helper()
	res, err := c.Put(c.ctx(), key, value, opts...)
	require.NoError(c.t, err)
	return res.Header.Revision
}

func (c *cluster) refusesPuts(text string) {
	c.t.Helper()
	_, err := c.Put(c.ctx(), "refused", "")
	require.ErrorContains(c.t, err, text)
}

func (c *cluster) addUser(name string) {
	must(c.RoleAdd(c.ctx(), name))
	must(c.RoleGrantPermission(c.ctx(), name, "a", "z", clientv3.PermissionType(clientv3.PermRead)))
	must(c.UserAdd(c.ctx(), name, "pw"))
	must(c.UserGrantRole(c.ctx(), name, name))
}

func (c *cluster) enableUsers() {
	c.addUser("root")
	c.addUser("app")
	must(c.AuthEnable(c.ctx()))
	c.Client = c.logIn("root")
}

// order carries out an order as the command does, and returns all that the member has said.
func (c *cluster) order(method protocol.SiteMethod, o protocol.SiteOrder) (string, error) {
	var plan, result protocol.SiteAnswer
	err := remote.CallSite(c.ctx(), c.ActiveConnection(), method, o, &plan)
	if o.IsConfirmed = true; err == nil && !plan.IsDone {
		err = remote.CallSite(c.ctx(), c.ActiveConnection(), method, o, &result)
	}
	return strings.Join(append(plan.Lines, result.Lines...), "\n"), err
}

func (c *cluster) obeys(method protocol.SiteMethod, o protocol.SiteOrder, text string) {
	c.t.Helper()
	said, err := c.order(method, o)
	require.NoError(c.t, err)
	require.Contains(c.t, said, text)
}

func (c *cluster) refuses(method protocol.SiteMethod, o protocol.SiteOrder, text string) {
	c.t.Helper()
	_, err := c.order(method, o)
	require.ErrorContains(c.t, err, text)
}

func (c *cluster) page() *protocol.SitePage {
	req := must(http.NewRequest(http.MethodGet, c.endpoints[0]+protocol.StatusPath, nil))
	req.SetBasicAuth("root", "pw")
	req.Close = true
	res, err := http.DefaultClient.Do(req)
	require.NoError(c.t, err)
	defer res.Body.Close()

	var page protocol.StatusPage
	require.NoError(c.t, json.NewDecoder(res.Body).Decode(&page))
	return page.Site
}

// awaitPage waits until the JSON of the page has a text.
func (c *cluster) awaitPage(text string) {
	c.t.Helper()
	c.eventually(func(t *assert.CollectT) { require.Contains(t, string(must(json.Marshal(c.page()))), text) })
}

func (c *cluster) eventually(check func(*assert.CollectT)) {
	c.t.Helper()
	require.EventuallyWithT(c.t, check, patience, 100*time.Millisecond)
}

// awaitEqual waits until all members have the history and the leases of the source.
func (c *cluster) awaitEqual(source *cluster) {
	c.t.Helper()
	summarize := func(t *assert.CollectT, of *cluster, endpoint string) map[any]int64 {
		h, err := of.HashKV(c.ctx(), endpoint, 0)
		require.NoError(t, err)
		all := map[any]int64{"hash": int64(h.Hash), "revision": h.HashRevision, "compacted": h.CompactRevision}
		leases, err := of.Leases(c.ctx())
		require.NoError(t, err)
		for _, l := range leases.Leases {
			ttl, err := of.TimeToLive(c.ctx(), l.ID)
			require.NoError(t, err)
			all[l.ID] = ttl.GrantedTTL
		}
		return all
	}

	c.eventually(func(t *assert.CollectT) {
		_, err := c.Get(c.ctx(), "a")
		require.NoError(t, err)
		want := summarize(t, source, source.endpoints[0])
		for i, endpoint := range c.endpoints {
			if c.members[i] != nil {
				require.Equal(t, want, summarize(t, c, endpoint))
			}
		}
	})
}

// line forwards gRPC calls to a member until it is cut. If it hides the service for sites, the member
// looks like an earlier release, which a standby treats like etcd. tests/standby uses the real ones.
type line struct {
	address    string
	to         *grpc.ClientConn
	hidesSites bool
	server     *grpc.Server
	onCall     atomic.Pointer[func(method string)]
	// failsCall, if set, returns an error for a call that the line is to drop.
	failsCall atomic.Pointer[func(method string) error]
}

func newLine(to *cluster, hidesSites bool) *line {
	l := &line{address: servertest.Address(to.t), hidesSites: hidesSites}
	l.to = must(grpc.NewClient(strings.TrimPrefix(to.endpoints[0], "http://"),
		grpc.WithTransportCredentials(insecure.NewCredentials())))
	l.heal()
	to.t.Cleanup(func() {
		l.cut()
		l.to.Close()
	})
	return l
}

func (l *line) asSource() string { return "--standby-of=" + l.address }
func (l *line) cut()             { l.server.Stop() }

func (l *line) heal() {
	l.server = grpc.NewServer(grpc.UnknownServiceHandler(l.forward))
	go l.server.Serve(must(net.Listen("tcp", l.address)))
}

func (l *line) forward(_ any, in grpc.ServerStream) error {
	method, _ := grpc.MethodFromServerStream(in)
	if l.hidesSites && strings.HasPrefix(method, "/dolmen.") {
		return status.Error(codes.Unimplemented, "unknown service")
	}
	if onCall := l.onCall.Load(); onCall != nil {
		(*onCall)(method)
	}
	if failsCall := l.failsCall.Load(); failsCall != nil {
		if err := (*failsCall)(method); err != nil {
			return err
		}
	}
	md, _ := metadata.FromIncomingContext(in.Context())
	out, err := l.to.NewStream(metadata.NewOutgoingContext(in.Context(), md),
		&grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, method)
	if err != nil {
		return err
	}

	// An empty message keeps all fields as unknown ones.
	pass := func(receive, send func(any) error) (err error) {
		for m := (&emptypb.Empty{}); err == nil; {
			if err = receive(m); err == nil {
				err = send(m)
			}
		}
		return err
	}
	go func() {
		pass(in.RecvMsg, out.SendMsg)
		out.CloseSend()
	}()
	if err := pass(out.RecvMsg, in.SendMsg); !errors.Is(err, io.EOF) {
		return err
	}
	return nil
}
