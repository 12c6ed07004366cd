package peers

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"net/http"
	"strconv"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/member/operations"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

const (
	membersPath = "/members"

	// LogAppliedHeader is a header of the response at membersPath. It says that the responding
	// member has applied the log that it had at its start, so its list of members is complete.
	// Members of etcd and of older versions do not send this header, and may respond before they
	// have applied their log.
	LogAppliedHeader = "X-Dolmen-Log-Applied"

	// usersHeader is a header of the response at membersPath if the cluster requires
	// authentication.
	usersHeader = "X-Dolmen-Users"

	// URLsHeader has the peer URLs of the member that sends a request, separated by commas.
	URLsHeader = "X-PeerURLs"

	// AnnounceHeader has the cluster ID in the request of Client.Announce. With ClusterHeader, a
	// member without --join would take the request for a sign that it belongs to that cluster.
	AnnounceHeader = "X-Dolmen-Announced-Cluster"
)

// Versions asks a member for its own version and for the version of its cluster. urls are the peer
// URLs of that member.
func (c *Client) Versions(ctx context.Context, urls []string) (server, cluster string, err error) {
	r, err := c.ask(ctx, urls, get("/version"))
	if err != nil {
		return "", "", err
	}
	if r.status != http.StatusOK {
		return "", "", r.statusError()
	}

	var v struct {
		Server  string `json:"etcdserver"`
		Cluster string `json:"etcdcluster"`
	}
	if err := json.Unmarshal(r.body, &v); err != nil {
		return "", "", fmt.Errorf("read a version from %.80q: %w", r.body, err)
	}
	return v.Server, v.Cluster, nil
}

// ServerVersion returns the version of a member, for example "3.7.3".
func (c *Client) ServerVersion(ctx context.Context, m membership.Member) (string, error) {
	server, _, err := c.Versions(ctx, m.PeerURLs)
	return server, err
}

// AskProgram asks a member what it runs. All decisions by a member's abilities start here.
func (c *Client) AskProgram(ctx context.Context, m membership.Member) (protocol.Program, error) {
	var v protocol.DolmenVersion
	err := c.askOptional(ctx, m, get(protocol.DolmenVersionPath), &v)
	return protocol.Program{Dolmen: v.Dolmen}, err
}

// Uptime returns how long a member has been running at least. It is 0 if the member does not tell.
func (c *Client) Uptime(ctx context.Context, m membership.Member) (time.Duration, error) {
	var v protocol.DolmenVersion
	err := c.askOptional(ctx, m, get(protocol.DolmenVersionPath+"?"+protocol.UptimeParameter), &v)
	return v.Uptime, err
}

// downgradePath is the path at which a member tells whether its cluster is being downgraded.
const downgradePath = "/downgrade/enabled"

// CaughtUp yields each of the members as soon as it has applied all entries that were committed
// before the call, and leaves out those that fail to. It requests downgradePath, because etcd and
// all versions of Dolmen make a linearizable read before they answer there.
func (c *Client) CaughtUp(ctx context.Context, members []membership.Member) iter.Seq[membership.Member] {
	ask := func(ctx context.Context, m membership.Member) (membership.Member, error) {
		r, err := c.ask(ctx, m.PeerURLs, get(downgradePath))
		if err == nil && r.status != http.StatusOK {
			err = r.statusError()
		}
		return m, err
	}
	return func(yield func(membership.Member) bool) {
		for m, err := range chans.AskEach(ctx, members, ask) {
			if err == nil && !yield(m) {
				return
			}
		}
	}
}

// ErrStarting says that a member cannot tell the members of its cluster, because it is starting and
// has not applied its log yet.
var ErrStarting = errors.New("the member is starting")

// Cluster is the answer of a member about its cluster.
type Cluster struct {
	ID      uint64
	Members []membership.Member

	// LogApplied says that the member has reported that it has applied its log, see
	// LogAppliedHeader.
	LogApplied bool

	// HasUsers says that the cluster requires authentication. etcd and older versions do not tell.
	HasUsers bool
}

