package compat

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"sync"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/tests/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// side is one of the two servers of a pair.
type side struct {
	*target
	conn   *grpc.ClientConn
	ctx    context.Context // of the watch streams; ends with a restart
	cancel context.CancelFunc
	logs   map[string]*watchLog

	mu     sync.Mutex
	tokens map[string]string // by user; of the last login, whether it still holds or not
}

// pair runs steps on etcd and on the subject, and compares the responses after each. It learns the
// state of the stores from etcd's responses.
type pair struct {
	t         *testing.T
	oracle    *side
	subject   *side
	current   int64 // revision
	compacted int64
	watches   map[string]map[int64]*liveWatch // by stream and id
	alarmed   bool                            // alarms may be on
	signed    bool                            // tokens are

	counts struct {
		sync.Mutex
		answers, errors int
	}
}

type liveWatch struct{ start int64 }

// difference has the two responses that differ.
type difference struct{ want, got string }

func (d *difference) Error() string {
	return fmt.Sprintf("- etcd:    %s\n+ subject: %s", d.want, d.got)
}

// newPair starts etcd and a server of the given kind, or a cluster of each. args are further flags
// of the second one. If signed is set, both sign tokens with the same secret.
func newPair(t *testing.T, where role, kind harness.Kind, signed bool, args ...string) *pair {
	t.Helper()
	common := []string{cheapPasswords}
	if signed {
		secret := secretFile(t)
		common = append(common, "--auth-token=jwt,sign-method=HS256,ttl=10h,priv-key="+secret)
	}
	start := func(kind harness.Kind, args ...string) *side {
		s := &side{target: startTarget(t, kind, where, harness.Options{Args: append(args, common...)}),
			tokens: map[string]string{badUser: "nonsense.1"}}
		s.connect(t.Context())
		return s
	}
	return &pair{t: t, oracle: start(harness.Etcd), subject: start(kind, args...), signed: signed,
		current: 1, compacted: -1, watches: map[string]map[int64]*liveWatch{}}
}

