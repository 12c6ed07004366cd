package compat

import (
	"context"
	"slices"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// realm is a server with users, for a scenario with requests of several users.
type realm struct {
	*Recorder
	tokens   map[string]string // by user; forgotten when users or roles change
	revision uint64            // of users and roles, 0 if it must be asked for
}

// caller is a client with its credentials.
type caller struct {
	name string
	conn *grpc.ClientConn // nil for the scenario's own
	// metadata returns the metadata of the next request, as keys and values. It is called before
	// each request, and may be nil.
	metadata func(*realm) []string
	omitted  string // the path of a method that tryAll leaves out
}

var nobody = caller{name: "nobody"}

// signedIn returns a caller that sends a valid token of a user, in the metadata key that clients
// use.
func signedIn(user string) caller {
	return caller{name: user, metadata: func(w *realm) []string { return []string{"token", w.token(user)} }}
}

// withMetadata returns a caller that sends the same metadata with every request.
func withMetadata(name string, pairs ...string) caller {
	return caller{name: name, metadata: func(*realm) []string { return pairs }}
}

// password returns the password of a user.
func password(user string) string { return "secret of " + user }

// login returns a new token of a user.
func (r *realm) login(user string) (string, error) {
	ctx, cancel := context.WithTimeout(r.ctx, answerDeadline)
	defer cancel()
	resp, err := pb.NewAuthClient(r.conn).Authenticate(ctx, &pb.AuthenticateRequest{
		Name:     user,
		Password: password(user),
	})
	return resp.GetToken(), err
}

// token returns a token of a user that is valid for the present users and roles.
func (r *realm) token(user string) string {
	if t, ok := r.tokens[user]; ok {
		return t
	}
	t, err := r.login(user)
	if err != nil {
		r.notef("! %s cannot log in: %s", user, renderError(err))
		return "none"
	}
	r.tokens[user] = t
	return t
}

// authRevision returns the revision of users and roles. The request needs no permission.
func (r *realm) authRevision() uint64 {
	if r.revision == 0 {
		resp, err := pb.NewAuthClient(r.conn).AuthStatus(r.ctx, &pb.AuthStatusRequest{})
		if err != nil {
			r.fatalf("ask for the auth revision: %v", err)
		}
		r.revision = resp.AuthRevision
	}
	return r.revision
}

// clearCache removes the cached tokens and revision. It must be called after a change of users or
// roles.
func (r *realm) clearCache() { r.tokens, r.revision = map[string]string{}, 0 }

// callAs sends a request as a caller and records the outcome. It returns the response, or nil after
// an error. For a stream it returns the first response.
func (r *realm) callAs(c caller, m rpc, req proto.Message) proto.Message {
	r.notef("> %s: %s %s", c.name, m.name(), r.text.render(req))
	ctx, cancel := context.WithTimeout(r.ctx, answerDeadline)
	defer cancel()
	if c.metadata != nil {
		ctx = metadata.AppendToOutgoingContext(ctx, c.metadata(r)...)
	}
	conn := c.conn
	if conn == nil {
		conn = r.conn
	}
	resp, err := callOnce(ctx, conn, m, req)
	if err != nil {
		r.notef("! %s", renderError(err))
		return nil
	}
	if m.service() == "Auth" {
		r.clearCache()
	}
	// etcd writes its storage version seconds after the start.
	switch m := resp.(type) {
	case *pb.StatusResponse:
		m.StorageVersion = ""
	case *pb.SnapshotResponse:
		m.Version = ""
	}
	r.notef("< %s", r.text.render(resp))
	return resp
}

// callAllAs sends unary requests as a caller.
func (r *realm) callAllAs(c caller, reqs ...proto.Message) {
	for _, req := range reqs {
		m, ok := rpcOf(req)
		if !ok {
			r.fatalf("no unary method takes a %T", req)
		}
		r.callAs(c, m, req)
	}
}

// callAsRoot sends unary requests as root, whether authentication is on or not. It records only
// errors.
func (r *realm) callAsRoot(reqs ...proto.Message) {
	ctx, needsLogin := r.ctx, true
	for _, req := range reqs {
		if needsLogin {
			ctx = asRoot(r.ctx, r.conn)
		}
		if _, err := invoke(ctx, r.conn, req); err != nil {
			r.notef("! root cannot %T: %s", req, renderError(err))
		}

		// A change of users or roles can end the token.
		m, _ := rpcOf(req)
		needsLogin = m.service() == "Auth"
	}
	r.clearCache()
}

func userAdd(name string) *pb.AuthUserAddRequest {
	return &pb.AuthUserAddRequest{Name: name, Password: password(name)}
}

func roleAdd(name string) *pb.AuthRoleAddRequest { return &pb.AuthRoleAddRequest{Name: name} }

func grantRole(user, role string) *pb.AuthUserGrantRoleRequest {
	return &pb.AuthUserGrantRoleRequest{User: user, Role: role}
}

func revokeRole(user, role string) *pb.AuthUserRevokeRoleRequest {
	return &pb.AuthUserRevokeRoleRequest{Name: user, Role: role}
}

func permit(role string, kind authpb.Permission_Type, key, end string) *pb.AuthRoleGrantPermissionRequest {
	return &pb.AuthRoleGrantPermissionRequest{Name: role,
		Perm: &authpb.Permission{PermType: kind, Key: []byte(key), RangeEnd: bytesOrNil(end)}}
}

func forbid(role, key, end string) *pb.AuthRoleRevokePermissionRequest {
	return &pb.AuthRoleRevokePermissionRequest{Role: role, Key: []byte(key), RangeEnd: bytesOrNil(end)}
}

// users are the users of a realm. Each has the role of its name, unless its comment says otherwise.
var users = []string{
	"root", "reader", "writer", "foreign", "open",
	"joined", // reader and upper: two roles whose ranges join
	"roleless",
	"victim",  // the user that tests change and delete
	"deleted", // removed before auth is on
}

// awaitClusterVersion waits until the members have agreed on the version of the cluster. etcd does
// so in the background after it is ready, and crashes when it is asked for a downgrade before.
func (r *Recorder) awaitClusterVersion() {
	r.awaitCondition("the cluster has a version", func() bool {
		_, err := pb.NewMaintenanceClient(r.conn).Downgrade(r.ctx, downgrade(pb.DowngradeRequest_VALIDATE, "3.6"))
		return err == nil
	})
}

// newRealm fills a server with keys, leases, users and roles, and turns auth on.
func newRealm(r *Recorder) *realm {
	r.awaitCondition("the member is published", func() bool {
		members, err := pb.NewClusterClient(r.conn).MemberList(r.ctx, &pb.MemberListRequest{})
		return err == nil && r.published(members.Members)
	})
	r.awaitClusterVersion()
	if r.cluster != nil {
		r.awaitConnected() // or the answers to changes of members would depend on the time
	}
	w := &realm{Recorder: r}
	w.clearCache()
	const (
		read  = authpb.READ
		write = authpb.WRITE
		both  = authpb.READWRITE
	)
	w.callAsRoot(realmKeys()...)
	for _, role := range []string{"root", "reader", "writer", "foreign", "open", "upper", "spare"} {
		w.callAsRoot(roleAdd(role))
	}
	w.callAsRoot(
		permit("reader", read, "a", "c"), permit("writer", write, "a", "c"), permit("foreign", both, "x", "z"),
		permit("open", both, "a", all), permit("upper", both, "c", "e"), permit("spare", read, "s", ""),
	)
	for _, user := range users {
		w.callAsRoot(userAdd(user))
		if slices.Contains([]string{"root", "reader", "writer", "foreign", "open"}, user) {
			w.callAsRoot(grantRole(user, user))
		}
	}
	w.callAsRoot(grantRole("joined", "reader"), grantRole("joined", "upper"), grantRole("victim", "spare"),
		&pb.AuthUserAddRequest{Name: "nopassword", Options: &authpb.UserAddOptions{NoPassword: true}},
		grantRole("nopassword", "reader"),
		&pb.AuthUserDeleteRequest{Name: "deleted"}, &pb.AuthEnableRequest{})
	return w
}

// realmKeys returns the requests that create the keys and leases of a realm.
func realmKeys() []proto.Message {
	var out []proto.Message
	for id := leaseOfB; id <= leaseMixed; id++ {
		out = append(out, &pb.LeaseGrantRequest{ID: id, TTL: 100_000 + 10_000*id})
	}
	return append(out, put("a", "1"), putLease("b", "2", leaseOfB), putLease("b1", "3", leaseMixed), put("c", "4"),
		put("b/elect/4b", "boss"), putLease("x", "5", leaseOfX), putLease("y", "6", leaseMixed))
}

// Leases of a realm, and one that does not exist.
const (
	leaseOfB   = int64(71)
	leaseOfX   = int64(72)
	leaseEmpty = int64(73)
	leaseMixed = int64(74) // its keys are in ranges of different users
	noLease    = int64(99)
)

// service is the method's service: KV.
func (r rpc) service() string {
	service, _, _ := strings.Cut(r.name(), "/")
	return service
}
