package start

import (
	"net"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/peers"
)

// A member without --join, also one of an older version, does not take an announcement for the
// call of a cluster to which it belongs.
func TestAnnouncementIsNoRaftCall(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer l.Close()
	var calls sync.WaitGroup
	defer calls.Wait()
	calls.Go(func() {
		client := peers.NewClient(zap.NewNop(), time.Minute, nil)
		client.Announce(t.Context(), "http://"+l.Addr().String(), 7, []string{"http://127.0.0.1:1"})
	})

	conn, err := l.Accept()
	require.NoError(t, err)
	_, isMember := readCaller(conn)
	require.False(t, isMember)
}
