package peers

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/member/datacheck"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// hashPath is the path at which members request the checksum of each other's data. Its handler
// refuses requests of other clusters itself.
const hashPath = "/members/hashkv"

// These headers have fields of datacheck.DataHash, also if the revision is refused. A missing one
// means 0.
const (
	lineageHeader = "X-Dolmen-Lineage"
	appliedHeader = "X-Dolmen-Applied-Index"
)

// maxHashResponseBytes limits how much of a response is read. The response has four numbers or a
// line of text.
const maxHashResponseBytes = 64 << 10

// Hashes requests the checksum of the data at a revision from the given members, to compare it with
// the data of this one. It asks all members concurrently. Each gets scanTime in addition to the
// client's timeout.
func (c *Client) Hashes(
	ctx context.Context, members []membership.Member, revision int64, scanTime time.Duration,
) []datacheck.PeerHash {
	patient := c.WithTimeout(c.timeout + scanTime)
	return chans.Gather(members, func(m membership.Member) datacheck.PeerHash {
		return patient.hashOf(ctx, m, revision)
	})
}

// hashOf requests the checksum from one member. It tries the URLs of the member one after the other
// until one responds.
func (c *Client) hashOf(ctx context.Context, peerMember membership.Member, revision int64) datacheck.PeerHash {
	peer := datacheck.PeerHash{
		ID: peerMember.ID, Err: errors.New("the member has no peer URL"),
	}
	for _, url := range peerMember.PeerURLs {
		if peer.DataHash, peer.Err = c.hashAt(ctx, url, revision); peer.Err == nil {
			break
		}
		c.lg.Warn("failed hash kv request", zap.Int64("requested-revision", revision),
			zap.String("remote-peer-endpoint", url), zap.Error(peer.Err))
	}
	return peer
}

// hashAt requests the checksum of the data at a revision from one URL of a member.
func (c *Client) hashAt(ctx context.Context, url string, revision int64) (hash datacheck.DataHash, err error) {
	body, err := json.Marshal(&pb.HashKVRequest{Revision: revision})
	if err != nil {
		return hash, fmt.Errorf("ask for a checksum: %w", err)
	}

	q := post(hashPath, "application/json", body)
	q.method, q.limit = http.MethodGet, maxHashResponseBytes // etcd expects a GET with a body
	q.header.Set(ClusterHeader, types.ID(c.clusterID).String())

	r, err := c.askURL(ctx, url, q)
	if err != nil {
		return hash, fmt.Errorf("ask for a checksum: %w", err)
	}
	hash.Lineage, _ = strconv.ParseUint(r.header.Get(lineageHeader), 10, 64)
	hash.Applied, _ = strconv.ParseUint(r.header.Get(appliedHeader), 10, 64)
	if r.status != http.StatusOK {
		return hash, hashError(r)
	}

	var answer pb.HashKVResponse
	if err := json.Unmarshal(r.body, &answer); err != nil {
		return hash, fmt.Errorf("read a checksum from %.80q: %w", r.body, err)
	}
	hash.Hash = mvcc.Hash{
		Sum:       answer.GetHash(),
		Compacted: answer.GetCompactRevision(),
		Revision:  answer.GetHashRevision(),
	}
	hash.CurrentRevision = answer.GetHeader().GetRevision()
	return hash, nil
}

// hashRefusals are the errors that etcd's protocol has for a request for a checksum, each with the
// status and the text of its response.
var hashRefusals = []struct {
	err    error
	status int
	text   string
}{
	{mvcc.ErrCompacted, http.StatusBadRequest, "mvcc: required revision has been compacted"},
	{mvcc.ErrFuture, http.StatusBadRequest, "mvcc: required revision is a future revision"},
	{member.ErrOtherCluster, http.StatusPreconditionFailed, "cluster ID mismatch"},
}

// hashError returns the error for a response that refuses a request for a checksum.
func hashError(r response) error {
	for _, known := range hashRefusals {
		if r.status == known.status && strings.Contains(string(r.body), known.text) {
			return known.err
		}
	}
	return r.statusError()
}

// refuseHash writes the response that hashError turns into err.
func refuseHash(w http.ResponseWriter, err error) {
	for _, known := range hashRefusals {
		if errors.Is(err, known.err) {
			http.Error(w, known.text, known.status)
			return
		}
	}
	http.Error(w, err.Error(), http.StatusBadRequest)
}

// maxHashRequest limits the body of a request for a checksum, which contains one number.
const maxHashRequest = 4 << 10

// serveHashKV answers the request of Client.Hashes with the checksum of this member's data at a
// revision. Members of etcd make this request too, so the error texts and status codes are those of
// etcd.
func (h handler) serveHashKV(w http.ResponseWriter, r *http.Request) {
	// A request that names another cluster is refused. As in etcd, one that names none is served.
	cluster := types.ID(h.ClusterID).String()
	if theirs := r.Header.Get(ClusterHeader); theirs != "" && theirs != cluster {
		refuseHash(w, member.ErrOtherCluster)
		return
	}

	body, err := io.ReadAll(http.MaxBytesReader(w, r.Body, maxHashRequest))
	if err != nil {
		http.Error(w, "error reading body", http.StatusBadRequest)
		return
	}
	req := &pb.HashKVRequest{}
	if err := json.Unmarshal(body, req); err != nil {
		h.Logger.Warn("failed to unmarshal request", zap.Error(err))
		http.Error(w, "error unmarshalling request", http.StatusBadRequest)
		return
	}

	hash, err := h.HashKV(r.Context(), req.GetRevision())
	if hash.Lineage != 0 {
		w.Header().Set(lineageHeader, strconv.FormatUint(hash.Lineage, 10))
	}
	w.Header().Set(appliedHeader, strconv.FormatUint(hash.Applied, 10))
	if err != nil {
		h.Logger.Warn("failed to get hashKV", zap.Int64("requested-revision", req.GetRevision()), zap.Error(err))
		refuseHash(w, err)
		return
	}

	out, err := json.Marshal(&pb.HashKVResponse{
		Header:          &pb.ResponseHeader{Revision: hash.CurrentRevision},
		Hash:            hash.Sum,
		CompactRevision: hash.Compacted,
		HashRevision:    hash.Revision,
	})
	if err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	w.Header().Set(ClusterHeader, cluster)
	w.Header().Set("Content-Type", "application/json")
	_, _ = w.Write(out) // it fails only if the other member has gone
}
