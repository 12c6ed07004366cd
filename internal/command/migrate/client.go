package migrate

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/command"
)

const (
	// requestTimeout is the timeout of a request to the cluster.
	requestTimeout = 5 * time.Second
	// statusTimeout is the timeout of a status request. A member answers it at once unless it is
	// starting, and is then asked again.
	statusTimeout = 2 * time.Second
	// connectTimeout is the timeout of a connection attempt. If a firewall drops the packets, this
	// is how long it takes to find out that nothing listens at an address.
	connectTimeout = 2 * time.Second
)

// Client queries a cluster and each of its members. Its methods must be called from one goroutine
// at a time.
type Client struct {
	plan     *Plan
	password string
	tls      *tls.Config // nil without TLS
	http     *http.Client
	etcd     *clientv3.Client // nil until a member has answered
}

// NewClient returns a client for the cluster of a plan. It does not connect before ReadCluster is
// called. The caller must close it.
func NewClient(p *Plan, password string) (*Client, error) {
	c := &Client{plan: p, password: password}
	info := transport.TLSInfo{TrustedCAFile: p.CACert, CertFile: p.Cert, KeyFile: p.Key}
	if !info.Empty() || p.CACert != "" {
		cfg, err := info.ClientConfig()
		if err != nil {
			return nil, fmt.Errorf("cacert, cert and key: %w", err)
		}
		c.tls = cfg
	}
	c.http = &http.Client{Transport: &http.Transport{TLSClientConfig: c.tls}, Timeout: requestTimeout}
	return c, nil
}

// Close closes the connections.
func (c *Client) Close() {
	c.http.CloseIdleConnections()
	if c.etcd != nil {
		_ = c.etcd.Close() // no request is in flight
		c.etcd = nil
	}
}

// findMembers returns the member list from the first endpoint that answers, and leaves c.etcd
// connected to it. It tries the existing connection first, and then all endpoints and client URLs
// of the plan. The cluster answers only if it has a majority.
func (c *Client) findMembers(ctx context.Context) (*clientv3.MemberListResponse, error) {
	// Without anyListens, the request would wait for an endpoint that is down.
	if c.etcd != nil && c.anyListens(ctx, c.etcd.Endpoints()) {
		if list, err := c.listMembers(ctx); err == nil {
			return list, nil
		}
	}

	c.Close() // drops the old connection; connect makes a new one
	urls := slices.Clone(c.plan.Endpoints)
	for _, m := range c.plan.allMembers() {
		urls = append(urls, m.ClientURLs...)
	}

	var causes []string
	var refusal error // of the user; a later URL may still accept it
	tried := map[string]bool{}
	for _, u := range urls {
		if tried[u] {
			continue
		}
		tried[u] = true
		list, err := c.connect(ctx, u)
		if err == nil {
			return list, nil
		}
		if command.NeedsOtherLogin(err) {
			refusal = fmt.Errorf("asking %s: %w", u, err)
		}
		var cause syscall.Errno
		if errors.As(err, &cause) {
			err = cause // the short text, such as "connection refused"
		}
		causes = append(causes, fmt.Sprintf("%s (%v)", u, err))
	}
	if refusal != nil {
		return nil, refusal
	}
	return nil, fmt.Errorf("no member answers at %s; correct the endpoints, or start the member",
		strings.Join(causes, ", "))
}

// connect connects c.etcd to the URL u, and returns the member list that it gets there. c.etcd must
// be nil before the call, and is nil again after an error.
func (c *Client) connect(ctx context.Context, u string) (*clientv3.MemberListResponse, error) {
	if err := c.checkListens(ctx, u); err != nil {
		return nil, err
	}

	cfg := clientv3.Config{
		Endpoints:       []string{u},
		TLS:             c.tls,
		DialTimeout:     requestTimeout,
		MaxUnaryRetries: 2, // clientv3's default is 100
		Context:         ctx,
		Logger:          zap.NewNop(),
	}
	if c.plan.User != "" {
		cfg.Username, cfg.Password = c.plan.User, c.password
	}
	var err error
	if c.etcd, err = clientv3.New(cfg); err != nil {
		c.etcd = nil
		return nil, err
	}

	list, err := c.listMembers(ctx)
	if err != nil {
		c.Close()
	}
	return list, err
}

func (c *Client) listMembers(ctx context.Context) (*clientv3.MemberListResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	return c.etcd.MemberList(ctx)
}

// checkListens connects to a URL and returns an error if nothing listens there. The check keeps
// later requests from waiting for a server that is down. A Unix socket is not checked.
func (c *Client) checkListens(ctx context.Context, endpoint string) error {
	if !strings.Contains(endpoint, "://") {
		endpoint = "http://" + endpoint
	}
	u, err := url.Parse(endpoint)
	if err != nil {
		return err
	}
	if !strings.HasPrefix(u.Scheme, "http") {
		return nil // if nothing listens at a Unix socket, connecting fails at once anyway
	}

	d := net.Dialer{Timeout: connectTimeout}
	conn, err := d.DialContext(ctx, "tcp", u.Host)
	if err != nil {
		return err
	}
	return conn.Close()
}

