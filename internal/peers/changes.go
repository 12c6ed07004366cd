package peers

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"

	"go.etcd.io/etcd/client/pkg/v3/types"

	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/member/operations"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

const (
	// changePath is the path at which the leader adds or removes a member for another one.
	changePath = "/dolmen/change-members"

	// maxChangeBytes limits such a request, which has little more than peer URLs.
	maxChangeBytes = 1 << 20
)

// ChangeRequest is an addition or a removal that another member has checked.
type ChangeRequest struct {
	membership.Change
	By auth.ForwardedCaller

	// IsVerified is true if the sender has shown a certificate of the cluster's CA.
	IsVerified bool
}

// changeRejections returns the errors that say that the leader has certainly not made a change.
// They travel as their texts.
func changeRejections() []error {
	return []error{
		operations.ErrDeclined, request.ErrTooLarge, membership.ErrOvertaken, membership.ErrRemoved,
		membership.ErrExists, membership.ErrNotFound, membership.ErrPeerURLExists, membership.ErrTooManyLearners,
		membership.ErrLastVoter, consensus.ErrLeaderChanged,
	}
}

// ChangeMembers implements member.Peers.
func (c *Client) ChangeMembers(
	ctx context.Context, leader membership.Member, change membership.Change, by auth.ForwardedCaller,
) (members []membership.Member, err error) {
	body, err := json.Marshal(change)
	if err != nil {
		return nil, err
	}
	q := post(changePath, "application/json", body)
	setAdministrator(q.header, by)

	r, err := c.ask(ctx, leader.PeerURLs, q)
	switch {
	case err != nil:
		return nil, fmt.Errorf("%w: %w", operations.ErrUnanswered, err)
	case r.status == http.StatusOK && json.Unmarshal(r.body, &members) == nil:
		return members, nil
	case r.status == http.StatusNotFound || r.status == http.StatusBadRequest: // as from etcd or Dolmen 1.6
		return nil, operations.ErrDeclined
	}
	for _, rejection := range changeRejections() {
		if strings.TrimSpace(string(r.body)) == rejection.Error() {
			return nil, rejection
		}
	}
	return nil, fmt.Errorf("%w: %w", operations.ErrUnanswered, r.statusError())
}

// serveChange answers the request of Client.ChangeMembers.
func (h handler) serveChange(w http.ResponseWriter, r *http.Request) {
	w.Header().Set(ClusterHeader, types.ID(h.ClusterID).String())
	var c membership.Change
	if json.NewDecoder(io.LimitReader(r.Body, maxChangeBytes)).Decode(&c) != nil || !isAdditionOrRemoval(c) {
		http.Error(w, "the request is no addition or removal of a member", http.StatusBadRequest)
		return
	}

	req := ChangeRequest{Change: c, By: administrator(r), IsVerified: isVerified(r)}
	members, err := h.ChangeMembers(r.Context(), req)
	if err == nil {
		h.writeJSON(w, members)
		return
	}
	for _, rejection := range changeRejections() {
		if errors.Is(err, rejection) {
			http.Error(w, rejection.Error(), http.StatusConflict)
			return
		}
	}
	http.Error(w, h.ErrorText(err), http.StatusServiceUnavailable)
}

// isAdditionOrRemoval reports whether c is such a change, and well formed. A malformed entry in the
// log would stop all members.
func isAdditionOrRemoval(c membership.Change) bool {
	if c.Kind == membership.RemoveNode {
		return !c.Promote
	}
	kind := membership.AddNode
	if c.Member.IsLearner {
		kind = membership.AddLearnerNode
	}
	_, err := types.NewURLs(c.Member.PeerURLs)
	return err == nil && c.Kind == kind && !c.Promote && c.ID != 0 && c.ID == c.Member.ID && c.MaxLearners >= 0
}
