package auditevents

import (
	"bytes"
	"encoding/json"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/audit"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/confchange"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/testkit/statetest"
)

// testMember has the files of a member, which can run several times.
type testMember struct {
	t     *testing.T
	flags config.Config
	store *statetest.Store
}

func newTestMember(t *testing.T) *testMember {
	m := &testMember{t: t, flags: *config.Default(), store: statetest.New(t)}
	m.flags.DataDir = t.TempDir()
	m.flags.Audit.Path = filepath.Join(t.TempDir(), "audit.log")
	require.NoError(t, os.Mkdir(datadir.MemberDir(m.flags.DataDir), 0o700))
	return m
}

// run starts the member with an --audit-level, calls during, and stops it. It returns the events of
// all runs so far.
func (m *testMember) run(level string, during func(*Recorder)) (events []audit.Event) {
	m.flags.Audit.Level = level
	settings, err := m.flags.LiveSettings()
	require.NoError(m.t, err)
	r, err := Open(Config{
		Logger: zap.NewNop(), Flags: &m.flags, Live: live.New(settings), State: m.store.State,
		Files: files.Unsynced(), RequestTimeout: time.Minute,
		SharedSettings: func() protocol.Settings { return protocol.Settings{} },
	})
	require.NoError(m.t, err)
	during(r)
	r.Close(false)

	text, _ := os.ReadFile(m.flags.Audit.Path) // there is no file before the first line
	for line := range bytes.Lines(text) {
		var record struct{ Event audit.Event }
		require.NoError(m.t, json.Unmarshal(line, &record))
		events = append(events, record.Event)
	}
	return events
}

// TestTurningOffLeavesALine: only the first start without auditing is recorded.
func TestTurningOffLeavesALine(t *testing.T) {
	m, idle := newTestMember(t), func(*Recorder) {}
	require.Empty(t, m.run("none", idle))
	require.Equal(t, []audit.Event{audit.Started, audit.Stopped}, m.run("write", idle))
	for range 2 {
		require.Equal(t, []audit.Event{audit.Started, audit.Stopped, audit.Started}, m.run("none", idle))
	}
}

func TestEvents(t *testing.T) {
	m := newTestMember(t)
	events := m.run("write", func(r *Recorder) {
		rules, next := r.Live.Load().Audit, m.flags
		require.NoError(t, r.RecordReload(&m.flags, &next, rules)) // changes nothing
		next.Audit.Level = "all"
		require.NoError(t, r.RecordReload(&m.flags, &next, rules))

		require.NoError(t, r.RecordSentSnapshot(t.Context(), membership.Member{ID: 2}, 7))
		v := m.store.AcquireView()
		defer v.Release()
		r.RecordReceivedSnapshot(v)
	})
	require.Equal(t, []audit.Event{
		audit.Started, audit.SettingsChanged, audit.SnapshotSent, audit.SnapshotReceived, audit.Stopped,
	}, events)
}

func TestMemberChanges(t *testing.T) {
	events := newTestMember(t).run("write", func(r *Recorder) {
		added := membership.Member{ID: 2, PeerURLs: []string{"http://b:2380"}, IsLearner: true}
		text, err := membership.Change{Kind: membership.AddLearnerNode, ID: 2, Member: added}.EncodeContext()
		require.NoError(t, err)
		add := &raftpb.ConfChange{Type: raftpb.ConfChangeAddLearnerNode.Enum(), NodeId: &added.ID, Context: text}
		remove := &raftpb.ConfChange{Type: raftpb.ConfChangeRemoveNode.Enum(), NodeId: &added.ID}

		entry := &raftpb.Entry{Type: raftpb.EntryConfChange.Enum()}
		r.RecordMemberChanges([]*raftpb.Entry{entry, {}, entry, entry},
			[]confchange.Change{{ConfChange: add}, {ConfChange: add, Rejected: true}, {ConfChange: remove}})
	})
	require.Equal(t, []audit.Event{audit.Started, audit.MemberAdded, audit.MemberRemoved, audit.Stopped}, events)
}
