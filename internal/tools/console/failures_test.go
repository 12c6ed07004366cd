package console_test

import (
	"fmt"
	"net"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// TestDenied: a page says which right the user lacks. Only a denied read leads to the readable
// keys, and a denied write keeps the text.
func TestDenied(t *testing.T) {
	const readable = "Show the keys that you may read"
	members, c := startServing(t, []string{"--console=write"})
	enableUsers(t, c)
	_, err := c.RoleGrantPermission(t.Context(), "alice", "/read/", "/read0",
		clientv3.PermissionType(clientv3.PermRead))
	require.NoError(t, err)
	b := members[0].browse("alice")
	for _, address := range []string{
		"keys?prefix=/other/", "search?prefix=/other/&text=a", "size?prefix=/other/", "key?key=/other",
	} {
		page := b.get(http.StatusForbidden, address)
		require.Contains(t, page, "your roles do not let you read these keys", address)
		require.Contains(t, page, readable, address)
	}
	require.Contains(t, b.get(http.StatusOK, "keys?prefix=/re"), "There is no key here that you may read.")
	require.Contains(t, b.get(http.StatusOK, "keys?prefix=/read/"), "No key begins with /read/.")
	require.NotContains(t, b.get(http.StatusNotFound, "key?key=/app/a&revision=99"), readable)

	page := b.post(http.StatusForbidden, "edit", "key", "/read/a", "value", "<my text>", "revision", "0",
		"write", "yes")
	require.Contains(t, page, "your roles do not let you write this key")
	require.Contains(t, page, "\n&lt;my text&gt;</textarea>")
	require.NotContains(t, page, readable)

	lease, err := c.Grant(t.Context(), 1000)
	require.NoError(t, err)
	put(t, c, "/other", "", clientv3.WithLease(lease.ID))
	require.Contains(t, b.get(http.StatusOK, "leases"), "Leases in all: 0")
	require.Contains(t, b.get(http.StatusForbidden, fmt.Sprintf("lease?id=%x", lease.ID)),
		"this lease has keys that your roles do not let you read")

	require.Contains(t, b.post(http.StatusForbidden, "sign-in", "name", "alice", "password", "wrong"),
		">the name or the password is wrong;")
	require.Contains(t, members[0].browse("stranger").get(http.StatusForbidden, "keys"),
		"the certificate names no user of the cluster")
}

// TestWriteOffers: pages offer to change a key only to users that may write it.
func TestWriteOffers(t *testing.T) {
	members, c := startServing(t, []string{"--console=write"})
	for _, key := range []string{"/read/a", "/read/a", "/read/b", "/read/b"} { // revisions 2 to 5
		put(t, c, key, "")
	}
	alice, root := members[0].browse("alice"), members[0].browse("root")
	require.Contains(t, alice.get(http.StatusOK, "key?key=/read/a"), ">Edit<",
		"without authentication, the certificate's name does not matter")
	enableUsers(t, c)
	_, err := c.RoleGrantPermission(t.Context(), "alice", "/read/", "/read0",
		clientv3.PermissionType(clientv3.PermRead))
	require.NoError(t, err)
	_, err = c.RoleGrantPermission(t.Context(), "alice", "/read/b", "", clientv3.PermissionType(clientv3.PermWrite))
	require.NoError(t, err)
	for _, offer := range []struct{ text, denied, allowed string }{
		{">Edit<", "key?key=/read/a", "key?key=/read/b"},
		{">Create it<", "key?key=/read/bb", "key?key=/app/new"},
		{">Restore<", "versions?key=/read/a", "versions?key=/read/b"},
		{">Undo<", "versions?key=/read/a&written=3", "versions?key=/read/b&written=5"},
	} {
		require.NotContains(t, alice.get(http.StatusOK, offer.denied), offer.text)
		require.Contains(t, alice.get(http.StatusOK, offer.allowed), offer.text)
		require.Contains(t, root.get(http.StatusOK, offer.denied), offer.text)
	}
	require.Contains(t, alice.get(http.StatusForbidden, "edit?key=/read/a"), "your roles do not let you write this key")
	alice.get(http.StatusOK, "edit?key=/read/b")
}

// TestWrongInput: an error in an address or a form is no fault of the cluster. The page has a
// status of 4xx, and names the cause.
func TestWrongInput(t *testing.T) {
	endpoint, c := newCluster(t, "--max-request-bytes=100000")
	for _, key := range []string{"/a", "/a", "/a", "/binary"} { // revisions 2 to 5
		put(t, c, key, strings.Replace(key, "binary", "\x00", 1))
	}
	_, err := c.Compact(t.Context(), 4)
	require.NoError(t, err)
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("")
	const future, compacted = "has not reached this revision", "has been compacted"
	for _, c := range []struct {
		address, form string // the request is a GET if there is no form
		status        int
		cause         string
	}{
		{"key", "", http.StatusBadRequest, "names no key"},
		{"versions?key=&deleted=yes", "", http.StatusBadRequest, "names no key"},
		{"edit", "", http.StatusBadRequest, "names no key"},
		{"edit", "undo=4", http.StatusBadRequest, "names no key"},
		{"keys?prefix=100%", "", http.StatusBadRequest, "invalid URL escape"},
		{"edit?key=/a", "revision=4&value=%zz", http.StatusBadRequest, "invalid URL escape"},

		{"key?key=/a&revision=x", "", http.StatusBadRequest, "the parameter revision must be"},
		{"edit?key=/a&revision=-1", "", http.StatusBadRequest, "the parameter revision must be"},
		{"versions?key=/a&at=99999999999999999999", "", http.StatusBadRequest, "the parameter at must be"},
		{"size?seen=1.5", "", http.StatusBadRequest, "the parameter seen must be"},
		{"leases?from=x", "", http.StatusBadRequest, "the parameter from must be"},
		{"edit?key=/new", "revision=x&value=a&write=yes", http.StatusBadRequest, "the parameter revision must be"},
		{"edit?key=/new", "revision=&value=a&write=yes", http.StatusBadRequest, "the form is incomplete"},
		{"edit?key=/a", "undo=x", http.StatusBadRequest, "the parameter undo must be"},
		{"lease?id=xyz", "", http.StatusBadRequest, "no ID of a lease"},

		{"key?key=/a&revision=99", "", http.StatusNotFound, future},
		{"edit?key=/a&revision=99", "", http.StatusNotFound, future},
		{"versions?key=/a&at=99", "", http.StatusNotFound, future},
		{"versions?key=/a&at=99&deleted=yes", "", http.StatusNotFound, future},
		{"edit?key=/new&revision=4", "", http.StatusNotFound, "did not exist at this revision"},
		{"key?key=/a&sum=00", "", http.StatusNotFound, "this long key was deleted"},
		{"key?key=/a&revision=2", "", http.StatusGone, compacted},
		{"edit?key=/a", "undo=4", http.StatusGone, compacted},

		{"edit?key=/binary", "", http.StatusUnprocessableEntity, "no plain text"},
		{"edit?key=/a", "revision=4&value=k8s:enc:", http.StatusUnprocessableEntity, "Kubernetes objects"},
		{"edit?key=/a", "revision=4&value=" + strings.Repeat("a", 300<<10), http.StatusUnprocessableEntity,
			"above 256 KiB"},
		{"edit?key=/a", "revision=4&write=yes&value=" + strings.Repeat("a", 200<<10), http.StatusRequestEntityTooLarge,
			"too large for the cluster; "},
		{"edit", "revision=0&value=&key=" + strings.Repeat("a", 1<<20), http.StatusRequestEntityTooLarge,
			"too large for the cluster; "},
		{"edit", "revision=0&value=&key=" + strings.Repeat("a", 3<<20), http.StatusRequestEntityTooLarge,
			"too large for the cluster; "},
		{"edit?key=/a", "revision=4&value=" + strings.Repeat("a", 4<<20), http.StatusRequestEntityTooLarge,
			"the form is too large"},
	} {
		method := http.MethodPost
		if c.form == "" {
			method = http.MethodGet
		}
		res, page := b.request(method, c.address, c.form, "Content-Type", "application/x-www-form-urlencoded")
		shown := strings.Join(findAll(page, `role="alert">([^<]*)`), "")
		assert.Equal(t, c.status, res.StatusCode, "%s %.50s: %s", c.address, c.form, shown)
		assert.Contains(t, shown, c.cause, "%s %.50s", c.address, c.form)
		assert.NotContains(t, shown, "may have been written")
	}
	res, err := c.Get(t.Context(), "/new")
	require.NoError(t, err)
	require.EqualValues(t, 5, res.Header.Revision, "nothing was written")
}

// TestAtLimit: pages wait for a limit on the requests of their client, also to read the history.
// The overview does not blame the cluster.
func TestAtLimit(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	members, c := startServing(t, []string{"--console=read", "--max-client-requests=2000,alice=3"})
	enableUsers(t, c)
	put(t, c, "/app/gone", "")
	remove(t, c, "/app/gone")
	b := members[0].browse("alice")

	for range 2 {
		require.Contains(t, b.get(http.StatusOK, "keys"), "Your roles let you read")
		require.Contains(t, b.get(http.StatusOK, "changed?prefix=/app/&since=3"), "Deleted in between: 1")
		require.NotRegexp(t, "Act now|No majority", b.get(http.StatusOK, "overview"))
	}
}

// TestLoginTimeout: a login that gets no answer names the likely cause, and is a fault of the
// cluster.
func TestLoginTimeout(t *testing.T) {
	slowtest.Skip(t)
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	silent := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		<-stream.Context().Done()
		return stream.Context().Err()
	}))
	go func() { _ = silent.Serve(listener) }() // it fails only after Stop
	defer silent.Stop()

	b := startConsole(t, "--endpoints="+listener.Addr().String(), "--dial-timeout=1s")
	b.open("")
	require.Contains(t, b.post(http.StatusBadGateway, "sign-in", "name", "alice", "password", "secret"),
		">the login got no answer in time; check that a majority")
}
