package console_test

import (
	"net/http"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestImportMovesKeys: the preview moves the keys of Consul's file to the user's folder, and names
// a key that the user may not read.
func TestImportMovesKeys(t *testing.T) {
	members, c := startServing(t, []string{"--console=write"})
	enableUsers(t, c)
	b := members[0].browse("alice")
	const file = `[{"key": "staging/color", "flags": 7, "value": "cmVk"},
		{"key": "x", "flags": 0, "value": ""}]`
	require.Regexp(t, `you may not read the key \S*staging/color\S* in line 1`,
		b.upload(http.StatusForbidden, "upload", file))

	page := b.upload(http.StatusOK, "upload?prefix=/app/", file)
	require.Contains(t, page, "Outside the prefix, and ignored: 2")
	move := "import?move=yes&prefix=/app/&file=" + findAll(page, `name="file" value="([^"]*)"`)[0]
	page = b.get(http.StatusOK, move+"&from=staging/")
	require.Equal(t, []string{"to create /app/color"}, listPlan(page))
	require.Regexp(t, `(?s)Consul flags are not imported: 1.*--prefix=staging/ --to-prefix=/app/`, page)
	b.confirm(page)
	b.confirm(b.get(http.StatusOK, move+"&from="))

	all := readAll(t, c)
	require.Equal(t, []string{"red", "red"}, []string{all["/app/color"], all["/app/staging/color"]})
	require.Contains(t, all, "/app/x")
}