// Members asks the member at a peer URL for the ID and the members of its cluster. If only the ID
// cannot be read, Members returns the error together with a Cluster whose ID is 0.
//
// The error wraps ErrStarting if the member refuses because it has not applied its log yet. Members
// of etcd and of older versions may answer even then, so the list can be outdated unless LogApplied
// is set.
func (c *Client) Members(ctx context.Context, url string) (Cluster, error) {
	r, err := c.askURL(ctx, url, get(membersPath))
	switch {
	case err != nil:
		return Cluster{}, err
	case r.status == http.StatusServiceUnavailable:
		return Cluster{}, fmt.Errorf("%w: %w", ErrStarting, r.statusError())
	case r.status != http.StatusOK:
		return Cluster{}, r.statusError()
	}

	cluster := Cluster{LogApplied: r.header.Get(LogAppliedHeader) != "", HasUsers: r.header.Get(usersHeader) != ""}
	if err := json.Unmarshal(r.body, &cluster.Members); err != nil {
		return Cluster{}, fmt.Errorf("read members from %.80q: %w", r.body, err)
	}
	cluster.ID, err = r.clusterID()
	return cluster, err
}

// clusterID returns the ID of the cluster to which the responding member belongs.
func (r response) clusterID() (uint64, error) {
	id, err := types.IDFromString(r.header.Get(ClusterHeader))
	if err != nil {
		return 0, fmt.Errorf("read the ID of the cluster from its response: %w", err)
	}
	return uint64(id), nil
}

// Candidate asks the machine at a peer URL for its start.Candidate, and decodes it from JSON into
// candidate. cluster is the ID of the cluster to which the machine belongs, 0 if it is still
// looking for one. For members of etcd and of older versions, Candidate returns only the cluster
// and leaves candidate unchanged.
func (c *Client) Candidate(ctx context.Context, url string, candidate any) (cluster uint64, err error) {
	r, err := c.askURL(ctx, url, get(protocol.CandidatePath))
	if err != nil {
		return 0, err
	}

	// Members of etcd and of older versions lack the path, but their list of members names the
	// cluster.
	if r.status != http.StatusOK {
		if r, err = c.askURL(ctx, url, get(membersPath)); err != nil {
			return 0, err
		}
		return r.clusterID() // the header is there even if a starting member refuses the request
	}

	if err := json.Unmarshal(r.body, candidate); err != nil {
		return 0, fmt.Errorf("read a candidate from %.80q: %w", r.body, err)
	}
	if r.header.Get(ClusterHeader) == "" { // the machine is still looking for its cluster
		return 0, nil
	}
	return r.clusterID()
}

// Announce tells the machine at a peer URL that the member with the peer URLs own belongs to a
// cluster. Only a machine that looks for its cluster acts on it. Often no machine is there, so
// Announce reports no error.
func (c *Client) Announce(ctx context.Context, url string, cluster uint64, own []string) {
	q := get(protocol.CandidatePath)
	q.header = http.Header{}
	q.header.Set(AnnounceHeader, types.ID(cluster).String())
	q.header.Set(URLsHeader, strings.Join(own, ","))
	_, _ = c.askURL(ctx, url, q)
}

// serveMembers answers the request of Client.Members.
func (h handler) serveMembers(w http.ResponseWriter, _ *http.Request) {
	w.Header().Set(ClusterHeader, types.ID(h.ClusterID).String())
	members, known := h.Members()
	if !known {
		http.Error(w, "this member is starting and has not applied its log yet; try again",
			http.StatusServiceUnavailable)
		return
	}

	w.Header().Set(LogAppliedHeader, "true")
	if h.HasUsers() {
		w.Header().Set(usersHeader, "true")
	}
	h.writeJSON(w, members)
}

// isVerified reports whether a request comes from a machine with a certificate of the cluster's CA.
// Such a machine counts as a member, because it can also send raft messages.
func isVerified(r *http.Request) bool { return r.TLS != nil && len(r.TLS.VerifiedChains) > 0 }

const promotePath = "/members/promote/"

// administratorHeader has the name of the administrator that has sent a forwarded request, in
// base64. It is used if the administrator has no token. The leader trusts the name only if the
// connection has a verified certificate, which other members have. This needs no more trust than
// members have in each other anyway, because they also forward writes in the name of users.
const administratorHeader = "X-Dolmen-Administrator"

