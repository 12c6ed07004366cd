package remote

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

const (
	secretPassword = "secret password"
	secretToken    = "secret token"
)

// fakeMember serves logins, status requests and empty pages, and records all requests.
type fakeMember struct {
	pb.UnimplementedAuthServer
	pb.UnimplementedMaintenanceServer
	url string

	mu       sync.Mutex
	received strings.Builder
}

func startFakeMember(t *testing.T, hasTLS bool) *fakeMember {
	m, services := &fakeMember{}, grpc.NewServer()
	pb.RegisterAuthServer(services, m)
	pb.RegisterMaintenanceServer(services, m)
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		m.record(r.Header)
		switch {
		case r.Header.Get("Content-Type") == "application/grpc":
			services.ServeHTTP(w, r)
		case r.URL.Query().Has("to"):
			http.Redirect(w, r, r.URL.Query().Get("to"), http.StatusTemporaryRedirect)
		default:
			body, _ := io.ReadAll(r.Body)
			m.record(string(body))
			_, _ = io.WriteString(w, "{}")
		}
	}))
	t.Cleanup(server.Close)

	if hasTLS {
		server.EnableHTTP2 = true
		server.StartTLS()
	} else {
		server.Config.Protocols = &http.Protocols{}
		server.Config.Protocols.SetHTTP1(true)
		server.Config.Protocols.SetUnencryptedHTTP2(true)
		server.Start()
	}
	m.url = server.URL
	return m
}

func (m *fakeMember) record(v any) {
	m.mu.Lock()
	defer m.mu.Unlock()
	fmt.Fprintln(&m.received, v)
}

func (m *fakeMember) hasSeenSecret() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return strings.Contains(m.received.String(), "secret")
}

func (m *fakeMember) Authenticate(_ context.Context, r *pb.AuthenticateRequest) (*pb.AuthenticateResponse, error) {
	m.record(r.GetPassword())
	return &pb.AuthenticateResponse{Token: secretToken}, nil
}

func (m *fakeMember) Status(context.Context, *pb.StatusRequest) (*pb.StatusResponse, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return &pb.StatusResponse{}, nil
}

// TestCredentialsNeedTLS: a member that advertises a URL without TLS gets neither token nor
// password there, unless the operator has named such an endpoint too.
func TestCredentialsNeedTLS(t *testing.T) {
	status := func(ctx context.Context, a *Access, url string) error {
		client, err := a.Connect()
		if err != nil {
			return err
		}
		defer client.Close()
		_, err = client.Status(ctx, url)
		return err
	}

	for name, tc := range map[string]struct {
		call func(ctx context.Context, c *Client, url string) error
		// isAnonymous is true if the request goes on without credentials, and false if it fails.
		isAnonymous bool
	}{
		"page": {isAnonymous: true, call: func(ctx context.Context, c *Client, url string) error {
			return c.GetJSON(ctx, url+"/page", &struct{}{})
		}},
		"page on the peer port": {isAnonymous: true, call: func(ctx context.Context, c *Client, url string) error {
			_, err := c.FetchJoinProgress(ctx, url)
			return err
		}},
		"redirected page": {isAnonymous: true, call: func(ctx context.Context, c *Client, url string) error {
			return c.GetJSON(ctx, c.URLs[0]+"/?to="+url, &struct{}{})
		}},
		"redirected login": {call: func(ctx context.Context, c *Client, url string) error {
			return c.RequestJSON(ctx, http.MethodPost, "/?to="+url, []byte(secretPassword), &struct{}{})
		}},
		"status by etcd's client": {call: func(ctx context.Context, c *Client, url string) error {
			return status(ctx, c.Access, url)
		}},
		"login at another member": {call: func(_ context.Context, c *Client, url string) error {
			a := *c.Access
			a.Endpoints = []string{url}
			_, err := a.FetchToken(a.User, a.Password)
			return err
		}},
		"token at another member": {call: func(ctx context.Context, c *Client, url string) error {
			a := *c.Access
			a.Endpoints, a.Token = []string{url}, c.Token
			return status(ctx, &a, url)
		}},
		"token of one call": {call: func(ctx context.Context, c *Client, url string) error {
			return status(attachToken(ctx, c.Token), c.Access.WithoutUser(), url)
		}},
	} {
		t.Run(name, func(t *testing.T) {
			logIn := func(endpoint string) *Client {
				c, err := LogIn(&Access{
					Endpoints: []string{endpoint}, SkipVerify: true, User: "root", Password: secretPassword,
					DialTimeout: time.Minute, Timeout: time.Minute,
				})
				require.NoError(t, err)
				t.Cleanup(c.Close)
				return c
			}

			c, advertised := logIn(startFakeMember(t, true).url), startFakeMember(t, false)
			err := tc.call(t.Context(), c, advertised.url)
			require.False(t, advertised.hasSeenSecret())
			if tc.isAnonymous {
				require.NoError(t, err)
			} else {
				require.ErrorContains(t, err, "has no TLS")
				require.True(t, NeedsOtherLogin(err), "a retry is in vain")
			}
			require.NoError(t, status(t.Context(), c.Access.WithoutUser(), advertised.url), "without credentials")

			secure := startFakeMember(t, true)
			require.NoError(t, tc.call(t.Context(), c, secure.url))
			require.True(t, secure.hasSeenSecret(), "over TLS")

			require.NoError(t, tc.call(t.Context(), logIn(startFakeMember(t, false).url), advertised.url))
			require.True(t, advertised.hasSeenSecret(), "the operator has chosen clear text")
		})
	}
}

func TestChooseURL(t *testing.T) {
	both := []string{"http://a:1", "https://a:2"}
	a := &Access{Endpoints: []string{"https://b:2"}}
	require.Equal(t, both[0], a.ChooseURL(both), "without a user")
	a.User = "root"
	require.Equal(t, both[1], a.ChooseURL(both))
	require.Equal(t, both[0], a.ChooseURL(both[:1]), "the request then fails with the reason")
}

// TestCredentialsBesideUnixSocket: a Unix socket without TLS is no demand for TLS.
func TestCredentialsBesideUnixSocket(t *testing.T) {
	for endpoints, want := range map[string]bool{
		"unix://a.sock:0": true, "unix:///run/a.sock": true,
		"unixs://a.sock:0": false, "unix://a.sock:0,https://a:1": false,
	} {
		a := &Access{Endpoints: strings.Split(endpoints, ",")}
		require.Equal(t, want, a.mayGetCredentials("http://b:1"), endpoints)
	}
}
