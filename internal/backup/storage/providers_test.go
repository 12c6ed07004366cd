package storage

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"sync/atomic"
	"testing"

	"filippo.io/age"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// connectTo returns a transport that reaches a server of the test under any host name.
func connectTo(t *testing.T, server *httptest.Server) http.RoundTripper {
	transport := &http.Transport{DialContext: func(ctx context.Context, network, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, network, server.Listener.Addr().String())
	}}
	t.Cleanup(transport.CloseIdleConnections)
	return transport
}

// TestBucketOnlyByHostName: the first upload succeeds at a server that answers as Tencent's does.
func TestBucketOnlyByHostName(t *testing.T) {
	slowtest.Skip(t)
	setCredentials(t, "key", "secret")
	var stored atomic.Value
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
		switch {
		case r.Host != "bucket.cos.test":
			w.WriteHeader(http.StatusForbidden)
			fmt.Fprint(w, "<Error><Code>PathStyleDomainForbidden</Code><Message>no</Message></Error>")
		case r.URL.Query().Has("location"):
			fmt.Fprint(w, "<LocationConstraint>here</LocationConstraint>")
		case r.Method == http.MethodHead:
			w.WriteHeader(http.StatusNotFound)
		default:
			stored.Store(r.URL.Path)
			w.Header().Set("ETag", `"1"`)
		}
	}))
	defer server.Close()
	create := func(name string, o Options) error {
		o.Endpoint, o.transport = "http://cos.test", connectTo(t, server)
		to, err := Open("s3://bucket", o)
		require.NoError(t, err)
		return to.Create(t.Context(), name, strings.NewReader("a"))
	}

	for _, region := range []string{"", "here"} {
		require.NoError(t, create("a"+region, Options{Region: region}))
		require.Equal(t, "/a"+region, stored.Load())
	}
	require.ErrorIs(t, create("b", Options{Region: "here", PathStyle: true}), archive.ErrForbidden)
}

func TestRefusedRole(t *testing.T) {
	setCredentials(t, "", "")
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(http.StatusForbidden)
	}))
	defer server.Close()
	for _, name := range []string{
		"AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
		"AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
	} {
		t.Setenv(name, "")
	}
	t.Setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", server.URL)
	to, err := Open("s3://bucket", Options{
		Endpoint: server.URL, Region: "here", Credentials: InstanceCredentials, transport: connectTo(t, server),
	})
	require.NoError(t, err)

	err = to.Create(t.Context(), "a", strings.NewReader("a"))
	require.ErrorIs(t, err, archive.ErrForbidden)
	require.ErrorContains(t, err, "role were not issued: 403 Forbidden")

	server.Close()
	err = to.Create(t.Context(), "a", strings.NewReader("a"))
	require.ErrorIs(t, err, archive.ErrUnavailable)
	require.ErrorContains(t, err, "role does not answer")
}

func TestSettingsOfAWS(t *testing.T) {
	const config = `[default]
region = eu-west-1
aws_access_key_id = a
aws_secret_access_key = b
[profile china]
region = cn-north-1
[profile own]
region = here
endpoint_url = https://own.test
[profile listed]
endpoint_url = https://all.test
services = mine
[services mine]
s3 =
  endpoint_url = https://listed.test
sts =
  endpoint_url = https://sts.test
`
	for name, c := range map[string]struct {
		profile, variable, flag string
		want                    serverSettings
	}{
		"Amazon tells the region": {},
		"another partition":       {profile: "china", want: serverSettings{"", "cn-north-1"}},
		"profile":                 {profile: "own", want: serverSettings{"https://own.test", "here"}},
		"services":                {profile: "listed", want: serverSettings{"https://listed.test", ""}},
		"variable":                {"own", "https://v.test", "", serverSettings{"https://v.test", "here"}},
		"flag":                    {"own", "https://v.test", "https://f.test", serverSettings{"https://f.test", ""}},
	} {
		t.Run(name, func(t *testing.T) {
			setCredentials(t, "", "")
			require.NoError(t, os.WriteFile(findConfigFile(), []byte(config), 0o600))
			_, err := findCredentials("")
			require.NoError(t, err)

			t.Setenv("AWS_PROFILE", c.profile)
			t.Setenv("AWS_ENDPOINT_URL", c.variable)
			found, err := findServer(Options{Endpoint: c.flag})
			require.NoError(t, err)
			require.Equal(t, c.want, found)
		})
	}
}

func TestMixedRecipients(t *testing.T) {
	classic, err := age.GenerateX25519Identity()
	require.NoError(t, err)
	hybrid, err := age.GenerateHybridIdentity()
	require.NoError(t, err)
	keys := []string{classic.Recipient().String(), hybrid.Recipient().String()}

	_, err = Open(t.TempDir(), Options{Recipients: keys})
	require.ErrorContains(t, err, "give either classic keys or post-quantum ones")
	_, err = Open(t.TempDir(), Options{Recipients: keys[1:]})
	require.NoError(t, err)
}
