package storage

import (
	"bytes"
	"context"
	"encoding/pem"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// setCredentials has nothing of this machine count.
func setCredentials(t *testing.T, key, secret string) {
	home := t.TempDir()
	for name, value := range map[string]string{
		"AWS_ACCESS_KEY_ID":     key,
		"AWS_SECRET_ACCESS_KEY": secret,
		"AWS_ACCESS_KEY":        "",
		"AWS_SECRET_KEY":        "",
		"AWS_SESSION_TOKEN":     "",
		"AWS_PROFILE":           "", "AWS_REGION": "", "AWS_DEFAULT_REGION": "", "HOME": home,
		"AWS_ENDPOINT_URL": "", "AWS_ENDPOINT_URL_S3": "", "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS": "",
		"AWS_SHARED_CREDENTIALS_FILE": filepath.Join(home, "credentials"),
		"AWS_CONFIG_FILE":             filepath.Join(home, "config"),
	} {
		t.Setenv(name, value)
	}
}

// openAt opens a bucket on a server that answers each request with a status and an error code.
func openAt(t *testing.T, status int, code, region string) archive.Target {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(status)
		fmt.Fprintf(w, "<Error><Code>%s</Code><Message>message</Message><Region>%s</Region></Error>", code, region)
	}))
	t.Cleanup(server.Close)
	to, err := Open("s3://bucket/some/prefix/", Options{Endpoint: server.URL, Region: "here"})
	require.NoError(t, err)
	return to
}

func TestErrorsOfS3(t *testing.T) {
	setCredentials(t, "key", "secret")
	for _, tt := range []struct {
		status       int
		code, region string
		want         error
		text         string
	}{
		{404, "NoSuchBucket", "", archive.ErrUnavailable,
			"the bucket bucket does not exist; create it, or correct the address"},
		{404, "NoSuchKey", "", archive.ErrNotFound, "s3://bucket/some/prefix: the object does not exist"},
		{412, "PreconditionFailed", "", archive.ErrExists, "the object exists"},
		{409, "ConditionalRequestConflict", "", archive.ErrUnavailable,
			"the server answered ConditionalRequestConflict: message"},
		{403, "AccessDenied", "", archive.ErrForbidden, "the credentials do not permit it (message)"},
		{401, "Unauthorized", "", archive.ErrForbidden, "the credentials do not permit it (message)"},
		{403, "QuotaExceeded", "", archive.ErrUnavailable, "the quota of the bucket or of its user is used up"},
		{403, "InvalidAccessKeyId", "", archive.ErrForbidden, "does not know the access key"},
		{403, "SignatureDoesNotMatch", "", archive.ErrForbidden, "the secret key does not belong to the access key"},
		{403, "RequestTimeTooSkewed", "", archive.ErrUnavailable, "correct the clock"},
		{400, "AuthorizationHeaderMalformed", "there", archive.ErrUnavailable,
			"the bucket is in the region there; set this region"},
		{301, "PermanentRedirect", "", archive.ErrUnavailable, "the region is wrong"},
		{400, "Strange", "", archive.ErrUnavailable, "the server answered Strange: message"},
	} {
		t.Run(tt.code, func(t *testing.T) {
			to := openAt(t, tt.status, tt.code, tt.region)
			err := to.Create(t.Context(), "a", strings.NewReader("a"))
			require.ErrorIs(t, err, tt.want)
			require.ErrorContains(t, err, tt.text)
			_, err = to.Open(t.Context(), "a")
			require.ErrorIs(t, err, tt.want)
			require.ErrorIs(t, to.List(t.Context(), "", "", nil), tt.want)
		})
	}
}

