package auth

import (
	"bytes"
	"encoding/base64"
	"slices"
	"sort"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// Table is the users and roles as the applier changes them. It is not safe for concurrent use; its
// views are.
//
// A method that takes a batch adds its writes to the batch and raises the revision by 1, unless its
// comment says otherwise. If it returns an error, neither the table nor the batch has changed. The
// errors that its comment lists reject the request. Any other error means that a record cannot be
// encoded, and the member must stop.
type Table struct {
	// view is the current view. A change copies it, and clones each slice before modifying it,
	// because other goroutines may still read the old view.
	view *View

	// changes has the changes since the last call of DrainChanges.
	changes []Change
}

// Load reads the table from an engine. A table that was never changed has the revision 1, which is
// stored only with the first change. The first call of DrainChanges reports a Reset.
//
// Errors: ErrCorrupt or an error of the engine. In both cases the member must stop.
func Load(s engine.Snapshot) (*Table, error) {
	v := &View{}
	if err := v.load(s); err != nil {
		return nil, err
	}

	// Older signed tokens may belong to a former password, see View.CheckToken.
	v.minTokenRevision = v.revision
	return &Table{view: v, changes: []Change{{Kind: Reset}}}, nil
}

// CurrentView returns the current view of the table.
func (t *Table) CurrentView() *View { return t.view }

// DrainChanges returns the changes since the last call, in order. After each turn the applier
// passes them to Tokens and Passwords, before clients get their responses.
func (t *Table) DrainChanges() []Change {
	c := t.changes
	t.changes = nil
	return c
}

// commit raises the revision of next and makes it the table's view.
func (t *Table) commit(b *engine.Batch, next *View) {
	next.revision++
	putRevision(b, next.revision)
	t.view = next
}

// Enable turns auth on and does not raise the revision. If it is on already, nothing changes.
//
// Errors: ErrRootUserNotFound; ErrRootRoleNotFound if the root user lacks the root role.
func (t *Table) Enable(b *engine.Batch) error {
	if t.view.enabled {
		return nil
	}
	u := t.view.findUser(RootUser)
	switch {
	case u == nil:
		return ErrRootUserNotFound
	case !u.root:
		return ErrRootRoleNotFound
	}

	next := *t.view
	next.enabled = true
	putEnabled(b, true)
	t.view = &next
	return nil
}

// Disable turns auth off and ends all tokens. If it is off already, nothing changes.
func (t *Table) Disable(b *engine.Batch) {
	if !t.view.enabled {
		return
	}

	next := *t.view
	next.enabled = false
	putEnabled(b, false)
	t.commit(b, &next)

	// This follows commit, which raises the revision. Other goroutines cannot see next yet.
	next.minTokenRevision = next.revision
	t.changes = append(t.changes, Change{Kind: Reset})
}

// Authenticate applies a login. The member that has proposed the login has verified the password.
// Nothing is stored, and the revision does not change. prefix and index become parts of the token,
// see Login.
//
// Errors: ErrNotEnabled; ErrInvalidCredentials if the user is gone or has no password.
func (t *Table) Authenticate(name, prefix string, index uint64) (Login, error) {
	if !t.view.enabled {
		return Login{}, ErrNotEnabled
	}
	u := t.view.findUser(name)
	if u == nil || u.noPassword {
		return Login{}, ErrInvalidCredentials
	}

	// The name comes from the record, so that all tokens of a user share one copy of it.
	l := Login{User: u.name, Revision: t.view.revision, Prefix: prefix, Index: index}
	t.changes = append(t.changes, Change{Authenticated, l})
	return l, nil
}

// UserAdd adds a user. password is bcrypt's hash of the password in standard base64, as in log
// entries. If noPassword is set, the user can authenticate by certificate only, and password is
// ignored.
//
// Errors: ErrUserEmpty; ErrUserExists; ErrNoPasswordUser for a password that is not base64.
func (t *Table) UserAdd(b *engine.Batch, name, password string, noPassword bool) error {
	if name == "" {
		return ErrUserEmpty
	}
	i, found := slices.BinarySearchFunc(t.view.users, name, compareUserName)
	if found {
		return ErrUserExists
	}

	// A deleted user may have had the same name. credentialsRevision lets View.CheckAuthenticated
	// and View.CheckToken recognize the tokens of that user.
	u := &user{
		name:                name,
		noPassword:          noPassword,
		credentialsRevision: t.view.revision + 1, // t.commit raises the revision to this value
	}
	if err := u.setPassword(password); err != nil {
		return err
	}
	value, err := u.encode()
	if err != nil {
		return err
	}

	b.Put(u.key(), value)
	next := *t.view
	next.users = slices.Insert(slices.Clone(next.users), i, u)
	t.commit(b, &next)
	return nil
}

// setPassword sets the hash of a user's password, which is given as for UserAdd. It ignores the
// password if the user has noPassword set.
func (u *user) setPassword(password string) error {
	u.password = nil
	if u.noPassword {
		return nil
	}

	var err error
	if u.password, err = base64.StdEncoding.DecodeString(password); err != nil {
		return ErrNoPasswordUser // as on members that run etcd: all members must return the same error
	}
	return nil
}

// UserDelete removes a user and ends the tokens issued to it.
//
// Errors: ErrInvalidManagement for the root user while auth is on; ErrUserNotFound.
func (t *Table) UserDelete(b *engine.Batch, name string) error {
	if t.view.enabled && name == RootUser {
		return ErrInvalidManagement
	}
	i, found := slices.BinarySearchFunc(t.view.users, name, compareUserName)
	if !found {
		return ErrUserNotFound
	}

	b.Delete(t.view.users[i].key())
	next := *t.view
	next.users = slices.Delete(slices.Clone(next.users), i, i+1)
	t.commit(b, &next)

	t.credentialsChanged(name)
	return nil
}

func (t *Table) credentialsChanged(name string) {
	t.changes = append(t.changes, Change{CredentialsChanged, Login{User: name}})
}

// UserChangePassword replaces a user's password, which is given as for UserAdd, and ends the user's
// tokens. If password is empty, no password matches afterwards. A user that was added with
// noPassword gets no password.
//
// Errors: ErrUserNotFound; ErrNoPasswordUser for a password that is not base64.
func (t *Table) UserChangePassword(b *engine.Batch, name, password string) error {
	err := t.updateUser(b, name, func(u *user) error {
		u.credentialsRevision = t.view.revision + 1
		return u.setPassword(password)
	})
	if err != nil {
		return err
	}
	t.credentialsChanged(name)
	return nil
}

// UserGrantRole grants a role to a user. If the user already has the role, nothing changes. The
// root role can be granted even if it does not exist.
//
// Errors: ErrUserNotFound, ErrRoleNotFound.
func (t *Table) UserGrantRole(b *engine.Batch, name, role string) error {
	u := t.view.findUser(name)
	switch {
	case u == nil:
		return ErrUserNotFound
	case role != RootRole && t.view.findRole(role) == nil:
		return ErrRoleNotFound
	case u.hasRole(role):
		return nil
	}

	return t.updateUser(b, name, func(u *user) error {
		u.roles = append(slices.Clone(u.roles), role)
		slices.Sort(u.roles)
		return nil
	})
}

// UserRevokeRole revokes a role from a user.
//
// Errors: ErrInvalidManagement for the root role of the root user while auth is on;
// ErrUserNotFound; ErrRoleNotGranted.
func (t *Table) UserRevokeRole(b *engine.Batch, name, role string) error {
	if t.view.enabled && name == RootUser && role == RootRole {
		return ErrInvalidManagement
	}
	return t.updateUser(b, name, func(u *user) error {
		if !u.hasRole(role) {
			return ErrRoleNotGranted
		}
		u.roles = removeName(u.roles, role)
		return nil
	})
}

// updateUser lets change modify a shallow copy of a user, and replaces the user with that copy.
// change must clone a slice before modifying it, because older views share it. If change returns an
// error, nothing is changed.
func (t *Table) updateUser(b *engine.Batch, name string, change func(*user) error) error {
	i, found := slices.BinarySearchFunc(t.view.users, name, compareUserName)
	if !found {
		return ErrUserNotFound
	}

	u := *t.view.users[i]
	if err := change(&u); err != nil {
		return err
	}
	value, err := u.encode()
	if err != nil {
		return err
	}

	b.Put(u.key(), value)
	t.view.derivePermissions(&u)
	next := *t.view
	next.users = slices.Clone(next.users)
	next.users[i] = &u
	t.commit(b, &next)
	return nil
}

func removeName(names []string, name string) []string {
	return slices.DeleteFunc(slices.Clone(names), func(n string) bool { return n == name })
}

// RoleAdd adds a role without permissions. Errors: ErrRoleEmpty, ErrRoleExists.
func (t *Table) RoleAdd(b *engine.Batch, name string) error {
	if name == "" {
		return ErrRoleEmpty
	}
	i, found := slices.BinarySearchFunc(t.view.roles, name, compareRoleName)
	if found {
		return ErrRoleExists
	}

	r := &role{name: name}
	value, err := r.encode()
	if err != nil {
		return err
	}

	b.Put(r.key(), value)
	next := *t.view
	next.roles = slices.Insert(slices.Clone(next.roles), i, r)
	next.updateRevocations(name)
	t.commit(b, &next)
	return nil
}

// RoleDelete removes a role, and revokes it from all users that have it.
//
// Errors: ErrInvalidManagement for the root role while auth is on; ErrRoleNotFound.
func (t *Table) RoleDelete(b *engine.Batch, name string) error {
	if t.view.enabled && name == RootRole {
		return ErrInvalidManagement
	}
	i, found := slices.BinarySearchFunc(t.view.roles, name, compareRoleName)
	if !found {
		return ErrRoleNotFound
	}

	next := *t.view
	next.roles = slices.Delete(slices.Clone(next.roles), i, i+1)
	next.updateRevocations(name)
	next.users = slices.Clone(next.users)

	// Collect the changed users in a separate batch, because b must not change if one of them
	// cannot be encoded.
	changed := engine.Batch{}
	for j, old := range next.users {
		if !old.hasRole(name) {
			continue
		}

		u := *old
		u.roles = removeName(u.roles, name)
		value, err := u.encode()
		if err != nil {
			return err
		}
		changed.Put(u.key(), value)
		next.derivePermissions(&u)
		next.users[j] = &u
	}

	b.Delete(t.view.roles[i].key())
	for _, op := range changed.Ops() {
		b.Put(op.Key, op.Value)
	}
	t.commit(b, &next)
	return nil
}

// RoleGrantPermission adds a permission to a role. If the role's first permission with the same key
// also has the same end, p replaces it. The revision rises even if p equals the replaced
// permission. p is nil if the request has no permission. The table keeps the slices of p.
//
// Errors: ErrPermissionNotGiven; ErrInvalidManagement for an empty key or range; ErrRoleNotFound.
func (t *Table) RoleGrantPermission(b *engine.Batch, name string, p *Permission) error {
	if p == nil {
		return ErrPermissionNotGiven
	}
	if _, hasKeys := newSpan(p.Key, p.End); !hasKeys {
		return ErrInvalidManagement
	}

	return t.updateRole(b, name, func(r *role) error {
		r.permissions = slices.Clone(r.permissions)

		// A role can have several permissions with the same key and different ends. As in etcd, p
		// is compared only with the first of them, which is at i. If a later one has the range of
		// p, the role gets a second permission for that range.
		i := sort.Search(len(r.permissions), func(i int) bool {
			return bytes.Compare(r.permissions[i].Key, p.Key) >= 0
		})
		hasKey := i < len(r.permissions) && bytes.Equal(r.permissions[i].Key, p.Key)
		if hasKey && bytes.Equal(r.permissions[i].End, p.End) {
			r.permissions[i].Access = p.Access
			return nil
		}

		// The order of equal keys decides which permission the next grant replaces, so that order
		// must be the same on all members. sort.Sort is not stable, but it is the function that
		// members of etcd use.
		r.permissions = append(r.permissions, *p)
		sort.Sort(byKey(r.permissions))
		return nil
	})
}

// byKey is sorted by sort.Sort as in etcd: other sort functions may order equal keys differently.
type byKey []Permission

func (k byKey) Len() int { return len(k) }

func (k byKey) Less(i, j int) bool { return bytes.Compare(k[i].Key, k[j].Key) < 0 }

func (k byKey) Swap(i, j int) { k[i], k[j] = k[j], k[i] }

// RoleRevokePermission revokes the permissions with exactly this key and end from a role.
//
// Errors: ErrRoleNotFound, ErrPermissionNotGranted.
func (t *Table) RoleRevokePermission(b *engine.Batch, name string, key, end []byte) error {
	return t.updateRole(b, name, func(r *role) error {
		kept := slices.DeleteFunc(slices.Clone(r.permissions), func(p Permission) bool {
			return bytes.Equal(p.Key, key) && bytes.Equal(p.End, end)
		})
		if len(kept) == len(r.permissions) {
			return ErrPermissionNotGranted
		}
		r.permissions = kept
		return nil
	})
}

// updateRole lets change modify a shallow copy of a role, and replaces the role with that copy. It
// also updates the permissions of the users that have the role. change must clone a slice before
// modifying it, because older views share it. If change returns an error, nothing is changed.
func (t *Table) updateRole(b *engine.Batch, name string, change func(*role) error) error {
	i, found := slices.BinarySearchFunc(t.view.roles, name, compareRoleName)
	if !found {
		return ErrRoleNotFound
	}

	r := *t.view.roles[i]
	if err := change(&r); err != nil {
		return err
	}
	value, err := r.encode()
	if err != nil {
		return err
	}

	b.Put(r.key(), value)
	r.deriveSpans()
	next := *t.view
	next.roles = slices.Clone(next.roles)
	next.roles[i] = &r
	next.updateRoleHolders(name)
	t.commit(b, &next)
	return nil
}

// updateRoleHolders recomputes the permissions of all users that have a role. v must be a new view
// that no other goroutine can see yet.
func (v *View) updateRoleHolders(role string) {
	v.users = slices.Clone(v.users)
	for i, old := range v.users {
		if old.hasRole(role) {
			u := *old
			v.derivePermissions(&u)
			v.users[i] = &u
		}
	}
}
