package integration

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/metadata"

	"github.com/dolmen-io/dolmen/tests/harness"
)

func errorOf[T any](_ T, err error) error { return err }

// TestWrongPasswords: 200 clients try wrong passwords all the time. An administrator with a token
// still changes passwords, and a user whose clients have logged in before logs in with the new one.
func TestWrongPasswords(t *testing.T) {
	const guessers, changes = 200, 3
	kinds := []harness.Kind{harness.Dolmen, harness.Etcd}
	if testing.Short() {
		kinds = kinds[:1] // etcd checks all passwords at once, so that each takes seconds
	}
	for _, kind := range kinds {
		t.Run(kind.String(), func(t *testing.T) {
			s := harness.Start(t, kind, harness.Options{NoFsync: true, Args: []string{"--bcrypt-cost=8"}})
			ctx, cancel := context.WithTimeout(t.Context(), testDeadline)
			defer cancel()
			client := pb.NewAuthClient(s.Dial())
			logIn := func(user, password string) (string, error) {
				res, err := client.Authenticate(ctx, &pb.AuthenticateRequest{Name: user, Password: password})
				return res.GetToken(), err
			}
			for _, step := range []func() error{
				func() error {
					return errorOf(client.UserAdd(ctx, &pb.AuthUserAddRequest{Name: "root", Password: "secret"}))
				},
				func() error {
					return errorOf(client.UserAdd(ctx, &pb.AuthUserAddRequest{Name: "alice", Password: "old"}))
				},
				func() error { return errorOf(client.RoleAdd(ctx, &pb.AuthRoleAddRequest{Name: "root"})) },
				func() error {
					return errorOf(client.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"}))
				},
				func() error { return errorOf(client.AuthEnable(ctx, &pb.AuthEnableRequest{})) },
				func() error { return errorOf(logIn("alice", "old")) },
			} {
				require.NoError(t, step())
			}
			token, err := logIn("root", "secret")
			require.NoError(t, err)
			root := metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, token)

			guessing, stop := context.WithCancel(ctx)
			var running sync.WaitGroup
			defer running.Wait()
			defer stop()
			var guesses atomic.Int64
			for i := range guessers {
				guesser := pb.NewAuthClient(s.Dial(dialFrom(fmt.Sprintf("127.0.1.%d", i+1))))
				running.Go(func() {
					pause := time.NewTicker(20 * time.Millisecond)
					defer pause.Stop()
					for guessing.Err() == nil {
						_, _ = guesser.Authenticate(guessing,
							&pb.AuthenticateRequest{Name: "root", Password: fmt.Sprint(guesses.Add(1))})
						<-pause.C
					}
				})
			}
			require.Eventually(t, func() bool { return guesses.Load() > guessers }, testDeadline, time.Millisecond)
			for i := range changes {
				password := fmt.Sprint("new", i)
				_, err := client.UserChangePassword(root,
					&pb.AuthUserChangePasswordRequest{Name: "alice", Password: password})
				require.NoError(t, err, "change %d", i)
				require.NoError(t, errorOf(logIn("alice", password)), "login %d", i)
			}
		})
	}
}
