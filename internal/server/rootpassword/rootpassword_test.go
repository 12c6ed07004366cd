package rootpassword

import (
	"context"
	"crypto/rand"
	"errors"
	"os"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"
	"golang.org/x/crypto/bcrypt"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/testkit/statetest"
)

// initialize starts a member with an initial password.
func initialize(t *testing.T, store *statetest.Store, password string) (mayServe bool, err error) {
	passwords, err := auth.NewPasswords(auth.PasswordConfig{Cost: bcrypt.MinCost, Random: rand.Reader})
	require.NoError(t, err)
	flags := config.Default()
	flags.RootPassword.Initial = password
	p := &Initializer{
		Logger: zap.NewNop(), Flags: flags, State: store.State, Passwords: passwords, Commit: store.Commit,
		AwaitRetry: func(context.Context, string, error) bool { return false },
	}
	return p.RequireAuthentication(t.Context())
}

func requirePassword(t *testing.T, store *statetest.Store, want string) {
	t.Helper()
	hash, err := store.Users().PasswordHash(auth.RootUser)
	require.NoError(t, err)
	require.NoError(t, bcrypt.CompareHashAndPassword(hash, []byte(want)))
}

func TestOnlyTheFirstPasswordApplies(t *testing.T) {
	store := statetest.New(t)
	for _, password := range []string{"first", "second"} {
		mayServe, err := initialize(t, store, password)
		require.NoError(t, err)
		require.True(t, mayServe)
		requirePassword(t, store, "first")
	}
}

func TestNoServiceWithoutAuthentication(t *testing.T) {
	t.Run("no quorum", func(t *testing.T) {
		store := statetest.New(t)
		store.Err = errors.New("no quorum")
		mayServe, _ := initialize(t, store, "first")
		require.False(t, mayServe)
	})
	t.Run("the cluster has run without it", func(t *testing.T) {
		flags := config.Default()
		flags.InitialClusterState = config.ClusterExisting
		flags.RootPassword = config.RootPassword{Initial: "first", WasIgnored: true}
		p := &Initializer{Flags: flags, State: statetest.New(t).State}
		mayServe, err := p.RequireAuthentication(t.Context())
		require.ErrorIs(t, err, ErrJoinsOpenCluster)
		require.False(t, mayServe)
	})
	t.Run("root could not log in", func(t *testing.T) {
		store := statetest.New(t)
		root := &pb.AuthUserAddRequest{Name: auth.RootUser, Options: &authpb.UserAddOptions{NoPassword: true}}
		require.NoError(t, store.Commit(t.Context(), &pb.InternalRaftRequest{AuthUserAdd: root}))
		mayServe, err := initialize(t, store, "first")
		require.ErrorIs(t, err, ErrRootLacksPassword)
		require.False(t, mayServe)
		require.False(t, store.Users().Enabled())
	})
}

func TestReset(t *testing.T) {
	hash, err := bcrypt.GenerateFromPassword([]byte("new"), bcrypt.MinCost)
	require.NoError(t, err)

	// reset does what the command does, and returns the error in the member's answer.
	reset := func(t *testing.T, store *statetest.Store) string {
		flags := config.Default()
		flags.DataDir = t.TempDir()
		require.NoError(t, os.Mkdir(datadir.MemberDir(flags.DataDir), 0o700))
		request, err := datadir.SubmitPasswordRequest(files.Unsynced(), datadir.MemberDir(flags.DataDir), hash)
		require.NoError(t, err)
		defer request.Withdraw()

		ctx, cancel := context.WithTimeout(t.Context(), 3*passwordPoll)
		defer cancel()
		p := &Resetter{
			Logger: zap.NewNop(), Flags: flags, Files: files.Unsynced(), RequestTimeout: time.Minute,
			Read: store.Read, Commit: store.Commit,
		}
		require.NoError(t, p.Run(ctx))
		answer, err := request.ReadAnswer()
		require.NoError(t, err)
		return answer.Error
	}

	synctest.Test(t, func(t *testing.T) {
		store := statetest.New(t)
		require.NotEmpty(t, reset(t, store), "authentication is off")

		_, err := initialize(t, store, "old")
		require.NoError(t, err)
		store.Err = errors.New("no quorum")
		require.NotEmpty(t, reset(t, store))
		requirePassword(t, store, "old")

		store.Err = nil
		require.Empty(t, reset(t, store))
		requirePassword(t, store, "new")
	})
}

// TestNoProposalWithoutMajority: the entry could take effect long after the command has failed.
func TestNoProposalWithoutMajority(t *testing.T) {
	store := statetest.New(t)
	_, err := initialize(t, store, "old")
	require.NoError(t, err)
	hash, err := bcrypt.GenerateFromPassword([]byte("new"), bcrypt.MinCost)
	require.NoError(t, err)

	// A member without a majority still reads its own state, and a leader still appends entries.
	errNoMajority := errors.New("no majority")
	p := &Resetter{
		Logger: zap.NewNop(), Flags: config.Default(), RequestTimeout: time.Minute, Commit: store.Commit,
		Read: func(ctx context.Context, linearizable bool) (*state.View, error) {
			if linearizable {
				return nil, errNoMajority
			}
			return store.Read(ctx, linearizable)
		},
	}
	require.ErrorIs(t, p.resetPassword(t.Context(), hash), errNoMajority)
	requirePassword(t, store, "old")
}
