package state

import (
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/lease"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// authorizer decides which keys and leases a user may access. The applier uses it for each entry,
// with the users and roles at that entry. Members also use it for requests that they answer from a
// view.
type authorizer struct {
	users    *auth.View
	leases   *lease.Table // nil if the keys of leases are not to be checked
	identity auth.Identity
}

// requestIdentity returns the user on whose behalf a request was proposed. The member that proposed
// the request has authenticated the user.
func requestIdentity(req *pb.InternalRaftRequest) auth.Identity {
	h := req.GetHeader()
	return auth.Identity{User: h.GetUsername(), Revision: h.GetAuthRevision()}
}

// authorizePut checks a put. If the put names a lease, the user also needs write access to the
// other keys of that lease. Attaching a key to a lease allows a client to have these keys deleted.
func (a *authorizer) authorizePut(r *pb.PutRequest) error {
	if err := a.users.CheckAccess(a.identity, r.GetKey(), nil, auth.Write); err != nil {
		return err
	}
	if err := a.authorizeLeaseKeys(r.GetLease(), auth.Write); err != nil {
		return err
	}
	if r.GetPrevKv() {
		return a.users.CheckAccess(a.identity, r.GetKey(), nil, auth.Read)
	}
	return nil
}

func (a *authorizer) authorizeRange(r *pb.RangeRequest) error {
	return a.users.CheckAccess(a.identity, r.GetKey(), r.GetRangeEnd(), auth.Read)
}

// authorizeDeleteRange checks a delete. It also needs read access if it returns the deleted
// key-values.
func (a *authorizer) authorizeDeleteRange(r *pb.DeleteRangeRequest) error {
	if err := a.users.CheckAccess(a.identity, r.GetKey(), r.GetRangeEnd(), auth.Write); err != nil {
		return err
	}
	if r.GetPrevKv() {
		return a.users.CheckAccess(a.identity, r.GetKey(), r.GetRangeEnd(), auth.Read)
	}
	return nil
}

// authorizeTxn checks all compares and the operations of both branches, also of the branch that is
// not executed. Otherwise the result could reveal something about keys that the user must not read.
func (a *authorizer) authorizeTxn(r *pb.TxnRequest) error {
	for _, c := range r.GetCompare() {
		if err := a.users.CheckAccess(a.identity, c.GetKey(), c.GetRangeEnd(), auth.Read); err != nil {
			return err
		}
	}
	if err := a.authorizeOps(r.GetSuccess()); err != nil {
		return err
	}
	return a.authorizeOps(r.GetFailure())
}

// authorizeOps checks the operations of one branch of a transaction.
func (a *authorizer) authorizeOps(ops []*pb.RequestOp) error {
	for _, op := range ops {
		var err error
		switch t := op.GetRequest().(type) {
		case *pb.RequestOp_RequestRange:
			err = a.authorizeRange(t.RequestRange)
		case *pb.RequestOp_RequestPut:
			err = a.authorizePut(t.RequestPut)
		case *pb.RequestOp_RequestDeleteRange:
			err = a.authorizeDeleteRange(t.RequestDeleteRange)
		case *pb.RequestOp_RequestTxn:
			err = a.authorizeTxn(t.RequestTxn)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// authorizeLeaseKeys checks whether the user may access every key of a lease; the lease 0 stands
// for none. Administrators pass without this check, even with an old token, which CheckAccess would
// refuse.
func (a *authorizer) authorizeLeaseKeys(id int64, kind auth.Access) error {
	if id == 0 || a.leases == nil || a.users.CheckAdmin(a.identity) == nil {
		return nil
	}

	return a.leases.CheckKeys(id, func(key, end []byte) error {
		return a.users.CheckAccess(a.identity, key, end, kind)
	})
}

// CheckTxn checks whether a user may execute a transaction. It does not check the keys of leases
// that puts name, because a view has no leases. This suffices for reads, and writes are checked
// again when they are applied. Errors are those of auth.View.CheckAccess.
func (v *View) CheckTxn(who auth.Identity, req *pb.TxnRequest) error {
	if !v.Auth.Enabled() {
		return nil
	}
	return (&authorizer{users: v.Auth, identity: who}).authorizeTxn(req)
}

// CheckLeaseKeys checks whether a user may access every key that is now attached to a lease. Errors
// are those of auth.View.CheckAccess.
func (s *State) CheckLeaseKeys(users *auth.View, who auth.Identity, id int64, kind auth.Access) error {
	return (&authorizer{users: users, leases: s.Leases(), identity: who}).authorizeLeaseKeys(id, kind)
}

// authorizeRequest checks whether the user of a request may access the keys that it reads or
// writes, including those attached to a lease that it puts a key on or revokes. It returns nil if
// authentication is off, and for all other kinds of requests. Those are checked by authorizeAdmin,
// or by the member that proposes them.
func (s *State) authorizeRequest(req *pb.InternalRaftRequest) error {
	users := s.users.CurrentView()
	if !users.Enabled() {
		return nil
	}

	a := &authorizer{users: users, leases: s.leases, identity: requestIdentity(req)}
	switch {
	case req.Put != nil:
		return a.authorizePut(req.Put)
	case req.Txn != nil:
		return a.authorizeTxn(req.Txn)
	case req.DeleteRange != nil:
		return a.authorizeDeleteRange(req.DeleteRange)
	case req.LeaseRevoke != nil:
		return a.authorizeLeaseKeys(req.LeaseRevoke.GetID(), auth.Write)
	case req.Range != nil:
		return a.authorizeRange(req.Range)
	}
	return nil
}

// authorizeAdmin checks whether the user of a request about users and roles may make it. It accepts
// requests of other kinds.
func (s *State) authorizeAdmin(req *pb.InternalRaftRequest) error {
	switch {
	case req.AuthEnable != nil, req.AuthDisable != nil, req.AuthUserAdd != nil, req.AuthUserDelete != nil,
		req.AuthUserChangePassword != nil, req.AuthUserGrantRole != nil, req.AuthUserRevokeRole != nil,
		req.AuthUserList != nil, req.AuthRoleList != nil, req.AuthRoleAdd != nil, req.AuthRoleDelete != nil,
		req.AuthRoleGrantPermission != nil, req.AuthRoleRevokePermission != nil:
		return s.users.CurrentView().CheckAdmin(requestIdentity(req))
	case req.AuthUserGet != nil:
		return s.users.CurrentView().CheckUserGet(requestIdentity(req), req.AuthUserGet.GetName())
	case req.AuthRoleGet != nil:
		return s.users.CurrentView().CheckRoleGet(requestIdentity(req), req.AuthRoleGet.GetRole())
	}
	return nil
}

// applyAuth executes a request about authentication, users or roles. known is false for any other
// request. index is the index of the entry, which becomes a part of simple tokens. After an error,
// the caller must discard res, whose Response may be set nevertheless.
func (s *State) applyAuth(req *pb.InternalRaftRequest, index uint64) (res request.Result, known bool, err error) {
	res.Revision = s.store.CurrentRevision()
	switch {
	case req.AuthStatus != nil:
		v := s.users.CurrentView()
		res.Response = AuthStatusResponse{Enabled: v.Enabled(), Revision: v.Revision()}
	case req.Authenticate != nil:
		res.Response, err = s.users.Authenticate(req.Authenticate.GetName(), req.Authenticate.GetSimpleToken(), index)
	case req.AuthEnable != nil:
		err = s.users.Enable(&s.batch)
	case req.AuthDisable != nil:
		s.users.Disable(&s.batch)
	default:
		// The request is about users, about roles, or about neither. The function that knows the
		// request also sets res.Response, if the request has a response.
		known, err = s.applyUsers(req, &res)
		if !known {
			known, err = s.applyRoles(req, &res)
		}
		return res, known, classifyError(err)
	}
	return res, true, classifyError(err)
}

// applyUsers executes a request about users. known is false for any other request. A request that
// reads sets res.Response, which is valid only if err is nil.
func (s *State) applyUsers(req *pb.InternalRaftRequest, res *request.Result) (known bool, err error) {
	b := &s.batch
	switch {
	case req.AuthUserAdd != nil:
		r := req.AuthUserAdd
		err = s.users.UserAdd(b, r.GetName(), r.GetHashedPassword(), r.GetOptions().GetNoPassword())
	case req.AuthUserDelete != nil:
		err = s.users.UserDelete(b, req.AuthUserDelete.GetName())
	case req.AuthUserChangePassword != nil:
		r := req.AuthUserChangePassword
		err = s.users.UserChangePassword(b, r.GetName(), r.GetHashedPassword())
	case req.AuthUserGrantRole != nil:
		err = s.users.UserGrantRole(b, req.AuthUserGrantRole.GetUser(), req.AuthUserGrantRole.GetRole())
	case req.AuthUserRevokeRole != nil:
		err = s.users.UserRevokeRole(b, req.AuthUserRevokeRole.GetName(), req.AuthUserRevokeRole.GetRole())
	case req.AuthUserGet != nil:
		var roles []string
		roles, err = s.users.CurrentView().UserRoles(req.AuthUserGet.GetName())
		res.Response = NamesResponse{Names: roles}
	case req.AuthUserList != nil:
		res.Response = NamesResponse{Names: s.users.CurrentView().UserNames()}
	default:
		return false, nil
	}
	return true, err
}

// applyRoles executes a request about roles. known is false for any other request. A request that
// reads sets res.Response, which is valid only if err is nil.
func (s *State) applyRoles(req *pb.InternalRaftRequest, res *request.Result) (known bool, err error) {
	b := &s.batch
	switch {
	case req.AuthRoleAdd != nil:
		err = s.users.RoleAdd(b, req.AuthRoleAdd.GetName())
	case req.AuthRoleDelete != nil:
		err = s.users.RoleDelete(b, req.AuthRoleDelete.GetRole())
	case req.AuthRoleGrantPermission != nil:
		r := req.AuthRoleGrantPermission
		var p *auth.Permission
		if given := r.GetPerm(); given != nil {
			p = &auth.Permission{
				Access: auth.Access(given.GetPermType()),
				Key:    given.GetKey(),
				End:    given.GetRangeEnd(),
			}
		}
		err = s.users.RoleGrantPermission(b, r.GetName(), p)
	case req.AuthRoleRevokePermission != nil:
		r := req.AuthRoleRevokePermission
		err = s.users.RoleRevokePermission(b, r.GetRole(), r.GetKey(), r.GetRangeEnd())
	case req.AuthRoleGet != nil:
		var permissions []auth.Permission
		permissions, err = s.users.CurrentView().RolePermissions(req.AuthRoleGet.GetRole())
		res.Response = PermissionsResponse{Permissions: permissions}
	case req.AuthRoleList != nil:
		res.Response = NamesResponse{Names: s.users.CurrentView().RoleNames()}
	default:
		return false, nil
	}
	return true, err
}
