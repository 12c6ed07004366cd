package peers

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

const (
	// joinPath is the path at which a member adds the sender of a request to its cluster, as a
	// learner. The request has the peer URL of the sender.
	joinPath = "/dolmen/join"

	// replicaJoinPath is joinPath for a read replica. Older versions must refuse such a request, and
	// would ignore a parameter.
	replicaJoinPath = "/dolmen/join-replica"

	// maxPeerURL is the maximum length of a peer URL in such a request.
	maxPeerURL = 4 << 10

	// callBackTimeout limits the request to a joining machine, which itself waits for ten seconds.
	callBackTimeout = 5 * time.Second

	// maxCandidateBytes limits the answer to that request. It can list the founders of a cluster.
	maxCandidateBytes = 1 << 20

	// callBackHeader marks a response whose body is a CallBackError.
	callBackHeader = "X-Dolmen-Call-Back"
)

// JoinRequest is the request of a machine to be added to the cluster.
type JoinRequest struct {
	PeerURL   string
	AsReplica bool

	// IsVerified is true if the machine has shown a certificate of the cluster's CA.
	IsVerified bool
}

// ErrJoinNeedsAdmin says that a cluster with users does not add a machine at its own request,
// because it has not verified a certificate of the machine.
var ErrJoinNeedsAdmin = errors.New("the cluster has users, and has verified no peer certificate of this machine")

// CallBackError says why a joining machine has failed the check of its peer URL, and what to do.
type CallBackError string

// Error implements error.
func (e CallBackError) Error() string { return string(e) }

// Join asks a member to add this machine to its cluster as a learner. memberURLs are the peer URLs
// of that member, and ownURL is the peer URL of this machine. The member calls back before it
// answers, so this machine must already serve CandidatePath at ownURL. Errors include
// ErrJoinNeedsAdmin and CallBackError.
func (c *Client) Join(ctx context.Context, memberURLs []string, ownURL string) error {
	return c.join(ctx, joinPath, memberURLs, ownURL)
}

// JoinAsReplica is Join for a read replica.
func (c *Client) JoinAsReplica(ctx context.Context, memberURLs []string, ownURL string) error {
	return c.join(ctx, replicaJoinPath, memberURLs, ownURL)
}

func (c *Client) join(ctx context.Context, path string, memberURLs []string, ownURL string) error {
	r, err := c.ask(ctx, memberURLs, post(path, "text/plain", []byte(ownURL)))
	switch {
	case err != nil:
		return err
	case r.status == http.StatusNotFound && path == replicaJoinPath:
		return errors.New("it runs etcd, which does not know read replicas; upgrade all voters to Dolmen first")
	case r.status == http.StatusNotFound: // only Dolmen serves joinPath
		return errors.New(
			"it runs etcd; add this machine with `etcdctl member add NAME --learner --peer-urls=" + ownURL + "`")
	case r.header.Get(callBackHeader) != "":
		return CallBackError(fmt.Sprintf("%.1000s", strings.TrimSpace(string(r.body))))
	case strings.Contains(string(r.body), rpctypes.ErrorDesc(rpctypes.ErrGRPCUserEmpty)): // the cluster wants a user
		return ErrJoinNeedsAdmin
	case r.status != http.StatusOK:
		return r.statusError()
	}
	return nil
}

