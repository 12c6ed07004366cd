package server

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"net/http"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// manualContext is a context whose deadline passes when a test says so.
type manualContext struct {
	context.Context
	passed chan struct{}
}

// Done implements context.Context.
func (c manualContext) Done() <-chan struct{} { return c.passed }

// Err implements context.Context.
func (c manualContext) Err() error {
	select {
	case <-c.passed:
		return context.DeadlineExceeded
	default:
		return nil
	}
}

// proposedTo begins a write whose deadline passes when pass is called, which returns what becomes
// of it.
func proposedTo(t *testing.T, m *Member, key string) (begun time.Time, pass func() error) {
	ctx := manualContext{t.Context(), make(chan struct{})}
	got := make(chan error, 1)
	before := m.requests.proposer.PendingRequests()
	begun = time.Now()
	go func() {
		_, err := m.requests.proposer.Propose(ctx, put(key, "v"))
		got <- err
	}()
	require.Eventually(t, func() bool { return m.requests.proposer.PendingRequests() > before }, fleetPatience,
		time.Millisecond)
	return begun, func() error {
		close(ctx.passed)
		return <-got
	}
}

func TestTimeoutsOfAClusterThatHasLostItsQuorum(t *testing.T) {
	slowtest.Skip(t)
	f := newFleet(t, config.EngineMemory, 3)
	f.put(0, "k", "v")
	lead := f.leader()
	m := f.members[lead]
	f.crash((lead + 1) % 3)
	f.crash((lead + 2) % 3)

	// Proposals that the leader accepts before it notices are in its log, and may still commit.
	for m.requests.role.IsLeader() {
		_, pass := proposedTo(t, m, "taken")
		require.Eventually(t, func() bool { // rafthttp notices at its next message
			return !isConnectedToAny(m)
		}, fleetPatience, time.Millisecond)
		leads := m.requests.role.IsLeader()
		err := pass()
		if leads && m.requests.role.IsLeader() {
			require.ErrorIs(t, err, request.ErrTimeoutConnectionLost)
			break
		}
	}
	_, pass := proposedTo(t, m, "taken too")
	require.Eventually(t, func() bool { return m.cons.Status().Lead == 0 }, fleetPatience, time.Millisecond)
	if err := pass(); !errors.Is(err, context.DeadlineExceeded) { // it may have come too late to be taken
		require.Equal(t, request.ErrTimeout, err)
	}

	// Without a leader nothing begins.
	_, pass = proposedTo(t, m, "not taken")
	require.Equal(t, context.DeadlineExceeded, pass())
	ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
	defer cancel()
	_, err := m.requests.reader.Read(ctx, true)
	require.Equal(t, context.DeadlineExceeded, err)
	v, err := m.requests.reader.Read(t.Context(), false)
	require.NoError(t, err)
	v.Release()
}

// isConnectedToAny reports whether a member counts any other member as connected.
func isConnectedToAny(m *Member) bool {
	v := m.storage.state.AcquireView()
	defer v.Release()
	for _, other := range v.Members.Members() {
		if other.ID != m.id.Member && !m.network.ActiveSince(other.ID).IsZero() {
			return true
		}
	}
	return false
}

// TestTimeoutOfAFollowerWhoseLeaderIsLost names the connection while the lost leader is the newest
// known. A write that waits longer is served by the next leader.
func TestTimeoutOfAFollowerWhoseLeaderIsLost(t *testing.T) {
	f := newFleet(t, config.EngineMemory, 2)
	f.put(0, "k", "v")
	lead := f.leader()
	old := f.members[lead].id.Member
	m := f.members[1-lead]
	f.crash(lead)
	_, pass := proposedTo(t, m, "lost")
	_, passLate := proposedTo(t, m, "late")
	require.Eventually(t, func() bool { return m.network.ActiveSince(old).IsZero() },
		fleetPatience, time.Millisecond)
	if err := pass(); m.cons.Status().Lead == old {
		require.ErrorIs(t, err, request.ErrTimeoutConnectionLost)
	}

	f.open(lead)
	require.Eventually(t, func() bool { return m.requests.proposer.PendingRequests() == 0 },
		fleetPatience, time.Millisecond)
	require.NoError(t, passLate())
}

