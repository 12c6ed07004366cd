package peers

import (
	"context"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/state/lease"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// witness is that of the member 1.
var witness = consensus.Witness{Member: 1, Term: 17}

// leaseMember is a leader that keeps leases with even IDs. Lease 4 must be asked for twice.
type leaseMember struct {
	calls, asked *atomic.Int64 // of Renew, and for lease 4
	err          error
}

func (m leaseMember) Renew(_ context.Context, ids []int64, _ consensus.Witness) ([]int64, error) {
	m.calls.Add(1)
	ttls := make([]int64, len(ids))
	for i, id := range ids {
		switch {
		case id == 4 && m.asked.Add(1)%2 == 1:
			ttls[i] = lease.RenewLater
		case id%2 == 0:
			ttls[i] = id * 10
		}
	}
	return ttls, m.err
}

// startLeader serves the requests for renewals that a leader knows.
func startLeader(t *testing.T, m leaseMember, knowsMany bool) membership.Member {
	h, mux := handler{
		HandlerConfig{Renew: m.Renew, AwaitCommitted: func(context.Context) error { return nil }, Logger: zap.NewNop()},
	}, http.NewServeMux()
	mux.Handle(renewPath, allowMethod(http.MethodPost, h.leaseHandler(h.renewLease)))
	if knowsMany {
		mux.HandleFunc("POST "+renewAllPath, h.renewAll)
	}
	server := httptest.NewServer(mux)
	t.Cleanup(server.Close)
	return membership.Member{PeerURLs: []string{server.URL}}
}

// TestRenew renews many leases with one request, or with one for each at a leader that does not
// know the former.
func TestRenew(t *testing.T) {
	c := NewClient(zap.NewNop(), testPatience, nil)
	defer c.CloseIdleConnections()
	ids, want := make([]int64, 1000), make([]int64, 1000)
	for i := range ids {
		if ids[i] = int64(i + 5); i%2 == 1 {
			want[i] = 10 * ids[i]
		}
	}
	m := leaseMember{calls: new(atomic.Int64), asked: new(atomic.Int64)}
	ttls, err := c.Renew(t.Context(), startLeader(t, m, true), ids, witness)
	require.NoError(t, err)
	require.Equal(t, want, ttls)
	require.EqualValues(t, 1, m.calls.Load())
	ttls, err = c.Renew(t.Context(), startLeader(t, m, true), []int64{4, 2}, witness)
	require.NoError(t, err)
	require.Equal(t, []int64{lease.RenewLater, 20}, ttls)

	old := startLeader(t, leaseMember{calls: new(atomic.Int64), asked: new(atomic.Int64)}, false)
	for end := time.Now().Add(testPatience); ; { // what it does not get to is asked for again
		ttls, err = c.Renew(t.Context(), old, ids, witness)
		require.NoError(t, err)
		require.True(t, time.Now().Before(end))
		var missing []int64
		for i, ttl := range ttls {
			if ttl == lease.RenewLater {
				missing = append(missing, ids[i])
				continue
			}
			require.Equal(t, 10*ids[i]*((ids[i]+1)%2), ttl)
		}
		if ids = missing; len(ids) == 0 {
			break
		}
	}
	ttls, err = c.Renew(t.Context(), old, []int64{4, 2}, witness)
	require.NoError(t, err)
	require.Equal(t, []int64{40, 20}, ttls, "the leader has waited")
}

func TestRenewAtAMemberThatDoesNotLead(t *testing.T) {
	c := NewClient(zap.NewNop(), testPatience, nil)
	defer c.CloseIdleConnections()
	for _, knowsMany := range []bool{false, true} {
		m := leaseMember{calls: new(atomic.Int64), asked: new(atomic.Int64), err: lease.ErrNotPrimary}
		_, err := c.Renew(t.Context(), startLeader(t, m, knowsMany), []int64{1, 2, 3}, witness)
		require.ErrorIs(t, err, lease.ErrNotPrimary)
	}
}

// TestRefusedRenewals: a leader does not read more than a request may have, nor parts of numbers.
func TestRefusedRenewals(t *testing.T) {
	m := leaseMember{calls: new(atomic.Int64), asked: new(atomic.Int64)}
	url := startLeader(t, m, true).PeerURLs[0] + renewAllPath
	for _, size := range []int{7, MaxRenewals*numberSize + numberSize} {
		res, err := http.Post(url, "", strings.NewReader(strings.Repeat("\x00", size)))
		require.NoError(t, err)
		require.NoError(t, res.Body.Close())
		require.Equal(t, http.StatusBadRequest, res.StatusCode)
	}
	require.Zero(t, m.calls.Load())
}

// TestWitnessOfARequest: the leader gets the sender's witness, and none from an older version.
func TestWitnessOfARequest(t *testing.T) {
	got := make(chan consensus.Witness, 1)
	renew := func(_ context.Context, ids []int64, w consensus.Witness) ([]int64, error) {
		got <- w
		return ids, nil
	}
	server := httptest.NewServer(http.HandlerFunc(handler{HandlerConfig{Renew: renew}}.renewAll))
	defer server.Close()
	c := NewClient(zap.NewNop(), testPatience, nil)
	defer c.CloseIdleConnections()

	sent := consensus.Witness{Member: 0xfedcba9876543210, Term: 17}
	_, err := c.Renew(t.Context(), membership.Member{PeerURLs: []string{server.URL}}, []int64{1}, sent)
	require.NoError(t, err)
	require.Equal(t, sent, <-got)

	_, err = c.ask(t.Context(), []string{server.URL}, post(renewAllPath, "", encodeNumbers([]int64{1})))
	require.NoError(t, err)
	require.Zero(t, <-got)
}
