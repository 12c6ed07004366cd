package console_test

import (
	"net/http"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// TestDenied: a page says which right the user lacks. Only a denied read leads to the readable keys, and a denied write keeps the text.
func TestDenied(t *testing.T) {
	const readable = "Show the keys that you may read"
	members, c := startServing(t, []string{"--console=write"})
	enableUsers(t, c)
	_, err := c.RoleGrantPermission(t.Context(), "alice", "/read/", "/read0", clientv3.PermissionType(clientv3.PermRead))
	require.NoError(t, err)
	b := members[0].browse("alice")
	for _, address := range []string{"keys?prefix=/other/", "search?prefix=/other/&text=a", "size?prefix=/other/", "key?key=/other"} {
		page := b.get(http.StatusForbidden, address)
		require.Contains(t, page, "your roles do not let you read these keys", address)
		require.Contains(t, page, readable, address)
	}
	require.Contains(t, b.get(http.StatusOK, "keys?prefix=/re"), "There is no key here that you may read.")
	require.Contains(t, b.get(http.StatusOK, "keys?prefix=/read/"), "No key begins with /read/.")
	require.NotContains(t, b.get(http.StatusBadGateway, "key?key=/app/a&revision=99"), readable)

	page := b.post(http.StatusForbidden, "edit", "key", "/read/a", "value", "<my text>", "revision", "0", "write", "yes")
	require.Contains(t, page, "your roles do not let you write this key")
	require.Contains(t, page, "\n&lt;my text&gt;</textarea>")
	require.NotContains(t, page, readable)

	require.Contains(t, b.post(http.StatusForbidden, "sign-in", "name", "alice", "password", "wrong"), ">the name or the password is wrong;")
	require.Contains(t, members[0].browse("stranger").get(http.StatusForbidden, "keys"), "the certificate names no user of the cluster")
}

// TestWriteOffers: pages offer to change a key only to users that may write it.
func TestWriteOffers(t *testing.T) {
	members, c := startServing(t, []string{"--console=write"})
	for _, key := range []string{"/read/a", "/read/a", "/read/b", "/read/b"} { // revisions 2 to 5
		put(t, c, key, "")
	}
	alice, root := members[0].browse("alice"), members[0].browse("root")
	require.Contains(t, alice.get(http.StatusOK, "key?key=/read/a"), ">Edit<", "without authentication, the certificate's name does not matter")
	enableUsers(t, c)
	_, err := c.RoleGrantPermission(t.Context(), "alice", "/read/", "/read0", clientv3.PermissionType(clientv3.PermRead))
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
