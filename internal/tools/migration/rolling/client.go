package rolling

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// requestTimeout is the timeout of a request to the cluster.
const requestTimeout = 5 * time.Second

// Client reads and changes the cluster of a plan. Its methods must be called from one goroutine at
// a time.
type Client struct {
	plan    *Plan
	members *remote.Client
	etcd    *clientv3.Client // nil until a member has answered
}

// NewClient returns a client for the cluster of a plan. It does not connect before ReadCluster is
// called. The caller must close it.
func NewClient(p *Plan, password string) (*Client, error) {
	a := &remote.Access{
		Endpoints: slices.Clone(p.Endpoints), CACert: p.CACert, Cert: p.Cert, Key: p.Key,
		DialTimeout: requestTimeout,
	}
	if password != "" { // otherwise a certificate names the user, or the cluster has no users
		a.User, a.Password = p.User, password
	}
	for _, m := range p.allMembers() {
		a.Endpoints = append(a.Endpoints, m.ClientURLs...)
	}
	if _, err := a.TLSConfig(); err != nil { // its error names flags, but the files may be the plan's
		return nil, fmt.Errorf("cacert, cert and key: %w", errors.Unwrap(err))
	}

	members, err := remote.NewClient(a)
	if err != nil {
		return nil, err
	}
	return &Client{plan: p, members: members}, nil
}

// Close closes the connections.
func (c *Client) Close() {
	c.members.Close()
	if c.etcd != nil {
		_ = c.etcd.Close() // no request is in flight
		c.etcd = nil
	}
}

// ReadCluster returns the present state of the cluster. It gets the member list from the cluster,
// and then asks each member for its own state. It also directs later requests to the leader.
func (c *Client) ReadCluster(ctx context.Context) (*Cluster, error) {
	etcd, list, err := c.members.FindMembers(ctx, c.etcd)
	c.etcd = etcd
	if err != nil {
		return nil, err
	}
	slices.SortFunc(list.Members, func(a, b *pb.Member) int { return strings.Compare(a.GetName(), b.GetName()) })

	// A member that has not served yet has no client URLs in the list.
	for _, m := range list.Members {
		if planned := findMemberAt(c.plan.allMembers(), m.PeerURLs); planned != nil && len(m.ClientURLs) == 0 {
			m.ClientURLs = planned.ClientURLs
		}
	}

	seen := &Cluster{ID: list.Header.GetClusterId()}
	seen.Replicas = slices.DeleteFunc(remote.ConvertMembers(list.Members),
		func(m membership.Member) bool { return !m.IsReplica() })
	others := slices.DeleteFunc(list.Members,
		func(m *pb.Member) bool { return membership.RoleOf(m.ID, m.IsLearner) == membership.Replica })
	if seen.Members, err = c.members.ReadMembers(ctx, c.etcd, others); err != nil {
		return nil, err
	}
	for _, m := range seen.Members {
		seen.noteAlarms(m.Errors)
	}
	seen.Leader = seen.Members.Leader()

	// Record the planned members that are not in the cluster, although a server already listens at
	// their peer URLs. Task.addStep refuses to add them.
	for _, m := range c.plan.allMembers() {
		if seen.findMember(m) == nil && remote.AnyListens(ctx, m.PeerURLs) {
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

// ReadAuth sets seen.Auth if it matters, which is while a member checks fewer permissions than
// Dolmen. ReadCluster leaves this out, because the request adds an entry to the raft log.
func (c *Client) ReadAuth(ctx context.Context, seen *Cluster) {
	if seen.findPatchRelease() == "" {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()

	// Only root gets an answer while authentication is on. In doubt, a warning is better than none.
	status, err := c.etcd.AuthStatus(ctx)
	seen.Auth = err != nil || status.Enabled
}

// compareHashes compares the checksums of all voters that answer, at a revision that all of them
// have. If voters are compacted to different revisions, it returns an error, and a later call may
// succeed. Different checksums are a final *BlockedError.
func (c *Client) compareHashes(ctx context.Context, seen *Cluster) error {
	var voters []*remote.Member // those that answer
	for i := range seen.Members {
		if m := &seen.Members[i]; m.Answers && !m.IsLearner {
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
