package start

import (
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest/observer"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/memory"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/testkit/crashfs"
)

// recordedLog keeps what is appended.
type recordedLog struct {
	consensus.Log
	states  []*raftpb.HardState
	entries []*raftpb.Entry
	// lazy says that the last write only moved the commit index, which a log need not sync.
	lazy bool
}

func (l *recordedLog) Append(hs *raftpb.HardState, entries []*raftpb.Entry) error {
	l.lazy = len(entries) == 0 && len(l.states) > 0 && l.states[len(l.states)-1].GetTerm() == hs.GetTerm()
	l.states, l.entries = append(l.states, hs), append(l.entries, entries...)
	return nil
}

// forcedChanges describes entries.
func forcedChanges(t *testing.T, entries []*raftpb.Entry) (all []string) {
	t.Helper()
	for _, e := range entries {
		if e.GetType() == raftpb.EntryNormal {
			all = append(all, fmt.Sprintf("%d/%d: %s", e.GetIndex(), e.GetTerm(), e.GetData()))
			continue
		}
		cc := &raftpb.ConfChange{}
		require.NoError(t, proto.Unmarshal(e.GetData(), cc))
		c, err := membership.ParseChange(membership.ChangeKind(cc.GetType()), cc.GetNodeId(), cc.GetContext())
		require.NoError(t, err)
		text := fmt.Sprintf("%d/%d: %d %x", e.GetIndex(), e.GetTerm(), c.Kind, c.ID)
		if c.Promote {
			text += " promoted"
		}
		all = append(all, text)
	}
	return all
}