func (c *Client) anyListens(ctx context.Context, urls []string) bool {
	open, _ := c.probeURLs(ctx, urls)
	return open
}

// probeURLs reports whether a server listens at one of the URLs. If none does, refused reports
// whether a machine has refused the connection.
func (c *Client) probeURLs(ctx context.Context, urls []string) (open, refused bool) {
	for _, u := range urls {
		err := c.checkListens(ctx, u)
		if err == nil {
			return true, false
		}
		refused = refused || errors.Is(err, syscall.ECONNREFUSED)
	}
	return false, refused
}

// ReadCluster returns the present state of the cluster. It gets the member list from the cluster,
// and then asks each member for its own state. It also directs later requests to the leader.
func (c *Client) ReadCluster(ctx context.Context) (*Cluster, error) {
	list, err := c.findMembers(ctx)
	if err != nil {
		return nil, err
	}
	slices.SortFunc(list.Members, func(a, b *pb.Member) int { return strings.Compare(a.GetName(), b.GetName()) })

	// A member's lag is measured against the highest log index of all members. But the log grows
	// while the members are asked one after the other, so those asked first would seem to lag.
	// So read one member's log index first, and cap the others at it: later entries do not count.
	firstStatus, err := c.requestStatus(ctx, c.etcd.Endpoints()[0])
	if err != nil {
		return nil, fmt.Errorf("get the status of %s: %w", c.etcd.Endpoints()[0], err)
	}

	seen := &Cluster{ID: list.Header.GetClusterId()}
	for _, m := range list.Members {
		s := MemberState{
			ID:         m.GetID(),
			Name:       m.GetName(),
			PeerURLs:   m.GetPeerURLs(),
			ClientURLs: m.GetClientURLs(),
			Learner:    m.GetIsLearner(),
			Kind:       Unknown,
		}
		// A member that has not served yet has no client URLs in the list.
		if planned := findMemberAt(c.plan.allMembers(), s.PeerURLs); planned != nil && len(s.ClientURLs) == 0 {
			s.ClientURLs = planned.ClientURLs
		}
		if status := c.queryMember(ctx, &s); status != nil {
			seen.noteAlarms(status.Errors)
			s.Index = min(s.Index, firstStatus.RaftIndex)
		}
		seen.Members = append(seen.Members, s)
	}
	seen.Leader = leaderOf(seen.Members)

	// Record the planned members that are not in the cluster, although a server already listens at
	// their peer URLs. Task.addStep refuses to add them.
	for _, m := range c.plan.allMembers() {
		if seen.findMember(m) == nil && c.anyListens(ctx, m.PeerURLs) {
			seen.StrayServers = append(seen.StrayServers, m.Name)
		}
	}

	for _, m := range seen.Members {
		if m.ID == seen.Leader && m.Answers {
			c.etcd.SetEndpoints(m.AnswerURL) // only the leader accepts some of the requests
		}
	}
	return seen, nil
}

// queryMember contacts the member s directly, and records in s whether it listens for peers and
// what it answers. It returns the status from the first client URL at which the member answers with
// its own ID, or nil if there is no such URL.
//
// s.StatusError gets the error of the last status request that failed. It stays set if the member
// then answers at another URL, so it matters only if s.Answers is false.
func (c *Client) queryMember(ctx context.Context, s *MemberState) *clientv3.StatusResponse {
	s.Listens, s.ConnRefused = c.probeURLs(ctx, s.PeerURLs)

	for _, u := range s.ClientURLs {
		if c.checkListens(ctx, u) != nil {
			continue
		}

		status, err := c.requestStatus(ctx, u)
		if err != nil {
			s.StatusError = err.Error()
			continue
		}
		if status.Header.GetMemberId() != s.ID {
			s.OtherMemberAnswers = true
			continue
		}

		s.Answers, s.AnswerURL, s.OtherMemberAnswers = true, u, false
		s.MemberStatus = MemberStatus{
			Version:  status.Version,
			Leader:   status.Leader,
			Term:     status.RaftTerm,
			Index:    status.RaftIndex,
			Applied:  status.RaftAppliedIndex,
			Revision: status.Header.GetRevision(),
			Size:     status.DbSize,
		}
		s.Kind, s.Sealed = c.detectKind(ctx, u)
		return status
	}

	// A member that listens for peers but serves no clients may still be receiving its data.
	if s.Listens {
		c.queryJoining(ctx, s)
	}
	return nil
}

func (c *Client) requestStatus(ctx context.Context, u string) (*clientv3.StatusResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	return c.etcd.Status(ctx, u)
}

