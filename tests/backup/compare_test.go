package backup

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestCompare compares a record with states that differ from it a little.
func TestCompare(t *testing.T) {
	a := change{key: "a", value: "1", created: 2, revision: 2, version: 1}
	b := change{key: "b", value: "1", created: 3, revision: 3, version: 1, lease: 7}
	deleted := change{key: "a", revision: 4, isDeletion: true}
	later := change{key: "b", value: "2", created: 3, revision: 5, version: 2}
	r := newRecorder(nil)
	r.mu.changes = []change{a, b, deleted, later}
	require.NoError(t, r.compare(&contents{changes: []change{a, b, deleted}}, 4))
	require.NoError(t, r.compare(&contents{changes: []change{b}, compacted: 4}, 4))

	withoutLease, older := b, b
	withoutLease.lease, older.revision = 0, 2
	for want, changes := range map[string][]change{
		"lease:0 isDeletion:false} and was": {a, withoutLease, deleted},
		`"b" is restored as`:                {a, older, deleted},
		"which did not exist":               {a, b},
		"the history lacks":                 {b, deleted},
		"did not happen up to revision 4":   {a, b, deleted, {key: "c", revision: 4, isDeletion: true}},
		`and was {key:b value:1 created:3`:  {a, b, deleted, later},
	} {
		require.ErrorContains(t, r.compare(&contents{changes: changes}, 4), want, "%+v", changes)
	}

	live := &contents{
		index:   9,
		changes: slices.Clone(r.mu.changes),
		tables:  map[string]map[string]string{"lease": {"7": "60"}},
	}
	restored := *live
	require.NoError(t, live.compareWith(&restored))
	restored.tables = map[string]map[string]string{"lease": {}}
	require.ErrorContains(t, live.compareWith(&restored), "the bucket lease differs")
	restored.index = 8
	require.ErrorContains(t, live.compareWith(&restored), "entry 8 is restored")
}
