package etcdapi

import (
	"context"
	"io"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"go.uber.org/zap"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/audit"
	"github.com/dolmen-io/dolmen/internal/protocol/refusal"
)

// auditAt gives the fixture an audit log that discards its lines.
func (f *fixture) auditAt(level string, prefixRules ...string) {
	rules, err := audit.ParseRules(level, prefixRules)
	require.NoError(f.t, err)
	log := audit.New(audit.Config{Rules: func() *audit.Rules { return rules }, Out: io.Discard, Logger: zap.NewNop()})
	f.services.audit = log
	f.t.Cleanup(func() { require.NoError(f.t, log.Close(context.Background())) })
}

// TestQuotaOfLines: u may write, reader may only read [a, c), and n has no role.
func TestQuotaOfLines(t *testing.T) {
	t.Parallel()
	s := newSecured(t)
	s.ctx = s.root
	require.NoError(t, errorOf(s.auth.UserAdd(s.root, &pb.AuthUserAddRequest{Name: "reader", Password: "p"})))
	require.NoError(t, errorOf(s.auth.RoleAdd(s.root, &pb.AuthRoleAddRequest{Name: "read"})))
	require.NoError(t, s.grant("read", authpb.READ, "a", "c"))
	grant := &pb.AuthUserGrantRoleRequest{User: "reader", Role: "read"}
	require.NoError(t, errorOf(s.auth.UserGrantRole(s.root, grant)))
	s.auditAt("all")

	key, timeout := []byte("a"), context.DeadlineExceeded
	put, get := &pb.PutRequest{Key: key}, &pb.RangeRequest{Key: key}
	deniedLock := status.Error(codes.Unknown, rpctypes.ErrPermissionDenied.Error())
	for i, test := range []struct {
		user    string
		request any
		err     error
		want    audit.Quota
	}{
		{"u", put, nil, audit.NoQuota},
		{"u", put, timeout, audit.NoQuota},
		{"u", put, refusal.New(refusal.ResponseSize, "", ""), audit.NoQuota},
		{"u", &pb.LeaseGrantRequest{}, nil, audit.NoQuota},
		{"", &pb.AuthenticateRequest{Name: "u"}, nil, audit.NoQuota},
		{"reader", get, nil, audit.NoQuota},
		{"reader", get, timeout, audit.NoQuota},
		{"n", put, nil, audit.NoQuota}, // it has lost its role meanwhile

		{"u", put, rpctypes.ErrGRPCPermissionDenied, audit.WithoutPermission},
		{"u", put, refusal.New(refusal.PrefixBytes, "", ""), audit.WithoutPermission},
		{"u", &v3lockpb.LockRequest{Name: key}, deniedLock, audit.WithoutPermission},
		{"reader", put, timeout, audit.WithoutPermission},
		{"reader", &pb.LeaseGrantRequest{}, nil, audit.WithoutPermission},
		{"n", put, timeout, audit.WithoutPermission},
		{"n", get, context.Canceled, audit.WithoutPermission},
		{"n", &pb.LeaseKeepAliveRequest{}, nil, audit.WithoutPermission},
		{"n", &pb.WatchCreateRequest{Key: key, StartRevision: -1}, nil, audit.WithoutPermission},
		{"n", &v3electionpb.LeaderRequest{Name: key}, nil, audit.WithoutPermission}, // a denied Observe just ends
		{"a certificate of no user", put, timeout, audit.WithoutPermission},
		{"", &pb.AuthenticateRequest{Name: "n"}, nil, audit.WithoutPermission},

		{"", put, timeout, audit.WithoutLogin},
		{"", &pb.AuthenticateRequest{Name: "root"}, timeout, audit.WithoutLogin},
	} {
		line := s.services.selectLine(t.Context(), "method", test.request)
		line.User = test.user
		line.complete(t.Context(), nil, test.err)
		require.Equal(t, test.want, line.Quota, "%d: %+v", i, test)
	}
}

func TestExportsAndRules(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	app := &pb.RangeRequest{Key: []byte("app/"), RangeEnd: []byte("app0")}
	past := &pb.RangeRequest{Key: app.Key, RangeEnd: app.RangeEnd, Revision: 1}
	all := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}
	isExport := func(req any) bool { return f.services.isExport(t.Context(), req) }

	// Without keys, only the history and the future can have data.
	f.auditAt("auth")
	require.Equal(t, []bool{false, true, true}, []bool{isExport(app), isExport(past), isExport(all)})
	require.True(t, f.services.mayAudit(app), "a member that lags may count other keys")
	require.False(t, f.services.isAudited(t.Context(), app))

	f.put("app/1", "v")
	require.True(t, f.services.isAudited(t.Context(), app))
	require.True(t, isExport(&pb.DeleteRangeRequest{Key: app.Key, RangeEnd: app.RangeEnd, PrevKv: true}))
	require.False(t, isExport(&pb.DeleteRangeRequest{Key: app.Key, RangeEnd: app.RangeEnd}))

	f.auditAt("write", "app/=none")
	require.Equal(t, []bool{false, true}, []bool{isExport(app), isExport(all)})
	f.auditAt("none", "secrets/=auth")
	require.Equal(t, []bool{false, true}, []bool{isExport(app), isExport(all)})
}

func TestKubernetesList(t *testing.T) {
	for bounds, want := range map[[2]string]bool{
		{"/registry/pods/", "/registry/pods0"}:         true,
		{"/registry/pods/a/b\x00", "/registry/pods0"}:  true,
		{"/registry/pods/a/", "/registry/pods/a0"}:     true,
		{"/registry/", "/registry0"}:                   false,
		{"/registry/a/", "\x00"}:                       false,
		{"/registry/a/", "/registry/z/"}:               false,
		{"/registry/a/", "/registry/az"}:               false,
		{"/registry//", "/registry/0"}:                 false,
		{"/registry/apiregistration/", "/registry/ap"}: false,
	} {
		require.Equal(t, want, readSpan{key: []byte(bounds[0]), end: []byte(bounds[1])}.isKubernetesList(), bounds)
	}
}
