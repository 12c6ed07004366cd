package console_test

import (
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestEditKeepsLineEnds: browsers send CR LF for every line end, so the form says which one the
// value has.
func TestEditKeepsLineEnds(t *testing.T) {
	const marked = `<input type="hidden" name="crlf">`
	endpoint, c := newCluster(t)
	put(t, c, "/a", "one\r\ntwo\r\n") // revision 2
	put(t, c, "/unix", "one\ntwo\n")
	put(t, c, "/mac", "one\rtwo")
	value := func() string {
		res, err := c.Get(t.Context(), "/a")
		require.NoError(t, err)
		return string(res.Kvs[0].Value)
	}
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("")
	require.NotContains(t, b.get(http.StatusOK, "edit?key=/unix"), marked)
	require.Contains(t, b.get(http.StatusUnprocessableEntity, "edit?key=/mac"), "it has a carriage return")

	require.Contains(t, b.follow(b.get(http.StatusOK, "key?key=/a"), "Edit"), marked)
	form := []string{"key", "/a", "value", "one\r\n2\r\n", "revision", "2", "crlf", ""}
	page := b.post(http.StatusOK, "edit", form...)
	require.Contains(t, page, marked)
	require.Len(t, findAll(page, `<(ins|del)>`), 2)
	b.post(http.StatusOK, "edit", append(form, "write", "yes")...)
	require.Equal(t, "one\r\n2\r\n", value())
	b.post(http.StatusOK, "edit", "key", "/a", "undo", "5")
	require.Equal(t, "one\r\ntwo\r\n", value())
}

// TestEditExplains: pages say why a version shows no lines, why a write was not made, and where the
// command gets its value.
func TestEditExplains(t *testing.T) {
	const input = "The command below reads the value from its input."
	endpoint, c := newCluster(t)
	for _, value := range []string{"", `{"a":1}`, `{"a":1}`, `{"a": 1}`} { // revisions 2 to 5
		put(t, c, "/a", value)
	}
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("")
	require.Equal(t, []string{"The value is the same", "The value is empty"},
		findAll(b.get(http.StatusOK, "versions?key=/a"),
			`class="note">(The value is the same|The value is empty)`))

	require.NotContains(t, b.post(http.StatusOK, "edit", "key", "/a", "value", "short", "revision", "5"), input)
	require.Contains(t, b.post(http.StatusOK, "edit", "key", "/a", "value", strings.Repeat("long", 1000),
		"revision", "5"), input)

	_, err := c.Delete(t.Context(), "/a")
	require.NoError(t, err)
	require.Contains(t, b.post(http.StatusOK, "edit", "key", "/a", "value", "new", "revision", "5", "write", "yes"),
		"The key was deleted meanwhile.")
}
