package server

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/metadata"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// awaitSteady waits until the connections between all members count for the strict check. It
// returns a client of each member.
func (f *fleet) awaitSteady() (clients []pb.ClusterClient) {
	for i, m := range f.members {
		for _, other := range f.members {
			f.eventually(func() bool { return other == m || m.serving.operator.Connected(other.id.Member).Stable },
				"the connections are stable")
		}
		clients = append(clients, pb.NewClusterClient(f.connect(i).ActiveConnection()))
	}
	return clients
}

// changeAtOnce makes n changes at once, and returns how many succeed. The strict check must refuse
// the others.
func changeAtOnce(t *testing.T, n int, change func(i int) error) (made int) {
	results := make([]error, n)
	var calls sync.WaitGroup
	for i := range n {
		calls.Go(func() { results[i] = change(i) })
	}
	calls.Wait()

	for _, err := range results {
		if err == nil {
			made++
		} else {
			assert.ErrorContains(t, err, rpctypes.ErrorDesc(rpctypes.ErrGRPCMemberNotEnoughStarted))
		}
	}
	return made
}

// unusedPeer returns the request for a voter that never starts.
func unusedPeer(i int) *pb.MemberAddRequest {
	return &pb.MemberAddRequest{PeerURLs: []string{fmt.Sprintf("http://127.0.0.%d:0", i+1)}}
}

// TestChangesAtOnce: each of the changes passes the strict check alone, but together they would end
// the quorum.
func TestChangesAtOnce(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel() // it waits most of the time

	for _, hasUsers := range []bool{false, true} {
		t.Run(fmt.Sprint("additions, users=", hasUsers), func(t *testing.T) {
			t.Parallel()
			f := newFleetWith(t, config.EngineMemory, 3, func(cfg *config.Config) {
				cfg.Auth.BcryptCost = 4
				addAuditLog(t, cfg)
			})
			clients, leader := f.awaitSteady(), f.leader()
			ctx, cancel := context.WithTimeout(t.Context(), fleetPatience)
			defer cancel()
			user := ""
			if hasUsers {
				conn := f.connect(0).ActiveConnection()
				enableUsers(t, conn)
				login, err := pb.NewAuthClient(conn).Authenticate(ctx,
					&pb.AuthenticateRequest{Name: "root", Password: "secret"})
				require.NoError(t, err)
				ctx = metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, login.Token)
				user = `"user":"root".*`
			}

			require.Equal(t, 2, changeAtOnce(t, 6, func(i int) error {
				added, err := clients[i%3].MemberAdd(ctx, unusedPeer(i))
				if err == nil {
					assert.True(t, slices.ContainsFunc(f.members[i%3].appliedMembers(), func(m membership.Member) bool {
						return m.ID == added.Member.ID
					}), "the member knows the result that it has returned")
				}
				return err
			}))

			// The cluster still commits, and both members audit a change that a follower passes on.
			follower := (leader + 1) % 3
			list, err := clients[follower].MemberList(ctx, &pb.MemberListRequest{Linearizable: true})
			require.NoError(t, err)
			require.Len(t, list.Members, 5)
			for _, m := range list.Members {
				if m.Name == "" {
					_, err := clients[follower].MemberRemove(ctx, &pb.MemberRemoveRequest{ID: m.ID})
					require.NoError(t, err)
					line := fmt.Sprintf(`",%s.*"member":"%x"\}\],"code":"OK"`, user, m.ID)
					awaitAudited(t, f.cfgs[follower], "MemberRemove"+line)
					awaitAudited(t, f.cfgs[leader], "/dolmen/change-members"+line)
				}
			}
		})
	}

	t.Run("removals", func(t *testing.T) {
		t.Parallel()
		f := newFleet(t, config.EngineMemory, 3)
		clients, leader := f.awaitSteady(), f.leader()
		_, err := clients[leader].MemberAdd(t.Context(), unusedPeer(0))
		require.NoError(t, err)

		require.Equal(t, 1, changeAtOnce(t, 2, func(i int) error {
			follower := f.members[(leader+1+i)%3].id.Member
			_, err := clients[leader].MemberRemove(t.Context(), &pb.MemberRemoveRequest{ID: follower})
			return err
		}))
		f.put(leader, "k", "v")
	})
}
