package offline

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/wal"
)

func metadata(node, cluster uint64) wal.Record {
	return wal.Record{Path: "a.wal", Metadata: &wal.Metadata{NodeID: node, ClusterID: cluster}}
}

func mark(index, term uint64) wal.Record {
	return wal.Record{Path: "a.wal", Checkpoint: &wal.Checkpoint{Index: index, Term: term}}
}

func hardState(term, commit uint64) wal.Record {
	return wal.Record{Path: "a.wal", HardState: &raftpb.HardState{Term: &term, Vote: new(uint64), Commit: &commit}}
}

func entry(index, term uint64) wal.Record {
	return wal.Record{Path: "a.wal", Offset: int64(index * 100), Entry: &raftpb.Entry{Index: &index, Term: &term}}
}

// TestLogAgainstEngine are the rules by which a log fits an engine.
func TestLogAgainstEngine(t *testing.T) {
	unreadable := func(index uint64) wal.Record {
		r := entry(index, 1)
		r.Entry.Data = []byte{0xff}
		return r
	}
	sound := []wal.Record{metadata(1, 2), mark(0, 0), entry(1, 1), entry(2, 1), hardState(1, 2)}
	for _, tt := range []struct {
		name          string
		applied, term uint64
		alone         bool
		records       []wal.Record
		problems      []string
		readFrom      uint64
	}{
		{"sound", 2, 1, false, sound, nil, 0},
		{"behind the log", 1, 1, false, sound, nil, 0},
		{"nothing applied, torn in its first write", 0, 0, false, []wal.Record{metadata(1, 2), mark(0, 0), entry(1, 1)},
			nil, 0},
		{"entries replaced by a new leader's", 3, 2, false,
			[]wal.Record{
				metadata(1, 2), mark(0, 0), entry(1, 1), entry(2, 1), entry(3, 1), entry(2, 2), entry(3, 2),
				hardState(2, 3),
			}, nil, 0},
		{"cut off below a snapshot record", 7, 1, false,
			[]wal.Record{
				metadata(1, 2), hardState(1, 7), entry(5, 1), entry(6, 1), mark(6, 1), entry(7, 1), mark(9, 1),
			}, nil, 6},
		{"without an engine, the newest committed", 0, 0, true,
			[]wal.Record{metadata(1, 2), hardState(1, 7), entry(6, 1), entry(7, 1), mark(6, 1), mark(9, 1)}, nil, 6},
		{"nothing behind the snapshot record", 6, 1, false, []wal.Record{metadata(1, 2), hardState(1, 6), mark(6, 1)},
			nil, 6},

		{"nobody's", 0, 0, false, []wal.Record{mark(0, 0), entry(1, 1), hardState(1, 1)},
			[]string{"it does not name its member: its segments have no metadata"}, 0},
		{"of two members", 2, 1, false, append(append([]wal.Record{}, sound...), metadata(9, 2)),
			[]string{"a.wal belongs to member 9 of cluster 2, the segments before to 1 of 2"}, 0},
		{"no snapshot record", 2, 1, false, []wal.Record{metadata(1, 2), entry(1, 1), hardState(1, 1)},
			[]string{"it has no snapshot record to read from"}, 0},
		{"engine older than the log", 3, 1, false,
			[]wal.Record{metadata(1, 2), hardState(1, 8), mark(7, 1), entry(8, 1)},
			[]string{
				"it begins after index 7 but the engine has applied only up to 3: the engine is older than the log",
			}, 0},
		{"state lost", 1, 1, false, []wal.Record{metadata(1, 2), mark(0, 0), entry(1, 1)},
			[]string{
				"it has no state although the engine has applied index 1: it belongs to another member or was lost",
			}, 0},
		{"gap", 1, 1, false, []wal.Record{metadata(1, 2), mark(0, 0), entry(1, 1), entry(4, 1), hardState(1, 1)},
			[]string{"entries 2 to 3 are missing before it: entry 4 of term 1 at offset 400 of a.wal"}, 0},
		{"gap behind the snapshot record", 4, 1, false,
			[]wal.Record{metadata(1, 2), mark(1, 1), entry(4, 1), hardState(1, 4)},
			[]string{"it has no snapshot record for its entries, which begin at 4: those before are missing"}, 0},
		{"a longer tail was replaced before a clean stop", 3, 2, false,
			[]wal.Record{metadata(1, 2), mark(0, 0), entry(1, 1), entry(2, 1),
				entry(3, 1), entry(4, 1), entry(5, 1), entry(2, 2), entry(3, 2), hardState(2, 3), mark(3, 2)}, nil, 3},
		{"a snapshot was installed over entries of another history", 3, 2, false,
			[]wal.Record{metadata(1, 2), mark(0, 0), entry(1, 1),
				entry(2, 1), entry(3, 1), entry(4, 1), hardState(2, 3), mark(3, 2)}, nil, 3},
		{"term goes back", 2, 1, false,
			[]wal.Record{metadata(1, 2), mark(0, 0), entry(1, 2), entry(2, 1), hardState(2, 2)},
			[]string{"entry 2 of term 1 at offset 200 of a.wal follows an entry of term 2, but terms never decrease"},
			0},
		{"end lost, by the engine", 5, 1, false, sound,
			[]string{"it ends at index 2 but the engine has applied up to 5: it has lost its end"}, 0},
		{"end lost, by the state", 1, 1, false, append(append([]wal.Record{}, sound...), hardState(1, 5)),
			[]string{"it ends at index 2 but says that it is committed up to 5: it has lost its end"}, 0},
		{"another history", 2, 3, false, sound,
			[]string{"entry 2 has term 1, but the engine has applied an entry with term 3: they belong to different histories"},
			0},
		{"requests that cannot be read", 3, 1, false,
			[]wal.Record{metadata(1, 2), mark(0, 0), unreadable(1), unreadable(2), unreadable(3), hardState(1, 3)},
			[]string{
				"the request in entry 1 of term 1 at offset 100 of a.wal cannot be decoded: ",
				"the requests in 2 more entries cannot be decoded either",
			}, 0},
	} {
		t.Run(tt.name, func(t *testing.T) {
			c := &logCheck{store: store{name: "engine", applied: tt.applied, term: tt.term, isUnreadable: tt.alone}}
			for _, r := range tt.records {
				require.NoError(t, c.checkRecord(r))
			}
			c.compareWithStore()
			require.Len(t, c.problems, len(tt.problems), "%v", c.problems)
			for i, want := range tt.problems {
				require.Contains(t, c.problems[i], want)
			}
			require.Equal(t, tt.readFrom, c.log.ReadFrom)
		})
	}
}

func TestReportIsBounded(t *testing.T) {
	c := &logCheck{}
	require.NoError(t, c.checkRecord(metadata(1, 2)))
	for i := range uint64(10 * maxProblems) {
		require.NoError(t, c.checkRecord(entry(1+i*2, 1)))
	}
	c.compareWithStore()
	require.Len(t, c.problems, maxProblems)
}
