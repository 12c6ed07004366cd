package etcdapi

import (
	"context"
	"errors"
	"math"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/metadata"

	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/rpc"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/auth"
)

// Credentials configures how users authenticate.
type Credentials struct {
	// Tokens issues and verifies tokens.
	Tokens auth.Tokens

	// Passwords hashes and verifies passwords.
	Passwords *auth.Passwords

	// CertificateNames says that the common name of a verified client certificate authenticates the
	// user with that name.
	CertificateNames bool

	// TrustsClusterKey reports whether clients can have certificates from a cluster key. It may be
	// nil if they cannot.
	TrustsClusterKey func() bool
}

const (
	// metadataGateway marks requests that come through the JSON gateway.
	metadataGateway = "grpcgateway-accept"
	bearer          = "Bearer "
)

// awaitToken waits until this member has applied the login that issued the token of a request.
// Until then, a valid token from another member would look unknown here. awaitToken does not wait
// if the request must not block, or if this member will not apply the login soon. It refuses no
// token: identifyCaller does that later.
//
// awaitToken must be called before the caller takes a view, for two reasons. The view must be new
// enough to have the user. And a request with a forged token, which may wait until it times out,
// must not hold a view meanwhile.
func (s *Services) awaitToken(ctx context.Context) {
	users := s.member.Users()
	if !users.Enabled() {
		return
	}

	// On the goroutine that reads the connection, the request must not wait. If its token is
	// unknown, identifyCaller returns request.ErrWouldBlock, and a worker runs the request again.
	if !request.MayBlock(ctx) {
		return
	}

	token, _ := rpc.Token(rpc.CallMetadataOf(ctx))
	loginIndex := s.credentials.Tokens.RequiredIndex(token)
	if loginIndex == 0 { // the token depends on no log entry
		return
	}
	if s.missesLogin(ctx) {
		// This member will not apply the login soon, so identifyCaller asks another member instead.
		return
	}

	if _, err := s.credentials.Tokens.Identify(token, users.Revision(), time.Now()); err == nil {
		return // this member knows the token already
	}

	// A token from before a restore can name a log entry that does not exist. AwaitAcknowledged
	// does not wait for such an entry, so the token is refused and the client logs in again. If the
	// request timed out instead, the client would keep using the token.
	_ = s.member.AwaitAcknowledged(ctx, loginIndex) // an unknown token is refused later
}

// readView calls awaitToken and returns the newest view, by which the caller of the request can
// then be identified. The caller must release the view.
func (s *Services) readView(ctx context.Context, linearizable bool) (*state.View, error) {
	s.awaitToken(ctx)
	return s.member.Read(ctx, linearizable)
}

// identifyCaller returns the identity of the user that has sent a request, by its token or its
// client certificate. users must be from a view that was taken after awaitToken. The identity is
// zero if authentication is off, or if the request has neither a token nor a certificate.
//
// Errors: auth.ErrInvalidToken, even if there is also a certificate. If the request must not block,
// the error is request.ErrWouldBlock instead, because awaitToken has not waited for the token.
//
// If this member will not apply the token's login soon, it asks another member; see
// identifyElsewhere.
func (s *Services) identifyCaller(ctx context.Context, users *auth.View) (auth.Identity, error) {
	if !users.Enabled() {
		return auth.Identity{}, nil // returns before CallMetadataOf, which allocates
	}

	who, err := s.identifyHere(ctx, users)
	if err != nil && !request.MayBlock(ctx) {
		return who, request.ErrWouldBlock
	}
	if err != nil && s.missesLogin(ctx) {
		return s.identifyElsewhere(ctx, users)
	}
	return who, err
}

// identifyMetadata does the work of identifyCaller. Authentication must be on.
func (s *Services) identifyMetadata(c rpc.CallMetadata, users *auth.View) (auth.Identity, error) {
	text, given := rpc.Token(c)
	if !given {
		return s.certificateIdentity(c, users), nil
	}
	return s.credentials.Tokens.Identify(text, users.Revision(), time.Now())
}

// User returns the name of the user that has sent a request, for limits and logs. The name is empty
// if the user is unknown.
func (s *Services) User(c rpc.CallMetadata) string {
	users := s.member.Users()
	if !users.Enabled() {
		return ""
	}
	who, _ := s.identifyMetadata(c, users)
	return who.User
}

