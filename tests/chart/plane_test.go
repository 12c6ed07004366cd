//go:build chart

package chart

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/proc"
	"github.com/dolmen-io/dolmen/tests/harness/site"
)

const (
	// hostAddress is where the pods reach the control plane and the stand-in.
	hostAddress = "10.244.0.1"
	apiPort     = "6443"
	apiURL      = "https://" + hostAddress + ":" + apiPort
	adminToken  = "administrator"
	// pki has the files that the command in storePage names.
	pki = "/etc/kubernetes/pki"
)

// controlPlane is a kube-apiserver on Dolmen, with a kube-controller-manager.
type controlPlane struct {
	t         *testing.T
	authority *servertest.Authority
	client    *http.Client
	url       string // of kube-apiserver
	apiServer *restartable
}

// restartable is a process that can be started again, until the test that first started it ends.
type restartable struct {
	*proc.Process
	start func() *proc.Process
}

// newControlPlane returns a control plane whose programs are not started yet.
func newControlPlane(t *testing.T, authority *servertest.Authority, url string) *controlPlane {
	return &controlPlane{t: t, authority: authority, url: url, client: &http.Client{Transport: &http.Transport{
		TLSClientConfig: &tls.Config{RootCAs: authority.CertPool()}, ForceAttemptHTTP2: true,
	}}}
}

// startControlPlane creates the network, and starts the control plane in it.
func startControlPlane(t *testing.T, dolmen string) *controlPlane {
	site.New(t).Must(`
		ip link set bridge address 02:00:00:00:00:01
		ip address add ` + hostAddress + `/16 dev bridge
		ip route add local 10.96.0.0/16 dev lo
		ip route add local 10.0.0.0/24 dev lo
		rm -f /etc/resolv.conf
		printf 'nameserver ` + hostAddress + `\nsearch cluster.local\n' >/etc/resolv.conf
		mkdir -p ` + pki + `
		cd ` + pki + `
		'` + dolmen + `' certs create cluster.key
		'` + dolmen + `' certs client kubernetes --cluster-key=cluster.key`)

	c := newControlPlane(t, servertest.NewAuthority(t, "kubernetes"), apiURL)
	ca := servertest.WriteFile(t, pki, "server-ca.crt", c.authority.PEM())
	cert, key := c.authority.Issue("server", []string{hostAddress}).WriteFiles(pki, "server")

	// One member has the three addresses of the page.
	urls := "https://10.0.0.1:2379,https://10.0.0.2:2379,https://10.0.0.3:2379"
	store := exec.Command(dolmen, "--data-dir=/var/lib/store", "--listen-client-urls="+urls,
		"--advertise-client-urls="+urls, "--cluster-key="+pki+"/cluster.key")
	store.Env = []string{"GOGC=300"}
	harness.NewMember(t, "store").Launch(store)

	flags := readCommand(t, "Set it up", 0)[1:]
	for i, flag := range flags {
		flags[i] = strings.Replace(flag, "file=", "file="+pki+"/", 1)
	}
	c.startAPIServer(cert, key, append(flags,
		"--bind-address="+hostAddress, "--secure-port="+apiPort, "--authorization-mode=RBAC",
		"--enable-admission-plugins=OwnerReferencesPermissionEnforcement", // as on OpenShift
		"--kubelet-preferred-address-types=InternalIP")...)
	c.startControllers("kube-controller-manager", "--leader-elect=false", "--root-ca-file="+ca,
		"--controllers=statefulset,job,garbagecollector,serviceaccount,pvc-protection,disruption,ttl-after-finished")
	return c
}

// startAPIServer starts kube-apiserver with the files of a certificate, and waits until it is
// ready. The flags name its store, and make it listen at c.url.
func (c *controlPlane) startAPIServer(cert, key string, flags ...string) {
	tokens := servertest.WriteFile(c.t, c.t.TempDir(), "tokens", []byte(adminToken+",admin,1,system:masters\n"))
	flags = append(flags, "--advertise-address="+hostAddress,
		"--tls-cert-file="+cert, "--tls-private-key-file="+key, "--token-auth-file="+tokens,
		"--service-account-issuer="+c.url, "--service-account-key-file="+cert,
		"--service-account-signing-key-file="+key, "--service-cluster-ip-range=10.96.0.0/16",
		"--enable-priority-and-fairness=false")
	start := func() *proc.Process { return c.start(apiServerPath(c.t), flags...) }
	c.apiServer = &restartable{start(), start}
	c.awaitAPIServer()
}

