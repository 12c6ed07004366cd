package auth

import (
	"encoding/base64"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/cockroachdb/datadriven"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/memory"
	"github.com/dolmen-io/dolmen/internal/testkit/crashfs"
)

func open(t *testing.T) engine.Engine {
	e, err := memory.Open("test", memory.Options{Files: crashfs.New(crashfs.Options{})})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, e.Close()) })
	return e
}

func load(t *testing.T, e engine.Engine) (*Table, error) {
	s, err := e.Snapshot()
	require.NoError(t, err)
	defer func() { require.NoError(t, s.Close()) }()
	return Load(s)
}

// dump prints the contents of a view, including derived permissions.
func dump(v *View) string {
	var b strings.Builder
	fmt.Fprintf(&b, "enabled %v\n", v.enabled)
	for _, r := range v.roles {
		fmt.Fprintf(&b, "role %s:", r.name)
		for _, p := range r.permissions {
			fmt.Fprintf(&b, " %d[%q %q]", p.Access, p.Key, p.End)
		}
		b.WriteString("\n")
	}
	for _, u := range v.users {
		fmt.Fprintf(&b, "user %s: password %q none %v roles %q root %v read %s write %s\n",
			u.name, u.password, u.noPassword, u.roles, u.root, u.read, u.write)
	}
	return b.String()
}

func (ss spans) String() string {
	var b strings.Builder
	for _, s := range ss {
		if s.open {
			fmt.Fprintf(&b, "[%q ...)", s.lo)
		} else {
			fmt.Fprintf(&b, "[%q %q)", s.lo, s.hi)
		}
	}
	return "{" + b.String() + "}"
}

// scenario is a table with the engine below it.
type scenario struct {
	t      *testing.T
	engine engine.Engine
	table  *Table
}

func newScenario(t *testing.T) *scenario {
	e := open(t)
	table, err := load(t, e)
	require.NoError(t, err)
	return &scenario{t, e, table}
}

func arg(t *testing.T, d *datadriven.TestData, name string) (v string) {
	d.MaybeScanArgs(t, name, &v)
	return strings.ReplaceAll(v, `\0`, "\x00")
}

func (s *scenario) permission(d *datadriven.TestData) *Permission {
	if !d.HasArg("access") {
		return nil
	}
	p := &Permission{Key: []byte(arg(s.t, d, "key")), End: []byte(arg(s.t, d, "end"))}
	for i, name := range []string{"read", "write", "readwrite", "unknown"} {
		if arg(s.t, d, "access") == name {
			p.Access = Access(i)
		}
	}
	return p
}

func (s *scenario) change(d *datadriven.TestData, b *engine.Batch) error {
	name, role := arg(s.t, d, "name"), arg(s.t, d, "role")
	password := base64.StdEncoding.EncodeToString([]byte(arg(s.t, d, "password")))
	if d.HasArg("raw") {
		password = arg(s.t, d, "raw")
	}
	switch d.Cmd {
	case "enable":
		return s.table.Enable(b)
	case "disable":
		s.table.Disable(b)
		return nil
	case "authenticate":
		_, err := s.table.Authenticate(name, "prefix", 7)
		return err
	case "user-add":
		return s.table.UserAdd(b, name, password, d.HasArg("no-password"))
	case "user-delete":
		return s.table.UserDelete(b, name)
	case "change-password":
		return s.table.UserChangePassword(b, name, password)
	case "grant-role":
		return s.table.UserGrantRole(b, name, role)
	case "revoke-role":
		return s.table.UserRevokeRole(b, name, role)
	case "role-add":
		return s.table.RoleAdd(b, role)
	case "role-delete":
		return s.table.RoleDelete(b, role)
	case "grant":
		return s.table.RoleGrantPermission(b, role, s.permission(d))
	case "revoke":
		return s.table.RoleRevokePermission(b, role, []byte(arg(s.t, d, "key")), []byte(arg(s.t, d, "end")))
	}
	d.Fatalf(s.t, "unknown command %s", d.Cmd)
	return nil
}

