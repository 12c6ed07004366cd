package etcdapi

import (
	"context"
	"errors"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/types"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/member/operations"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/rpc"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// clusterServer is the Cluster service.
type clusterServer struct {
	pb.UnimplementedClusterServer
	*Services
}

// noRevision is the revision in the response headers of the Cluster service, as in etcd.
const noRevision = 0

// MemberList implements pb.ClusterServer. As in etcd, the response header has no revision.
func (s clusterServer) MemberList(ctx context.Context, r *pb.MemberListRequest) (*pb.MemberListResponse, error) {
	v, err := s.readView(ctx, r.GetLinearizable())
	if err != nil {
		return nil, toStatus(err)
	}
	defer v.Release()

	who, err := s.identifyCaller(ctx, v.Auth)
	if err != nil {
		return nil, toStatus(err)
	}
	if err := s.checkSignedIn(v.Auth, who); err != nil {
		return nil, toStatus(err)
	}

	return &pb.MemberListResponse{Header: s.responseHeader(noRevision), Members: protoMembers(v.Members.Members())}, nil
}

// readyThreshold is the fraction of the leader's log that a learner must have before it may be
// promoted, as in etcd.
const readyThreshold = 0.9

// MemberAdd implements pb.ClusterServer. The new member gets its ID here, and can start when the
// response has arrived.
func (s clusterServer) MemberAdd(ctx context.Context, r *pb.MemberAddRequest) (*pb.MemberAddResponse, error) {
	urls, err := types.NewURLs(r.GetPeerURLs())
	if err != nil {
		return nil, rpctypes.ErrGRPCMemberBadURLs
	}
	by, err := s.forwardableAdmin(ctx)
	if err != nil {
		return nil, toStatus(err)
	}

	m, members, err := s.addMember(ctx, urls, r.GetIsLearner(), by)
	if err != nil {
		return nil, toStatus(err)
	}
	return &pb.MemberAddResponse{
		Header: s.responseHeader(noRevision), Member: protoMember(m), Members: protoMembers(members),
	}, nil
}

// addMember adds a member. It returns the new member and the resulting member list. After an error
// the caller must ignore both.
func (s clusterServer) addMember(
	ctx context.Context, urls types.URLs, isLearner bool, by auth.ForwardedCaller,
) (m membership.Member, members []membership.Member, err error) {
	// The new member has no name until it starts. Its ID is derived from the URLs and the time,
	// without a cluster token, so that it differs from that of a removed member with these URLs.
	now := time.Now()
	const noName, noToken = "", ""
	m = membership.NewMember(noName, urls.StringSlice(), noToken, isLearner, &now)

	change := membership.Change{Kind: membership.AddNode, ID: m.ID, Member: m}
	if m.IsLearner {
		change.Kind = membership.AddLearnerNode
	}
	members, err = s.changeChecked(ctx, change, by, func(v *membership.View, self uint64) error {
		return v.CheckAdd(m.IsLearner, self, s.operator.Connected)
	})
	return m, members, err
}

// Join adds another machine as a learner or a read replica, at its own request. Without a
// certificate from the cluster's CA, it may join only if unauthenticated clients may add members.
func (s *Services) Join(ctx context.Context, r peers.JoinRequest) error {
	urls, err := types.NewURLs([]string{r.PeerURL})
	if err != nil {
		return rpctypes.ErrGRPCMemberBadURLs
	}
	if !r.IsVerified {
		if err := s.member.Users().CheckAdmin(auth.Identity{}); err != nil {
			return err
		}
	}

	if r.AsReplica {
		return s.addReplica(ctx, urls)
	}
	_, _, err = clusterServer{Services: s}.addMember(ctx, urls, true, auth.ForwardedCaller{})
	return err
}

// members returns the members of the cluster according to this member, which may lag. With
// linearizable, the result includes all changes that were committed before the call.
func (s *Services) members(ctx context.Context, linearizable bool) (*membership.View, error) {
	v, err := s.member.Read(ctx, linearizable)
	if err != nil {
		return nil, err
	}
	defer v.Release()
	return v.Members, nil
}

// changeChecked makes a membership change unless rule returns an error, because the change could
// cost the cluster its majority. self is the ID of this member. The operator can disable these
// rules with --strict-reconfig-check=false.
//
// The first check uses the local view, so that a call without a majority is refused at once. It is
// repeated if another change of the voters gets its turn first.
func (s clusterServer) changeChecked(
	ctx context.Context, c membership.Change, by auth.ForwardedCaller, rule func(v *membership.View, self uint64) error,
) ([]membership.Member, error) {
	for linearizable := localRead; ; linearizable = linearizableRead {
		if s.options.StrictReconfig {
			v, err := s.members(ctx, linearizable)
			if err != nil {
				return nil, err
			}
			if err := rule(v, s.member.Header().Member); err != nil {
				return nil, err
			}
			c.CheckedVoters = membership.VoterIDs(v.Members())
		}

		if members, err := s.operator.ReconfigureAs(ctx, c, by); !errors.Is(err, membership.ErrOvertaken) {
			return members, err
		}
	}
}

// ChangeMembers adds or removes a member on the leader, for another member, and audits that. The
// sender needs a member's certificate, or the rights of an administrator. Otherwise the error is
// operations.ErrDeclined.
func (s *Services) ChangeMembers(ctx context.Context, r peers.ChangeRequest) (members []membership.Member, err error) {
	var audited any = &pb.MemberAddRequest{PeerURLs: r.Member.PeerURLs, IsLearner: r.Member.IsLearner}
	if r.Kind == membership.RemoveNode {
		audited = &pb.MemberRemoveRequest{ID: r.ID}
	}

	isAdmitted := false
	err = s.auditPeerRequest(ctx, changeMethod, audited, s.forwardedUser(r.By), func() (err error) {
		if !r.IsVerified {
			if err := s.authorizeForwarded(ctx, r.By); err != nil {
				return err
			}
		}
		isAdmitted = true
		members, err = s.operator.ChangeInTurn(ctx, r.Change)
		return err
	})
	if !isAdmitted {
		return nil, fmt.Errorf("%w: %w", operations.ErrDeclined, err)
	}
	return members, err
}

// MemberRemove implements pb.ClusterServer. It refuses a removal that could cost the cluster its
// majority.
func (s clusterServer) MemberRemove(ctx context.Context, r *pb.MemberRemoveRequest) (*pb.MemberRemoveResponse, error) {
	by, err := s.forwardableAdmin(ctx)
	if err != nil {
		return nil, toStatus(err)
	}

	removal := membership.Change{Kind: membership.RemoveNode, ID: r.GetID()}
	members, err := s.changeChecked(ctx, removal, by, func(v *membership.View, self uint64) error {
		return v.CheckRemove(r.GetID(), self, s.operator.Connected)
	})
	return &pb.MemberRemoveResponse{Header: s.responseHeader(noRevision), Members: protoMembers(members)}, toStatus(err)
}

// MemberUpdate implements pb.ClusterServer. It checks the URLs; etcd accepts any text and fails on
// it later.
func (s clusterServer) MemberUpdate(ctx context.Context, r *pb.MemberUpdateRequest) (*pb.MemberUpdateResponse, error) {
	if err := s.authorizeAdmin(ctx); err != nil {
		return nil, toStatus(err)
	}
	if _, err := types.NewURLs(r.GetPeerURLs()); err != nil {
		return nil, rpctypes.ErrGRPCMemberBadURLs
	}

	members, err := s.operator.ReconfigureAs(ctx, membership.Change{
		Kind: membership.UpdateNode, ID: r.GetID(), Member: membership.Member{ID: r.GetID(), PeerURLs: r.GetPeerURLs()},
	}, auth.ForwardedCaller{})
	return &pb.MemberUpdateResponse{Header: s.responseHeader(noRevision), Members: protoMembers(members)}, toStatus(err)
}

// MemberPromote implements pb.ClusterServer.
func (s clusterServer) MemberPromote(
	ctx context.Context, r *pb.MemberPromoteRequest,
) (*pb.MemberPromoteResponse, error) {
	members, err := s.promote(ctx, r.GetID())
	header := s.responseHeader(noRevision)
	return &pb.MemberPromoteResponse{Header: header, Members: protoMembers(members)}, toStatus(err)
}

// Promote promotes a learner on behalf of another member, which has received the request but is not
// the leader. by says which administrator has made the request. A user name in by is trusted,
// because the other member has verified it.
func (s *Services) Promote(ctx context.Context, by auth.ForwardedCaller, id uint64) ([]membership.Member, error) {
	if err := s.authorizeForwarded(ctx, by); err != nil {
		return nil, err
	}
	return clusterServer{Services: s}.promoteAs(ctx, by, id)
}

// authorizeForwarded returns an error unless another member has passed on a request for an
// administrator.
func (s *Services) authorizeForwarded(ctx context.Context, by auth.ForwardedCaller) error {
	if by.Token != "" {
		return s.authorizeAdmin(metadata.NewIncomingContext(ctx, metadata.Pairs(rpctypes.TokenFieldNameGRPC, by.Token)))
	}
	users := s.member.Users()
	return users.CheckAdmin(users.Identity(by.User))
}

// forwardableAdmin returns the client of a call in the form for the leader, or an error unless the
// client is an administrator.
func (s clusterServer) forwardableAdmin(ctx context.Context) (auth.ForwardedCaller, error) {
	who, err := s.adminCaller(ctx)
	token, _ := rpc.Token(rpc.CallMetadataOf(ctx))
	return auth.ForwardedCaller{Token: token, User: who.User}, err
}

// promote promotes a learner for a client of this member, which must be an administrator.
func (s clusterServer) promote(ctx context.Context, id uint64) ([]membership.Member, error) {
	by, err := s.forwardableAdmin(ctx)
	if err != nil {
		return nil, err
	}
	return s.promoteAs(ctx, by, id)
}

// promoteAs promotes a learner if this member leads. Otherwise it forwards the request to the
// leader, because only the leader knows how much of the log the learner has. by is the
// administrator, whose permission is already checked.
func (s clusterServer) promoteAs(ctx context.Context, by auth.ForwardedCaller, id uint64) ([]membership.Member, error) {
	if err := s.checkNoReplica(ctx, id); err != nil {
		return nil, err
	}

	matches, err := s.operator.Matches(ctx) // for each member, the index up to which it has the log
	if err != nil {
		return nil, err
	}
	if matches == nil { // this member does not lead
		return s.operator.PromoteByLeader(ctx, id, by)
	}

	members, err := s.promoteReady(ctx, id, matches)
	s.metrics.countPromotion(err)
	return members, err
}

// promoteReady makes the learner id a voter, and returns the resulting member list. It refuses if
// the learner lags too far behind, if the promotion could cost the cluster its quorum, or if the
// cluster is sealed and the learner is not known to run Dolmen.
//
// This member must be the leader. matches has raft's match index for each member ID: the index up
// to which that member has the leader's log.
func (s clusterServer) promoteReady(
	ctx context.Context, id uint64, matches map[uint64]uint64,
) ([]membership.Member, error) {
	learnerIndex, found := matches[id]
	if !found {
		return nil, membership.ErrNotFound
	}
	leaderIndex := matches[s.member.Header().Member]
	if float64(learnerIndex) < readyThreshold*float64(leaderIndex) {
		return nil, rpctypes.ErrGRPCLearnerNotReady
	}

	if err := s.checkSeal(ctx, id); err != nil {
		return nil, err
	}

	// In raft, a learner is promoted by adding it again as a voter.
	promotion := membership.Change{Kind: membership.AddNode, ID: id, Member: membership.Member{ID: id}, Promote: true}
	keepsQuorum := func(v *membership.View, _ uint64) error { return v.CheckPromote() }
	return s.changeChecked(ctx, promotion, auth.ForwardedCaller{}, keepsQuorum)
}

func protoMember(m membership.Member) *pb.Member {
	return &pb.Member{ID: m.ID, Name: m.Name, PeerURLs: m.PeerURLs, ClientURLs: m.ClientURLs, IsLearner: m.IsLearner}
}

func protoMembers(members []membership.Member) []*pb.Member {
	all := make([]*pb.Member, 0, len(members))
	for _, m := range members {
		all = append(all, protoMember(m))
	}
	return all
}

// checkSeal returns an error if the cluster is sealed and the learner with the given ID is not
// known to run Dolmen. In a sealed cluster, members send each other messages that etcd cannot read.
// An unknown ID is no error here, because the promotion itself is then rejected.
func (s clusterServer) checkSeal(ctx context.Context, id uint64) error {
	members, err := s.members(ctx, linearizableRead)
	if err != nil {
		return err
	}
	m, found := members.Member(id)
	if !found || !members.Sealed() {
		return nil
	}

	if err := s.operator.CheckAllDolmen(ctx, []membership.Member{m}); err != nil {
		return status.Errorf(codes.FailedPrecondition, "the cluster is sealed: %v", err)
	}
	return nil
}