// apiServerPath returns the program in KUBE_APISERVER, or else the installed one.
func apiServerPath(t *testing.T) string {
	if path := os.Getenv("KUBE_APISERVER"); path != "" {
		return path
	}
	return program(t, "kubernetes/bin/kube-apiserver")
}

func (c *controlPlane) awaitAPIServer() {
	await(c.t, "kube-apiserver", func() error { return c.call(http.MethodGet, "/readyz", nil, nil) })
}

// startControllers starts kube-controller-manager or kube-scheduler.
func (c *controlPlane) startControllers(name string, flags ...string) *proc.Process {
	flags = append(flags, "--kubeconfig="+c.writeConfig(c.t.TempDir(), "default"),
		"--secure-port=0", "--kube-api-qps=200", "--kube-api-burst=400")
	return c.start(program(c.t, "kubernetes/bin/"+name), flags...)
}

// start runs a program until the test ends.
func (c *controlPlane) start(path string, args ...string) *proc.Process {
	cmd := exec.CommandContext(c.t.Context(), path, args...)
	cmd.Env = []string{"GOGC=300"}
	return harness.StartProcess(c.t, cmd)
}

// writeConfig writes the configuration of an administrator into a directory, and returns its path.
func (c *controlPlane) writeConfig(dir, namespace string) string {
	return servertest.WriteFile(c.t, dir, "kubeconfig", fmt.Appendf(nil, `
apiVersion: v1
kind: Config
current-context: test
clusters: [{name: test, cluster: {server: %q, certificate-authority-data: %q}}]
users: [{name: test, user: {token: %q}}]
contexts: [{name: test, context: {cluster: test, user: test, namespace: %q}}]
`, c.url, base64.StdEncoding.EncodeToString(c.authority.PEM()), adminToken, namespace))
}

// object is a JSON object.
type object = map[string]any

var errNotFound = errors.New("not found")

// send sends a request to kube-apiserver, and returns the body of a successful response.
func (c *controlPlane) send(ctx context.Context, method, path string, body any) (io.ReadCloser, error) {
	var text []byte
	if body != nil {
		text, _ = json.Marshal(body) // the tests send only plain values
	}
	request, err := http.NewRequestWithContext(ctx, method, c.url+path, bytes.NewReader(text))
	if err != nil {
		return nil, err
	}
	request.Header.Set("Authorization", "Bearer "+adminToken)
	request.Header.Set("Content-Type", "application/json")
	if method == http.MethodPatch {
		request.Header.Set("Content-Type", "application/merge-patch+json")
	}

	response, err := c.client.Do(request)
	if err != nil {
		return nil, err
	}
	if response.StatusCode < http.StatusMultipleChoices {
		return response.Body, nil
	}
	defer response.Body.Close()
	if response.StatusCode == http.StatusNotFound {
		return nil, fmt.Errorf("%s: %w", path, errNotFound)
	}
	text, _ = io.ReadAll(response.Body)
	return nil, fmt.Errorf("%s %s: %s", method, path, text)
}

// call sends a request, and decodes the response into result unless that is nil.
func (c *controlPlane) call(method, path string, body, result any) error {
	response, err := c.send(c.t.Context(), method, path, body)
	if err != nil {
		return err
	}
	defer response.Close()
	if result == nil {
		return nil
	}
	return json.NewDecoder(response).Decode(result)
}

// pathOf returns the path of an object of the core API, or of their list if name is empty.
func pathOf(namespace, resource, name string) string {
	return strings.TrimSuffix("/api/v1/namespaces/"+namespace+"/"+resource+"/"+name, "/")
}

// watch calls handle for each change of a resource in all namespaces, until the test ends. It must
// be called before the objects of interest are created. After a restart of kube-apiserver, it calls
// handle for each object again.
func watch[T any](c *controlPlane, resource string, handle func(o *T, isGone bool)) {
	ctx, path := c.t.Context(), "/api/v1/"+resource+"?watch=true&timeoutSeconds=7200"
	read := func(events io.ReadCloser) {
		defer events.Close()
		for decoder := json.NewDecoder(events); ; {
			var event struct {
				Type   string
				Object T
			}
			if decoder.Decode(&event) != nil {
				return
			}
			handle(&event.Object, event.Type == "DELETED")
		}
	}

	events, err := c.send(ctx, http.MethodGet, path, nil)
	require.NoError(c.t, err)
	go func() {
		for read(events); ctx.Err() == nil; deadline.Sleep(ctx, time.Second) {
			if events, err := c.send(ctx, http.MethodGet, path, nil); err == nil {
				read(events)
			}
		}
	}()
}