// run applies a command and prints the revision, the error, and the changes for tokens. After every
// change the table loaded from the engine must be the same; a rejection must change nothing.
func (s *scenario) run(d *datadriven.TestData) string {
	if out, ok := s.ask(d); ok {
		return out
	}
	var b engine.Batch
	old := s.table.CurrentView()
	before := dump(old)
	s.table.DrainChanges()
	err := s.change(d, &b)
	require.Equal(s.t, before, dump(old), "%s: a view changed", d.Pos)
	now := s.table.CurrentView()
	out := fmt.Sprintf("revision %d\n", now.Revision())
	if err != nil {
		out = err.Error() + "\n"
		require.Same(s.t, old, now, "%s", d.Pos)
		require.Zero(s.t, b.Len(), "%s", d.Pos)
	}
	if now.Revision() == old.Revision() {
		require.LessOrEqual(s.t, b.Len(), 1, "%s", d.Pos)
	}
	for _, c := range s.table.DrainChanges() {
		out += fmt.Sprintf("%s %+v\n", []string{"authenticated", "credentials changed", "reset"}[c.Kind], c.Login)
	}
	require.NoError(s.t, s.engine.Commit(&b))
	again, err := load(s.t, s.engine)
	require.NoError(s.t, err)
	require.Equal(s.t, dump(now), dump(again.CurrentView()), "%s", d.Pos)
	require.Equal(s.t, now.Revision(), again.CurrentView().Revision(), "%s", d.Pos)
	return out
}

func (s *scenario) ask(d *datadriven.TestData) (string, bool) {
	v := s.table.CurrentView()
	name, role := arg(s.t, d, "name"), arg(s.t, d, "role")
	who := v.Identity(name)
	if d.HasArg("revision") {
		d.ScanArgs(s.t, "revision", &who.Revision)
	}
	var err error
	switch d.Cmd {
	case "dump":
		return dump(v), true
	case "list":
		return fmt.Sprintf("users %q roles %q\n", v.UserNames(), v.RoleNames()), true
	case "user":
		var roles []string
		if roles, err = v.UserRoles(name); err == nil {
			return fmt.Sprintf("%q admin %v\n", roles, v.IsAdmin(name)), true
		}
	case "role":
		var permissions []Permission
		if permissions, err = v.RolePermissions(role); err == nil {
			var out strings.Builder
			for _, p := range permissions {
				fmt.Fprintf(&out, "%d %q %q\n", p.Access, p.Key, p.End)
			}
			return out.String(), true
		}
	case "password":
		var stored []byte
		if stored, err = v.PasswordHash(name); err == nil {
			return fmt.Sprintf("%q\n", stored), true
		}
	case "check":
		p := s.permission(d)
		err = v.CheckAccess(who, p.Key, p.End, p.Access)
	case "check-admin":
		err = v.CheckAdmin(who)
	case "check-signed-in":
		err = v.CheckAuthenticated(who)
	case "check-user-get":
		err = v.CheckUserGet(who, arg(s.t, d, "of"))
	case "check-role-get":
		err = v.CheckRoleGet(who, role)
	default:
		return "", false
	}
	if err != nil {
		return err.Error() + "\n", true
	}
	return "allowed\n", true
}

func TestScenarios(t *testing.T) {
	datadriven.Walk(t, "testdata", func(t *testing.T, path string) {
		s := newScenario(t)
		datadriven.RunTest(t, path, func(_ *testing.T, d *datadriven.TestData) string { return s.run(d) })
	})
}

func TestLoadReportsReset(t *testing.T) {
	table, err := load(t, open(t))
	require.NoError(t, err)
	require.Equal(t, []Change{{Kind: Reset}}, table.DrainChanges())
	require.Empty(t, table.DrainChanges())
	require.Equal(t, uint64(1), table.CurrentView().Revision())
	require.False(t, table.CurrentView().Enabled())
	require.Nil(t, table.CurrentView().findUser("root"))
}

func TestUnencodableNameChangesNothing(t *testing.T) {
	e := open(t)
	table, err := load(t, e)
	require.NoError(t, err)
	var b engine.Batch
	require.NoError(t, table.RoleAdd(&b, "bad\xff"))
	require.NoError(t, table.UserAdd(&b, "u", "", true))
	view, ops := table.CurrentView(), b.Len()
	err = table.UserGrantRole(&b, "u", "bad\xff")
	require.ErrorContains(t, err, `auth: encode user "u"`)
	require.Same(t, view, table.CurrentView())
	require.Equal(t, ops, b.Len())
}

