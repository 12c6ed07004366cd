package online

import (
	"bytes"
	"encoding/json"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/telemetry"
	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// pageServer is a member that wants an administrator, and has one page to show.
func pageServer(t *testing.T) *httptest.Server {
	mux := http.NewServeMux()
	mux.HandleFunc("POST /v3/auth/authenticate", func(w http.ResponseWriter, r *http.Request) {
		body, err := io.ReadAll(r.Body)
		require.NoError(t, err)
		require.JSONEq(t, `{"name":"root","password":"a:b"}`, string(body))
		_, _ = io.WriteString(w, `{"token":"t.1"}`)
	})
	mux.HandleFunc("GET /debug/top", func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Authorization") != "t.1" {
			http.Error(w, "etcdserver: user name is empty", http.StatusForbidden)
			return
		}
		require.NoError(t, json.NewEncoder(w).Encode(telemetry.TopPage{
			Member:  "a",
			Watches: telemetry.Watches{Streams: 2, Watches: 3},
			Report: &telemetry.Report{
				Seconds: 50, Prefixes: []telemetry.NameStats{{Name: "/pods/", Requests: 5000, Bytes: 5_000_000}},
				Slowest: []telemetry.RequestStats{
					{
						Method: "Range",
						Client: "10.0.0.1",
						User:   "e\x1b[2J\tve",
						Key:    "/pods/",
						End:    "/pods0",
						Keys:   7,
						Bytes:  1500,
						Took:   time.Second,
					},
				},
			},
		}))
	})
	server := httptest.NewServer(mux)
	t.Cleanup(server.Close)
	return server
}

func TestTop(t *testing.T) {
	server := pageServer(t)
	var environ []string
	run := func(status int, args ...string) (out, errs string) {
		t.Helper()
		c := commandtest.New(t, "dolmen", append([]string{"top"}, args...)...)
		c.Environ = environ
		require.Equal(t, status, c.Run(TopCommand(&c.Process)).Status, c.Errs.String())
		return c.Out.String(), c.Errs.String()
	}
	out, _ := run(command.StatusOK, "--endpoints", server.URL, "--user", "root:a:b")
	require.Contains(t, out, "a, the last 50 seconds; 3 watches on 2 streams, 0 behind, 0 events waiting\n")
	require.Regexp(t, `KEYS BELOW +REQUESTS/S +BYTES/S\n/pods/ +100 +98 KiB\n`, out)
	require.Regexp(t, `Range +1s +7 +1.5 KiB +10.0.0.1 +e�\[2J�ve +/pods/ to /pods0\n`, out)

	_, errs := run(command.StatusFailed, "--endpoints", server.URL)
	require.Contains(t, errs, "etcdserver: user name is empty; name an administrator with --user")
	_, errs = run(command.StatusFailed, "--endpoints", server.URL+"/other")
	require.Contains(t, errs, "does not exist: the member is etcd, or older than this program")
	_, errs = run(command.StatusFailed, "--user", "root")
	require.Contains(t, errs, "--user has no password")
	_, errs = run(command.StatusFailed, "--cacert", "absent")
	require.Contains(t, errs, "use --cacert, --cert and --key: ")

	// Endpoints that do not answer are left out, in whatever way the list is written, and the
	// environment is etcdctl's.
	silent := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
		panic(http.ErrAbortHandler)
	}))
	defer silent.Close()
	out, _ = run(command.StatusOK, "--endpoints", silent.URL+", "+strings.TrimPrefix(server.URL, "http://")+" ,",
		"--user", "root:a:b", "--json")
	var page telemetry.TopPage
	require.NoError(t, json.Unmarshal([]byte(out), &page))
	require.Equal(t, "/pods/", page.Prefixes[0].Name)
	require.Equal(t, []string{silent.URL}, page.NotShown)
	out, _ = run(command.StatusOK, "--endpoints", server.URL+","+silent.URL, "--user", "root:a:b")
	require.Contains(t, out, "0 events waiting; not shown: "+silent.URL+"\n")
	environ = []string{"ETCDCTL_ENDPOINTS=" + server.URL, "ETCDCTL_USER=root", "ETCDCTL_PASSWORD=a:b"}
	out, _ = run(command.StatusOK)
	require.Contains(t, out, "/pods/")
}

// TestShareLines: each list of a page gets a row before one gets a second, and no more lines are
// used than there are.
func TestShareLines(t *testing.T) {
	p := &telemetry.TopPage{
		Report: &telemetry.Report{
			Prefixes: make([]telemetry.NameStats, 20),
			Methods:  make([]telemetry.NameStats, 2),
			Slowest:  make([]telemetry.RequestStats, 20),
		},
	}
	for height, want := range map[int][3]int{
		1:   {0, 0, 0},
		4:   {1, 0, 0},
		9:   {2, 2, 0},
		10:  {1, 1, 1},
		12:  {2, 2, 1},
		24:  {8, 2, 7},
		100: {20, 2, 20},
	} {
		s := fitToWindow(p, height)
		require.Equal(t, want, [3]int{len(s.Prefixes), len(s.Methods), len(s.Slowest)}, height)
		var text bytes.Buffer
		require.NoError(t, writeTop(&text, s, minName))
		require.LessOrEqual(t, bytes.Count(text.Bytes(), []byte("\n")), height)
	}
}

// TestTopOfAllEndpoints: a flood shows wherever it arrives.
func TestTopOfAllEndpoints(t *testing.T) {
	var endpoints []string
	for i, member := range []string{"a", "b"} {
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			requests := int64(6000 * (1 + 9*i))
			page := telemetry.TopPage{Member: member, MemberID: member, Report: &telemetry.Report{
				Seconds: 60,
				Clients: []telemetry.NameStats{
					{Name: "10.0.0.1", Requests: 600},
					{Name: "of " + member, Requests: requests - 600},
				},
				Methods: []telemetry.NameStats{{Name: "Range", Requests: requests}},
			}}
			require.NoError(t, json.NewEncoder(w).Encode(page))
		}))
		defer server.Close()
		endpoints = append(endpoints, server.URL)
	}
	c := commandtest.New(t, "dolmen", "top", "--endpoints", strings.Join(endpoints, ","))
	require.Equal(t, command.StatusOK, c.Run(TopCommand(&c.Process)).Status, c.Errs.String())
	require.Regexp(t, `^a, b, the last 60 seconds; .*

MEMBER +REQUESTS/S +BYTES/S
b +1000 .*
a +100 .*

CLIENT +REQUESTS/S +BYTES/S
of b +990 .*
of a +90 .*
10.0.0.1 +20 .*

METHOD +REQUESTS/S +BYTES/S
Range +1100 .*
$`, c.Out.String())
}

// TestSkipVerifyMeansTLS: --insecure-skip-tls-verify alone has an endpoint without a scheme asked
// over TLS, as etcdctl does.
func TestSkipVerifyMeansTLS(t *testing.T) {
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		assert.NoError(t, json.NewEncoder(w).Encode(telemetry.TopPage{Member: "a"}))
	}))
	defer server.Close()
	out, _ := run(t, server.Listener.Addr().String(), command.StatusOK, "top", "--insecure-skip-tls-verify", "--json")
	require.Contains(t, out, `"member":"a"`)
}
