package console_test

import (
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// TestPreviewIsWritten: a form writes the keys of its preview, whatever else the address has.
func TestPreviewIsWritten(t *testing.T) {
	endpoint, c := newCluster(t)
	put(t, c, "/a/gone", "old") // revision 2
	remove(t, c, "/a/gone")
	put(t, c, "/a/new", "new")
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("")

	require.Equal(t, []string{"to delete /a/new"}, listPlan(b.get(http.StatusOK, "delete?prefix=/a/&until=2&only=yes")))
	page := b.get(http.StatusOK, "changed?prefix=/a/&since=2&only")
	require.Contains(t, page, "Restore keys: 1, and delete keys: 1")
	require.Contains(t, b.confirm(page), "Keys written: 1. Keys deleted: 1.")
}

// TestUndoAmongOthers: an undo warns if other clients wrote between the transactions of a write,
// and has no button while it would take back more keys than were written.
func TestUndoAmongOthers(t *testing.T) {
	endpoint, c := newCluster(t)
	put(t, c, "/a/1", "")
	put(t, c, "/a/2", "") // revision 3
	remove(t, c, "/a/1")
	put(t, c, "/a/other", "")
	remove(t, c, "/a/2")
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("")

	page := b.follow(b.get(http.StatusOK, "done?prefix=/a/&deleted=2&own=2&since=3&until=6"), "Undo")
	require.Contains(t, page, "more keys than the 2 that you changed")
	require.NotContains(t, page, `class="confirm"`)
	b.confirm(b.choose(page, "Only deleted keys"))
	require.Len(t, readAll(t, c), 3)
}

// TestImportAmongObjects: an import writes no text among the objects of Kubernetes.
func TestImportAmongObjects(t *testing.T) {
	endpoint, c := newCluster(t)
	for _, key := range []string{"/registry/new", "/registry/old", "/plain"} {
		put(t, c, key, "kind: Pod")
	}
	put(t, c, "/registry/object", newObject("ConfigMap", "red"))
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("")
	file := b.post(http.StatusOK, "export?preview=5")

	put(t, c, "/registry/old", newObject("ConfigMap", "blue"))
	for _, key := range []string{"/registry/new", "/registry/object", "/plain"} {
		remove(t, c, key)
	}
	page := b.upload(http.StatusOK, "upload", file)
	require.Equal(t, 2, strings.Count(page, "Kubernetes could not decode this value"))
	b.confirm(page)
	require.Equal(t, map[string]string{
		"/plain": "kind: Pod", "/registry/object": newObject("ConfigMap", "red"),
		"/registry/old": newObject("ConfigMap", "blue"),
	}, readAll(t, c))

	// A text that was there before can still be restored.
	b.confirm(b.follow(b.follow(b.get(http.StatusOK, "versions?key=/registry/new"), searchDeleted), "Restore"))
	require.Equal(t, "kind: Pod", readAll(t, c)["/registry/new"])
}

// TestStalledForms: browsers that stall in their forms keep no other one from a preview, and only
// some of their files are received at once.
func TestStalledForms(t *testing.T) {
	endpoint, _ := newCluster(t)
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("")
	var requests sync.WaitGroup
	defer requests.Wait()

	// The client sends the first byte only when the console reads the body.
	b.Transport = &http.Transport{ExpectContinueTimeout: time.Hour}
	defer b.CloseIdleConnections()
	for i := range 8 {
		body, sender := io.Pipe()
		defer func() { assert.NoError(t, sender.Close()) }()
		req, err := http.NewRequestWithContext(t.Context(), http.MethodPost,
			fmt.Sprint(b.base, []string{"export", "upload"}[i%2]), body)
		require.NoError(t, err)
		req.Header.Set("Expect", "100-continue")
		req.Header.Set("Content-Type",
			[]string{"application/x-www-form-urlencoded", "multipart/form-data; boundary=b"}[i%2])
		requests.Go(func() {
			if res, err := b.Do(req); assert.NoError(t, err) {
				assert.NoError(t, res.Body.Close())
			}
		})
		_, err = io.WriteString(sender, "a")
		require.NoError(t, err)
	}

	b.get(http.StatusOK, "export")
	b.upload(http.StatusTooManyRequests, "upload", "")
}

// TestSecretTextIsKept: the button that reveals the difference to a secret sends the user's text
// again.
func TestSecretTextIsKept(t *testing.T) {
	endpoint, c := newCluster(t)
	put(t, c, "/secrets/a", "hunter2")
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("")

	page := b.post(http.StatusOK, "edit?key=/secrets/a", "value", "mine", "revision", "0")
	require.Contains(t, page,
		`name="revision" value="0"><input type="hidden" name="value" value="mine"><button name="reveal">`)
	require.NotContains(t, page, "hunter2")

	// A link cannot put a text into the form.
	b.Client = newClient(t)
	require.NotContains(t, b.get(http.StatusForbidden, "edit?key=/a&value=planted"), "<textarea")
}

// TestReloadOfUpload: after a failed upload, Reload leads to the form that chooses a file.
func TestReloadOfUpload(t *testing.T) {
	endpoint, _ := newCluster(t)
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("")
	b.post(http.StatusBadRequest, "upload?prefix=/a/")
	require.Contains(t, b.get(http.StatusOK, "upload?prefix=/a/"), `<form action="upload?prefix=%2Fa%2F"`)
}