func TestLoadRefusesDamage(t *testing.T) {
	for name, c := range map[string]struct {
		table byte
		key   string
		value string
	}{
		"enabled":            {engine.TableAuth, enabledKey, "\x02"},
		"enabled too long":   {engine.TableAuth, enabledKey, "\x01\x01"},
		"revision too short": {engine.TableAuth, revisionKey, "\x01"},
		"user":               {engine.TableAuthUser, "u", "\x0a"},
		"user's name":        {engine.TableAuthUser, "u", "\x0a\x01v"},
		"role":               {engine.TableAuthRole, "r", "\x0a"},
		"role's name":        {engine.TableAuthRole, "r", "\x0a\x01s"},
	} {
		e := open(t)
		var b engine.Batch
		b.Put(engine.TableKey(c.table, []byte(c.key)), []byte(c.value))
		require.NoError(t, e.Commit(&b))
		_, err := load(t, e)
		require.ErrorIs(t, err, ErrCorrupt, name)
	}
}

// failing is a snapshot whose reads fail from a given one on.
type failing struct {
	engine.Snapshot
	reads, failAt int
}

var errDisk = errors.New("disk on fire")

func (f *failing) Get(key []byte) ([]byte, error) {
	if f.reads++; f.reads > f.failAt {
		return nil, errDisk
	}
	return f.Snapshot.Get(key)
}

func (f *failing) Scan(lo, hi []byte, reverse bool, fn func(k, v []byte) bool) error {
	if f.reads++; f.reads > f.failAt {
		return errDisk
	}
	return f.Snapshot.Scan(lo, hi, reverse, fn)
}

func TestLoadReportsFailures(t *testing.T) {
	s, err := open(t).Snapshot()
	require.NoError(t, err)
	defer s.Close()
	for i := range 4 {
		_, err := Load(&failing{Snapshot: s, failAt: i})
		require.ErrorIs(t, err, errDisk, "read %d", i)
	}
	_, err = Load(&failing{Snapshot: s, failAt: 4})
	require.NoError(t, err)
}

// TestRandomChangesSurviveRestart: after any changes, the table in memory equals the one that a
// restart loads, including the derived permissions of all users, and the revision equals the number
// of changes.
func TestRandomChangesSurviveRestart(t *testing.T) {
	for seed := range uint64(20) {
		r := rand.New(rand.NewPCG(seed, 2))
		e := open(t)
		table, err := load(t, e)
		require.NoError(t, err)
		var b engine.Batch
		pick := func(names ...string) string { return names[r.IntN(len(names))] }
		user := func() string { return pick("root", "u", "v") }
		role := func() string { return pick("root", "r", "s") }
		key := func() []byte { return []byte(pick("a", "b", "c", "")) }
		end := func() []byte { return []byte(pick("b", "c", "\x00", "")) }
		password := base64.StdEncoding.EncodeToString([]byte("hash"))
		for step := range 300 {
			b.Reset()
			before := table.CurrentView()
			switch r.IntN(12) {
			case 0:
				err = table.Enable(&b)
			case 1:
				if err = nil; r.IntN(4) == 0 {
					table.Disable(&b)
				}
			case 2:
				err = table.UserAdd(&b, user(), password, r.IntN(2) == 0)
			case 3:
				err = table.UserDelete(&b, user())
			case 4:
				err = table.UserChangePassword(&b, user(), password)
			case 5:
				err = table.UserRevokeRole(&b, user(), role())
			case 6, 7:
				err = table.UserGrantRole(&b, user(), role())
			case 8:
				err = table.RoleAdd(&b, role())
			case 9:
				if err = nil; r.IntN(3) == 0 {
					err = table.RoleDelete(&b, role())
				}
			case 10:
				err = table.RoleRevokePermission(&b, role(), key(), end())
			case 11:
				err = table.RoleGrantPermission(&b, role(), &Permission{Access(r.IntN(3)), key(), end()})
			}
			at := fmt.Sprintf("seed %d step %d", seed, step)
			now := table.CurrentView()
			if err != nil {
				require.Same(t, before, now, at)
				require.Zero(t, b.Len(), at)
				continue
			}
			turnedOn := now.enabled && !before.enabled
			changed := now != before && !turnedOn
			require.Equal(t, changed, now.Revision() == before.Revision()+1, at)
			require.Equal(t, now != before, b.Len() > 0, at)
			require.NoError(t, e.Commit(&b))
			again, err := load(t, e)
			require.NoError(t, err, at)
			require.Equal(t, dump(now), dump(again.CurrentView()), at)
			require.Equal(t, now.Revision(), again.CurrentView().Revision(), at)
		}
		require.Greater(t, table.CurrentView().Revision(), uint64(50))
	}
}

