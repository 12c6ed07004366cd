package server

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/config"
)

// TestForwardedWriteMeetsPrefixLimit: the member that executes a forwarded write applies the rules
// that it has reloaded, and the client gets its refusal.
func TestForwardedWriteMeetsPrefixLimit(t *testing.T) {
	t.Parallel()
	f := newSizedFleet(t, 3, func(*config.Config) {})
	full := (f.leader() + 1) % 3
	f.fill(full)
	put := func(key string) error {
		_, err := f.clients[full].Put(t.Context(), &pb.PutRequest{Key: []byte(key)})
		return err
	}
	require.Eventually(t, func() bool { return put("/a/first") == nil }, fleetPatience, 10*time.Millisecond)

	for i, m := range f.members {
		cfg := *m.cfg
		cfg.PrefixLimits = "/*/=1keys"
		require.NoError(t, m.Reload(&cfg))
		require.Eventually(t, func() bool {
			page := m.prefixPage()
			return !page.Counting && (i == full || page.Tracked > 0)
		}, fleetPatience, time.Millisecond)
	}

	err := put("/a/second")
	require.Equal(t, codes.ResourceExhausted, status.Code(err), "%v", err)
	require.ErrorContains(t, err, "prefix /a/ has no room for new keys within its limit of 1 keys: it has 1")
	require.Len(t, status.Convert(err).Details(), 1, "the reason")
	require.NoError(t, put("/b/first"))
}