// secretFile returns the path of a file with the secret. The name of a test may have characters at
// which --auth-token is split, so the path does not contain it.
func secretFile(t *testing.T) string {
	t.Helper()
	dir, err := os.MkdirTemp("", "compat")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	path := filepath.Join(dir, "secret")
	if err := os.WriteFile(path, []byte("known to both"), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

func (s *side) connect(ctx context.Context) {
	s.conn = s.Dial()
	s.ctx, s.cancel = context.WithCancel(ctx)
	s.logs = map[string]*watchLog{}
}

// close ends both servers and removes their data.
func (p *pair) close() {
	for _, s := range []*side{p.oracle, p.subject} {
		s.cancel()
		s.conn.Close()
		s.discard()
	}
}

// run runs the steps until one shows a difference, and returns its index and what differed.
func (p *pair) run(steps []Step) (index int, err error) {
	for i := 0; i < len(steps); {
		n := i + 1
		for steps[i].canLead() && n < len(steps) && steps[n].Joined && steps[n].canFollow() {
			n++
		}
		at := i
		if n == i+1 {
			err = p.runStep(steps[i])
		} else {
			at, err = p.runConcurrently(steps[i:n])
			at += i
		}
		if err != nil {
			for _, side := range []*side{p.oracle, p.subject} {
				if last, died := side.died(); died {
					err = fmt.Errorf("%w\n%s", err, last)
				}
			}
			return at, err
		}
		i = n
	}
	return 0, nil
}

func (p *pair) runStep(s Step) error {
	switch s.Op {
	case opSettle:
		return p.compareAllWatches()
	case opRestart:
		return p.restart()
	case opSigned:
		return nil // was looked at when the servers were started
	case opWatchCreate:
		return p.createWatch(s, relativeTo(p.current, p.compacted, s.Req).(*pb.WatchCreateRequest))
	case opWatchCancel:
		return p.cancelWatch(s.Stream, s.Req.(*pb.WatchCancelRequest).WatchId)
	case "Compact":
		// Wait for all watches first: the compaction must not remove events that the watch of one
		// side has not read yet.
		if err := p.compareAllWatches(); err != nil {
			return err
		}
	}
	if err := p.closeEndangeredStreams(s.Req); err != nil {
		return err
	}
	s.Req = relativeTo(p.current, p.compacted, s.Req)
	resp, err := p.callBoth(func(side *side) (proto.Message, error) { return side.call(s, side.userTokens()) })
	if err != nil {
		return err
	}
	p.learnRevisions(s.Req, resp)
	if p.signed && resp != nil {
		p.dropRevokedToken(s.Req)
	}
	return nil
}

// dropRevokedToken forgets the signed token that a successful request has revoked. Only etcd still
// accepts it for requests that need no permission.
func (p *pair) dropRevokedToken(req proto.Message) {
	switch req.(type) {
	case *pb.AuthUserDeleteRequest, *pb.AuthUserChangePasswordRequest:
		for _, s := range []*side{p.oracle, p.subject} {
			s.mu.Lock()
			delete(s.tokens, req.(interface{ GetName() string }).GetName())
			s.mu.Unlock()
		}
	}
}

// runConcurrently runs steps concurrently on each side and compares the responses. Only the first
// step may change keys, so only its response is compared with the revision in the header.
func (p *pair) runConcurrently(steps []Step) (index int, err error) {
	errs := make([]error, len(steps))
	var first proto.Message
	var running sync.WaitGroup
	current, compacted := p.current, p.compacted
	oracle, subject := p.oracle.userTokens(), p.subject.userTokens() // a login among them is for later steps
	for i, s := range steps {
		s.Req = relativeTo(current, compacted, s.Req)
		if r, ok := s.Req.(*pb.RangeRequest); ok && i > 0 {
			r.Revision = max(r.Revision, 1) // below, it would mean the newest
		}
		running.Go(func() {
			resp, err := p.callBoth(func(side *side) (proto.Message, error) {
				tokens := oracle
				if side == p.subject {
					tokens = subject
				}
				resp, err := side.call(s, tokens)
				if h, ok := resp.(interface{ GetHeader() *pb.ResponseHeader }); ok && err == nil && i > 0 &&
					h.GetHeader() != nil {
					h.GetHeader().Revision = 0
				}
				return resp, err
			})
			if errs[i] = err; i == 0 {
				first = resp
			}
		})
	}
	running.Wait()
	for i, err := range errs {
		if err != nil {
			return i, err
		}
	}
	p.learnRevisions(steps[0].Req, first)
	return 0, nil
}

// callBoth runs f on the two sides concurrently. It returns the response of the oracle, or nil if
// both returned the same error.
func (p *pair) callBoth(f func(*side) (proto.Message, error)) (proto.Message, error) {
	type answer struct {
		resp proto.Message
		err  error
	}
	other := make(chan answer, 1)
	go func() {
		resp, err := f(p.subject)
		other <- answer{resp, err}
	}()
	resp, err := f(p.oracle)
	got := <-other
	p.count(err)
	if err == nil && got.err == nil && proto.Equal(resp, got.resp) {
		return resp, nil
	}
	show := func(s *side, a answer) string {
		if a.err != nil {
			return s.replaceAliases(renderError(a.err))
		}
		text := renderer{target: s.target}
		return text.render(a.resp)
	}
	if w, g := show(p.oracle, answer{resp, err}), show(p.subject, got); w != g {
		return nil, &difference{w, g}
	}
	if status.Code(err) == codes.Unavailable {
		return nil, fmt.Errorf("both servers are gone: %w", err)
	}
	if err != nil {
		return nil, nil // the same error
	}
	return resp, nil
}

func (p *pair) count(err error) {
	p.counts.Lock()
	defer p.counts.Unlock()
	if err == nil {
		p.counts.answers++
	} else {
		p.counts.errors++
	}
}

// mustCallBoth is callBoth for a request that must not fail.
func (p *pair) mustCallBoth(f func(*side) (proto.Message, error)) (proto.Message, error) {
	failed := make(chan error, 2)
	resp, err := p.callBoth(func(s *side) (proto.Message, error) {
		resp, err := f(s)
		if err != nil {
			failed <- fmt.Errorf("%s: %w", s.server.Kind, err)
		}
		return resp, err
	})
	if err == nil && len(failed) > 0 {
		return nil, <-failed
	}
	return resp, err
}

// learnRevisions takes the store's revisions from an answer of the oracle.
func (p *pair) learnRevisions(req, resp proto.Message) {
	if h, ok := resp.(interface{ GetHeader() *pb.ResponseHeader }); ok && resp != nil {
		p.current = max(p.current, h.GetHeader().GetRevision())
	}
	switch r := req.(type) {
	case *pb.CompactionRequest:
		if resp != nil {
			p.compacted = r.Revision
		}
	case *pb.AlarmRequest:
		p.alarmed = p.alarmed || r.Action == pb.AlarmRequest_ACTIVATE
	}
}

// badUser is a user whose token no server has issued.
const badUser = "bad"

// userTokens returns the tokens of all users that have logged in, by user name.
func (s *side) userTokens() map[string]string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return maps.Clone(s.tokens)
}

// withToken adds a user's token, if there is one.
func withToken(ctx context.Context, tokens map[string]string, user string) context.Context {
	if t, ok := tokens[user]; ok {
		return metadata.AppendToOutgoingContext(ctx, "token", t)
	}
	return ctx
}

// call makes the request of a step other than a watch, with its user's token.
func (s *side) call(step Step, tokens map[string]string) (proto.Message, error) {
	ctx, cancel := context.WithTimeout(s.ctx, answerDeadline)
	defer cancel()
	ctx = withToken(ctx, tokens, step.User)
	switch req := step.Req; step.Op {
	case opRangeStream:
		return rangeStream(ctx, s.conn, req.(*pb.RangeRequest))
	case opLogin:
		resp, err := invoke(ctx, s.conn, req)
		if err == nil {
			s.mu.Lock()
			s.tokens[req.(*pb.AuthenticateRequest).Name] = resp.(*pb.AuthenticateResponse).Token
			s.mu.Unlock()
		}
		return resp, err
	case opKeepAlive:
		stream, err := pb.NewLeaseClient(s.conn).LeaseKeepAlive(ctx)
		if err != nil {
			return nil, err
		}
		if err := stream.Send(req.(*pb.LeaseKeepAliveRequest)); err != nil {
			return nil, err
		}
		return stream.Recv()
	}
	return invoke(ctx, s.conn, s.adaptRequest(step.Req))
}

// callAsRoot sends a request that is not part of the sequence, as root if authentication is on.
func (s *side) callAsRoot(req proto.Message) (proto.Message, error) {
	ctx, cancel := context.WithTimeout(s.ctx, answerDeadline)
	defer cancel()
	login, err := pb.NewAuthClient(s.conn).Authenticate(ctx, &pb.AuthenticateRequest{
		Name:     "root",
		Password: password("root"),
	})
	if err == nil {
		ctx = metadata.AppendToOutgoingContext(ctx, "token", login.Token)
	}
	return invoke(ctx, s.conn, req)
}

// rangeStream merges the chunks of a streamed range to the response of a plain range.
func rangeStream(ctx context.Context, conn *grpc.ClientConn, req *pb.RangeRequest) (proto.Message, error) {
	stream, err := pb.NewKVClient(conn).RangeStream(ctx, req)
	if err != nil {
		return nil, err
	}
	merged := new(pb.RangeResponse)
	for {
		resp, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			omitKeysOnlyLeases(req, merged)
			return merged, nil
		}
		if err != nil {
			return nil, err
		}
		proto.Merge(merged, resp.RangeResponse)
	}
}

func (p *pair) restart() error {
	if err := p.compareAllWatches(); err != nil {
		return err
	}
	for _, s := range []*side{p.oracle, p.subject} {
		s.cancel()
		s.conn.Close()
		s.restart(true)
		s.connect(p.t.Context())
		if !p.signed {
			// A restart ends tokens; but in etcd one that is younger than its backend's last commit
			// lives on.
			s.tokens = map[string]string{badUser: s.tokens[badUser]}
		}
	}
	p.watches = map[string]map[int64]*liveWatch{}
	return nil
}