// TestIgnoredCondition: an object is not replaced on a server that does not look at the condition,
// as Google's.
func TestIgnoredCondition(t *testing.T) {
	setCredentials(t, "key", "secret")
	server := httptest.NewServer(&fakeS3{keys: []string{"a"}})
	defer server.Close()
	to, err := Open("s3://bucket", Options{Endpoint: server.URL, Region: "here"})
	require.NoError(t, err)
	for _, size := range []int{1, partBytes + 1} {
		require.ErrorIs(t, to.Create(t.Context(), "a", bytes.NewReader(make([]byte, size))), archive.ErrExists)
	}
}

// TestSilentConnection: an upload whose connection goes silent continues on a new one. The small
// object fits into the buffers of the connection, and the large one does not.
func TestSilentConnection(t *testing.T) {
	slowtest.Skip(t)
	setCredentials(t, "key", "secret")
	for _, size := range []int{1, partBytes - 1} {
		var relay *servertest.Relay
		var once sync.Once
		server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.Method == http.MethodHead {
				w.WriteHeader(http.StatusNotFound)
				return
			}
			once.Do(relay.Silence)
			_, _ = io.Copy(io.Discard, r.Body)
			w.Header().Set("ETag", `"1"`)
		}))
		t.Cleanup(server.Close)
		relay = servertest.NewRelay(t, server.Listener.Addr().String())
		server.Start()

		to, err := Open("s3://bucket",
			Options{Endpoint: "http://" + relay.Address, Region: "here", stallTimeout: time.Second})
		require.NoError(t, err)
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
		require.NoError(t, to.Create(ctx, "a", bytes.NewReader(make([]byte, size))))
		cancel()
	}
}

func TestNoConnection(t *testing.T) {
	setCredentials(t, "key", "secret")
	server := httptest.NewTLSServer(http.NotFoundHandler())
	defer server.Close()
	open := func(o Options) archive.Target {
		o.Endpoint, o.Region = server.URL, "here"
		to, err := Open("s3://bucket", o)
		require.NoError(t, err)
		return to
	}
	ignore := func(archive.Object) error { return nil }
	err := open(Options{}).List(t.Context(), "", "", ignore)
	require.ErrorIs(t, err, archive.ErrUnavailable)
	require.ErrorContains(t, err, "is signed by an unknown authority; give its CA file")

	ca := filepath.Join(t.TempDir(), "ca.pem")
	block := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})
	damaged := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: []byte("x")})
	var trusting archive.Target
	for _, before := range []string{"", "\uFEFF", string(damaged)} {
		require.NoError(t, os.WriteFile(ca, append([]byte(before), block...), 0o600))
		trusting = open(Options{CAFile: ca, PathStyle: true})
		require.ErrorContains(t, trusting.List(t.Context(), "", "", ignore), "404 page not found")
	}
	server.Close()
	err = trusting.List(t.Context(), "", "", ignore)
	require.ErrorIs(t, err, archive.ErrUnavailable)
	require.ErrorContains(t, err, "no connection to 127.0.0.1:")
}

func TestCredentials(t *testing.T) {
	setCredentials(t, "", "")
	_, err := Open("s3://bucket", Options{})
	require.EqualError(t, err,
		"there are no credentials for S3; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or write them into ~/.aws/credentials; "+
			"for the role of a machine or of a pod (IRSA, Pod Identity), set --backup-s3-credentials=instance")

	file := os.Getenv("AWS_SHARED_CREDENTIALS_FILE")
	require.NoError(t, os.WriteFile(file, []byte("[default]\naws_access_key_id = a\naws_secret_access_key = b\n"),
		0o600))
	to, err := Open("s3://bucket/", Options{ServerEncryption: "aws:kms:key"})
	require.NoError(t, err)
	require.Equal(t, "s3://bucket", to.String())

	t.Setenv("AWS_PROFILE", "other")
	_, err = Open("s3://bucket", Options{})
	require.ErrorContains(t, err, "there are no credentials for S3")

	_, err = Open("s3://bucket", Options{Credentials: InstanceCredentials}) // nothing is asked before the first request
	require.NoError(t, err)
}
