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

	require.Contains(t, b.get(http.StatusOK, "edit?key=/read/a"), "Your roles do not let you write")
	require.NotContains(t, b.get(http.StatusOK, "edit?key=/app/a"), "Your roles do not let you write")
	require.NotContains(t, members[0].browse("root").get(http.StatusOK, "edit?key=/read/a"), "Your roles do not let you write")
	page := b.post(http.StatusForbidden, "edit", "key", "/read/a", "value", "<my text>", "revision", "0", "write", "yes")
	require.Contains(t, page, "your roles do not let you write this key")
	require.Contains(t, page, "\n&lt;my text&gt;</textarea>")
	require.NotContains(t, page, readable)

	require.Contains(t, b.post(http.StatusForbidden, "sign-in", "name", "alice", "password", "wrong"), ">the name or the password is wrong;")
	require.Contains(t, members[0].browse("stranger").get(http.StatusForbidden, "keys"), "the certificate names no user of the cluster")
}
