package etcdapi

import (
	"context"
	"encoding/base64"
	"errors"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/rpc"
	"github.com/dolmen-io/dolmen/internal/state/auth"
)

var errEmptyPassword = status.Error(codes.InvalidArgument,
	"dolmen: --strict-security refuses an empty password; give a password, or add the user with --no-password")

// passwordClient returns the client that has sent a request, for the limits on how many passwords a
// client can have hashed.
func (s *Services) passwordClient(ctx context.Context) auth.Client {
	c := rpc.CallMetadataOf(ctx)
	return auth.Client{Address: rpc.ClientID(c, nil), User: s.User(c)}
}

// checkLogin returns an error unless a user has this password, and counts the failed logins.
func (s *Services) checkLogin(ctx context.Context, users *auth.View, name, password string) error {
	err := s.matchPassword(ctx, users, name, password)
	if isWrongPassword(err) {
		s.metrics.failedLogins.Inc()
	}
	return err
}

// matchPassword returns an error unless a user has this password.
func (s *Services) matchPassword(ctx context.Context, users *auth.View, name, password string) error {
	stored, err := users.PasswordHash(name)
	if err != nil {
		return err
	}
	if auth.IsEmptyPassword(password) {
		// Scripts give certificate users an empty password, and so does an unset variable. It gets
		// the error of a wrong one, so that the client does not learn whether the user has it.
		return auth.ErrInvalidCredentials
	}
	return s.credentials.Passwords.Verify(ctx, s.passwordClient(ctx), name, stored, password)
}

// isWrongPassword reports whether a login has failed because no user has its name and password.
func isWrongPassword(err error) bool {
	return errors.Is(err, auth.ErrInvalidCredentials) || errors.Is(err, auth.ErrNoPasswordUser)
}

// hashPassword returns the hash of a new password, in base64 for the raft log. With
// --strict-security, it refuses an empty password.
// stored is the user's present hash, or nil; see auth.Passwords.Rehash.
//
// Hashing takes much CPU time, so hashPassword checks beforehand that the client is an
// administrator. As in etcd, a password that is too long is refused even before that check.
func (s *Services) hashPassword(ctx context.Context, stored []byte, password string) (string, error) {
	if err := auth.ValidatePasswordLength(password); err != nil {
		return "", err
	}
	if err := s.authorizeAdmin(ctx); err != nil {
		return "", err
	}
	if s.options.StrictSecurity && auth.IsEmptyPassword(password) {
		return "", errEmptyPassword
	}

	hash, err := s.credentials.Passwords.Rehash(ctx, s.passwordClient(ctx), stored, password)
	if err != nil {
		return "", err
	}
	return base64.StdEncoding.EncodeToString(hash), nil
}

// checkHashedPassword checks a new password of the user name, which the client has hashed itself.
// hashed is in base64. Without --strict-security, it checks nothing. Otherwise it returns an error
// if the hash is missing or is that of the empty password. It first checks that the caller is an
// administrator, because a comparison with a hash takes as much CPU time as hashing.
func (s *Services) checkHashedPassword(ctx context.Context, name, hashed string) error {
	if !s.options.StrictSecurity {
		return nil
	}
	if err := s.authorizeAdmin(ctx); err != nil {
		return err
	}
	if hashed == "" {
		return errEmptyPassword
	}

	// The hash is that of the empty password if a login with that password would succeed. An error
	// of the decoding is ignored here, because the applier rejects a hash that is not base64.
	stored, _ := base64.StdEncoding.DecodeString(hashed)
	err := s.credentials.Passwords.Verify(ctx, s.passwordClient(ctx), name, stored, "")
	switch {
	case err == nil: // the empty password matches
		return errEmptyPassword
	case isWrongPassword(err): // the hash is that of another password
		return nil
	}
	return err
}
