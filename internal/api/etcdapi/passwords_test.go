package etcdapi

import (
	"encoding/base64"
	"strings"
	"testing"

	dto "github.com/prometheus/client_model/go"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/crypto/bcrypt"
)

func TestEmptyPasswords(t *testing.T) {
	s := newSecured(t)
	add := func(name, password string) error {
		return errorOf(s.auth.UserAdd(s.root, &pb.AuthUserAddRequest{Name: name, Password: password}))
	}
	change := func(password, hashed string) error {
		return errorOf(s.auth.UserChangePassword(s.root,
			&pb.AuthUserChangePasswordRequest{Name: "u", Password: password, HashedPassword: hashed}))
	}
	hash := func(password string) string {
		text, err := bcrypt.GenerateFromPassword([]byte(password), bcrypt.MinCost)
		require.NoError(t, err)
		return base64.StdEncoding.EncodeToString(text)
	}

	// A user can have an empty password, but not log in. bcrypt takes the others for the same.
	require.NoError(t, add("old", ""))
	for _, password := range []string{"", "\x00", strings.Repeat("\x00", 72) + "x"} {
		_, err := s.auth.Authenticate(s.ctx, &pb.AuthenticateRequest{Name: "old", Password: password})
		requireText(t, rpctypes.ErrGRPCAuthFailed, err)
	}

	s.services.options.StrictSecurity = true
	for _, err := range []error{
		add("new", ""), add("new", "\x00"), change("", ""), change("\x00", ""), change("", hash("")),
	} {
		requireText(t, errEmptyPassword, err)
	}

	require.NoError(t, errorOf(s.auth.UserAdd(s.root,
		&pb.AuthUserAddRequest{Name: "new", Options: &authpb.UserAddOptions{NoPassword: true}})))
	require.NoError(t, change("", hash("other")))
	s.login("u", "other")
}

func TestFailedLoginsAreCounted(t *testing.T) {
	s := newSecured(t)
	for _, name := range []string{"u", "n", "unknown"} {
		require.Error(t, errorOf(s.auth.Authenticate(s.ctx, &pb.AuthenticateRequest{Name: name, Password: "wrong"})))
	}
	s.login("u", "pu")

	var counted dto.Metric
	require.NoError(t, s.services.metrics.failedLogins.Write(&counted))
	require.InDelta(t, 3, counted.GetCounter().GetValue(), 0)
}
