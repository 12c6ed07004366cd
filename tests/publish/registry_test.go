//go:build publish

package publish

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os/exec"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

// The only login of a registry, and its line with the bcrypt hash of the password.
const (
	user, password = "owner", "secret"
	passwordLine   = user + ":$2b$04$qMx42pfB3KrUrg77yl9HnOS4KPUH54Y8KsazDlYq/FG/SbHnTrSuG\n"
)

// registry is a docker-registry that demands a login, behind a proxy that records writes and can
// answer in the registry's place.
type registry struct {
	host    string // of the proxy
	name    string // the value of REGISTRY
	process *proc.Process
	proxy   *httptest.Server

	mu     sync.Mutex
	writes []string
	fault  fault
}

// fault may answer a request, and reports whether it has.
type fault func(http.ResponseWriter, *http.Request) bool

// startRegistry starts an empty registry, and logs a clone in.
func startRegistry(t *testing.T, c *clone) *registry {
	dir, address := t.TempDir(), servertest.Address(t)
	config := fmt.Sprintf(`{version: 0.1, storage: {filesystem: {rootdirectory: %q}}, http: {addr: %q}, `+
		`auth: {htpasswd: {realm: test, path: %q}}}`,
		dir, address, servertest.WriteFile(t, dir, "passwords", []byte(passwordLine)))
	r := &registry{process: harness.StartProcess(t,
		exec.Command("docker-registry", "serve", servertest.WriteFile(t, dir, "config.yaml", []byte(config))))}
	_, err := r.process.AwaitText(time.Minute, "listening on")
	require.NoError(t, err)

	forward := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: address})
	r.proxy = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, request *http.Request) {
		if f := r.record(request); f == nil || !f(w, request) {
			forward.ServeHTTP(w, request)
		}
	}))
	t.Cleanup(r.proxy.Close)
	r.host = r.proxy.Listener.Addr().String()
	r.name = r.host + "/team"

	c.run(t, "skopeo login --tls-verify=false --username="+user+" --password="+password+" "+r.host)
	return r
}

// record notes a request if it writes, and returns the current fault.
func (r *registry) record(request *http.Request) fault {
	r.mu.Lock()
	defer r.mu.Unlock()
	if request.Method != http.MethodGet && request.Method != http.MethodHead {
		r.writes = append(r.writes, request.Method+" "+request.URL.Path)
	}
	return r.fault
}

// takeWrites returns the writes since its last call.
func (r *registry) takeWrites() (writes []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	writes, r.writes = r.writes, nil
	return writes
}

func (r *registry) setFault(f fault) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.fault = f
}

// answer returns a fault that gives a response to the requests for the manifests of a repository.
func answer(method, repository string, status int, body string) fault {
	return func(w http.ResponseWriter, request *http.Request) bool {
		matches := request.Method == method && strings.HasPrefix(request.URL.Path, "/v2/team/"+repository+"/manifests/")
		if matches {
			http.Error(w, body, status)
		}
		return matches
	}
}

// publish returns the command that publishes to the registry.
func (r *registry) publish() string { return "make publish REGISTRY=" + r.name }

// requireRefusal checks that a clone cannot publish, and that it has written nothing.
func (r *registry) requireRefusal(t *testing.T, c *clone, reason string) {
	t.Helper()
	r.takeWrites()
	require.Contains(t, c.fail(t, r.publish()), reason)
	require.Empty(t, r.takeWrites())
}
