package accounts

import (
	"fmt"
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/testkit/embedtest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

type fixture struct {
	*Client
	t *testing.T
}

func start(t *testing.T) fixture {
	client, err := clientv3.New(clientv3.Config{Endpoints: embedtest.Start(t, "--bcrypt-cost=4").Endpoints()})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, client.Close()) })
	return fixture{&Client{Auth: client, Timeout: time.Minute}, t}
}

func (f fixture) read() *Cluster {
	cluster, err := f.Read(f.t.Context())
	require.NoError(f.t, err)
	return cluster
}

func (f fixture) plan(text string, o Options) Plan {
	plan, err := NewPlan(f.read(), mustParse(f.t, text), o)
	require.NoError(f.t, err)
	return plan
}

func (f fixture) apply(text string, o Options) {
	_, err := f.Apply(f.t.Context(), f.plan(text, o).Steps)
	require.NoError(f.t, err)
}

func accessOf(s Set, user, key string) (access Access) {
	for _, role := range s.Users[user].Roles {
		for r, a := range s.Roles[role] {
			if r.contains(key) {
				access |= a
			}
		}
	}
	return access
}

// The user moves to another role, and its permissions change in each way. Those that begin at "s"
// share their key, so a grant cannot replace them.
const (
	before = `
authentication: off
users: {u: {roles: [old, both]}, gone: {roles: [old]}}
roles:
  old: [{access: readwrite, prefix: m/}, {access: write, key: swap}]
  both:
    - {access: read, key: swap}
    - {access: read, key: wide}
    - {access: readwrite, key: narrow}
    - {access: readwrite, key: s}
    - {access: readwrite, from: s, to: sb}
    - {access: readwrite, from: t, to: "t\0"}
    - {access: read, from: t, to: tb}
    - {access: read, key: dropped}`
	after = `
authentication: off
users: {u: {roles: [both, new]}}
roles:
  new: [{access: readwrite, prefix: m/}, {access: read, key: swap}]
  both:
    - {access: write, key: swap}
    - {access: readwrite, key: wide}
    - {access: read, key: narrow}
    - {access: read, key: s}
    - {access: write, from: s, to: sb}
    - {access: write, from: t, to: "t\0"}`
)

// TestInterruptedAtEachRequest: access that stays is never lost, and a second run completes the
// work.
func TestInterruptedAtEachRequest(t *testing.T) {
	slowtest.Skip(t)
	f, prune := start(t), Options{Prune: true}
	from, to := mustParse(t, before).Set, mustParse(t, after).Set
	for sent, isComplete := 0, false; !isComplete; sent++ {
		f.apply("users: {}", prune)
		f.apply(before, prune)
		require.Equal(t, from, f.read().Set)

		var requests []request
		for _, step := range f.plan(after, prune).Steps {
			requests = append(requests, step.requests...)
		}
		_, err := f.Apply(t.Context(), []Step{{requests: requests[:sent]}})
		require.NoError(t, err)
		isComplete = sent == len(requests)

		now := f.read().Set
		for _, key := range []string{"m/k", "swap", "wide", "narrow", "s", "sa", "t"} {
			stays := accessOf(from, "u", key) & accessOf(to, "u", key)
			require.Equal(t, stays, accessOf(now, "u", key)&stays, "%s after %d requests", key, sent)
		}
		if !isComplete {
			f.apply(after, prune)
		}
		require.Equal(t, to, f.read().Set, "after %d requests", sent)
		require.Empty(t, f.plan(after, prune).Steps)
	}
}

func TestOnlyPruneRemoves(t *testing.T) {
	f := start(t)
	f.apply(before, Options{})
	f.apply(after, Options{})
	plan, now := f.plan(after, Options{}), f.read()
	require.Empty(t, plan.Steps)
	require.Len(t, plan.Kept, len(f.plan(after, Options{Prune: true}).Steps))
	require.Contains(t, now.Users, "gone")
	for _, key := range []string{"narrow", "swap", "sa"} {
		require.Equal(t, ReadWrite, accessOf(now.Set, "u", key), key)
	}

	f.apply("users: {late: {}}", Options{})
	require.ErrorIs(t, f.CheckUnchanged(t.Context(), now), ErrChanged)
}

func TestReservedRolesAreHidden(t *testing.T) {
	f := start(t)
	for _, role := range []string{"root", auth.Revocation{Name: "u", Time: time.Now()}.Role()} {
		require.NoError(t, errorOf(f.Auth.RoleAdd(t.Context(), role)))
	}
	require.Empty(t, f.read().Roles)
}

