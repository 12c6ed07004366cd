package remote

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/url"
	"slices"
	"strings"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

const (
	// listTimeout is the timeout of a request for the member list.
	listTimeout = 5 * time.Second
	// positionTimeout is the timeout of a status request. A member answers it at once unless it is
	// starting, and is then asked again.
	positionTimeout = 2 * time.Second
	// connectTimeout is the timeout of a connection attempt. If a firewall drops the packets, this
	// is how long it takes to find out that nothing listens at an address.
	connectTimeout = 2 * time.Second
)

// Kind is the program that a member runs.
type Kind string

// The kinds. A member is Unknown if it does not say which program it runs, for example if HTTP is
// served at other addresses.
const (
	Dolmen  Kind = "dolmen"
	Etcd    Kind = "etcd"
	Unknown Kind = "unknown"
)

// Member is an entry of the member list, with the state that the member itself reports.
type Member struct {
	membership.Member

	// Listens says that the member's peer address is open, and Answers that it serves clients.
	// OtherMemberAnswers says that another member answers at its client URLs, for example because
	// it was started with an old data directory.
	Listens, Answers, OtherMemberAnswers bool

	// ConnRefused says that the machine at the member's peer address can be reached, but no server
	// listens there.
	ConnRefused bool

	// AnswerURL is the client URL at which the member has answered with its own ID. At its other
	// URLs there may be another member, for example if the URL has the address 127.0.0.1.
	AnswerURL string

	// StatusError is the error with which the member has answered the status request, or "" if
	// there was none.
	StatusError string

	// Received is the number of bytes that a joining member has received before it can answer. Only
	// Dolmen reports it.
	Received int64
	Kind     Kind
	Sealed   bool              // the cluster no longer accepts members of etcd
	Faults   membership.Faults // those that it states
	MemberStatus
}

// MemberStatus is the answer of a member to a status request. Applied may be known before the
// member answers.
type MemberStatus struct {
	Version        string
	Leader, Term   uint64 // Leader is 0 if the member knows none
	Index, Applied uint64
	Revision, Size int64
	Quota          int64    // 0 if it is unknown, negative for none
	Errors         []string // among them are the alarms of all members
}

// Members has all members of a cluster at one moment.
type Members []Member

// Leader returns the leader that the members in the newest term follow, or 0. A member that is cut
// off stays in its old term or knows no leader.
func (all Members) Leader() (leader uint64) {
	term := uint64(0)
	for i := range all {
		if m := &all[i]; m.Leader != 0 && m.Term >= term {
			term, leader = m.Term, m.Leader
		}
	}
	return leader
}

// HighestIndex returns the highest log index that any member knows.
func (all Members) HighestIndex() (index uint64) {
	for i := range all {
		index = max(index, all[i].Index)
	}
	return index
}

// Lag returns how many entries a member has not applied yet.
func (all Members) Lag(m *Member) uint64 { return max(all.HighestIndex(), m.Applied) - m.Applied }

// ConvertMembers returns the members of a response in the form that the rules on membership take.
func ConvertMembers(list []*pb.Member) (members []membership.Member) {
	for _, m := range list {
		members = append(members, membership.Member{
			ID: m.ID, Name: m.Name, PeerURLs: m.PeerURLs, ClientURLs: m.ClientURLs, IsLearner: m.IsLearner,
		})
	}
	return members
}

// FindMembers returns the member list from the first endpoint that answers, and a connection to
// that endpoint, which the caller must close. The cluster answers only if it has a majority.
//
// last is nil, or the connection from an earlier call. It is tried first, and closed if it fails.
func (c *Client) FindMembers(
	ctx context.Context, last *clientv3.Client,
) (*clientv3.Client, *clientv3.MemberListResponse, error) {
	if last != nil {
		// Without AnyListens, the request would wait for an endpoint that is down.
		if AnyListens(ctx, last.Endpoints()) {
			if list, err := listMembers(ctx, last); err == nil {
				return last, list, nil
			}
		}
		_ = last.Close() // no request is in flight
	}
	c.Close()

	var causes []string
	var refusal error // of the user; a later URL may still accept it
	for i, u := range c.Access.Endpoints {
		if slices.Contains(c.Access.Endpoints[:i], u) {
			continue
		}
		etcd, list, err := c.findMembersAt(ctx, u)
		if err == nil {
			return etcd, list, nil
		}
		if NeedsOtherLogin(err) {
			refusal = fmt.Errorf("asking %s: %w", u, err)
		}
		if cause, ok := errors.AsType[syscall.Errno](err); ok {
			err = cause // the short text, such as "connection refused"
		}
		causes = append(causes, fmt.Sprintf("%s (%v)", u, err))
	}
	if refusal != nil {
		return nil, nil, refusal
	}
	return nil, nil, fmt.Errorf("no member answers at %s; correct the endpoints, or start the member",
		strings.Join(causes, ", "))
}

