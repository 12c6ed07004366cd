package console_test

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// TestSinceHere: the link of a version selects the state with that version, before and after the
// member has sampled its time.
func TestSinceHere(t *testing.T) {
	slowtest.Skip(t)
	endpoint, c := newCluster(t)
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("")
	requireState := func(versions string) {
		page := b.follow(versions, "Changes since here")
		require.Equal(t, []string{"created /a/later"}, listPlan(page))
		require.Contains(t, page, "undo --dry-run --to=2 --prefix")
	}

	versions := b.post(http.StatusOK, "edit", "key", "/a/new", "value", "v", "revision", "0", "write", "yes")
	put(t, c, "/a/later", "")
	requireState(versions)

	require.EventuallyWithT(t, func(collect *assert.CollectT) {
		_, versions = b.request(http.MethodGet, "versions?key=/a/new", "")
		assert.NotContains(collect, versions, "just now")
	}, time.Minute, 100*time.Millisecond)
	require.NotRegexp(t, `<time>[^<]*\.\d`, versions, "members know no milliseconds")
	requireState(versions)
}

// TestSinceCompactedVersion: the link of a version that is older than the history hides no change.
func TestSinceCompactedVersion(t *testing.T) {
	endpoint, c := newCluster(t)
	for _, key := range []string{"/a/old", "/a/other", "/a/later"} { // revisions 2 to 4
		put(t, c, key, "")
	}
	_, err := c.Compact(t.Context(), 3)
	require.NoError(t, err)
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("")

	page := b.follow(b.get(http.StatusOK, "versions?key=/a/old"), "Changes since here")
	require.Equal(t, []string{"created /a/later"}, listPlan(page))
}

// TestSinceHereWithoutFolder: a user that may read only the key gets the changes of that key.
func TestSinceHereWithoutFolder(t *testing.T) {
	members, c := startServing(t, []string{"--console=read"})
	enableUsers(t, c)
	_, err := c.RoleGrantPermission(t.Context(), "alice", "/other", "", clientv3.PermissionType(clientv3.PermRead))
	require.NoError(t, err)
	b := members[0].browse("alice")

	require.Contains(t, b.follow(b.get(http.StatusOK, "versions?key=/other"), "Changes since here"), "No key differs")
}

// TestLaterValues: a restore names the deleted keys whose last value it does not write.
func TestLaterValues(t *testing.T) {
	endpoint, c := newCluster(t)
	keys := []string{"/a/plain", "/a/rewritten", "/a/same"}
	for _, key := range keys { // revisions 2 to 4
		put(t, c, key, "old")
	}
	put(t, c, "/a/rewritten", "new")
	put(t, c, "/a/same", "old")
	for _, key := range keys {
		remove(t, c, key)
	}
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("")

	for _, options := range []string{"", "&only=yes"} {
		page := b.get(http.StatusOK, "changed?prefix=/a/&since=4"+options)
		require.Contains(t, page, "Had a later value: 1")
		require.Equal(t, []string{"/a/rewritten"}, findAll(page, `<li class="name"><a [^>]*>([^<]*)`))
	}
	b.confirm(b.follow(b.get(http.StatusOK, "changed?prefix=/a/&since=4"), "/a/rewritten"))
	require.Equal(t, map[string]string{"/a/rewritten": "new"}, readAll(t, c))
}

// TestChangesAfterPreview: a restore leaves a key alone that was written and deleted after the
// preview. The result names it.
func TestChangesAfterPreview(t *testing.T) {
	endpoint, c := newCluster(t)
	put(t, c, "/a/<late>", "old")
	put(t, c, "/a/quiet", "old") // revision 3
	remove(t, c, "/a/<late>")
	remove(t, c, "/a/quiet")
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("")

	preview := b.get(http.StatusOK, "changed?prefix=/a/&since=3")
	put(t, c, "/a/<late>", "new")
	remove(t, c, "/a/<late>")

	require.Contains(t, b.confirm(preview), "/a/&lt;late&gt;</span>: it has changed since the preview")
	require.Equal(t, map[string]string{"/a/quiet": "old"}, readAll(t, c))
}

// TestUndoOfLongKey: the pages after a deletion find a key that fits into no address.
func TestUndoOfLongKey(t *testing.T) {
	endpoint, c := newCluster(t)
	key := strings.Repeat("k", 3000)
	put(t, c, key, "v")
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("")

	address := findAll(b.get(http.StatusOK, "keys"), `<li class="key"><a href="([^"]*)"`)[0]
	result := b.confirm(b.follow(b.get(http.StatusOK, address), "Delete"))
	require.Empty(t, readAll(t, c))

	b.confirm(b.follow(result, "Undo"))
	require.Equal(t, map[string]string{key: "v"}, readAll(t, c))
}

// TestMissingTime: only a cluster that was compacted gets a word about compaction.
func TestMissingTime(t *testing.T) {
	endpoint, c := newCluster(t)
	put(t, c, "/a", "")
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("")
	require.NotRegexp(t, "compact|--backup", b.get(http.StatusOK, "changed"))

	_, err := c.Compact(t.Context(), 2)
	require.NoError(t, err)
	require.Contains(t, b.get(http.StatusOK, "changed"), "it was compacted")
}

// TestImportTakesPrefixOfFile: an export moves to the folder of the import, unless it has keys
// there.
func TestImportTakesPrefixOfFile(t *testing.T) {
	endpoint, c := newCluster(t)
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("")
	const file = `{"dolmen_export": 1, "prefix": "/prod/", "incomplete": "it lacks secrets",
"keys": [{"key": "/prod/app/a", "value": "v"}]}`

	for folder, want := range map[string]string{
		"/": "/prod/app/a", "/prod/app/": "/prod/app/a", "/prod/copy/": "/prod/copy/app/a",
	} {
		page := b.upload(http.StatusOK, "upload?prefix="+folder, file)
		require.Equal(t, []string{"to create " + want}, listPlan(page))
	}
	b.confirm(b.upload(http.StatusOK, "upload?prefix=/test/", file))
	require.Equal(t, map[string]string{"/test/app/a": "v"}, readAll(t, c))
}
