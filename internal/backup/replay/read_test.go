package replay

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
)

// TestReadVersions: what was compacted since the full snapshot is still there, with the times of
// the entries.
func TestReadVersions(t *testing.T) {
	r := newRecorder(t, 1)
	r.Apply("member add 1")
	r.Apply(`put:{key:"a" value:"0"}`) // revision 2
	r.ArchiveFull()
	for _, request := range []string{
		`lease_grant:{ID:7 TTL:100}`, // its time is not that of revision 2
		`put:{key:"a" value:"1"}`, `put:{key:"ab" value:"2"}`, `delete_range:{key:"a"}`, `put:{key:"b" value:"3"}`,
		`put:{key:"a" value:"4"}`,
		`compaction:{revision:7}`,
	} {
		r.Apply(request)
	}
	r.Reopen(7) // after which a replay may remove what was compacted
	r.Apply(`put:{key:"a" value:"5"}`)
	r.ArchiveSegment()
	var removeEvery growth
	read := func(keys Range, previous bool, until archive.Until) (found []string) {
		o := r.options(r.plan(0, until))
		o.removeEvery = removeEvery
		_, err := ReadVersions(t.Context(), o, keys, previous, func(e Version) error {
			text := fmt.Sprintf("%d %s=%s", e.Kv.ModRevision, e.Kv.Key, e.Kv.Value)
			if e.Type == mvccpb.Event_DELETE {
				text += " deleted"
			}
			if e.PrevKv != nil {
				text += " after " + string(e.PrevKv.Value)
			}
			found = append(found, text)
			want := time.Time{}
			for _, truth := range r.Truths {
				if truth.Revision == e.Kv.ModRevision && truth.Revision > r.Fulls[0].Revision && want.IsZero() {
					want = truth.Time
				}
			}
			require.True(t, want.Equal(e.Written), "revision %d is of %s, not %s", e.Kv.ModRevision, want, e.Written)
			return nil
		})
		require.NoError(t, err)
		return found
	}
	a := Range{Key: []byte("a")}
	for _, removeEvery = range []growth{{}, {revisions: 1, bytes: 1}} { // at the end, and in between
		require.Equal(t, []string{"2 a=0", "3 a=1", "5 a= deleted", "7 a=4", "8 a=5"}, read(a, false, archive.Until{}))
		require.Equal(t, []string{"2 a=0", "3 a=1 after 0", "5 a= deleted after 1", "7 a=4"},
			read(a, true, archive.Until{Revision: 7}))
		require.Equal(t, []string{"2 a=0", "3 a=1 after 0", "5 a= deleted after 1", "7 a=4", "8 a=5 after 4"},
			read(a, true, archive.Until{}))
	}
	require.Equal(t, []string{"4 ab=2", "6 b=3"},
		read(Range{Key: []byte("ab"), End: []byte{0}}, false, archive.Until{}))
	require.Equal(t, []string{"4 ab=2"}, read(Range{Key: []byte("ab"), End: []byte("b")}, false, archive.Until{}))
}

// TestReadWriters: the archive has the user of each entry, and the state only what was written.
func TestReadWriters(t *testing.T) {
	r := newRecorder(t, 1)
	r.Apply("member add 1")
	r.Apply(`put:{key:"a" value:"0"} header:{ID:1 username:"zoe"}`) // revision 2
	r.ArchiveFull()
	r.Apply(`delete_range:{key:"none"} header:{ID:2 username:"eve"}`) // writes nothing
	r.Apply(`put:{key:"a" value:"1"} header:{ID:3 username:"alice"}`)
	r.Apply(`lease_grant:{ID:7 TTL:100} header:{ID:4 username:"eve"}`)
	r.Apply(`put:{key:"a" value:"2" lease:7} header:{ID:5 username:"bob"}`)
	r.Apply(`lease_revoke:{ID:7} header:{ID:6 username:"root"}`)
	r.Apply(`put:{key:"a" value:"3"} header:{ID:7}`)
	r.ArchiveSegment()
	var found []string
	_, err := ReadVersions(t.Context(), r.options(r.plan(0, archive.Until{})), Range{Key: []byte("a")}, false,
		func(e Version) error {
			text := fmt.Sprint(e.Kv.ModRevision)
			if e.Writer != nil {
				text += fmt.Sprintf(" %q %v", e.Writer.User, e.Writer.LeaseEnded)
			}
			found = append(found, text)
			return nil
		})
	require.NoError(t, err)
	require.Equal(t, []string{"2", `3 "alice" false`, `4 "bob" false`, `5 "" true`, `6 "" false`}, found)
}

// TestReadKeys reads more keys than fit into a page.
func TestReadKeys(t *testing.T) {
	r := newRecorder(t, 1)
	r.Apply("member add 1")
	r.ArchiveFull()
	var puts strings.Builder
	for i := range 2*readKeys + 5 {
		fmt.Fprintf(&puts, `success:{request_put:{key:"a/%05d" value:"%d"}} `, i, i)
	}
	r.Apply("txn:{" + puts.String() + "}")
	r.Apply(`put:{key:"b"}`)
	r.Apply(`delete_range:{key:"a/" range_end:"a0"}`)
	r.ArchiveSegment()
	read := func(keys Range, revision int64) (found []string) {
		point, err := ReadKeys(t.Context(), r.options(r.plan(0, archive.Until{Revision: revision})), keys,
			func(kv *mvccpb.KeyValue) error {
				found = append(found, string(kv.Key)+"="+string(kv.Value))
				return nil
			})
		require.NoError(t, err)
		require.Equal(t, revision, point.Revision)
		return found
	}
	found := read(Range{Key: []byte("a/"), End: []byte("a0")}, 2)
	require.Len(t, found, 2*readKeys+5)
	require.Equal(t, fmt.Sprintf("a/%05d=%[1]d", readKeys), found[readKeys])
	require.Equal(t, []string{"a/00007=7"}, read(Range{Key: []byte("a/00007")}, 2))
	require.Equal(t, []string{"b="}, read(Range{Key: []byte{0}, End: []byte{0}}, 4))
}

// TestRevisionTimes: an entry whose revision the archive does not know leaves the times around it
// unknown.
func TestRevisionTimes(t *testing.T) {
	at := func(seconds float64) time.Time {
		return time.Unix(1_000_000, 0).Add(time.Duration(seconds * float64(time.Second)))
	}
	var h revisionTimes
	for _, e := range []archive.Entry{
		{Revision: 5, Time: at(0)},
		{Revision: 6, Time: at(0.5)},
		{Revision: 7, Time: at(60)},
		{Time: at(70)},
		{Revision: 9, Time: at(80)},
		{Revision: 9, Time: at(90)},
		{Revision: 10, Time: at(100)},
	} {
		h.addEntry(&e, true)
	}
	h.addEntry(&archive.Entry{Time: at(110)}, true)
	require.Zero(t, h.timeOf(11), "at the end of the archive")
	h.addEntry(&archive.Entry{Revision: 11, Time: at(120)}, false)
	require.Zero(t, h.timeOf(11), "before an entry that writes no key")
	for revision, want := range map[int64]time.Time{
		4:  {},
		5:  at(0),
		6:  at(0),
		7:  at(60),
		8:  {},
		9:  at(80),
		10: at(100),
	} {
		require.True(t, want.Equal(h.timeOf(revision)), "revision %d: %s", revision, h.timeOf(revision))
	}
}
