package compat

import (
	"context"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// oneOfEach returns a request of each method. A member that does not lead passes most of them on to
// the leader.
func oneOfEach() map[string]proto.Message {
	leader := &v3electionpb.LeaderKey{Name: []byte("elect"), Key: []byte("elect/1"), Rev: 1, Lease: leaseOfB}
	return map[string]proto.Message{
		pb.KV_Range_FullMethodName:       get("a", ""),
		pb.KV_RangeStream_FullMethodName: get("a", "c"),
		pb.KV_Put_FullMethodName:         put("a", "new"),
		pb.KV_DeleteRange_FullMethodName: del("b", ""),
		pb.KV_Txn_FullMethodName:         txn(put("c", "new")),
		pb.KV_Compact_FullMethodName:     compact(1),
		pb.Watch_Watch_FullMethodName:    watchRequest(&pb.WatchCreateRequest{Key: []byte("a")}),

		pb.Lease_LeaseGrant_FullMethodName:      &pb.LeaseGrantRequest{ID: 81, TTL: 1000},
		pb.Lease_LeaseRevoke_FullMethodName:     &pb.LeaseRevokeRequest{ID: leaseOfX},
		pb.Lease_LeaseKeepAlive_FullMethodName:  &pb.LeaseKeepAliveRequest{ID: leaseOfB},
		pb.Lease_LeaseTimeToLive_FullMethodName: ttl(leaseOfB),
		pb.Lease_LeaseLeases_FullMethodName:     &pb.LeaseLeasesRequest{},

		pb.Cluster_MemberAdd_FullMethodName: &pb.MemberAddRequest{
			PeerURLs:  []string{"http://127.0.0.1:2"},
			IsLearner: true,
		},
		pb.Cluster_MemberRemove_FullMethodName: &pb.MemberRemoveRequest{ID: 99},
		pb.Cluster_MemberUpdate_FullMethodName: &pb.MemberUpdateRequest{
			ID:       99,
			PeerURLs: []string{"http://127.0.0.1:2"},
		},
		pb.Cluster_MemberPromote_FullMethodName: &pb.MemberPromoteRequest{ID: 99},
		pb.Cluster_MemberList_FullMethodName:    &pb.MemberListRequest{Linearizable: true},

		pb.Maintenance_Alarm_FullMethodName:      &pb.AlarmRequest{},
		pb.Maintenance_Status_FullMethodName:     &pb.StatusRequest{},
		pb.Maintenance_Defragment_FullMethodName: &pb.DefragmentRequest{},
		pb.Maintenance_Hash_FullMethodName:       &pb.HashRequest{},
		pb.Maintenance_HashKV_FullMethodName:     &pb.HashKVRequest{},
		pb.Maintenance_Snapshot_FullMethodName:   &pb.SnapshotRequest{},
		pb.Maintenance_MoveLeader_FullMethodName: &pb.MoveLeaderRequest{TargetID: 99},
		pb.Maintenance_Downgrade_FullMethodName:  downgrade(pb.DowngradeRequest_VALIDATE, "3.6"),

		pb.Auth_AuthEnable_FullMethodName:   &pb.AuthEnableRequest{},
		pb.Auth_AuthDisable_FullMethodName:  &pb.AuthDisableRequest{},
		pb.Auth_AuthStatus_FullMethodName:   &pb.AuthStatusRequest{},
		pb.Auth_Authenticate_FullMethodName: &pb.AuthenticateRequest{Name: "root", Password: password("root")},
		pb.Auth_UserAdd_FullMethodName:      userAdd("new"),
		pb.Auth_UserGet_FullMethodName:      &pb.AuthUserGetRequest{Name: "root"},
		pb.Auth_UserList_FullMethodName:     &pb.AuthUserListRequest{},
		pb.Auth_UserDelete_FullMethodName:   &pb.AuthUserDeleteRequest{Name: "absent"},
		pb.Auth_UserChangePassword_FullMethodName: &pb.AuthUserChangePasswordRequest{
			Name:     "absent",
			Password: "other",
		},
		pb.Auth_UserGrantRole_FullMethodName:        grantRole("absent", "root"),
		pb.Auth_UserRevokeRole_FullMethodName:       revokeRole("absent", "root"),
		pb.Auth_RoleAdd_FullMethodName:              roleAdd("new"),
		pb.Auth_RoleGet_FullMethodName:              &pb.AuthRoleGetRequest{Role: "root"},
		pb.Auth_RoleList_FullMethodName:             &pb.AuthRoleListRequest{},
		pb.Auth_RoleDelete_FullMethodName:           &pb.AuthRoleDeleteRequest{Role: "absent"},
		pb.Auth_RoleGrantPermission_FullMethodName:  permit("absent", authpb.READ, "k", ""),
		pb.Auth_RoleRevokePermission_FullMethodName: forbid("absent", "k", ""),

		v3lockpb.Lock_Lock_FullMethodName:   &v3lockpb.LockRequest{Name: []byte("lock"), Lease: leaseOfB},
		v3lockpb.Lock_Unlock_FullMethodName: &v3lockpb.UnlockRequest{Key: []byte("lock/1")},
		v3electionpb.Election_Campaign_FullMethodName: &v3electionpb.CampaignRequest{
			Name:  []byte("new"),
			Lease: leaseOfB,
		},
		v3electionpb.Election_Proclaim_FullMethodName: &v3electionpb.ProclaimRequest{Leader: leader},
		v3electionpb.Election_Leader_FullMethodName:   &v3electionpb.LeaderRequest{Name: []byte("elect")},
		v3electionpb.Election_Observe_FullMethodName:  &v3electionpb.LeaderRequest{Name: []byte("elect")},
		v3electionpb.Election_Resign_FullMethodName:   &v3electionpb.ResignRequest{Leader: leader},
	}
}

const (
	// outageElection is the election timeout in tests of outages.
	outageElection = 500 * time.Millisecond
	// outagePatience is how long a member lets a request wait whose outcome does not become known:
	// etcd's timeout. No request may need it, because the other members are well.
	outagePatience = 5*time.Second + 2*outageElection
)

// outage is a cluster with users, of which one member gets into trouble.
type outage struct {
	*harness.Cluster
	t      *testing.T
	conns  []*grpc.ClientConn
	ids    []uint64
	leader int
}

func newOutage(t *testing.T, kind harness.Kind) *outage {
	o := &outage{t: t, Cluster: harness.StartCluster(t, kind, 3, harness.ClusterOptions{Election: outageElection,
		Options: harness.Options{NoFsync: true, Args: []string{"--strict-reconfig-check=false"}}})}
	for _, m := range o.Members {
		o.conns = append(o.conns, m.Dial())
	}
	o.await("a leader and a version of the cluster", func(ctx context.Context) bool {
		o.ids, o.leader = nil, -1
		for i, conn := range o.conns {
			st, err := pb.NewMaintenanceClient(conn).Status(ctx, &pb.StatusRequest{})
			if err != nil || st.Leader == 0 {
				return false
			}
			if o.ids = append(o.ids, st.Header.MemberId); st.Leader == st.Header.MemberId {
				o.leader = i
			}
		}
		_, err := invoke(ctx, o.conns[0], downgrade(pb.DowngradeRequest_VALIDATE, "3.6"))
		return err == nil && o.leader >= 0
	})
	for _, req := range append(realmKeys(), put("elect/1", "boss"), userAdd("root"), roleAdd("root"),
		grantRole("root", "root"), &pb.AuthEnableRequest{}) {
		if _, err := invoke(t.Context(), o.conns[o.leader], req); err != nil {
			t.Fatalf("%T: %v", req, err)
		}
	}
	return o
}

func (o *outage) await(what string, done func(context.Context) bool) {
	o.t.Helper()
	for deadline := time.Now().Add(startDeadline); time.Now().Before(deadline); <-time.After(pollInterval) {
		ctx, cancel := context.WithTimeout(o.t.Context(), answerDeadline)
		ok := done(ctx)
		cancel()
		if ok {
			return
		}
	}
	o.t.Fatalf("no %s within %v", what, startDeadline)
}

// requireAnswers makes a request of each method at once, and fails the test if one of them takes as
// long as patience. Errors of locks and elections have the code Unknown, also those after which a
// client may try again.
func (o *outage) requireAnswers(ctx context.Context, conn *grpc.ClientConn, patience time.Duration) {
	o.t.Helper()
	list := oneOfEach()
	var asking sync.WaitGroup
	for _, m := range etcdRPCs() {
		req := list[m.path]
		if req == nil {
			o.t.Errorf("%s has no request in the table", m.path)
			continue
		}
		asking.Go(func() {
			ctx, cancel := context.WithTimeout(ctx, 2*outagePatience)
			defer cancel()
			begun := time.Now()
			_, err := callOnce(ctx, conn, m, req)
			took := time.Since(begun)
			o.t.Logf("%v: %s: %v", took.Round(time.Millisecond), m.name(), err)
			if took >= patience {
				o.t.Errorf("%s has waited for %v: %v", m.name(), took, err)
			}
			recipe := strings.HasPrefix(m.name(), "Lock/") || strings.HasPrefix(m.name(), "Election/")
			if s := status.Convert(err); strings.HasPrefix(s.Message(), "etcdserver: ") &&
				recipe != (s.Code() == codes.Unknown) {
				o.t.Errorf("%s has ended with the code %v: %v", m.name(), s.Code(), err)
			}
		})
	}
	asking.Wait()
}

// TestSilentLeader stops the leader where it is, so that its connections stay open. A request that
// a follower has passed on to it ends when another member leads. In etcd it waits until its time is
// over.
func TestSilentLeader(t *testing.T) {
	for _, kind := range slices.Compact([]harness.Kind{harness.Etcd, harness.SubjectKind()}) {
		patience := outagePatience
		if kind == harness.Etcd {
			if testing.Short() {
				continue
			}
			patience *= 3
		}
		t.Run(kind.String(), func(t *testing.T) {
			t.Parallel()
			o := newOutage(t, kind)
			conn := o.conns[(o.leader+1)%3]
			ctx := asRoot(t.Context(), conn)
			o.Pause(o.leader)
			o.requireAnswers(ctx, conn, patience)
		})
	}
}

// TestRemovedMember removes a follower. Its clients are told soon that they need another member,
// and it ends soon.
func TestRemovedMember(t *testing.T) {
	for _, kind := range slices.Compact([]harness.Kind{harness.Etcd, harness.SubjectKind()}) {
		t.Run(kind.String(), func(t *testing.T) {
			t.Parallel()
			o := newOutage(t, kind)
			gone := (o.leader + 1) % 3
			ctx := asRoot(t.Context(), o.conns[gone])
			begun := time.Now()
			if _, err := invoke(asRoot(t.Context(), o.conns[o.leader]), o.conns[o.leader],
				&pb.MemberRemoveRequest{ID: o.ids[gone]}); err != nil {
				t.Fatal(err)
			}
			o.requireAnswers(ctx, o.conns[gone], outagePatience)
			o.await("end of the member", func(context.Context) bool {
				_, ended := o.Members[gone].Died()
				return ended
			})
			took := time.Since(begun)
			o.MarkRemoved(gone)
			t.Logf("it has ended after %v", took.Round(time.Millisecond))
			if took >= outagePatience {
				t.Errorf("the member has ended %v after its removal", took)
			}
		})
	}
}