// findMembersAt is FindMembers for one endpoint.
func (c *Client) findMembersAt(ctx context.Context, u string) (*clientv3.Client, *clientv3.MemberListResponse, error) {
	if err := checkListens(ctx, u); err != nil {
		return nil, nil, err
	}

	one := *c.Access
	one.Endpoints = []string{u}
	cfg, err := one.ClientConfig()
	if err != nil {
		return nil, nil, err
	}
	cfg.Context = ctx
	cfg.MaxUnaryRetries = 2 // clientv3's default is 100
	etcd, err := clientv3.New(cfg)
	if err != nil {
		return nil, nil, err
	}

	list, err := listMembers(ctx, etcd)
	if err != nil {
		_ = etcd.Close() // no request is in flight
		return nil, nil, err
	}
	return etcd, list, nil
}

func listMembers(ctx context.Context, etcd *clientv3.Client) (*clientv3.MemberListResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	return etcd.MemberList(ctx)
}

// ReadMembers asks each member of a list for its own state. etcd is the connection that FindMembers
// has returned.
func (c *Client) ReadMembers(ctx context.Context, etcd *clientv3.Client, list []*pb.Member) (Members, error) {
	// A member's lag is measured against the highest log index of all members. But the log grows
	// while the members are asked one after the other, so those asked first would seem to lag.
	// So read one member's log index first, and cap the others at it: later entries do not count.
	first, err := requestStatus(ctx, etcd, etcd.Endpoints()[0])
	if err != nil {
		return nil, fmt.Errorf("get the status of %s: %w", etcd.Endpoints()[0], err)
	}

	var all Members
	for _, m := range ConvertMembers(list) {
		s := Member{Member: m, Kind: Unknown}
		c.queryMember(ctx, etcd, &s)
		s.Index = min(s.Index, first.RaftIndex)
		all = append(all, s)
	}
	return all, nil
}

// queryMember contacts the member s directly, and records in s whether it listens for peers and
// what it answers. The status is from the first client URL at which the member answers with its
// own ID.
//
// s.StatusError gets the error of the last status request that failed. It stays set if the member
// then answers at another URL, so it matters only if s.Answers is false.
func (c *Client) queryMember(ctx context.Context, etcd *clientv3.Client, s *Member) {
	s.Listens, s.ConnRefused = probeURLs(ctx, s.PeerURLs)

	for _, u := range s.ClientURLs {
		if checkListens(ctx, u) != nil {
			continue
		}

		status, err := requestStatus(ctx, etcd, u)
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
			Quota:    status.DbSizeQuota,
			Errors:   status.Errors,
		}
		s.Kind, s.Sealed = c.detectKind(ctx, u)
		var page protocol.StatusPage
		if s.Kind == Dolmen && c.GetJSON(ctx, u+protocol.StatusPath, &page) == nil {
			s.Faults = page.Faults
		}
		return
	}

	// A member that listens for peers but serves no clients may still be receiving its data.
	if !s.Listens {
		return
	}
	if joining, err := c.FetchJoinProgress(ctx, s.PeerURLs[0]); err == nil {
		s.Kind = Dolmen // etcd has no such page
		s.Received, s.Applied = joining.Received, joining.Applied
	}
}

func requestStatus(ctx context.Context, etcd *clientv3.Client, u string) (*clientv3.StatusResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, positionTimeout)
	defer cancel()
	return etcd.Status(ctx, u)
}

// detectKind asks a client URL which program the member runs. The result is Unknown if the URL
// serves only gRPC. sealed reports whether the cluster no longer accepts members of etcd. Only
// members of Dolmen tell this.
func (c *Client) detectKind(ctx context.Context, u string) (kind Kind, sealed bool) {
	switch v, err := c.fetchVersion(ctx, u); {
	case err == nil:
		return Dolmen, v.Sealed
	case errors.Is(err, ErrNoPage):
		return Etcd, false
	}
	return Unknown, false
}

// AnyListens reports whether a server listens at one of the URLs.
func AnyListens(ctx context.Context, urls []string) bool {
	open, _ := probeURLs(ctx, urls)
	return open
}

// probeURLs reports whether a server listens at one of the URLs. If none does, refused reports
// whether a machine has refused the connection.
func probeURLs(ctx context.Context, urls []string) (open, refused bool) {
	for _, u := range urls {
		err := checkListens(ctx, u)
		if err == nil {
			return true, false
		}
		refused = refused || errors.Is(err, syscall.ECONNREFUSED)
	}
	return false, refused
}

// checkListens connects to a URL and returns an error if nothing listens there. The check keeps
// later requests from waiting for a server that is down. A Unix socket is not checked.
func checkListens(ctx context.Context, endpoint string) error {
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