func FuzzRecords(f *testing.F) {
	u := &user{name: "name", password: []byte("hash"), roles: []string{"a", "b"}, noPassword: true}
	value, err := u.encode()
	require.NoError(f, err)
	f.Add(value)
	r := &role{name: "name", permissions: []Permission{{Write, []byte("k"), []byte{0}}, {7, nil, nil}}}
	value, err = r.encode()
	require.NoError(f, err)
	f.Add(value)
	f.Fuzz(func(t *testing.T, value []byte) {
		if u, err := decodeUser([]byte("name"), value); err == nil {
			v := &View{}
			v.derivePermissions(u)
			again, err := u.encode()
			require.NoError(t, err)
			w, err := decodeUser([]byte("name"), again)
			require.NoError(t, err)
			v.derivePermissions(w)
			require.Equal(t, u, w)
		} else {
			require.ErrorIs(t, err, ErrCorrupt)
		}
		if r, err := decodeRole([]byte("name"), value); err == nil {
			again, err := r.encode()
			require.NoError(t, err)
			s, err := decodeRole([]byte("name"), again)
			require.NoError(t, err)
			require.Equal(t, r, s)
			for i := 1; i < len(r.read); i++ {
				require.Less(t, string(r.read[i-1].hi), string(r.read[i].lo))
			}
		} else {
			require.ErrorIs(t, err, ErrCorrupt)
		}
	})
}

func FuzzTokens(f *testing.F) {
	for _, seed := range []string{
		"", "simple", "jwt,sign-method=RS256,priv-key=k,ttl=5m", "AAAAAAAAAAAAAAAA.7", "a.b.c",
	} {
		f.Add(seed)
	}
	o, err := ParseTokenOptions("jwt,sign-method=HS256,priv-key=k")
	require.NoError(f, err)
	signed, err := NewTokens(TokenConfig{
		Options:  o,
		ReadFile: func(string) ([]byte, error) { return []byte("unknown"), nil },
	}, start())
	require.NoError(f, err)
	simple := newSimpleTokens(TokenConfig{})
	simple.ApplyChanges([]Change{login("u", "known", 7)}, start())
	f.Fuzz(func(t *testing.T, text string) {
		if _, err := ParseTokenOptions(text); err != nil {
			require.ErrorIs(t, err, ErrInvalidOptions)
		}
		_, err := signed.Identify(text, 1, start())
		require.ErrorIs(t, err, ErrInvalidToken)
		_, err = simple.Identify(text, 1, start())
		require.Equal(t, text == "known.7", err == nil)
		simple.RequiredIndex(text)
	})
}

// TestNewPasswordEndsSignedTokens: that holds also for requests that need no permission.
func TestNewPasswordEndsSignedTokens(t *testing.T) {
	table, err := load(t, open(t))
	require.NoError(t, err)
	b := &engine.Batch{}
	require.NoError(t, table.UserAdd(b, RootUser, "", false))
	require.NoError(t, table.UserGrantRole(b, RootUser, RootRole))
	require.NoError(t, table.Enable(b))
	token := table.CurrentView().Identity(RootUser)

	require.NoError(t, table.RoleAdd(b, "unrelated"))
	require.NoError(t, table.CurrentView().CheckAuthenticated(token))
	require.NoError(t, table.UserChangePassword(b, RootUser, "eA=="))
	require.ErrorIs(t, table.CurrentView().CheckAuthenticated(token), ErrOldRevision)
}
