package online

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// TestUndoOfNamespace finds a deletion in the cluster, and later behind two full snapshots of an
// archive.
func TestUndoOfNamespace(t *testing.T) {
	slowtest.Skip(t)
	dir := t.TempDir()
	r := commandtest.NewDirRecorder(t, dir, 1)
	m, client := startMember(t)
	r.Apply("member add 1")
	r.ArchiveFull()

	put := func(path, value string) int64 {
		r.Apply(fmt.Sprintf(`put:{key:%q value:%q}`, "/registry/"+path, value))
		res, err := client.Put(t.Context(), "/registry/"+path, value)
		require.NoError(t, err)
		return res.Header.Revision
	}
	paths := []string{"secrets/shop/s", "services/specs/shop/web", "secrets/other/s", "minions/a", "namespaces/shop"}
	for _, path := range paths[:4] {
		put(path, "k8s:enc:aescbc:v1:key:")
	}
	put("namespaces/shop", `{"apiVersion":"v1","kind":"Namespace"}`)
	put("namespaces/shop", `{"apiVersion":"v1","kind":"Namespace","metadata":{"deletionTimestamp":"now"}}`)
	for _, path := range paths {
		r.Apply(fmt.Sprintf(`delete_range:{key:%q}`, "/registry/"+path))
		_, err := client.Delete(t.Context(), "/registry/"+path)
		require.NoError(t, err)
	}

	expect := func(status int, args string, parts ...string) string {
		t.Helper()
		out, errs := run(t, m.Endpoints()[0], status, strings.Fields(args)...)
		for _, part := range parts {
			require.Contains(t, out+errs, part)
		}
		return out
	}
	expect(command.StatusOK, "undo -n shop --dry-run", "Back to revision 6", "just before namespace shop was deleted",
		"+ 1  Secret     shop/s\n", "Cannot come back:\n  Service shop/web: it is encrypted")
	expect(command.StatusOK, "undo secret s -n other --dry-run --json", `"kinds":[{"kind":"Secret","count":1}]`)
	expect(command.StatusOK, "diff -n shop", "0 created, 0 changed, 3 deleted")
	expect(command.StatusOK, "undo --prefix /registry/ --to 6 --dry-run", "Warning: this rewinds heartbeats")
	expect(command.StatusFailed, "undo --kind secrets", "one by one",
		"Secret other/s: deleted at", "dolmen undo --object=secret/s --namespace=other --to=9 --endpoints=")
	expect(command.StatusFailed, "undo -n shpo", "Did you mean Namespace shop?", "undo --namespace=shop --to=6 ")
	expect(command.StatusOK, "undo -n shop --exclude svc --dry-run", "2 objects to bring back")
	expect(command.StatusFailed, "undo -n shop --exclude svc/typo", "cannot exclude svc/typo")
	expect(command.StatusUsage, "undo --prefix /a --to 2 --exclude svc", "is for --namespace")
	expect(command.StatusFailed, "undo -n shop --to 7", "was already terminating")
	expect(command.StatusFailed, "undo -n shop --etcd-prefix k8s", `no keys below "/k8s/"`)
	expect(command.StatusUsage, "undo --kind secrets --namespace=", "--namespace is empty")
	expect(command.StatusUsage, "undo -n shop --prefix /registry/", "either keys")

	for range 2 {
		revision := put("health", "ok")
		r.Apply(fmt.Sprintf(`compaction:{revision:%d}`, revision))
		_, err := client.Compact(t.Context(), revision)
		require.NoError(t, err)
		r.ArchiveSegment()
		r.ArchiveFull()
	}
	archive := " --line " + commandtest.Timeline + " --backup " + dir
	expect(command.StatusFailed, "undo -n shop", "reaches back to revision 14", "no continuous backup")
	expect(command.StatusFailed, "undo -n other"+archive, "undo --object=secret/s --namespace=other --to=9 --backup=")
	require.NotContains(t, expect(command.StatusOK, "history -n shop --since 2"+archive, "secrets/shop/s"), "other")
	expect(command.StatusFailed, "undo -n shop --yes"+archive, "Restored 2 objects", "1 object could not come back")
	expect(command.StatusOK, "diff --prefix /registry/ --from 14", "+ /registry/secrets/shop/s", "2 created, 0 changed")
}

// TestRewindThatSkipsAnObject: the command fails if it leaves an object alone to protect
// Kubernetes.
func TestRewindThatSkipsAnObject(t *testing.T) {
	m, client := startMember(t)
	put := func(key, fields string) int64 {
		res, err := client.Put(t.Context(), key, `{"apiVersion":"v1","kind":"K",`+fields+`}`)
		require.NoError(t, err)
		return res.Header.Revision
	}
	const folder = "/registry/apiextensions.k8s.io/customresourcedefinitions/"
	const definition, volume = folder + "ws.a.io", "/registry/persistentvolumes/v"
	put(definition, `"spec":{"versions":[{"name":"v1"}]}`)
	put(folder+"xs.a.io", `"spec":{}`)
	before := put(volume, `"spec":{"persistentVolumeReclaimPolicy":"Delete","claimRef":{"uid":"c"}}`)
	put(definition, `"spec":{"versions":[{"name":"v2"}]},"status":{"storedVersions":["v2"]}`)
	put(folder+"xs.a.io", `"spec":{"scope":"Cluster"}`)
	put(volume, `"spec":{"persistentVolumeReclaimPolicy":"Retain"}`)

	for _, c := range []struct {
		args   string
		status int
		output string
	}{
		{definition + " --dry-run", command.StatusOK, "would lose a stored version"},
		{definition, command.StatusFailed, "left 1 key alone"},
		{volume, command.StatusFailed, "left 1 key alone"},
		{"--prefix " + folder, command.StatusFailed, "Restored 1"},
		{definition + " --include-unreadable", command.StatusOK, "Restored 1"},
	} {
		args := strings.Fields(fmt.Sprintf("undo %s --yes --to %d", c.args, before))
		out, errs := run(t, m.Endpoints()[0], c.status, args...)
		require.Contains(t, out+errs, c.output, c.args)
	}
}
