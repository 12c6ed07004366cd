package peers

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/member/operations"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

func TestChangeMembers(t *testing.T) {
	learner := membership.Member{ID: 7, PeerURLs: []string{"http://127.0.0.1:0"}, IsLearner: true}
	addition := membership.Change{
		Kind: membership.AddLearnerNode, ID: 7, Member: learner, MaxLearners: 2,
		CheckedVoters: []uint64{1 << 63, 1<<64 - 1},
	}
	ask := func(h http.Handler, change membership.Change) ([]membership.Member, error) {
		leader := httptest.NewServer(h)
		defer leader.Close()
		c := NewClient(zap.NewNop(), testPatience, nil)
		defer c.CloseIdleConnections()
		return c.ChangeMembers(t.Context(), membership.Member{PeerURLs: []string{leader.URL}}, change,
			auth.ForwardedCaller{Token: "token"})
	}
	var got ChangeRequest
	answering := func(err error) http.HandlerFunc {
		return handler{HandlerConfig{
			Logger: zap.NewNop(), ErrorText: error.Error,
			ChangeMembers: func(_ context.Context, r ChangeRequest) ([]membership.Member, error) {
				got = r
				return []membership.Member{learner}, err
			},
		}}.serveChange
	}

	members, err := ask(answering(nil), addition)
	require.NoError(t, err)
	require.Equal(t, []membership.Member{learner}, members)
	require.Equal(t, ChangeRequest{Change: addition, By: auth.ForwardedCaller{Token: "token"}}, got)

	// Rejections keep their identity. After any other error, the change may have been made.
	for _, rejection := range changeRejections() {
		_, err = ask(answering(fmt.Errorf("wrapped: %w", rejection)), addition)
		require.Equal(t, rejection, err)
	}
	_, err = ask(answering(request.ErrTimeout), addition)
	require.ErrorIs(t, err, operations.ErrUnanswered)

	// etcd and Dolmen 1.6 lack the path.
	_, err = ask(http.NotFoundHandler(), addition)
	require.ErrorIs(t, err, operations.ErrDeclined)

	for name, spoil := range map[string]func(*membership.Change){
		"unknown kind": func(c *membership.Change) { c.Kind = 9 },
		"update":       func(c *membership.Change) { c.Kind = membership.UpdateNode },
		"promotion":    func(c *membership.Change) { c.Promote = true },
		"two IDs":      func(c *membership.Change) { c.ID++ },
		"two roles":    func(c *membership.Change) { c.Member.IsLearner = false },
		"no URL":       func(c *membership.Change) { c.Member.PeerURLs = nil },
	} {
		malformed := addition
		spoil(&malformed)
		_, err = ask(answering(nil), malformed)
		require.ErrorIs(t, err, operations.ErrDeclined, name)
	}
}
