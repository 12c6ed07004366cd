package peers

import (
	"context"
	"crypto/sha256"
	"fmt"
	"net/http"
	"strconv"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// committedPath is the path at which a member describes a committed entry of its raft log.
const committedPath = "/dolmen/committed"

// describeEntry identifies the entry at an index. The term would not suffice, because a cluster that
// was forced or rolled back uses indexes and terms again.
func describeEntry(e *raftpb.Entry) string {
	return fmt.Sprintf("%d/%x", e.GetTerm(), sha256.Sum256(e.GetData()))
}

// HasCommitted reports whether the member at a peer URL has committed an entry. The result is also
// false if its raft log no longer reaches back that far, or if it runs etcd.
func (c *Client) HasCommitted(ctx context.Context, url string, e *raftpb.Entry) (bool, error) {
	var theirs string
	q := get(fmt.Sprint(committedPath, "?index=", e.GetIndex()))
	err := c.askOptional(ctx, membership.Member{PeerURLs: []string{url}}, q, &theirs)
	return err == nil && theirs == describeEntry(e), err
}

// serveCommitted answers the request of Client.HasCommitted.
func (h handler) serveCommitted(w http.ResponseWriter, r *http.Request) {
	index, err := strconv.ParseUint(r.URL.Query().Get("index"), 10, 64)
	if err != nil || index == 0 {
		http.Error(w, "the index must be a positive number", http.StatusBadRequest)
		return
	}

	e, err := h.ReadCommitted(r.Context(), index)
	if err != nil {
		http.Error(w, err.Error(), http.StatusGone)
		return
	}
	h.writeJSON(w, describeEntry(e))
}