// Only Dolmen serves these paths. versionPath, at client URLs, identifies the program. joiningPath,
// at peer URLs, has the progress of a member that does not serve clients yet.
const (
	versionPath = "/dolmen/version"
	joiningPath = "/dolmen/joining"
)

// maxResponse limits the size of the responses at these paths, which are a few words long.
const maxResponse = 4 << 10

// httpGet sends a GET request with the certificates of the plan. The caller must close the body of
// the response.
func (c *Client) httpGet(ctx context.Context, u string) (*http.Response, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, u, nil)
	if err != nil {
		return nil, err
	}
	return c.http.Do(req)
}

// detectKind asks a client URL which program the member runs. The result is Unknown if the URL
// serves only gRPC. sealed reports whether the cluster no longer accepts members of etcd. Only
// members of Dolmen tell this.
func (c *Client) detectKind(ctx context.Context, u string) (kind Kind, sealed bool) {
	resp, err := c.httpGet(ctx, strings.TrimSuffix(u, "/")+versionPath)
	if err != nil {
		return Unknown, false
	}
	defer func() { _ = resp.Body.Close() }() // it was read, or is not needed

	switch resp.StatusCode {
	case http.StatusOK:
		var answer struct{ Sealed bool }
		err := json.NewDecoder(io.LimitReader(resp.Body, maxResponse)).Decode(&answer)
		return Dolmen, err == nil && answer.Sealed
	case http.StatusNotFound: // only Dolmen serves versionPath
		return Etcd, false
	}
	return Unknown, false
}

// queryJoining asks a member that does not serve clients yet how much data it has received, and
// records the answer in s. The member must have a peer URL. s stays unchanged if the request fails,
// for example because the member runs etcd, or because its peer port refuses a client's
// certificate.
func (c *Client) queryJoining(ctx context.Context, s *MemberState) {
	resp, err := c.httpGet(ctx, strings.TrimSuffix(s.PeerURLs[0], "/")+joiningPath)
	if err != nil {
		return
	}
	defer func() { _ = resp.Body.Close() }() // it was read, or is not needed

	if resp.StatusCode != http.StatusOK {
		return
	}
	var answer struct {
		Received int64
		Applied  uint64
	}
	if err := json.NewDecoder(io.LimitReader(resp.Body, maxResponse)).Decode(&answer); err != nil {
		return
	}
	s.Kind = Dolmen // only Dolmen serves joiningPath
	s.Received, s.Applied = answer.Received, answer.Applied
}

// compareHashes compares the checksums of all voters that answer, at a revision that all of them
// have. If voters are compacted to different revisions, it returns an error, and a later call may
// succeed. Different checksums are a final *BlockedError.
func (c *Client) compareHashes(ctx context.Context, seen *Cluster) error {
	var voters []*MemberState // those that answer
	for i := range seen.Members {
		if m := &seen.Members[i]; m.Answers && !m.Learner {
			voters = append(voters, m)
		}
	}

	// Find the lowest revision of the voters, which all of them have reached.
	revision := int64(0) // 0 until the first voter is seen
	for _, m := range voters {
		if revision == 0 || m.Revision < revision {
			revision = m.Revision
		}
	}

	// Each voter is compared with the first one. A checksum covers the history since the last
	// compaction, so two checksums are comparable only if their compactions are equal.
	var first *clientv3.HashKVResponse
	for _, m := range voters {
		sum, err := c.etcd.HashKV(ctx, m.AnswerURL, revision)
		if err != nil {
			return fmt.Errorf("ask %s for the checksum of revision %d: %w", m.Name, revision, err)
		}
		switch {
		case first == nil:
			first = sum
		case sum.CompactRevision != first.CompactRevision:
			return fmt.Errorf("%s is compacted to revision %d and %s to %d", voters[0].Name, first.CompactRevision,
				m.Name, sum.CompactRevision)
		case sum.Hash != first.Hash:
			return &BlockedError{
				Problem: fmt.Sprintf("%s and %s have different data at revision %d",
					voters[0].Name, m.Name, revision),
				Remedy: "find out which one is right with `dolmen ctl endpoint hashkv --cluster` " +
					"before you replace any member",
				final: true,
			}
		}
	}
	return nil
}

// changeCluster executes a step that is a request to the cluster. For a step with any other action
// it does nothing.
func (c *Client) changeCluster(ctx context.Context, s Step) (err error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	switch s.Action {
	case Add:
		_, err = c.etcd.MemberAddAsLearner(ctx, s.Member.PeerURLs)
	case Promote:
		_, err = c.etcd.MemberPromote(ctx, s.ID)
	case HandOver:
		_, err = c.etcd.MoveLeader(ctx, s.ID)
	case Remove:
		_, err = c.etcd.MemberRemove(ctx, s.ID)
	}
	if err != nil {
		return fmt.Errorf("%s: %w", s, err)
	}
	return nil
}
