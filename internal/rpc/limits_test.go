package rpc

import (
	"context"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"github.com/dolmen-io/dolmen/internal/config/limit"
	"github.com/dolmen-io/dolmen/internal/config/live"
)

func TestClient(t *testing.T) {
	from := func(addr net.Addr, forwarded ...string) CallMetadata {
		ctx := peer.NewContext(context.Background(), &peer.Peer{Addr: addr})
		for _, f := range forwarded {
			ctx = metadata.NewIncomingContext(ctx, metadata.Pairs("x-forwarded-for", f))
		}
		return CallMetadataOf(ctx)
	}
	tcp := func(ip string) net.Addr { return &net.TCPAddr{IP: net.ParseIP(ip), Port: 5} }
	gateway := &net.UnixAddr{Name: "x", Net: LoopbackNetwork}
	for _, tc := range []struct {
		caller CallMetadata
		want   string
	}{
		{from(tcp("10.0.0.1")), "10.0.0.1"},
		{from(tcp("2001:db8::1")), "2001:db8::/64"},
		{from(tcp("::ffff:10.0.0.1")), "10.0.0.1"},
		{from(gateway, "1.1.1.1, 10.0.0.2"), "10.0.0.2"},
		{from(gateway, "2001:db8::2"), "2001:db8::/64"},
		{from(tcp("10.0.0.1"), "1.1.1.1"), "10.0.0.1"},
		{CallMetadataOf(context.Background()), ""},
	} {
		require.Equal(t, tc.want, ClientID(tc.caller, nil))
	}
	require.Equal(t, "user eve", ClientID(from(tcp("10.0.0.1")), func(CallMetadata) string { return "eve" }))
}

// TestHijackedConnectionsCount: a websocket counts as a connection until its handler returns.
func TestHijackedConnectionsCount(t *testing.T) {
	settings := live.Settings{}
	settings.ClientLimits[limit.Connections].Default = 1
	s := &Server{cfg: Config{Live: live.New(settings), Clients: &limit.Clients{}}}
	taken, end := make(chan struct{}), make(chan struct{})
	web := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/socket" {
			return
		}
		conn, _, err := http.NewResponseController(w).Hijack()
		if err == nil {
			close(taken)
			<-end
			_ = conn.Close()
		}
	}))
	s.limitWebConns(web.Config)
	web.Start()
	defer web.Close()
	ask := func(path string) error {
		client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
		resp, err := client.Get(web.URL + path)
		if err == nil {
			err = resp.Body.Close()
		}
		return err
	}
	socket := make(chan error, 1)
	go func() { socket <- ask("/socket") }()
	<-taken
	require.Error(t, ask("/"))
	require.Positive(t, s.cfg.Clients.RefusalCount(limit.Connections))
	close(end)
	require.Error(t, <-socket)
	require.Eventually(t, func() bool { return ask("/") == nil }, time.Minute, time.Millisecond)
}

// fakeStream is a server stream whose client sends a message whenever the server receives one,
// until it ends.
type fakeStream struct {
	grpc.ServerStream
	ctx   context.Context
	ended bool
}

func (f *fakeStream) Context() context.Context { return f.ctx }

func (f *fakeStream) RecvMsg(any) error {
	if f.ended {
		return io.EOF
	}
	return nil
}

// TestMessagesCount: the messages of a stream are received at the rate that the client's limit
// allows.
func TestMessagesCount(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		settings := live.Settings{}
		settings.ClientLimits[limit.Requests].Default = 5
		s := &Server{cfg: Config{Live: live.New(settings), Clients: &limit.Clients{}}}
		client := &fakeStream{ctx: t.Context()}
		ss := s.throttleStream(client, "/etcdserverpb.Watch/Watch")
		begun := time.Now()
		for range 51 { // the first message is free, and a second's worth may come at once
			require.NoError(t, ss.RecvMsg(&pb.WatchRequest{}))
		}
		require.Equal(t, 9*time.Second, time.Since(begun))
		require.EqualValues(t, 45, s.cfg.Clients.RefusalCount(limit.Requests))
		client.ended = true
		require.ErrorIs(t, ss.RecvMsg(&pb.WatchRequest{}), io.EOF)
		client.ended = false
		s.cfg.Live.Store(&live.Settings{})
		for range 100 {
			require.NoError(t, ss.RecvMsg(&pb.WatchRequest{}))
		}
		require.Equal(t, 9*time.Second, time.Since(begun), "the limit is gone")
	})
}
