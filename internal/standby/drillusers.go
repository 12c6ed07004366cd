package standby

import (
	"bytes"
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"maps"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// A drill serves a copy of the source's keys, so a credential that the source withdraws must end in
// the drill too. The drill's clients may change users themselves. So the leader does not copy the
// source's users, but repeats their changes as ordinary requests.

// grants are the users and roles of a site.
type grants struct {
	userRoles map[string][]string
	roles     map[string][]auth.Permission

	// passwords has the hashes by user. It is nil while authentication is off, and for etcd, which
	// reveals them only in a snapshot.
	passwords map[string][]byte
}

func grantsOf(v *auth.View) *grants {
	g := &grants{userRoles: map[string][]string{}, roles: map[string][]auth.Permission{}}
	if v.Enabled() {
		g.passwords = map[string][]byte{}
	}
	for _, name := range v.UserNames() {
		g.userRoles[name], _ = v.UserRoles(name) // the user exists
		if v.Enabled() {
			g.passwords[name], _ = v.PasswordHash(name) // nil if it has none
		}
	}
	for _, name := range v.RoleNames() {
		g.roles[name], _ = v.RolePermissions(name) // the role exists
	}
	return g
}

// followUsers repeats the source's changes of users and roles in a drill, until ctx ends.
func (l *leader) followUsers(ctx context.Context) {
	var source *link
	defer func() { source.close() }()

	follower := &usersFollower{leader: l, known: grantsOf(l.State.Users())}
	var warned time.Time
	for ctx.Err() == nil {
		var p *position
		var err error
		source, p, err = l.keepAsking(ctx, source, l.State.Site().Other.Endpoints, l.askUsersVersion)
		if err == nil {
			err = cmp.Or(l.closeDrill(ctx, p.Auth.Enabled), follower.catchUp(ctx, source, p))
		} else if remote.NeedsOtherLogin(err) { // only a source with authentication asks for one
			err = errors.Join(err, l.closeDrill(ctx, true))
		}

		pause := upkeepInterval
		if err != nil && ctx.Err() == nil {
			pause = max(pause, pauseAfter(err))
			if time.Since(warned) > warnInterval {
				warned = time.Now()
				l.Logger.Warn("this drill cannot follow the users of its source", zap.String("error", describe(err)))
			}
		}
		deadline.Sleep(ctx, pause)
	}
}

// closeDrill makes a drill refuse requests for keys while its source has authentication that the
// drill has never had. The drill cannot follow, because it gets no new users. Nor does it help if a
// client turns authentication on afterwards, because any client can.
func (l *leader) closeDrill(ctx context.Context, sourceHasUsers bool) error {
	f := l.State.Site().Following
	isClosed := sourceHasUsers && !f.BeganWithUsers && (f.IsClosed || !l.State.Users().Enabled())
	if isClosed == f.IsClosed {
		return nil
	}
	return l.change(ctx, func(r *site.Record) { r.Following.IsClosed = isClosed })
}

// askUsersVersion returns a position of the source with its field Auth.
func (l *leader) askUsersVersion(ctx context.Context, to *link) (*position, error) {
	p, err := to.readPosition(ctx, protocol.SitePosition, question{From: l.address()})
	switch {
	case err != nil:
		return nil, err
	case p.Cluster != l.State.Site().Other.Cluster:
		return nil, errors.New("the source is now another cluster")
	case p.isEtcd:
		ctx, cancel := context.WithTimeout(ctx, requestTimeout)
		defer cancel()
		p.Auth, err = to.readEtcdUsersVersion(ctx)
	}
	return p, err
}

// usersFollower is the state of followUsers.
type usersFollower struct {
	*leader

	// known has the source's users at the auth revision in revision. Until they are read, revision
	// is 0, and known has the drill's own users.
	known    *grants
	revision uint64
}

// catchUp repeats the changes of the source, which has had the position p.
func (f *usersFollower) catchUp(ctx context.Context, source *link, p *position) error {
	if p.Auth.Revision == f.revision {
		return nil
	}
	next, err := f.readGrants(ctx, source)
	if err != nil {
		return err
	}

	// If the drill has had this revision already, the differences are the drill's own changes.
	if p.Auth.Revision != f.State.Site().Following.SourceUsers {
		changes := listUserChanges(f.known, next)
		if f.revision == 0 { // a difference may also be a withdrawal by the drill's clients
			changes = slices.DeleteFunc(changes, grantsAccess)
		}
		for _, req := range changes {
			if err := f.Proposer.ChangeUsers(ctx, req); err != nil {
				return err
			}
		}
		if err := f.change(ctx, func(r *site.Record) { r.Following.SourceUsers = p.Auth.Revision }); err != nil {
			return err
		}
	} else if again, err := f.askUsersVersion(ctx, source); err != nil || again.Auth.Revision != p.Auth.Revision {
		return err // next may have later changes, which must not be skipped
	}
	f.known, f.revision = next, p.Auth.Revision
	return nil
}

// grantsAccess reports whether a request of listUserChanges gives a client more access.
func grantsAccess(req *pb.InternalRaftRequest) bool {
	_, liftsRevocation := auth.ParseRevocation(req.GetAuthRoleDelete().GetRole())
	return liftsRevocation || req.AuthUserGrantRole != nil || req.AuthRoleGrantPermission != nil
}

func (l *leader) readGrants(ctx context.Context, source *link) (*grants, error) {
	if source.isEtcd.Load() {
		return source.readEtcdGrants(ctx)
	}
	p, err := source.readPosition(ctx, protocol.SiteAttach, question{From: l.address()})
	if err != nil {
		return nil, err
	}

	var records engine.Batch
	if err := site.ReadPairs(p.Users, records.Put); err != nil {
		return nil, err
	}
	users, err := auth.LoadRecords(records.Ops())
	if err != nil {
		return nil, err
	}
	return grantsOf(users), nil
}

func (l *link) readEtcdGrants(ctx context.Context) (*grants, error) {
	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	client := pb.NewAuthClient(l)
	g := &grants{userRoles: map[string][]string{}, roles: map[string][]auth.Permission{}}

	users, err := client.UserList(ctx, &pb.AuthUserListRequest{})
	if err != nil {
		return nil, err
	}
	for _, name := range users.GetUsers() {
		user, err := client.UserGet(ctx, &pb.AuthUserGetRequest{Name: name})
		if err != nil {
			return nil, err
		}
		g.userRoles[name] = user.GetRoles()
	}

	roles, err := client.RoleList(ctx, &pb.AuthRoleListRequest{})
	if err != nil {
		return nil, err
	}
	for _, name := range roles.GetRoles() {
		role, err := client.RoleGet(ctx, &pb.AuthRoleGetRequest{Role: name})
		if err != nil {
			return nil, err
		}
		g.roles[name] = nil
		for _, p := range role.GetPerm() {
			g.roles[name] = append(g.roles[name],
				auth.Permission{Access: auth.Access(p.GetPermType()), Key: p.GetKey(), End: p.GetRangeEnd()})
		}
	}
	return g, nil
}

// listUserChanges returns the requests that repeat the changes from before to after. It adds no
// user. It leaves root's role alone, so that the operator can end the drill.
func listUserChanges(before, after *grants) (all []*pb.InternalRaftRequest) {
	for _, name := range slices.Sorted(maps.Keys(after.roles)) {
		if _, existed := before.roles[name]; !existed {
			all = append(all, &pb.InternalRaftRequest{AuthRoleAdd: &pb.AuthRoleAddRequest{Name: name}})
		}
		if name != auth.RootRole {
			all = append(all, listPermissionChanges(name, before.roles[name], after.roles[name])...)
		}
	}

	for _, name := range slices.Sorted(maps.Keys(before.userRoles)) {
		roles, stays := after.userRoles[name]
		if stays && after.passwords != nil && !bytes.Equal(before.passwords[name], after.passwords[name]) {
			all = append(all, &pb.InternalRaftRequest{AuthUserChangePassword: &pb.AuthUserChangePasswordRequest{
				Name: name, HashedPassword: base64.StdEncoding.EncodeToString(after.passwords[name]),
			}})
		}
		switch {
		case name == auth.RootUser:
		case stays:
			all = append(all, listRoleChanges(name, before.userRoles[name], roles)...)
		default:
			all = append(all, &pb.InternalRaftRequest{AuthUserDelete: &pb.AuthUserDeleteRequest{Name: name}})
		}
	}

	for _, name := range slices.Sorted(maps.Keys(before.roles)) {
		if _, stays := after.roles[name]; !stays && name != auth.RootRole {
			all = append(all, &pb.InternalRaftRequest{AuthRoleDelete: &pb.AuthRoleDeleteRequest{Role: name}})
		}
	}
	return all
}

func listRoleChanges(user string, before, after []string) (all []*pb.InternalRaftRequest) {
	for _, role := range after {
		if !slices.Contains(before, role) {
			grant := &pb.AuthUserGrantRoleRequest{User: user, Role: role}
			all = append(all, &pb.InternalRaftRequest{AuthUserGrantRole: grant})
		}
	}
	for _, role := range before {
		if !slices.Contains(after, role) {
			revoke := &pb.AuthUserRevokeRoleRequest{Name: user, Role: role}
			all = append(all, &pb.InternalRaftRequest{AuthUserRevokeRole: revoke})
		}
	}
	return all
}

// listPermissionChanges revokes before it grants, because a revocation covers all kinds of access
// to its range.
func listPermissionChanges(role string, before, after []auth.Permission) (all []*pb.InternalRaftRequest) {
	has := func(list []auth.Permission, p auth.Permission) bool {
		return slices.ContainsFunc(list, func(other auth.Permission) bool {
			return other.Access == p.Access && bytes.Equal(other.Key, p.Key) && bytes.Equal(other.End, p.End)
		})
	}
	for _, p := range before {
		if !has(after, p) {
			revoke := &pb.AuthRoleRevokePermissionRequest{Role: role, Key: p.Key, RangeEnd: p.End}
			all = append(all, &pb.InternalRaftRequest{AuthRoleRevokePermission: revoke})
		}
	}
	for _, p := range after {
		if !has(before, p) {
			permission := &authpb.Permission{PermType: authpb.Permission_Type(p.Access), Key: p.Key, RangeEnd: p.End}
			grant := &pb.AuthRoleGrantPermissionRequest{Name: role, Perm: permission}
			all = append(all, &pb.InternalRaftRequest{AuthRoleGrantPermission: grant})
		}
	}
	return all
}