func TestForcedEntries(t *testing.T) {
	const self = 1
	member := func(id uint64, learner bool) membership.Member {
		return membership.Member{ID: id, PeerURLs: []string{fmt.Sprintf("http://h:%d", id)}, IsLearner: learner}
	}
	add := func(index uint64, m membership.Member) *raftpb.Entry {
		kind := membership.AddNode
		if m.IsLearner {
			kind = membership.AddLearnerNode
		}
		e, err := confChangeEntry(membership.Change{Kind: kind, ID: m.ID, Member: m}, index, 2)
		require.NoError(t, err)
		return e
	}
	remove := func(index, id uint64) *raftpb.Entry {
		e, err := confChangeEntry(membership.Change{Kind: membership.RemoveNode, ID: id}, index, 2)
		require.NoError(t, err)
		return e
	}
	plain := func(index uint64) *raftpb.Entry {
		return &raftpb.Entry{
			Type:  raftpb.EntryNormal.Enum(),
			Index: &index,
			Term:  new(uint64(2)),
			Data:  fmt.Append(nil, "put ", index),
		}
	}
	// The state has applied up to 10, where these are the members.
	three := []membership.Member{member(1, false), member(2, false), member(3, false)}
	for name, tc := range map[string]struct {
		members  []membership.Member
		removed  []uint64
		commit   uint64
		entries  []*raftpb.Entry
		kept     int
		known    uint64 // the commit index before the forced entries; 0 = commit
		forced   []string
		refused  string
		discards int64
	}{
		"all of the log is committed": {
			members: three,
			commit:  12,
			entries: []*raftpb.Entry{plain(11), plain(12)},
			kept:    2,
			forced:  []string{"13/3: 1 2", "14/3: 1 3"},
		},
		"the commit index is older than the state": {
			members: three,
			commit:  9,
			entries: []*raftpb.Entry{plain(11)},
			kept:    1,
			forced:  []string{"12/3: 1 2", "13/3: 1 3"},
		},
		"a member was added": {
			members: three[:2], commit: 11, entries: []*raftpb.Entry{add(11, member(9, true)), plain(12)}, kept: 2,
			forced: []string{"13/3: 1 2", "14/3: 1 9"},
		},
		"a member was removed": {
			members: three[:2],
			commit:  11,
			entries: []*raftpb.Entry{remove(11, 2)},
			kept:    1,
		},
		"its removal was not committed": {
			members:  three[:2],
			commit:   10,
			entries:  []*raftpb.Entry{remove(11, 1)},
			forced:   []string{"11/3: 1 2"},
			discards: 1,
		},
		"a change that may not be committed": {
			members: three,
			commit:  10,
			entries: []*raftpb.Entry{plain(11), add(12, member(9, true)), plain(13)},
			kept:    3,
			forced:  []string{"14/3: 1 2", "15/3: 1 3", "16/3: 1 9"},
		},
		"the removal of the only other member may not be committed": {
			members: three[:2],
			commit:  10,
			entries: []*raftpb.Entry{remove(11, 2)},
			kept:    1,
		},
		"its own removal may not be committed": {
			members: three,
			commit:  10,
			entries: []*raftpb.Entry{plain(11), remove(12, 1), plain(13), remove(14, 2), plain(15)},
			kept:    1,
			forced:  []string{"12/3: put 13", "13/3: 1 2", "14/3: put 15", "15/3: 1 3"}, discards: 1,
		},
		"only voter: all of its log": {
			members: three[:1],
			commit:  10,
			entries: []*raftpb.Entry{plain(11), plain(12)},
			kept:    2,
		},
		"only voter, until it had another": {
			members: three[:1],
			commit:  10,
			entries: []*raftpb.Entry{plain(11), add(12, three[1]), plain(13)},
			kept:    3,
			forced:  []string{"14/3: 1 2"},
			known:   12,
		},
		"a learner": {
			members: []membership.Member{member(1, true), member(2, false)},
			commit:  10,
			forced:  []string{"11/3: 0 1 promoted", "12/3: 1 2"},
		},
		"not yet a member": {
			members: three[1:],
			commit:  10,
			forced:  []string{"11/3: 0 1", "12/3: 1 2", "13/3: 1 3"},
		},
		"nothing at all": {commit: 10, forced: []string{"11/3: 0 1"}},
		"removed": {
			members: three[1:],
			removed: []uint64{1},
			commit:  10,
			refused: "member 1 was removed, and IDs are never reused",
		},
		"removed by what is not applied": {
			members: three,
			commit:  11,
			entries: []*raftpb.Entry{remove(11, 1)},
			refused: "member 1 was removed",
		},
		"its address is another's": {
			members: []membership.Member{{ID: 2, PeerURLs: []string{"http://self:1"}}},
			commit:  10,
			refused: "member 1 at [http://self:1]",
		},
		"the log has lost its end": {
			members: three,
			commit:  12,
			entries: []*raftpb.Entry{plain(11)},
			refused: "it has lost its end",
		},
	} {
		t.Run(name, func(t *testing.T) {
			eng := engineOf(t, tc.members, tc.removed)
			core, lines := observer.New(zapcore.InfoLevel)
			log, begun := &recordedLog{}, 0
			o := Options{
				Logger:      zap.New(core),
				MemberID:    self,
				ClusterID:   5,
				PeerURLs:    []string{"http://self:1"},
				Engine:      eng,
				MaxLearners: 1,
				BeforeWrite: func() error { begun++; return nil },
			}
			conf := &raftpb.ConfState{}
			for _, m := range tc.members {
				if m.IsLearner {
					conf.Learners = append(conf.Learners, m.ID)
				} else {
					conf.Voters = append(conf.Voters, m.ID)
				}
			}
			got, err := MakeSoleMember(o, consensus.Config{
				Log: log, Bootstrap: []consensus.Peer{{ID: 2}}, Restored: consensus.Restored{
					HardState: &raftpb.HardState{Term: new(uint64(2)), Commit: &tc.commit},
					PrevEntry: consensus.PrevEntry{Index: 10, Term: 2},
					Applied:   10, ConfState: conf, Entries: tc.entries},
			})
			if tc.refused != "" {
				require.ErrorContains(t, err, tc.refused)
				require.Empty(t, log.states)
				return
			}
			require.NoError(t, err)
			require.Equal(t, tc.forced, forcedChanges(t, log.entries))
			require.Equal(t, slices.Concat(tc.entries[:tc.kept], log.entries), slices.Clip(got.Entries))
			require.Equal(t, max(10, consensus.LastIndex(got.Entries)), got.HardState.GetCommit())
			require.Nil(t, got.Bootstrap)
			require.False(t, log.lazy, "after a power cut the member must know that its log is committed")
			if len(tc.forced) > 0 {
				require.Len(t, log.states, 2)
				require.Equal(t, 1, begun)
				for i, commit := range []uint64{max(10, tc.commit, tc.known), consensus.LastIndex(got.Entries)} {
					require.Equal(t, []uint64{3, self, commit},
						[]uint64{log.states[i].GetTerm(), log.states[i].GetVote(), log.states[i].GetCommit()})
				}
				require.Equal(t, got.HardState, log.states[1])
			}
			said := lines.FilterMessage("discarding uncommitted WAL entries").All()
			if tc.discards == 0 {
				require.Empty(t, said)
				return
			}
			require.Equal(t, tc.discards, said[0].ContextMap()["number-of-discarded-entries"])
		})
	}
}

