package etcdapi

import (
	"context"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/membershippb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc/metadata"

	"github.com/dolmen-io/dolmen/internal/member/operations"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// fakeOperator applies membership changes at once. This member has the ID 22.
type fakeOperator struct {
	*member
	connected map[uint64]membership.ConnectionState
	matches   map[uint64]uint64 // nil: not the leader
	fail      error
	foreign   error // of CheckAllDolmen
	moved     uint64
	defrags   int
}

func (o *fakeOperator) ReconfigureAs(
	ctx context.Context, c membership.Change, _ auth.ForwardedCaller,
) ([]membership.Member, error) {
	return o.Reconfigure(ctx, c)
}

func (o *fakeOperator) ChangeInTurn(ctx context.Context, c membership.Change) ([]membership.Member, error) {
	return o.Reconfigure(ctx, c)
}

func (o *fakeOperator) Reconfigure(_ context.Context, c membership.Change) ([]membership.Member, error) {
	if o.fail != nil {
		return nil, o.fail
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	text, err := c.EncodeContext()
	if err != nil {
		return nil, err
	}
	kind := raftpb.ConfChangeType(c.Kind)
	turn, err := o.state.Apply([]state.Entry{
		{Index: o.state.Applied().Index + 1, Term: 1, ConfChange: &raftpb.ConfChange{
			Id: new(uint64(1)), Type: &kind, NodeId: &c.ID, Context: text,
		}},
	})
	if err != nil {
		return nil, err
	}
	res := turn.Outcomes[0].Result
	return res.Response.(state.MembersResponse).Members, res.Err
}

func (o *fakeOperator) Connected(id uint64) membership.ConnectionState { return o.connected[id] }

func (o *fakeOperator) Matches(context.Context) (map[uint64]uint64, error) { return o.matches, o.fail }

func (o *fakeOperator) PromoteByLeader(context.Context, uint64, auth.ForwardedCaller) ([]membership.Member, error) {
	return []membership.Member{{ID: 1, PeerURLs: []string{"http://leader:1"}}}, nil
}

func (o *fakeOperator) MoveLeader(_ context.Context, target uint64) error {
	o.moved = target
	return o.fail
}

func (o *fakeOperator) CheckAllDolmen(context.Context, []membership.Member) error { return o.foreign }

func (o *fakeOperator) Defragment() { o.defrags++ }

// bootstrap makes member 22 the first of the cluster.
func (f *fixture) bootstrap(name string) {
	_, err := f.operator.Reconfigure(f.ctx, membership.Change{ID: 22, Member: membership.Member{
		ID: 22, PeerURLs: []string{"http://self:1"}, Name: name,
	}})
	require.NoError(f.t, err)
}

func requireStatus(t *testing.T, want, got error) {
	t.Helper()
	require.Equal(t, fmt.Sprint(want), fmt.Sprint(got))
}

func TestMemberChanges(t *testing.T) {
	f := newFixture(t)
	f.bootstrap("self")
	c := pb.NewClusterClient(f.conn)
	for _, urls := range [][]string{nil, {"http://a:1/x"}, {"a:1"}} {
		_, err := c.MemberAdd(f.ctx, &pb.MemberAddRequest{PeerURLs: urls})
		requireStatus(t, rpctypes.ErrGRPCMemberBadURLs, err)
		_, err = c.MemberUpdate(f.ctx, &pb.MemberUpdateRequest{ID: 22, PeerURLs: urls})
		requireStatus(t, rpctypes.ErrGRPCMemberBadURLs, err)
	}
	self := &pb.Member{ID: 22, Name: "self", PeerURLs: []string{"http://self:1"}}
	added, err := c.MemberAdd(f.ctx,
		&pb.MemberAddRequest{PeerURLs: []string{"http://b:1", "http://a:1"}, IsLearner: true})
	require.NoError(t, err)
	id := added.GetMember().GetID()
	learner := &pb.Member{ID: id, PeerURLs: []string{"http://a:1", "http://b:1"}, IsLearner: true}
	requireEqual(t, &pb.MemberAddResponse{Header: f.header(0), Member: learner, Members: byIDs(self, learner)}, added)

	_, err = c.MemberAdd(f.ctx, &pb.MemberAddRequest{PeerURLs: []string{"http://c:1"}, IsLearner: true})
	requireStatus(t, rpctypes.ErrGRPCTooManyLearners, err)
	_, err = c.MemberAdd(f.ctx, &pb.MemberAddRequest{PeerURLs: []string{"http://a:1"}})
	requireStatus(t, rpctypes.ErrGRPCPeerURLExist, err)

	_, err = c.MemberUpdate(f.ctx, &pb.MemberUpdateRequest{ID: 9, PeerURLs: []string{"http://z:1"}})
	requireStatus(t, rpctypes.ErrGRPCMemberNotFound, err)
	updated, err := c.MemberUpdate(f.ctx, &pb.MemberUpdateRequest{ID: id, PeerURLs: []string{"http://c:1"}})
	require.NoError(t, err)
	learner.PeerURLs = []string{"http://c:1"}
	requireEqual(t, &pb.MemberUpdateResponse{Header: f.header(0), Members: byIDs(self, learner)}, updated)

	_, err = c.MemberRemove(f.ctx, &pb.MemberRemoveRequest{ID: 22})
	requireStatus(t, notEnoughStarted, err)
	removed, err := c.MemberRemove(f.ctx, &pb.MemberRemoveRequest{ID: id})
	require.NoError(t, err)
	requireEqual(t, &pb.MemberRemoveResponse{Header: f.header(0), Members: []*pb.Member{self}}, removed)
	_, err = c.MemberRemove(f.ctx, &pb.MemberRemoveRequest{ID: id})
	requireStatus(t, rpctypes.ErrGRPCMemberNotFound, err)

	f.member.readErr = request.ErrTimeout
	_, err = c.MemberAdd(f.ctx, &pb.MemberAddRequest{PeerURLs: []string{"http://c:1"}})
	requireStatus(t, rpctypes.ErrGRPCTimeout, err)
}

// TestChangeMembers: the leader makes a change for another member only if that has a member's
// certificate, or an administrator's token.
func TestChangeMembers(t *testing.T) {
	s := newSecured(t)
	s.bootstrap("self")
	tokenOf := func(ctx context.Context) auth.ForwardedCaller {
		md, _ := metadata.FromOutgoingContext(ctx)
		return auth.ForwardedCaller{Token: md.Get(rpctypes.TokenFieldNameGRPC)[0]}
	}
	removal := membership.Change{Kind: membership.RemoveNode, ID: 9}

	for name, c := range map[string]struct {
		from peers.ChangeRequest
		want error
	}{
		"no user":       {peers.ChangeRequest{}, operations.ErrDeclined},
		"invalid token": {peers.ChangeRequest{By: auth.ForwardedCaller{Token: "x"}}, operations.ErrDeclined},
		"other user":    {peers.ChangeRequest{By: tokenOf(s.u)}, operations.ErrDeclined},
		"administrator": {peers.ChangeRequest{By: tokenOf(s.root)}, membership.ErrNotFound},
		"certificate":   {peers.ChangeRequest{IsVerified: true}, membership.ErrNotFound},
	} {
		c.from.Change = removal
		_, err := s.services.ChangeMembers(s.ctx, c.from)
		require.ErrorIs(t, err, c.want, name)
	}
}

func byIDs(a, b *pb.Member) []*pb.Member {
	if a.GetID() > b.GetID() {
		a, b = b, a
	}
	return []*pb.Member{a, b}
}

// TestStrictReconfiguration: the rules that protect the quorum depend on this member's connections,
// and can be disabled.
func TestStrictReconfiguration(t *testing.T) {
	f := newFixture(t)
	f.bootstrap("self")
	_, err := f.operator.Reconfigure(f.ctx, membership.Change{ID: 23, Member: membership.Member{
		ID: 23, PeerURLs: []string{"http://other:1"}, Name: "other",
	}})
	require.NoError(t, err)
	c := pb.NewClusterClient(f.conn)
	add := &pb.MemberAddRequest{PeerURLs: []string{"http://c:1"}, IsLearner: true}
	_, err = c.MemberAdd(f.ctx, add)
	requireStatus(t, rpctypes.ErrGRPCUnhealthy, err)
	f.operator.connected = map[uint64]membership.ConnectionState{23: {Connected: true}}
	_, err = c.MemberRemove(f.ctx, &pb.MemberRemoveRequest{ID: 23})
	requireStatus(t, rpctypes.ErrGRPCUnhealthy, err)
	f.services.options.StrictReconfig = false
	_, err = c.MemberAdd(f.ctx, add)
	require.NoError(t, err)
}

func TestMemberPromote(t *testing.T) {
	f := newFixture(t)
	f.bootstrap("self")
	c := pb.NewClusterClient(f.conn)
	added, err := c.MemberAdd(f.ctx, &pb.MemberAddRequest{PeerURLs: []string{"http://a:1"}, IsLearner: true})
	require.NoError(t, err)
	promote := func(id, match uint64) error {
		f.operator.matches = map[uint64]uint64{22: 1000, added.GetMember().GetID(): match}
		_, err := c.MemberPromote(f.ctx, &pb.MemberPromoteRequest{ID: id})
		return err
	}
	id := added.GetMember().GetID()
	requireStatus(t, rpctypes.ErrGRPCMemberNotFound, promote(9, 1000))
	requireStatus(t, rpctypes.ErrGRPCMemberNotLearner, promote(22, 1000))
	requireStatus(t, rpctypes.ErrGRPCLearnerNotReady, promote(id, 899))
	require.NoError(t, promote(id, 900))
	requireStatus(t, rpctypes.ErrGRPCMemberNotLearner, promote(id, 900))

	f.operator.matches = nil
	elsewhere, err := c.MemberPromote(f.ctx, &pb.MemberPromoteRequest{ID: id})
	require.NoError(t, err)
	require.Equal(t, "http://leader:1", elsewhere.GetMembers()[0].GetPeerURLs()[0], "the leader decides")
	f.operator.fail = request.ErrApplyTimeout
	_, err = c.MemberPromote(f.ctx, &pb.MemberPromoteRequest{ID: id})
	requireStatus(t, rpctypes.ErrGRPCTimeoutWaitAppliedIndex, err)
}

// TestOperatorsAreAdministrators: requests of other users are refused before any other check.
func TestOperatorsAreAdministrators(t *testing.T) {
	s := newSecured(t)
	c, m := pb.NewClusterClient(s.conn), pb.NewMaintenanceClient(s.conn)
	urls := []string{"http://a:1"}
	for name, ask := range map[string]func(context.Context) error{
		"MemberAdd": func(ctx context.Context) error {
			return errorOf(c.MemberAdd(ctx, &pb.MemberAddRequest{PeerURLs: urls}))
		},
		"MemberRemove": func(ctx context.Context) error {
			return errorOf(c.MemberRemove(ctx, &pb.MemberRemoveRequest{ID: 1}))
		},
		"MemberUpdate": func(ctx context.Context) error {
			return errorOf(c.MemberUpdate(ctx, &pb.MemberUpdateRequest{ID: 1, PeerURLs: urls}))
		},
		"MemberPromote": func(ctx context.Context) error {
			return errorOf(c.MemberPromote(ctx, &pb.MemberPromoteRequest{ID: 1}))
		},
		"MoveLeader": func(ctx context.Context) error {
			return errorOf(m.MoveLeader(ctx, &pb.MoveLeaderRequest{TargetID: 1}))
		},
		"Defragment": func(ctx context.Context) error { return errorOf(m.Defragment(ctx, &pb.DefragmentRequest{})) },
		"Downgrade":  func(ctx context.Context) error { return errorOf(m.Downgrade(ctx, &pb.DowngradeRequest{})) },
	} {
		requireStatus(t, rpctypes.ErrGRPCUserEmpty, ask(s.ctx))
		requireStatus(t, rpctypes.ErrGRPCPermissionDenied, ask(s.u))
		if err := ask(s.root); err != nil {
			require.NotContains(t, err.Error(), "permission", name)
		}
	}
	require.Equal(t, 1, s.operator.defrags)
}

func TestMemberList(t *testing.T) {
	f := newFixture(t)
	_, err := f.member.Propose(f.ctx,
		&pb.InternalRaftRequest{ClusterVersionSet: &membershippb.ClusterVersionSetRequest{Ver: "3.7.0"}})
	require.NoError(t, err)
	addMember(t, f, `{"id":5,"peerURLs":["http://p"],"name":"five","clientURLs":["http://c"]}`)
	got, err := pb.NewClusterClient(f.conn).MemberList(f.ctx, &pb.MemberListRequest{Linearizable: true})
	require.NoError(t, err)
	requireEqual(t, &pb.MemberListResponse{Header: f.header(0), Members: []*pb.Member{
		{ID: 5, Name: "five", PeerURLs: []string{"http://p"}, ClientURLs: []string{"http://c"}},
	}}, got)
	require.Equal(t, []bool{true}, f.member.reads)
}