// Promote asks the leader to promote the learner id to a voting member, on behalf of the
// administrator by. It returns all members after the promotion.
func (c *Client) Promote(
	ctx context.Context, leader membership.Member, id uint64, by auth.ForwardedCaller,
) (members []membership.Member, err error) {
	q := post(promotePath+strconv.FormatUint(id, 10), "", nil)
	setAdministrator(q.header, by)

	r, err := c.ask(ctx, leader.PeerURLs, q)
	switch {
	case err != nil:
		return nil, err
	case r.status == http.StatusOK:
		if err := json.Unmarshal(r.body, &members); err != nil {
			return nil, fmt.Errorf("read members from %.80q: %w", r.body, err)
		}
		return members, nil
	case r.status == http.StatusNotFound:
		return nil, membership.ErrNotFound
	case r.status == http.StatusRequestTimeout:
		return nil, request.ErrTimeout
	}

	// The other known errors share their statuses, so recognize them by their texts. Ignore the
	// prefix "etcdserver: ", because the leader sends "membership: " in its place if the member is
	// not a learner (see promotionErrorStatus).
	for _, known := range operations.FinalPromotionErrors() {
		if strings.Contains(string(r.body), strings.TrimPrefix(rpctypes.ErrorDesc(known), "etcdserver: ")) {
			return nil, known
		}
	}
	return nil, fmt.Errorf("member promote: unknown error(%.200s)", r.body)
}

// setAdministrator names the user in a request that is forwarded to the leader.
func setAdministrator(header http.Header, by auth.ForwardedCaller) {
	if by.Token != "" {
		header.Set("Authorization", by.Token)
	} else if by.User != "" {
		header.Set(administratorHeader, base64.StdEncoding.EncodeToString([]byte(by.User)))
	}
}

// administrator returns the user that has sent a request, which another member has forwarded. It
// uses the name in administratorHeader only if the connection has a verified certificate.
func administrator(r *http.Request) auth.ForwardedCaller {
	by := auth.ForwardedCaller{Token: r.Header.Get("Authorization")}
	if isVerified(r) {
		name, err := base64.StdEncoding.DecodeString(r.Header.Get(administratorHeader))
		if err == nil {
			by.User = string(name)
		}
	}
	return by
}

// servePromotion answers the request of Client.Promote: it promotes a learner. Another member has
// forwarded the request, because only the leader can promote.
func (h handler) servePromotion(w http.ResponseWriter, r *http.Request) {
	w.Header().Set(ClusterHeader, types.ID(h.ClusterID).String())
	idText := strings.TrimPrefix(r.URL.Path, promotePath)
	id, err := strconv.ParseUint(idText, 10, 64)
	if err != nil {
		http.Error(w, "member "+strconv.Quote(idText)+" not found in cluster", http.StatusNotFound)
		return
	}

	members, err := h.Promote(r.Context(), administrator(r), id)
	fields := append(senderFields(r), zap.Stringer("member-id", types.ID(id)))
	if err != nil {
		h.Logger.Warn("failed to promote a member", append(fields, zap.Error(err))...)
		code, text := h.promotionErrorStatus(err)
		http.Error(w, text, code)
		return
	}

	h.Logger.Info("promoted a learner at the request of another member", fields...)
	h.writeJSON(w, members)
}

// promotionErrorStatus returns the HTTP status and text for the error of a promotion. The member
// that has forwarded the request, which may run etcd, recognizes the error by them.
func (h handler) promotionErrorStatus(err error) (code int, text string) {
	text = h.ErrorText(err)
	switch {
	case errors.Is(err, membership.ErrNotFound), errors.Is(err, membership.ErrRemoved):
		return http.StatusNotFound, text
	case errors.Is(err, membership.ErrNotLearner), errors.Is(err, rpctypes.ErrGRPCMemberNotLearner):
		return http.StatusPreconditionFailed, "membership: can only promote a learner member"
	case errors.Is(err, rpctypes.ErrGRPCLearnerNotReady):
		return http.StatusPreconditionFailed, text
	case errors.Is(err, request.ErrTimeout):
		return http.StatusRequestTimeout, text
	}
	return http.StatusInternalServerError, text
}
