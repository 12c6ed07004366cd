package robustness

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/dolmen-io/dolmen/internal/testkit/clientcheck"
)

func TestStateAfterBreak(t *testing.T) {
	type pairs = []clientcheck.Pair
	pair := func(key, value string, mod int64) clientcheck.Pair {
		return clientcheck.Pair{Key: key, Value: value, Mod: mod}
	}
	for _, c := range []struct {
		name      string
		found     pairs
		announced int64
		want      string
	}{
		{"the announced state", pairs{pair("k", "2", 3)}, 3, ""},
		{"any state", pairs{pair("mark/1", "3", 4)}, 0, ""},
		{"a lease", pairs{pair("k", "2", 3), pair(leasePrefix+"1", "v", 2)}, 3, ""},
		{"a write that no watcher got", pairs{pair("k", "6", 7), pair("mark/1", "4", 5)}, 7, ""},
		{"an older state", pairs{pair("k", "1", 2)}, 3, "is not that of revision 3"},
		{"a newer state", pairs{pair("k", "2", 3)}, 2, "has a key of revision 3"},
		{"half a transaction", pairs{pair("k", "2", 3), pair("mark/1", "3", 4)}, 0, "is not that of revision 4"},
		{"an old key beside a late write", pairs{pair("k", "6", 7), pair("mark/1", "3", 4)}, 7, "is not that"},
	} {
		t.Run(c.name, func(t *testing.T) {
			err := compareState(c.found, newSmall().past(), c.announced)
			if c.want == "" {
				require.NoError(t, err)
			} else {
				require.ErrorContains(t, err, c.want)
			}
		})
	}
}

func TestWatcherAcrossBreak(t *testing.T) {
	w := newWatcher("w", "", nil, newJournal(), newEventLog())
	w.sharesStore = true
	w.recordEvents(response(at(3, "1")))
	w.recordEvents(response(at(7, "2")))
	require.Empty(t, w.eventLog.listProblems(), "others have written the revisions between")
	require.Empty(t, w.listMissed("/", map[string]int64{"/a": 7, "/later": 8}))

	// Another history has given revision 7 to another key.
	due := map[string]int64{"/b": 5, "/c": 7}
	require.ElementsMatch(t, []int64{5, 7}, w.listMissed("/", due))
	w.recordList(6)
	require.Empty(t, w.listMissed("/", due))
}

func TestRefusedWrite(t *testing.T) {
	j := newJournal()
	j.add(&clientcheck.Operation{Kind: clientcheck.Put, Key: "k", Value: "1"}, rpctypes.ErrTimeout)
	j.add(&clientcheck.Operation{Kind: clientcheck.Put, Key: "k", Value: "lost"}, rpctypes.ErrTooManyRequests)
	require.Empty(t, j.checkRefusals(newSmall().past()))

	j.add(&clientcheck.Operation{Kind: clientcheck.Put, Key: "k", Value: "2"}, rpctypes.ErrTooManyRequests)
	require.Len(t, j.checkRefusals(newSmall().past()), 1)
}

func TestLockHolders(t *testing.T) {
	queue := []*mvccpb.KeyValue{{Key: []byte("a"), CreateRevision: 9}, {Key: []byte("b"), CreateRevision: 7}}
	c := &lockChecker{}
	c.recordHolder("b", queue)
	c.recordHolder("expired", queue)
	require.Empty(t, c.listProblems())

	c.recordHolder("a", queue)
	require.Len(t, c.listProblems(), 1)
	lowest, highest := c.tokens()
	require.Equal(t, []int64{7, 9}, []int64{lowest, highest})
}