func TestRefusals(t *testing.T) {
	have := &Cluster{Set: mustParse(t,
		"{authentication: on, users: {root: {roles: [root]}, ci: {roles: [root]}}, roles: {old: []}}").Set}
	const onlyRoot = "users: {root: {roles: [root]}}"
	for _, tc := range []struct {
		text, caller string
		want         error
	}{
		{"users: {ci: {roles: [root]}}", "ci", ErrLocksOut},
		{"users: {root: {}, ci: {roles: [root]}}", "ci", ErrLocksOut},
		{"users: {root: {roles: [root]}, ci: {}}", "ci", ErrLocksOut},
		{onlyRoot, "ci", ErrLocksOut},
		{onlyRoot, "", ErrLocksOut},
		{onlyRoot, "root", nil},
	} {
		_, err := NewPlan(have, mustParse(t, tc.text), Options{Prune: true, Caller: tc.caller})
		require.ErrorIs(t, err, tc.want, "%+v", tc)
	}

	_, err := NewPlan(&Cluster{}, mustParse(t, onlyRoot), Options{})
	require.ErrorIs(t, err, ErrLocksOut, "a new root with neither a password nor a certificate")
	_, err = NewPlan(&Cluster{}, mustParse(t, onlyRoot), Options{HasCertificate: true})
	require.NoError(t, err)

	file := mustParse(t, "users:\n  root:\n    roles:\n      - root\n      - old")
	_, err = NewPlan(have, file, Options{})
	require.NoError(t, err)
	_, err = NewPlan(have, file, Options{Prune: true})
	var mistake *FileError
	require.ErrorAs(t, err, &mistake)
	require.Equal(t, 5, mistake.Line)
}

// TestDeletionRevokes: the plan records the revocation, also if the member would not.
func TestDeletionRevokes(t *testing.T) {
	f := start(t)
	_, err := f.Auth.UserAddWithOptions(t.Context(), "shop", "", &clientv3.UserAddOptions{NoPassword: true})
	require.NoError(t, err)
	revocation := auth.Revocation{Name: "shop", Time: time.Unix(1, 0)}
	plan, err := NewPlan(f.read(), mustParse(t, "users: {}"),
		Options{Prune: true, Revoke: func(string) auth.Revocation { return revocation }})
	require.NoError(t, err)
	_, err = f.Apply(t.Context(), plan.Steps)
	require.NoError(t, err)

	roles, err := f.Auth.RoleList(t.Context())
	require.NoError(t, err)
	require.Equal(t, []string{revocation.Role()}, roles.Roles)
	require.Empty(t, f.read().Users)
}

func TestPasswords(t *testing.T) {
	f := start(t)
	const text = "users: {root: {roles: [root], password-env: A}, z: {password-env: B}, none: {}}"
	f.apply(text, Options{Passwords: map[string]string{"root": "a", "z": "b"}})
	require.NoError(t, errorOf(f.Auth.AuthEnable(t.Context())))

	outdated, err := f.FindOutdated(t.Context(), map[string]string{"root": "a", "z": "new"})
	require.NoError(t, err)
	require.Equal(t, []string{"z"}, outdated)
	_, err = f.FindOutdated(t.Context(), map[string]string{"none": "a"})
	require.ErrorIs(t, err, ErrNoPasswordUser)
}

func TestLargeFile(t *testing.T) {
	f := start(t)
	s := Set{Users: map[string]User{}, Roles: map[string]Role{}}
	for i := range 3 * parallelReads {
		name := fmt.Sprint("team", i)
		s.Users[name], s.Roles[name] = User{Roles: []string{name}}, Role{prefixRange(name + "/"): ReadWrite}
	}
	s.Authentication = Off
	text, err := s.Encode()
	require.NoError(t, err)
	f.apply(string(text), Options{})
	require.Equal(t, s, f.read().Set)
	require.Empty(t, f.plan(string(text), Options{Prune: true}).Steps)
}

// TestEtcd34: its Auth service lacks the method AuthStatus.
func TestEtcd34(t *testing.T) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	server := grpc.NewServer()
	go func() { _ = server.Serve(ln) }() // it ends with Stop
	defer server.Stop()
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{ln.Addr().String()}, Logger: zap.NewNop()})
	require.NoError(t, err)
	defer client.Close()

	_, err = (&Client{Auth: client, Timeout: time.Minute}).Read(t.Context())
	require.ErrorIs(t, err, ErrOldEtcd)
}
