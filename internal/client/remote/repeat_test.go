package remote

import (
	"context"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
)

// scriptedMember fails its next puts with the errors of a script, and records its calls.
type scriptedMember struct {
	pb.UnimplementedAuthServer
	pb.UnimplementedKVServer

	mu     sync.Mutex
	script []error
	calls  []string
}

func (m *scriptedMember) Authenticate(context.Context, *pb.AuthenticateRequest) (*pb.AuthenticateResponse, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.calls = append(m.calls, "login")
	return &pb.AuthenticateResponse{Token: secretToken}, nil
}

func (m *scriptedMember) Put(context.Context, *pb.PutRequest) (_ *pb.PutResponse, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.calls = append(m.calls, "put")
	if len(m.script) > 0 {
		err, m.script = m.script[0], m.script[1:]
	}
	return &pb.PutResponse{}, err
}

// TestConnectionRepeats: a write is sent again only after a login, and never if its outcome is
// unknown.
func TestConnectionRepeats(t *testing.T) {
	denied, expired := rpctypes.ErrGRPCPermissionDenied, rpctypes.ErrGRPCInvalidAuthToken
	for name, tc := range map[string]struct {
		user   string
		script []error
		calls  string
		want   error
	}{
		"success":        {"root", nil, "put", nil},
		"expired token":  {"root", []error{expired}, "put login put", nil},
		"changed users":  {"root", []error{rpctypes.ErrGRPCAuthOldRevision}, "put login put", nil},
		"new users":      {"root", []error{rpctypes.ErrGRPCUserEmpty}, "put login put", nil},
		"lasting denial": {"root", []error{denied, denied}, "put login put", denied},
		"without a user": {"", []error{denied}, "put", denied},
		"timeout":        {"root", []error{rpctypes.ErrGRPCTimeout}, "put", rpctypes.ErrGRPCTimeout},
		"new leader":     {"root", []error{rpctypes.ErrGRPCLeaderChanged}, "put", rpctypes.ErrGRPCLeaderChanged},
		"full quota":     {"root", []error{rpctypes.ErrGRPCNoSpace}, "put", rpctypes.ErrGRPCNoSpace},
	} {
		t.Run(name, func(t *testing.T) {
			m, server := &scriptedMember{}, grpc.NewServer()
			pb.RegisterAuthServer(server, m)
			pb.RegisterKVServer(server, m)
			listener, err := net.Listen("tcp", "127.0.0.1:0")
			require.NoError(t, err)
			go server.Serve(listener)
			defer server.Stop()

			url := "http://" + listener.Addr().String()
			a := &Access{Endpoints: []string{url}, User: tc.user, Password: secretPassword, DialTimeout: time.Minute}
			conn, err := a.Dial(t.Context(), url)
			require.NoError(t, err)
			defer conn.Close()
			_, err = pb.NewKVClient(conn).Put(t.Context(), &pb.PutRequest{}) // makes the first login
			require.NoError(t, err)

			m.mu.Lock()
			m.script, m.calls = tc.script, nil
			m.mu.Unlock()
			_, err = pb.NewKVClient(conn).Put(t.Context(), &pb.PutRequest{})
			require.ErrorIs(t, err, tc.want)

			m.mu.Lock()
			defer m.mu.Unlock()
			require.Equal(t, tc.calls, strings.Join(m.calls, " "))
		})
	}
}

func TestTryRead(t *testing.T) {
	for name, tc := range map[string]struct {
		results []error // of the reads, which must all be made
		want    error
	}{
		"success":       {[]error{nil}, nil},
		"no user":       {[]error{rpctypes.ErrGRPCUserEmpty}, nil},
		"no permission": {[]error{rpctypes.ErrGRPCPermissionDenied}, nil},
		"expired token": {[]error{rpctypes.ErrGRPCInvalidAuthToken}, nil},
		"new leader":    {[]error{rpctypes.ErrGRPCLeaderChanged, nil}, nil},
		"no leader":     {[]error{rpctypes.ErrGRPCNoLeader}, rpctypes.ErrGRPCNoLeader},
	} {
		t.Run(name, func(t *testing.T) {
			reads := 0
			err := tryRead(t.Context(), nil, func(context.Context, *grpc.ClientConn) error {
				reads++
				return tc.results[reads-1]
			})
			require.ErrorIs(t, err, tc.want)
			require.Len(t, tc.results, reads)
		})
	}
}