// engineOf is an engine that knows some members.
func engineOf(t *testing.T, members []membership.Member, removed []uint64) engine.Engine {
	t.Helper()
	eng, err := memory.Open("test", memory.Options{Files: crashfs.New(crashfs.Options{})})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, eng.Close()) })
	var b engine.Batch
	for _, m := range members {
		text, err := json.Marshal(m)
		require.NoError(t, err)
		b.Put(fmt.Appendf([]byte{engine.TableMember}, "%x", m.ID), text)
	}
	for _, id := range removed {
		b.Put(fmt.Appendf([]byte{engine.TableMemberRemoved}, "%x", id), []byte("removed"))
	}
	require.NoError(t, eng.Commit(&b))
	return eng
}

// closedAddress returns an address that belongs to the test and on which nothing listens.
func closedAddress(t *testing.T) string {
	t.Helper()
	socket, err := syscall.Socket(syscall.AF_INET, syscall.SOCK_STREAM, 0)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, syscall.Close(socket)) })
	require.NoError(t, syscall.Bind(socket, &syscall.SockaddrInet4{Addr: [4]byte{127, 0, 0, 1}}))
	bound, err := syscall.Getsockname(socket)
	require.NoError(t, err)
	return fmt.Sprintf("127.0.0.1:%d", bound.(*syscall.SockaddrInet4).Port)
}

// TestMeansDown distinguishes a member that is down from a fault on this side.
func TestMeansDown(t *testing.T) {
	dial := func(err error) error { return &net.OpError{Op: "dial", Err: os.NewSyscallError("connect", err)} }
	closed := closedAddress(t)
	_, refused := net.Dial("tcp", closed)
	_, late := (&net.Dialer{Timeout: 1}).Dial("tcp", closed)
	for _, tc := range []struct {
		err  error
		down bool
	}{
		{refused, true}, {late, true}, {dial(syscall.EHOSTUNREACH), true}, {dial(syscall.ETIMEDOUT), true},
		{&net.OpError{Op: "dial", Err: &net.DNSError{IsNotFound: true}}, true},
		{&net.OpError{Op: "dial", Err: &net.DNSError{IsTimeout: true}}, false},
		{dial(syscall.ENETUNREACH), false}, {dial(syscall.EACCES), false}, {errors.New("other"), false},
	} {
		require.Error(t, tc.err)
		require.Equal(t, tc.down, isDownError(tc.err), "%v", tc.err)
	}
}

// TestForceRequiresThatOthersAreDown: a member that accepts connections but does not respond may
// still run, so it counts as up.
func TestForceRequiresThatOthersAreDown(t *testing.T) {
	server := httptest.NewServer(http.NotFoundHandler())
	defer server.Close()
	n := Starter{Client: peers.NewClient(zap.NewNop(), time.Minute, nil)}
	require.ErrorContains(t, n.requireDown(t.Context(), server.URL, 1), "accepts connections")
	require.ErrorContains(t, n.requireDown(t.Context(), strings.Replace(server.URL, "http", "https", 1), 1),
		"accepts connections")
	require.NoError(t, n.requireDown(t.Context(), "http://"+closedAddress(t), 1))
}

