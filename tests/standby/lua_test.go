//go:build outages

package standby

import (
	"encoding/base64"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// A client in Lua resumes its watch after a switch, and lists again after a disaster.
func TestLuaClient(t *testing.T) {
	t.Parallel()
	w := newPair(t, 1)
	first := w.a.put("1", "v")
	lua := harness.StartProcess(t,
		w.outside.Command(t.Context(), "luajit", "testdata/watcher.lua", w.a.urls()[0], w.b.urls()[0]))

	transcript := ""
	expect := func(what string, at *cluster, revision int64, keys ...string) {
		t.Helper()
		for i, key := range keys {
			keys[i] = base64.StdEncoding.EncodeToString([]byte(key))
		}
		line := fmt.Sprintln(what, at.urls()[0], revision, strings.Join(keys, ","))
		_, err := lua.AwaitText(patience, line)
		require.NoError(t, err, "%sthe client needs LuaJIT, lua-cjson and curl; see make deps", line)
		transcript += line
		require.Equal(t, transcript, lua.Output.String())
	}

	expect("list", w.a, first, "1")
	expect("event", w.a, w.a.put("2", "v"), "2")

	w.b.dolmen("cluster", "take-over", "--yes")
	w.a.kill() // as a standby, it would go on serving the open watch
	expect("event", w.b, w.b.put("3", "v"), "3")
	w.a.start()
	w.a.awaitFollowing()

	w.link.Cut()
	expect("event", w.b, w.b.put("lost", "v"), "lost")
	w.b.kill()
	w.a.dolmen("cluster", "take-over", "--accept-data-loss", "--yes")
	expect("list", w.a, w.a.contents().Revision, "1", "2", "3")

	// Each event needs a new watch, whose high revision must survive Lua's numbers.
	for _, key := range []string{"4", "5", "6"} {
		expect("event", w.a, w.a.put(key, "v"), key)
	}
}
