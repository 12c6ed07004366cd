package etcdapi

import (
	"context"
	"net/http"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/metadata"

	"github.com/dolmen-io/dolmen/internal/state/auth"
)

// Standing says which parts of the status page the sender of a request may see.
type Standing int

// The values of Standing. While authentication is off, every client is an Administrator.
const (
	WrongPassword Standing = iota
	Anonymous
	User
	Administrator
)

// StandingOf returns which parts of the status page the sender of r may see, and its user. It
// identifies the sender by a password, a token or a certificate. ctx must have the peer of the
// request. While authentication is off, every sender is an Administrator, and nothing is checked or
// audited.
//
// A password is verified against this member's users, without a login. So it works without a quorum
// and adds nothing to the raft log. Like a login, the check may wait for its turn to use bcrypt. If
// too many checks are waiting, it fails, and the sender is Anonymous.
//
// The audit log records a request with a password like a login, and one without like a read.
func (s *Services) StandingOf(ctx context.Context, r *http.Request) (Standing, auth.Identity) {
	users := s.member.Users()
	if !users.Enabled() {
		return Administrator, auth.Identity{}
	}

	var who auth.Identity
	var err error
	if name, password, found := r.BasicAuth(); found {
		who = users.Identity(name)
		err = s.verifyPassword(ctx, r.URL.Path, users, name, password)
	} else {
		// freshCaller identifies the sender like the caller of a gRPC method, so the token goes
		// into the metadata. It may consult a newer version of users, which then replaces ours.
		if token := strings.TrimPrefix(r.Header.Get("Authorization"), bearer); token != "" {
			ctx = metadata.NewIncomingContext(ctx, metadata.Pairs(rpctypes.TokenFieldNameGRPC, token))
		}
		err = s.auditCheck(ctx, r.URL.Path, nil, func(ctx context.Context) (err error) {
			who, users, err = s.freshCaller(ctx)
			return err
		})
	}

	switch {
	case isWrongPassword(err):
		return WrongPassword, auth.Identity{}
	case err != nil, s.checkSignedIn(users, who) != nil: // for example an invalid token, or none
		return Anonymous, auth.Identity{}
	case users.CheckAdmin(who) != nil:
		return User, who
	}
	return Administrator, who
}

// verifyPassword returns an error unless a user has this password. path is for the audit log.
func (s *Services) verifyPassword(ctx context.Context, path string, users *auth.View, name, password string) error {
	return s.auditCheck(ctx, path, &pb.AuthenticateRequest{Name: name}, func(ctx context.Context) error {
		return s.checkLogin(ctx, users, name, password)
	})
}