// TestOwnDeadlineWithoutALeader: a client that waits for ever is answered all the same.
func TestOwnDeadlineWithoutALeader(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newFleet(t, config.EngineMemory, 2)
	f.put(0, "k", "v")
	lead := f.leader()
	m := f.members[lead]
	f.crash(1 - lead)
	require.Eventually(t, func() bool { return m.cons.Status().Lead == 0 }, fleetPatience, time.Millisecond)
	read := make(chan error, 1)
	go func() {
		_, err := m.requests.reader.Read(context.Background(), true)
		read <- err
	}()
	_, err := m.requests.proposer.Propose(t.Context(), put("k", "v"))
	require.Equal(t, context.DeadlineExceeded, err)
	require.Equal(t, request.ErrTimeout, <-read)
}

// TestDeadlineWithoutAQuorum: a request is answered at the deadline that it names, whether the
// member still takes a lost leader for the leader or knows that there is none. The client is no
// gRPC library, which would not wait for the answer.
func TestDeadlineWithoutAQuorum(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	const timeout = 500 * time.Millisecond
	h2 := &http.Transport{Protocols: new(http.Protocols)}
	h2.Protocols.SetUnencryptedHTTP2(true)
	defer h2.CloseIdleConnections()
	ask := func(url, method string, m proto.Message) (status string, took time.Duration) {
		data, err := proto.Marshal(m)
		require.NoError(t, err)
		body := append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(data))), data...)
		r, err := http.NewRequestWithContext(t.Context(), http.MethodPost, url+method, bytes.NewReader(body))
		require.NoError(t, err)
		r.Header = http.Header{"Content-Type": {"application/grpc"}, "Te": {"trailers"}, "Grpc-Timeout": {"500m"}}
		begun := time.Now()
		resp, err := h2.RoundTrip(r)
		require.NoError(t, err)
		_, err = io.Copy(io.Discard, resp.Body)
		require.NoError(t, err)
		require.NoError(t, resp.Body.Close())
		status = resp.Header.Get("Grpc-Status")
		if status == "" {
			status = resp.Trailer.Get("Grpc-Status")
		}
		return status, time.Since(begun)
	}
	f := newFleetWith(t, config.EngineMemory, 3, func(c *config.Config) {
		c.ElectionTimeout = time.Second // the leader is known for longer than requests last
	})
	f.put(0, "k", "v")
	lead := f.leader()
	left := (lead + 1) % 3
	m := f.members[left]
	url := m.ClientURLs()[0]
	f.crash((lead + 2) % 3)
	f.crash(lead)
	for _, known := range []bool{true, false} {
		if !known {
			require.Eventually(t, func() bool { return !m.requests.role.HasLeader() }, fleetPatience,
				time.Millisecond)
		}
		var asking sync.WaitGroup
		for _, tc := range []struct {
			method  string
			request proto.Message
			// statuses are DeadlineExceeded, and for a write that a leader may have
			// Unavailable.
			statuses []string
		}{
			{pb.KV_Range_FullMethodName, &pb.RangeRequest{Key: []byte("k")}, []string{"4"}},
			// by the handler
			{pb.KV_Range_FullMethodName, &pb.RangeRequest{Key: []byte("k"), KeysOnly: true}, []string{"4"}},
			{pb.KV_Put_FullMethodName, &pb.PutRequest{Key: []byte("k")}, []string{"4", "14"}},
		} {
			asking.Go(func() {
				status, took := ask(url, tc.method, tc.request)
				assert.Contains(t, tc.statuses, status, "%s, leader known: %v", tc.method, known)
				assert.GreaterOrEqual(t, took, timeout-time.Millisecond)
				assert.Less(t, took, 4*timeout, "%s, leader known: %v", tc.method, known)
			})
		}
		asking.Wait()
	}
}
