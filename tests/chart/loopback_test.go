//go:build chart && (jobs || outages || runaway || undelete)

package chart

import (
	"net"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

const (
	namespacesPath  = "/api/v1/namespaces"
	definitionsPath = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
)

// startOnLoopback starts a kube-apiserver on the loopback interface, and waits until it is ready.
// The flags name its store. It does not compact unless they say so.
func startOnLoopback(t *testing.T, authority *servertest.Authority, flags ...string) *controlPlane {
	address, dir := servertest.Address(t), t.TempDir()
	host, port, err := net.SplitHostPort(address)
	require.NoError(t, err)
	cert, key := authority.Issue("server", []string{host}).WriteFiles(dir, "server")

	c := newControlPlane(t, authority, "https://"+address)
	c.startAPIServer(cert, key, append([]string{
		"--bind-address=" + host, "--secure-port=" + port, "--etcd-compaction-interval=0",
	}, flags...)...)
	await(t, "namespaces", func() error { return c.call(http.MethodGet, namespacesPath+"/kube-node-lease", nil, nil) })
	return c
}

// must is call for a request that has to succeed.
func (c *controlPlane) must(method, path string, body, result any) {
	c.t.Helper()
	require.NoError(c.t, c.call(method, path, body, result))
}

// createNamespace creates a namespace, and waits until the controller manager has prepared it.
func (c *controlPlane) createNamespace(name string) {
	c.must(http.MethodPost, namespacesPath, object{"metadata": object{"name": name}}, nil)
	for _, path := range []string{
		pathOf(name, "serviceaccounts", "default"), pathOf(name, "configmaps", "kube-root-ca.crt"),
	} {
		await(c.t, path, func() error { return c.call(http.MethodGet, path, nil, nil) })
	}
}

// defineWidgets defines the kind Widget in an API group.
func (c *controlPlane) defineWidgets(group string) {
	schema := object{"openAPIV3Schema": object{"type": "object", "x-kubernetes-preserve-unknown-fields": true}}
	c.must(http.MethodPost, definitionsPath, object{
		"metadata": object{"name": "widgets." + group},
		"spec": object{
			"group": group, "scope": "Namespaced", "names": object{"kind": "Widget", "plural": "widgets"},
			"versions": []object{{"name": "v1", "served": true, "storage": true, "schema": schema}},
		},
	}, nil)
	await(c.t, group, func() error { return c.call(http.MethodGet, widgetsPath(group, "default"), nil, nil) })
}

func widgetsPath(group, namespace string) string { return groupPath(group, namespace, "widgets") }

// groupPath returns the path of a list in version v1 of an API group.
func groupPath(group, namespace, resource string) string {
	return strings.Join([]string{"/apis", group, "v1/namespaces", namespace, resource}, "/")
}