// certificateIdentity returns the identity of the user whose name is the common name of the client
// certificate. It is zero without a verified certificate, or if certificates do not identify users.
// It is also zero for requests through the JSON gateway, because their certificate is that of the
// gateway.
//
// A revoked certificate has no identity either. Its connection stays open for up to a second, in
// which a new user may get its name.
func (s *Services) certificateIdentity(c rpc.CallMetadata, users *auth.View) auth.Identity {
	name, found := s.certificateUser(c)
	if !found {
		return auth.Identity{}
	}
	if at, found := users.RevokedAt(name); found && certificateIssue(c).IsRevoked(at, time.Now()) {
		return auth.Identity{}
	}
	return users.Identity(name)
}

// certificateUser returns the name for certificateIdentity, and whether there is one.
func (s *Services) certificateUser(c rpc.CallMetadata) (name string, found bool) {
	if !s.credentials.CertificateNames {
		return "", false
	}
	if _, gateway := c.Field(metadataGateway); gateway {
		return "", false
	}
	return certificateName(c)
}

// caller returns the identity of the user that has sent a request, and the users and roles by which
// it was identified. See identifyCaller for the errors.
func (s *Services) caller(ctx context.Context) (auth.Identity, *auth.View, error) {
	s.awaitToken(ctx)
	users := s.member.Users()
	who, err := s.identifyCaller(ctx, users)
	return who, users, err
}

// authorizeAdmin returns an error unless the caller is an administrator or auth is off.
func (s *Services) authorizeAdmin(ctx context.Context) error {
	_, err := s.adminCaller(ctx)
	return err
}

// adminCaller is authorizeAdmin, but also returns the identity of the administrator. The identity
// is zero while authentication is off.
func (s *Services) adminCaller(ctx context.Context) (auth.Identity, error) {
	who, users, err := s.freshCaller(ctx)
	if err == nil {
		err = users.CheckAdmin(who)
	}
	return who, err
}

// freshCaller returns the user that has sent a request, and the current users and roles. Unlike
// Services.caller, it refuses an outdated signed token (JWT) of an administrator, with
// auth.ErrOldRevision. A token is outdated in two cases:
//   - It was issued before the cluster was restored from a backup, and so has a higher auth
//     revision than the cluster.
//   - auth.View.CheckToken refuses it, for example because the password has changed since. etcd
//     accepts such a token for administration until it expires.
//
// An identity that is returned with an error must not be used to authorize the request.
//
// Requests about users and roles, and those that need an administrator, use freshCaller.
func (s *Services) freshCaller(ctx context.Context) (auth.Identity, *auth.View, error) {
	who, users, err := s.caller(ctx)
	if err != nil {
		return who, users, err
	}
	if !users.IsAdmin(who.User) {
		return who, users, nil // the checks below apply only to the token of an administrator
	}

	if who.Revision > users.Revision() {
		// The token has a later auth revision than this member. Either the member lags, which the
		// linearizable read corrects, or the token was issued before the cluster was restored from
		// a backup.
		v, readErr := s.member.Read(ctx, linearizableRead)
		if readErr != nil {
			return who, users, readErr
		}
		users = v.Auth
		v.Release()
		if who.Revision > users.Revision() { // this member is up to date, so the token predates a restore
			return who, users, auth.ErrOldRevision
		}
	}
	return who, users, users.CheckToken(who)
}

// AuthorizeAdminPath returns an error unless a request for an HTTP path comes from an administrator
// or auth is off. token is "" if the request has none. The audit log records the decision with the
// path as its method: for BackupNowPath like a snapshot, and otherwise like a read.
func (s *Services) AuthorizeAdminPath(ctx context.Context, path, token string) error {
	if token != "" {
		ctx = metadata.NewIncomingContext(ctx, metadata.Pairs(rpctypes.TokenFieldNameGRPC, token))
	}

	if err := s.auditCheck(ctx, path, nil, s.authorizeAdmin); err != nil {
		// The text becomes the body of the HTTP response, so the gRPC code is left out.
		return errors.New(ErrorText(err))
	}
	return nil
}

// authorizeSignedIn returns an error unless the caller is authenticated or auth is off.
func (s *Services) authorizeSignedIn(ctx context.Context) error {
	who, users, err := s.caller(ctx)
	if err != nil {
		return err
	}
	return s.checkSignedIn(users, who)
}

