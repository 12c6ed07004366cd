package server

import (
	"encoding/base64"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"
	"golang.org/x/crypto/bcrypt"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/server/rootpassword"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// configWithRoot returns a configuration with the initial password "new". Unless root is nil, the
// data has this user already, and authentication is off.
func configWithRoot(t *testing.T, root *pb.AuthUserAddRequest) *config.Config {
	cfg := quietConfig(t, "pebble")
	cfg.Auth.BcryptCost = uint(bcrypt.MinCost)
	if root != nil {
		m := serve(t, cfg)
		require.NoError(t, m.requests.proposer.Commit(t.Context(), &pb.InternalRaftRequest{AuthUserAdd: root}))
		stop(t, m)
	}
	cfg.RootPassword.Initial = "new"
	return cfg
}

func TestInitialRootPassword(t *testing.T) {
	t.Parallel()
	old, err := bcrypt.GenerateFromPassword([]byte("old"), bcrypt.MinCost)
	require.NoError(t, err)

	for want, root := range map[string]*pb.AuthUserAddRequest{
		"new": nil,
		"old": {Name: "root", HashedPassword: base64.StdEncoding.EncodeToString(old)},
	} {
		m, lines := serveObserved(t, configWithRoot(t, root))
		hash, err := m.storage.state.Users().PasswordHash("root")
		stop(t, m)

		require.NoError(t, err, "authentication is on when the member is ready")
		require.NoError(t, bcrypt.CompareHashAndPassword(hash, []byte(want)))
		require.Equal(t, root != nil, lines.FilterMessageSnippet("keeps its existing password").Len() > 0)
	}
}

func TestInitialRootPasswordLocksNoOperatorOut(t *testing.T) {
	t.Parallel()
	cfg := configWithRoot(t, &pb.AuthUserAddRequest{Name: "root", Options: &authpb.UserAddOptions{NoPassword: true}})
	m, err := Open(t.Context(), cfg, zap.NewNop())
	require.NoError(t, err)

	select {
	case <-m.Done():
		require.ErrorIs(t, m.Err(), rootpassword.ErrRootLacksPassword)
	case <-m.Ready():
		stop(t, m)
		t.Fatal("the member serves")
	}
}

func TestInitialRootPasswordIsRefusedBeforeConversion(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	cfg := configWithRoot(t, &pb.AuthUserAddRequest{Name: "root", Options: &authpb.UserAddOptions{NoPassword: true}})
	open := *cfg
	open.RootPassword.Initial = ""
	etcdDirectory(t, &open)
	before := filesIn(t, walDirectory(cfg))

	m, err := Open(t.Context(), cfg, zap.NewNop())
	if err == nil {
		<-m.Done()
		err = m.Err()
	}
	require.ErrorIs(t, err, rootpassword.ErrRootLacksPassword)
	require.FileExists(t, databaseOf(cfg))
	require.Equal(t, before, filesIn(t, walDirectory(cfg)))
}
