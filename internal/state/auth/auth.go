// Package auth stores users, roles and their permissions, checks access to keys, and authenticates
// requests.
//
// Users and roles are replicated: a Table belongs to the applier and changes only by applied
// entries, in the same order on every member. The table holds one immutable View and replaces it
// with each change, so that readers on other goroutines check permissions without a lock and
// without an allocation. Stored records are byte for byte those of etcd.
//
// Tokens and verified passwords are not replicated: each member keeps its own, and the changes of
// its Table say which of them become invalid. The clock, the files and the randomness of tokens are
// arguments. bcrypt and signatures use their own randomness, and the Table uses neither. The
// package starts no goroutine.
//
// The error texts are etcd's, because some of them reach clients unchanged.
package auth

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"go.etcd.io/etcd/api/v3/authpb"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// Errors that reject a request. Every member returns the same one.
var (
	// ErrNotEnabled says that users cannot authenticate because auth is off.
	ErrNotEnabled = errors.New("auth: authentication is not enabled")
	// ErrRootUserNotFound and ErrRootRoleNotFound refuse to turn auth on: no user would be allowed
	// to turn it off again.
	ErrRootUserNotFound = errors.New("auth: root user does not exist")
	ErrRootRoleNotFound = errors.New("auth: root user does not have root role")
	// ErrUserEmpty says that a name or an identity is missing.
	ErrUserEmpty    = errors.New("auth: user name is empty")
	ErrUserExists   = errors.New("auth: user already exists")
	ErrUserNotFound = errors.New("auth: user not found")
	ErrRoleEmpty    = errors.New("auth: role name is empty")
	ErrRoleExists   = errors.New("auth: role already exists")
	ErrRoleNotFound = errors.New("auth: role not found")
	// ErrRoleNotGranted says that the user does not hold the role.
	ErrRoleNotGranted = errors.New("auth: role is not granted to the user")
	// ErrPermissionNotGiven says that a request to grant a permission holds none.
	ErrPermissionNotGiven = errors.New("auth: permission not given")
	// ErrPermissionNotGranted says that the role has no permission with exactly that key and end.
	ErrPermissionNotGranted = errors.New("auth: permission is not granted to the role")
	// ErrInvalidManagement says that a change would lock out every administrator, or that a range
	// is empty.
	ErrInvalidManagement = errors.New("auth: invalid auth management")
	// ErrPermissionDenied says that the user lacks the permission for the request.
	ErrPermissionDenied = errors.New("auth: permission denied")
	// ErrOldRevision says that users or roles changed after the identity was established.
	ErrOldRevision = errors.New("auth: revision in header is old")
	// ErrInvalidCredentials says that there is no such user or that the password is wrong, without
	// telling which.
	ErrInvalidCredentials = errors.New("auth: authentication failed, invalid user ID or password")
	// ErrNoPasswordUser says that the user can authenticate by certificate only.
	ErrNoPasswordUser = errors.New("auth: authentication failed, password was given for no password user")
)

// MaxNameBytes is the longest name of a new user or role. It is the longest key in etcd's file
// (bbolt v1.5.0, bucket.go: MaxKeySize). An etcd member crashes when it applies a longer one.
// Entries and records of versions without this limit stay valid.
const MaxNameBytes = 32768

// ErrNameTooLong says that a name is longer than MaxNameBytes.
var ErrNameTooLong = errors.New("auth: the name is too long")

// ValidateName refuses the name of a new user or role that is too long, before it enters the log.
func ValidateName(name string) error {
	if len(name) > MaxNameBytes {
		return ErrNameTooLong
	}
	return nil
}

// ErrCorrupt says that a stored record cannot be decoded. The member must stop.
var ErrCorrupt = errors.New("auth: corrupt record")

// RootUser and RootRole have every permission. Neither can be deleted while auth is on.
const (
	RootUser = "root"
	RootRole = "root"
)

// Access is the kind of access that a permission allows. Its values are those of
// authpb.Permission_Type.
type Access int32