// filesOnly is a disk without a log.
type filesOnly struct{ Disk }

func (filesOnly) CommitConversion() error { return nil }

func (filesOnly) FileSystem() files.System { return files.OS() }

// TestForceAsksMemberThatIsBeingReplaced: such a member may have come back at its original URL.
func TestForceAsksMemberThatIsBeingReplaced(t *testing.T) {
	server := httptest.NewServer(http.NotFoundHandler())
	defer server.Close()
	replaced := membership.Member{ID: 2, PeerURLs: []string{"http://127.0.0.1:0", "http://127.0.0.1:0?" + server.URL}}
	require.True(t, replaced.IsBeingReplaced())
	eng := engineOf(t, []membership.Member{{ID: 1, PeerURLs: []string{"http://h:1"}}, replaced}, nil)
	from := &Result{Identity: Identity{Cluster: 1, Member: 1}, Consensus: consensus.Config{Restored: consensus.Restored{
		HardState: &raftpb.HardState{}, ConfState: &raftpb.ConfState{Voters: []uint64{1, 2}},
	}}}

	s := Starter{
		Config: &config.Config{DataDir: t.TempDir(), MaxLearners: 1},
		Disk:   filesOnly{},
		Client: peers.NewClient(zap.NewNop(), time.Minute, nil),
	}
	require.NoError(t, os.Mkdir(s.memberDir(), 0o700))
	require.ErrorContains(t, s.requireOthersDown(t.Context(), eng, from, false), server.URL+" accepts connections")
}

// TestMembersOfTheLog: the state has members 1 and 2; the log adds 3, removes 2, and may have
// removed 3 again.
func TestMembersOfTheLog(t *testing.T) {
	members := []membership.Member{{ID: 1, PeerURLs: []string{"http://h:1"}}, {ID: 2, PeerURLs: []string{"http://h:2"}}}
	third := membership.Member{ID: 3, PeerURLs: []string{"http://h:3"}}
	var entries []*raftpb.Entry
	for i, change := range []membership.Change{
		{Kind: membership.AddNode, ID: 3, Member: third}, {Kind: membership.RemoveNode, ID: 2},
		{Kind: membership.RemoveNode, ID: 3},
	} {
		e, err := confChangeEntry(change, 11+uint64(i), 2)
		require.NoError(t, err)
		entries = append(entries, e)
	}
	c := consensus.Config{Restored: consensus.Restored{
		HardState: &raftpb.HardState{Commit: new(uint64(12))},
		PrevEntry: consensus.PrevEntry{Index: 10, Term: 2},
		Applied:   10,
		ConfState: &raftpb.ConfState{Voters: []uint64{1, 2}},
		Entries:   entries,
	}}
	eng := engineOf(t, members, nil)
	removed, err := CommittedRemovals(eng, 1, 1, c)
	require.NoError(t, err)
	require.Equal(t, []uint64{2}, removed)
	others, err := LoggedMembers(eng, 1, 1, c)
	require.NoError(t, err)
	require.Len(t, others, 1)
	require.Equal(t, uint64(3), others[0].ID)

	entries[0].Data = []byte("nonsense")
	_, err = LoggedMembers(eng, 1, 1, c)
	require.ErrorContains(t, err, "entry 11")
	_, err = CommittedRemovals(eng, 1, 1, c)
	require.ErrorContains(t, err, "entry 11")
}

func TestMovedPeerURLs(t *testing.T) {
	stored := []string{"https://10.0.0.1:2380"}
	for given, moves := range map[string]bool{
		"https://10.0.0.2:2380":  true,
		"https://10.0.0.1:2380":  false,
		"http://10.0.0.2:2380":   false,
		"https://localhost:2380": false,
		"https://0.0.0.0:2380":   false,
		"unixs://member:2380":    false,
	} {
		require.Equal(t, moves, movedPeerURLs(stored, types.MustNewURLs([]string{given})) != nil, given)
	}
	require.Nil(t, movedPeerURLs(stored, nil))
}