// authorizeRead returns the identity of the caller, and an error unless the caller may read a
// range. users has the users and roles of the view from which the range will be read.
func (s *Services) authorizeRead(ctx context.Context, users *auth.View, key, end []byte) (auth.Identity, error) {
	who, err := s.identifyCaller(ctx, users)
	if err != nil {
		return who, err
	}
	return who, users.CheckAccess(who, key, end, auth.Read)
}

// checkAuthRevision returns an error if a caller was identified at another auth revision than that
// of the view from which a read is answered. users has the users and roles of the view.
//
// The permission checks refuse older auth revisions too, but they check nothing if a transaction
// has no operations. They do not refuse a later auth revision, which a signed token can have if it
// was issued before the cluster was restored from a backup.
func checkAuthRevision(who auth.Identity, users *auth.View) error {
	if who.Revision != 0 && who.Revision != users.Revision() {
		return auth.ErrOldRevision
	}
	return nil
}

// authorizeLeases returns an error unless the caller may access all keys that are attached to the
// leases.
func (s *Services) authorizeLeases(ctx context.Context, kind auth.Access, ids ...int64) error {
	check, err := s.leaseChecker(ctx, kind)
	for i := 0; err == nil && i < len(ids); i++ {
		err = check(ids[i])
	}
	return err
}

// leaseChecker identifies the caller and returns a function that returns an error unless the caller
// may access all keys that are attached to a lease. So several leases can be checked with one
// identification.
func (s *Services) leaseChecker(ctx context.Context, kind auth.Access) (check func(id int64) error, err error) {
	who, users, err := s.caller(ctx)
	if err == nil && !users.Enabled() {
		return func(int64) error { return nil }, nil
	}
	if err == nil {
		err = s.checkSignedIn(users, who)
	}
	return func(id int64) error { return s.leases.CheckKeys(users, who, id, kind) }, err
}

// propose proposes a request to the raft log in the name of its caller, and returns the result when
// the request is applied. If the request is rejected then, for example because a permission is
// missing, propose returns the rejection as an error.
func (s *Services) propose(ctx context.Context, req *pb.InternalRaftRequest) (request.Result, error) {
	who, _, err := s.caller(ctx)
	if err != nil {
		return request.Result{}, err
	}
	if res, err := s.proposeAs(ctx, who, req); !s.wasOvertaken(ctx, who.Revision, res) {
		return res, err
	}

	who.Revision = anyAuthRevision
	return s.proposeAs(ctx, who, req)
}

// anyAuthRevision is the auth revision of a repeated request. Dolmen and etcd reject only older
// revisions, so they check the request by the rights that its user has when it is applied. With the
// member's own revision, a series of changes would overtake each repetition at a distant member.
//
// A first attempt must not use it. Its rejection is what stops a member that lags from accepting
// a token which the cluster has withdrawn.
const anyAuthRevision = math.MaxInt64

// wasOvertaken reports whether a request was rejected only because a change of users or roles has
// entered the log before it. revision is the auth revision in the request. Such a request has had
// no effect, and is proposed once more, with anyAuthRevision. etcd leaves that to clients,
// but most do not repeat it, and so fail whenever an unrelated user is added.
//
// A signed token has a fixed revision, so its client must still log in again.
func (s *Services) wasOvertaken(ctx context.Context, revision uint64, res request.Result) bool {
	if res.Err == nil || !errors.Is(res.Err, auth.ErrOldRevision) {
		return false
	}
	who, _, err := s.caller(ctx)
	return err == nil && who.Revision > revision
}

// proposeAs is propose for a request whose caller is already identified.
func (s *Services) proposeAs(
	ctx context.Context, who auth.Identity, req *pb.InternalRaftRequest,
) (request.Result, error) {
	req.Header = &pb.RequestHeader{Username: who.User, AuthRevision: who.Revision}
	return s.proposeUnnamed(ctx, req)
}

// proposeUnnamed is propose for a request that needs no identity, or that already has a header.
func (s *Services) proposeUnnamed(ctx context.Context, req *pb.InternalRaftRequest) (request.Result, error) {
	res, err := s.member.Propose(ctx, req)
	if err == nil {
		err = res.Err
	}
	return res, err
}

// clientID returns the name under which a request counts towards the client limits.
func (s *Services) clientID(ctx context.Context) string {
	return rpc.ClientID(rpc.CallMetadataOf(ctx), s.User)
}