// The kinds of access. A stored permission may have another value, which allows nothing.
const (
	Read Access = iota
	Write
	ReadWrite
)

// Permission allows an access to a key or to a range of keys.
type Permission struct {
	Access Access

	// Key and End are the range, as in requests: no End for one key, an End of one zero byte for
	// all keys from Key on.
	Key, End []byte
}

// Identity is the user that sent a request, and the revision of the auth table at which the user
// was authenticated. The zero value means that the request is not authenticated. An identity from a
// certificate may have an empty name, but its revision is not 0.
type Identity struct {
	User     string
	Revision uint64
}

// ForwardedCaller identifies the original caller of a request that one member sends to another: by
// the caller's token or, without one, by the user name in the caller's certificate.
type ForwardedCaller struct{ Token, User string }

// Login is an applied request to authenticate.
type Login struct {
	User string

	// Revision is the revision of the table when the request was applied.
	Revision uint64

	// Prefix is the random part of a simple token, chosen by the proposer; empty if it issues no
	// such tokens. Index is the raft index of the entry.
	Prefix string
	Index  uint64
}

// ChangeKind says how a change of the table affects tokens and passwords.
type ChangeKind uint8

// The kinds of changes.
const (
	// Authenticated: a user logged in; Login is set.
	Authenticated ChangeKind = iota
	// CredentialsChanged: a user was deleted or got another password. The user's tokens and cached
	// passwords end. Login.User is set.
	CredentialsChanged
	// Reset: auth was turned off, or the table was loaded from an engine. All tokens and cached
	// passwords end.
	Reset
)

// Change is a change of the table that affects issued tokens or verified passwords.
type Change struct {
	Kind  ChangeKind
	Login Login
}

// Keys in engine.TableAuth; etcd's names.
const (
	enabledKey  = "authEnabled"
	revisionKey = "authRevision"
)

// The stored records, in etcd's encoding:
//
//	+---------------+--------------+    +-------------------+
//	| TableAuth     | authEnabled  | -> | 1 B: 0 or 1       |
//	| TableAuth     | authRevision | -> | revision, 8 B BE  |
//	| TableAuthUser | name         | -> | authpb.User       |
//	| TableAuthRole | name         | -> | authpb.Role       |
//	+---------------+--------------+    +-------------------+

// putEnabled stores whether auth is on.
func putEnabled(b *engine.Batch, enabled bool) {
	value := []byte{0}
	if enabled {
		value[0] = 1
	}
	b.Put(engine.TableKey(engine.TableAuth, []byte(enabledKey)), value)
}

func putRevision(b *engine.Batch, revision uint64) {
	b.Put(engine.TableKey(engine.TableAuth, []byte(revisionKey)), binary.BigEndian.AppendUint64(nil, revision))
}

func (u *user) key() []byte { return engine.TableKey(engine.TableAuthUser, []byte(u.name)) }

// encode returns the stored record of a user.
func (u *user) encode() ([]byte, error) {
	m := &authpb.User{Name: []byte(u.name), Password: u.password, Roles: u.roles}
	if !u.lacksOptions {
		m.Options = &authpb.UserAddOptions{NoPassword: u.noPassword}
	}
	value, err := proto.Marshal(m)
	if err != nil {
		return nil, fmt.Errorf("auth: encode user %q: %w", u.name, err)
	}
	return value, nil
}

// decodeUser decodes the stored record of a user. key is the user's name.
func decodeUser(key, value []byte) (*user, error) {
	var m authpb.User
	if err := proto.Unmarshal(value, &m); err != nil {
		return nil, fmt.Errorf("%w: user %q: %w", ErrCorrupt, key, err)
	}
	if string(m.GetName()) != string(key) {
		return nil, fmt.Errorf("%w: the record of user %q holds user %q", ErrCorrupt, key, m.GetName())
	}

	roles := m.GetRoles()
	slices.Sort(roles) // a role is looked up by binary search
	return &user{
		name:         string(key),
		password:     m.GetPassword(),
		roles:        roles,
		noPassword:   m.GetOptions().GetNoPassword(),
		lacksOptions: m.Options == nil,
	}, nil
}