// CheckJoiner calls back a machine that has asked to join the cluster, at the peer URL from its
// request. It returns an error unless a machine answers there and confirms that it wants to join.
//
// isVerified says that the request has come with a verified certificate. The URL must then use TLS,
// so that the machine has to show a certificate that is valid for a server at that URL. Otherwise a
// certificate that is valid only for clients would be enough to join and get all data, because a
// learner fetches the log over connections that it opens itself.
//
// The error is sent to the joining machine. Its text must not vary between attempts, because the
// machine logs a line whenever the text changes. The text must not quote the response from the URL
// either: the requester chooses the URL, and could then read any server that this member reaches.
func (c *Client) CheckJoiner(ctx context.Context, isVerified bool, peerURL string) error {
	urls, err := types.NewURLs([]string{peerURL})
	if err != nil {
		return rpctypes.ErrGRPCMemberBadURLs
	}
	peerURL = urls[0].String()
	if scheme := urls[0].Scheme; isVerified && scheme != "https" && scheme != "unixs" {
		return CallBackError("the members use TLS, but " + peerURL + " does not; give the machine https peer URLs")
	}

	// With the cluster ID 0, the client accepts a response from any cluster or none. A response
	// from a member of a cluster is refused further below.
	q := get(protocol.CandidatePath)
	q.limit = maxCandidateBytes
	r, err := c.WithTimeout(callBackTimeout).InCluster(0, nil).askURL(ctx, peerURL, q)
	if invalid, ok := errors.AsType[*tls.CertificateVerificationError](err); ok {
		reason, _, _ := strings.Cut(invalid.Err.Error(), ": current time") // the time would vary
		return CallBackError(peerURL + " shows no certificate of a member (" + reason + "); give the machine a " +
			"--peer-cert-file that is valid for a server at that address")
	}
	if err != nil {
		c.lg.Debug("cannot call a joining machine back", zap.String("peer-url", peerURL), zap.Error(err))
		return CallBackError("the member cannot call the machine back at " + peerURL + "; open that port, and check " +
			"--initial-advertise-peer-urls, --listen-peer-urls and the peer certificates")
	}

	// A valid certificate is not enough, because the URL could be another address of a member, or
	// its client port. So the machine must be in no cluster, and say that it has asked to join.
	var candidate struct {
		Joins bool `json:"joins"`
	}
	isMember := r.header.Get(ClusterHeader) != ""
	isCandidate := r.status == http.StatusOK && !isMember && json.Unmarshal(r.body, &candidate) == nil
	if !isCandidate || !candidate.Joins {
		return CallBackError("the machine at " + peerURL +
			" does not ask to join; correct --initial-advertise-peer-urls")
	}
	return nil
}

// joinHandler answers the request of Client.Join.
type joinHandler struct {
	handler
	addsReplica bool
	refusals    recentRefusals
}

// ServeHTTP implements http.Handler. The body is the peer URL of the machine to add. A refusal gets
// the status 409 with the error's text. Repeated refusals are logged about once a minute.
func (h *joinHandler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	peerURL, err := io.ReadAll(io.LimitReader(r.Body, maxPeerURL))
	if err == nil {
		err = h.Join(r.Context(), JoinRequest{
			PeerURL: string(peerURL), AsReplica: h.addsReplica, IsVerified: isVerified(r),
		})
	}

	fields := append(senderFields(r), zap.ByteString("peer-url", peerURL), zap.Bool("read-replica", h.addsReplica))
	if err == nil {
		h.Logger.Info("added a machine as a learner at its own request", fields...)
		return
	}

	text := h.ErrorText(err)
	// Two refusals are the same if they have the same certificate of the sender and the same text.
	refusalKey := certificateField(r).String + text
	if isNew := h.refusals.add(refusalKey, time.Now()); isNew {
		h.Logger.Warn("refused to add a machine at its own request", append(fields, zap.String("error", text))...)
	}
	if _, failed := errors.AsType[CallBackError](err); failed {
		w.Header().Set(callBackHeader, "failed")
	}
	http.Error(w, text, http.StatusConflict)
}

// senderFields returns the address and the certificate of a request's sender, for the log.
func senderFields(r *http.Request) []zap.Field {
	return []zap.Field{zap.String("remote-addr", r.RemoteAddr), certificateField(r)}
}

func certificateField(r *http.Request) zap.Field {
	if r.TLS == nil {
		return zap.Skip()
	}
	return certs.LogField(r.TLS.PeerCertificates)
}

// maxRecentRefusals bounds the memory of recentRefusals.
const maxRecentRefusals = 256

// recentRefusals has the refusals that were logged in the current minute. A refused machine asks
// again every second.
type recentRefusals struct {
	mu     sync.Mutex
	since  time.Time
	logged map[string]bool
}

// add records a refusal, and reports whether it is new and must be logged.
func (r *recentRefusals) add(refusal string, now time.Time) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if now.Sub(r.since) >= time.Minute || len(r.logged) >= maxRecentRefusals {
		r.since, r.logged = now, map[string]bool{}
	}
	isNew := !r.logged[refusal]
	r.logged[refusal] = true
	return isNew
}
