package rpcerr

import (
	"errors"
	"slices"
	"strings"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// ErrUserEmpty is in both lists. A client that has a user gets it if authentication was turned on
// after it connected, and a client without one gets it always.
var (
	loginErrors = []error{rpctypes.ErrUserEmpty, rpctypes.ErrInvalidAuthToken, rpctypes.ErrAuthOldRevision}
	userErrors  = []error{
		rpctypes.ErrUserEmpty, rpctypes.ErrAuthFailed, rpctypes.ErrPermissionDenied, rpctypes.ErrUserNotFound,
	}
)

// NeedsLogin reports whether a request lacks a valid token, so that a new login may help.
func NeedsLogin(err error) bool { return is(err, loginErrors...) }

// NeedsOtherUser reports whether the user is missing, unknown or not permitted, or the password is
// wrong. A client that logs in by itself cannot do more then.
func NeedsOtherUser(err error) bool { return is(err, userErrors...) }

// IsAboutUser reports whether a member has refused a request because of its user or token. That
// shows that the member answers.
func IsAboutUser(err error) bool { return NeedsLogin(err) || NeedsOtherUser(err) }

// IsDenied reports whether a request has failed at the check of its permissions. A member checks
// those of a linearizable read after it has caught up, so the error is as good as a result for a
// probe. A failed login proves less, because the client then never sends the read.
func IsDenied(err error) bool { return is(err, rpctypes.ErrUserEmpty, rpctypes.ErrPermissionDenied) }

// Mentioned returns the errors about users and tokens that a text mentions, or nil. It recovers
// them where only the text is left, as in an HTTP response or the reason of a canceled watch. Other
// callers should not use it, because a text can also quote a key or the error of another cluster.
func Mentioned(text string) error {
	var found []error
	for _, known := range slices.Concat(loginErrors, userErrors) {
		inEtcd35 := "auth: " + strings.TrimPrefix(known.Error(), "etcdserver: ")
		if strings.Contains(text, known.Error()) || strings.Contains(text, inEtcd35) {
			found = append(found, known)
		}
	}
	return errors.Join(found...)
}