func (r *role) key() []byte { return engine.TableKey(engine.TableAuthRole, []byte(r.name)) }

// encode returns the stored record of a role.
func (r *role) encode() ([]byte, error) {
	m := &authpb.Role{Name: []byte(r.name)}
	for _, p := range r.permissions {
		m.KeyPermission = append(m.KeyPermission,
			&authpb.Permission{PermType: authpb.Permission_Type(p.Access), Key: p.Key, RangeEnd: p.End})
	}

	value, err := proto.Marshal(m)
	if err != nil {
		return nil, fmt.Errorf("auth: encode role %q: %w", r.name, err)
	}
	return value, nil
}

// decodeRole decodes the stored record of a role. key is the role's name.
func decodeRole(key, value []byte) (*role, error) {
	var m authpb.Role
	if err := proto.Unmarshal(value, &m); err != nil {
		return nil, fmt.Errorf("%w: role %q: %w", ErrCorrupt, key, err)
	}
	if string(m.GetName()) != string(key) {
		return nil, fmt.Errorf("%w: the record of role %q holds role %q", ErrCorrupt, key, m.GetName())
	}

	r := &role{name: string(key)}
	for _, p := range m.GetKeyPermission() {
		r.permissions = append(r.permissions,
			Permission{Access: Access(p.GetPermType()), Key: p.GetKey(), End: p.GetRangeEnd()})
	}
	r.deriveSpans()
	return r, nil
}

// get reads a value of TableAuth. It returns nil if the key does not exist.
func get(s engine.Snapshot, key string) ([]byte, error) {
	value, err := s.Get(engine.TableKey(engine.TableAuth, []byte(key)))
	if errors.Is(err, engine.ErrNotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("auth: load %s: %w", key, err)
	}
	return value, nil
}

// scan calls fn for each record of a table. Key and value are valid only within the call.
func scan(s engine.Snapshot, table byte, fn func(key, value []byte) error) error {
	var bad error
	lo, hi := engine.TableRange(table)
	err := s.Scan(lo, hi, false, func(k, v []byte) bool {
		bad = fn(k[1:], v)
		return bad == nil
	})
	if err != nil {
		return fmt.Errorf("auth: load: %w", err)
	}
	return bad
}

// load reads whether auth is on, the revision, and all roles and users from an engine into an empty
// view. It reads the roles first, because the permissions of users are derived from them.
func (v *View) load(s engine.Snapshot) error {
	enabled, err := get(s, enabledKey)
	if err != nil {
		return err
	}
	switch {
	case enabled == nil: // auth was never turned on
	case len(enabled) == 1 && enabled[0] <= 1:
		v.enabled = enabled[0] == 1
	default:
		return fmt.Errorf("%w: %s is %x, neither 00 nor 01", ErrCorrupt, enabledKey, enabled)
	}

	revision, err := get(s, revisionKey)
	if err != nil {
		return err
	}
	switch len(revision) {
	case 0: // users and roles were never changed
	case 8:
		v.revision = binary.BigEndian.Uint64(revision)
	default:
		return fmt.Errorf("%w: %s is %x, not 8 bytes long", ErrCorrupt, revisionKey, revision)
	}

	// A new table starts at revision 1, because an Identity with revision 0 is not authenticated.
	v.revision = max(v.revision, 1)

	if err := scan(s, engine.TableAuthRole, func(key, value []byte) error {
		r, err := decodeRole(key, value)
		if err != nil {
			return err
		}
		v.roles = append(v.roles, r)
		if revocation, ok := ParseRevocation(r.name); ok {
			v.revocations = append(v.revocations, revocation)
		}
		return nil
	}); err != nil {
		return err
	}
	slices.SortFunc(v.revocations, compareRevocations)

	return scan(s, engine.TableAuthUser, func(key, value []byte) error {
		u, err := decodeUser(key, value)
		if err != nil {
			return err
		}
		v.derivePermissions(u)
		v.users = append(v.users, u)
		return nil
	})
}
