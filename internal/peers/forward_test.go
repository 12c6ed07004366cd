package peers

import (
	"context"
	"errors"
	"net"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/member/forwarding"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// TestForwardAtMostOnce: a call goes on to the next URL only if it has certainly not begun.
func TestForwardAtMostOnce(t *testing.T) {
	var executed atomic.Int64
	serve := func(change func(*ForwardingConfig)) *httptest.Server {
		c := ForwardingConfig{
			ClusterID: 7, Logger: zap.NewNop(), MaxMessageBytes: func() int { return 100 },
			Progress: func(bool) forwarding.Progress { return forwarding.Progress{Member: 2, CanServe: true} },
			Digests:  func() Digests { return Digests{} },
			Execute: func(
				_ context.Context, call *request.ForwardedCall, _ bool, respond func(request.ForwardedResult),
			) error {
				executed.Add(1)
				respond(request.ForwardedResult{Message: append(call.Message, call.Token...), Applied: 5})
				return nil
			},
		}
		mux := http.NewServeMux()
		if change != nil { // otherwise it is a member of etcd
			change(&c)
			RegisterForwarding(mux.Handle, c)
		}
		s := httptest.NewServer(mux)
		t.Cleanup(s.Close)
		return s
	}
	sound, etcd, down := serve(func(*ForwardingConfig) {}), serve(nil), serve(nil)
	client := NewClient(zap.NewNop(), time.Minute, nil).InCluster(7, func(string, string) {})
	defer client.CloseIdleConnections()
	forward := func(urls ...string) (request.ForwardedResult, error) {
		call := &request.ForwardedCall{Message: []byte("put"), Token: []byte("\xff\n")}
		return client.Forward(t.Context(), membership.Member{PeerURLs: urls}, call, func(int64) error { return nil })
	}

	refusing := []string{
		etcd.URL, down.URL,
		serve(func(c *ForwardingConfig) { c.ClusterID = 8 }).URL,
		serve(func(c *ForwardingConfig) { c.MaxMessageBytes = func() int { return 1 } }).URL,
		serve(func(c *ForwardingConfig) {
			c.Progress = func(bool) forwarding.Progress { return forwarding.Progress{} }
		}).URL,
	}
	breaking := serve(func(c *ForwardingConfig) {
		c.Execute = func(context.Context, *request.ForwardedCall, bool, func(request.ForwardedResult)) error {
			panic(errors.New("after the proposal"))
		}
	})
	down.Close()

	_, err := forward(refusing...)
	require.ErrorIs(t, err, request.ErrNotForwarded)
	_, err = forward(breaking.URL, sound.URL)
	require.Error(t, err)
	require.NotErrorIs(t, err, request.ErrNotForwarded)
	require.Zero(t, executed.Load())

	res, err := forward(append(refusing, sound.URL, sound.URL)...)
	require.NoError(t, err)
	require.Equal(t, request.ForwardedResult{Message: []byte("put\xff\n"), Applied: 5}, res)
	require.EqualValues(t, 1, executed.Load())

	progress, err := client.Progress(t.Context(), membership.Member{PeerURLs: []string{etcd.URL}})
	require.NoError(t, err)
	require.False(t, progress.CanServe)
}

// serveCalls serves forwarded calls at an address, and returns the address that it has bound.
func serveCalls(t *testing.T, network, address string, execute func(context.Context) error) string {
	mux := http.NewServeMux()
	RegisterForwarding(mux.Handle, ForwardingConfig{
		ClusterID: 7, Logger: zap.NewNop(), MaxMessageBytes: func() int { return 100 },
		Progress: func(bool) forwarding.Progress { return forwarding.Progress{CanServe: true} },
		Execute: func(
			ctx context.Context, call *request.ForwardedCall, _ bool, respond func(request.ForwardedResult),
		) error {
			err := execute(ctx)
			if err == nil {
				respond(request.ForwardedResult{Message: call.Message})
			}
			return err
		},
	})
	ln, err := net.Listen(network, address)
	require.NoError(t, err)
	s := &httptest.Server{Listener: ln, Config: &http.Server{Handler: mux, ReadHeaderTimeout: testPatience}}
	s.Start()
	t.Cleanup(s.Close)
	return ln.Addr().String()
}

// forwardTo forwards a call to a server of serveCalls, and checks its response.
func forwardTo(t *testing.T, url string, call request.ForwardedCall) error {
	client := NewClient(zap.NewNop(), testPatience, nil).InCluster(7, func(string, string) {})
	defer client.CloseIdleConnections()
	ctx, cancel := context.WithTimeout(t.Context(), 6*maxSilence)
	defer cancel()

	call.Message = []byte("message")
	res, err := client.Forward(ctx, membership.Member{PeerURLs: []string{url}}, &call, func(int64) error { return nil })
	require.NoError(t, ctx.Err())
	if err == nil {
		require.Equal(t, call.Message, res.Message)
	}
	return err
}

func TestForwardSecretToSocketPath(t *testing.T) {
	t.Chdir(t.TempDir())
	succeed := func(context.Context) error { return nil }
	secret := request.ForwardedCall{IsSecret: true}
	require.NoError(t, forwardTo(t, "unix://"+serveCalls(t, "unix", "./peer.sock", succeed), secret))
	require.ErrorIs(t, forwardTo(t, "http://"+serveCalls(t, "tcp", "127.0.0.1:0", succeed), secret), errClearText)
}

func TestForwardWaitingCall(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel() // it waits most of the time
	waiting := request.ForwardedCall{MayWait: true}

	t.Run("is refused", func(t *testing.T) {
		const refusal request.SettingError = "change a setting"
		address := serveCalls(t, "tcp", "127.0.0.1:0", func(context.Context) error { return refusal })
		require.ErrorIs(t, forwardTo(t, "http://"+address, waiting), refusal)
	})

	t.Run("outlasts the limit for silence", func(t *testing.T) {
		t.Parallel()
		address := serveCalls(t, "tcp", "127.0.0.1:0", func(ctx context.Context) error {
			select {
			case <-time.After(maxSilence + 2*heartbeatInterval):
			case <-ctx.Done():
			}
			return ctx.Err()
		})
		require.NoError(t, forwardTo(t, "http://"+address, waiting))
	})

	t.Run("ends on both sides of a silent connection", func(t *testing.T) {
		t.Parallel()
		var relay atomic.Pointer[servertest.Relay]
		var canceled atomic.Bool
		relay.Store(servertest.NewRelay(t, serveCalls(t, "tcp", "127.0.0.1:0", func(ctx context.Context) error {
			relay.Load().Silence()
			<-ctx.Done()
			canceled.Store(true)
			return nil
		})))

		err := forwardTo(t, "http://"+relay.Load().Address, waiting)
		require.Error(t, err)
		require.NotErrorIs(t, err, request.ErrNotForwarded)
		require.Eventually(t, canceled.Load, 6*maxSilence, time.Millisecond)
	})
}
