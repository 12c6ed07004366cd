package peers

import (
	"context"
	"net"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/client/pkg/v3/types"
)

func TestGoneDetector(t *testing.T) {
	const always, never = 0, time.Hour
	for name, tc := range map[string]struct {
		refusedAfter map[string]time.Duration // by URL
		failure      error                    // of a probe before that
		linkedFor    time.Duration
		isGone       bool
	}{
		"all URLs refuse":          {refusedAfter: map[string]time.Duration{"a": always, "b": always}, isGone: true},
		"the listener closes late": {refusedAfter: map[string]time.Duration{"a": 300 * time.Millisecond}, isGone: true},
		"the link closes late": {
			refusedAfter: map[string]time.Duration{"a": always}, linkedFor: 10 * time.Millisecond, isGone: true,
		},
		"one URL accepts":     {refusedAfter: map[string]time.Duration{"a": always, "b": never}},
		"the link stays open": {refusedAfter: map[string]time.Duration{"a": always}, linkedFor: never},
		"no machine answers":  {refusedAfter: map[string]time.Duration{"a": never}, failure: os.ErrDeadlineExceeded},
		"it is no peer":       {},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				begun, reports := time.Now(), 0
				d := newGoneDetector(goneDetectorConfig{
					urls: func(types.ID) (urls []string) {
						for url := range tc.refusedAfter {
							urls = append(urls, url)
						}
						return urls
					},
					hasLink: func(types.ID) bool { return time.Since(begun) < tc.linkedFor },
					probe: func(_ context.Context, url string, _ time.Duration) error {
						if time.Since(begun) < tc.refusedAfter[url] {
							return tc.failure
						}
						return syscall.ECONNREFUSED
					},
					report: func(uint64) { reports++ },
				})
				d.check(2)
				d.running.Wait()
				require.Equal(t, tc.isGone, reports > 0)
				require.Less(t, time.Since(begun), time.Second, "the probes end by themselves")
			})
		})
	}
}

func TestRefusalOfRealAddresses(t *testing.T) {
	for scheme, address := range map[string]string{"http": "127.0.0.1:0", "unix": filepath.Join(t.TempDir(), "s")} {
		ln, err := net.Listen(map[string]string{"http": "tcp", "unix": "unix"}[scheme], address)
		require.NoError(t, err)
		url := scheme + "://" + ln.Addr().String()
		require.False(t, isRefusal(plainDialer().probe(t.Context(), url, patience)), url)
		require.NoError(t, ln.Close())
		require.True(t, isRefusal(plainDialer().probe(t.Context(), url, patience)), url)
	}
}

// TestEndedPeerIsReported: a peer whose port is closed is gone only when its own connections are
// too.
func TestEndedPeerIsReported(t *testing.T) {
	a, b := pair(t)
	awaitLink(t, a, 2, nil)
	require.Eventually(t, func() bool {
		presence := b.transport.pools.streams.presenceOf(1)
		return presence.HasStream()
	}, patience, time.Millisecond)

	// As if a proxy in front of b had ended.
	require.NoError(t, b.server.Listener.Close())
	b.server.CloseClientConnections()
	b.transport.links.stop()
	require.Eventually(t, func() bool {
		return a.transport.ActiveSince(2).IsZero() && a.transport.links.find(2) == nil
	}, patience, time.Millisecond)
	a.transport.gone.running.Wait()
	require.Empty(t, a.gone)

	b.transport.Stop()
	require.Eventually(t, func() bool {
		a.transport.gone.check(2)
		a.transport.gone.running.Wait()
		return len(a.gone) > 0
	}, patience, time.Millisecond)
}
