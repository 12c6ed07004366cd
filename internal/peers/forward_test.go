package peers

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// TestForwardAtMostOnce: a call goes on to the next URL only if it has certainly not begun.
func TestForwardAtMostOnce(t *testing.T) {
	var executed atomic.Int64
	serve := func(change func(*ForwardingConfig)) *httptest.Server {
		c := ForwardingConfig{
			ClusterID: 7, Logger: zap.NewNop(), MaxMessageBytes: func() int { return 100 },
			Progress: func() member.Progress { return member.Progress{Member: 2, CanServe: true} },
			Execute: func(_ context.Context, call *request.ForwardedCall, _ bool, respond func(request.ForwardedResult)) error {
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
		serve(func(c *ForwardingConfig) { c.Progress = func() member.Progress { return member.Progress{} } }).URL,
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
