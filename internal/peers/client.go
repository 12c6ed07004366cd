package peers

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/netip"
	"strings"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/member"
)

// maxResponseBytes limits how much of another member's response is read. The largest responses list
// members, or the keys of a lease.
const maxResponseBytes = 64 << 20

// Client makes HTTP requests to the peer URLs of other members.
type Client struct {
	http    *http.Client
	dialer  *Dialer
	lg      *zap.Logger
	timeout time.Duration // of a request to one URL

	// clusterID is the cluster whose responses are accepted, 0 for any cluster. onClusterMismatch
	// is called for responses of other clusters.
	clusterID         uint64
	onClusterMismatch func(url, cluster string)

	// polls and answers are nil unless the client is bound to a cluster. Other clients are
	// short-lived.
	polls   *polls
	answers *answerCache
}

// NewClient returns a client whose requests to one URL have the given timeout. It accepts responses
// of any cluster, and follows no redirects. If dialer is nil, the client has no certificates.
func NewClient(lg *zap.Logger, timeout time.Duration, dialer *Dialer) *Client {
	if dialer == nil {
		dialer = NewDialer(lg, SystemNetwork, nil, netip.Addr{})
	}
	return &Client{dialer: dialer, lg: lg, timeout: timeout, http: &http.Client{
		Transport:     newPool(dialer, poolConfig{dialTimeout: max(timeout, minDialTimeout)}),
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}}
}

// minDialTimeout is the minimum timeout for opening a connection. WithTimeout may allow a request
// more time than the client had at first.
const minDialTimeout = 30 * time.Second

// Probe returns an error unless a connection to a peer URL can be opened within the client's
// timeout. It sends no data.
func (c *Client) Probe(ctx context.Context, url string) error {
	return c.dialer.probe(ctx, url, c.timeout)
}

// WithTimeout returns a copy of the client with another timeout. Both share their connections.
func (c *Client) WithTimeout(timeout time.Duration) *Client {
	other := *c
	other.timeout = timeout
	return &other
}

// InCluster returns a copy of the client that accepts only responses of the cluster id. It calls
// onMismatch for each response of another cluster, with the URL and the ID of that cluster. Both
// clients share their connections, except those of polls.
func (c *Client) InCluster(id uint64, onMismatch func(url, cluster string)) *Client {
	other := *c
	other.clusterID, other.onClusterMismatch = id, onMismatch
	other.polls, other.answers = newPolls(), &answerCache{members: map[uint64]cachedAnswers{}}
	return &other
}

// CloseIdleConnections closes the connections that no request is using.
func (c *Client) CloseIdleConnections() {
	c.http.CloseIdleConnections()
	if c.polls != nil {
		c.polls.closeIf(func(pollTarget, *pollConn) bool { return true })
	}
}

// peerRequest is a request to another member.
type peerRequest struct {
	method, path string
	header       http.Header
	body         []byte
	limit        int64 // how many bytes of the response's body are read at most
	isPoll       bool  // true for a request that is repeated for as long as the member runs
}

func get(path string) peerRequest {
	return peerRequest{method: http.MethodGet, path: path, limit: maxResponseBytes}
}

// poll returns a GET request that keeps a connection for its repetitions; see polls.go.
func poll(path string) peerRequest {
	q := get(path)
	q.isPoll = true
	return q
}

// post returns a POST request. contentType may be empty.
func post(path, contentType string, body []byte) peerRequest {
	q := peerRequest{method: http.MethodPost, path: path, header: http.Header{}, body: body, limit: maxResponseBytes}
	if contentType != "" {
		q.header.Set("Content-Type", contentType)
	}
	return q
}

// response is the response of another member.
type response struct {
	status int
	header http.Header
	body   []byte

	// upgraded is the connection, if the member has agreed to an upgrade.
	upgraded io.ReadWriteCloser
}

// statusError returns the error for a response whose status is not the expected one.
func (r response) statusError() error {
	return fmt.Errorf("the member answers %d: %.200s", r.status, strings.TrimSpace(string(r.body)))
}

// ask sends a request to a member. It tries the URLs of the member one after the other until it
// gets a response, whatever its status.
func (c *Client) ask(ctx context.Context, urls []string, q peerRequest) (r response, err error) {
	err = errors.New("the member has no peer URL")
	for _, url := range urls {
		if r, err = c.askURL(ctx, url, q); err == nil || ctx.Err() != nil {
			break
		}
	}
	return r, err
}

// askURL sends a request to one URL of a member and returns the response, whatever its status. A
// body that is longer than q.limit is truncated without an error.
//
// If the client is bound to a cluster (see InCluster) and the response names another one, askURL
// returns member.ErrOtherCluster. The response then comes with the error, but must not be used.
func (c *Client) askURL(ctx context.Context, url string, q peerRequest) (response, error) {
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()

	send := c.sendRequest
	if c.polls != nil && q.isPoll {
		send = c.poll
	}
	r, err := send(ctx, url, q)
	if err != nil {
		return response{}, err
	}
	return r, c.checkCluster(url+q.path, r)
}

// sendRequest sends a request to one URL of a member through HTTP.
func (c *Client) sendRequest(ctx context.Context, url string, q peerRequest) (response, error) {
	target := encodeSocketPath(url) + q.path
	req, err := http.NewRequestWithContext(ctx, q.method, target, bytes.NewReader(q.body))
	if err != nil {
		return response{}, fmt.Errorf("ask another member: %w", err)
	}
	maps.Copy(req.Header, q.header)

	res, err := c.http.Do(req)
	if err != nil {
		return response{}, fmt.Errorf("ask another member: %w", err)
	}
	if conn, ok := res.Body.(io.ReadWriteCloser); ok && q.header.Get("Upgrade") != "" {
		return response{status: res.StatusCode, upgraded: conn}, nil
	}
	defer func() { _ = res.Body.Close() }()

	text, err := io.ReadAll(io.LimitReader(res.Body, q.limit))
	if err != nil {
		return response{}, fmt.Errorf("read the answer of %s: %w", url+q.path, err)
	}
	return response{status: res.StatusCode, header: res.Header, body: text}, nil
}

// checkCluster returns an error if a response names another cluster than that of the client. It
// accepts responses without a cluster ID.
func (c *Client) checkCluster(url string, r response) error {
	theirs, ours := r.header.Get(ClusterHeader), types.ID(c.clusterID).String()
	if c.clusterID == 0 || theirs == "" || theirs == ours {
		return nil
	}
	c.onClusterMismatch(url, theirs)
	return fmt.Errorf("%w: %s is of cluster %s, this member of %s", member.ErrOtherCluster, url, theirs, ours)
}
