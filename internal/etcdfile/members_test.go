package etcdfile

import (
	"crypto/sha256"
	"encoding/json"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/state/membership"
)

func TestEncodeMembers(t *testing.T) {
	b, err := encodeMembers([]membership.Member{
		{ID: 10, PeerURLs: []string{"http://a:1"}, Name: "a", ClientURLs: []string{"http://a:2"}},
		{ID: 11, PeerURLs: []string{"http://b:1"}, IsLearner: true},
	}, []uint64{12}, "3.7.0", [sha256.Size]byte{1, 2})
	require.NoError(t, err)
	var s v2Store
	require.NoError(t, json.Unmarshal(b, &s))
	require.Equal(t, 2, s.CurrentVersion)
	require.Equal(t, uint64(5), s.CurrentIndex)
	got := map[string]string{}
	var walk func(n *storeNode)
	walk = func(n *storeNode) {
		require.Equal(t, "0001-01-01T00:00:00Z", n.ExpireTime)
		require.LessOrEqual(t, n.ModifiedIndex, s.CurrentIndex)
		if n.Children == nil {
			got[n.Path] = n.Value
		}
		for _, child := range n.Children {
			walk(child)
		}
	}
	walk(s.Root)
	require.Equal(t, map[string]string{
		"/0/members/a/raftAttributes": `{"peerURLs":["http://a:1"]}`,
		"/0/members/a/attributes":     `{"name":"a","clientURLs":["http://a:2"]}`,
		"/0/members/b/raftAttributes": `{"peerURLs":["http://b:1"],"isLearner":true}`,
		"/0/removed_members/c":        "",
		"/0/version":                  "3.7.0",
	}, got)
	require.NotNil(t, s.Root.Children["1"], "etcd has this directory too")
}

func TestDecodeMembers(t *testing.T) {
	members := []membership.Member{
		{ID: 10, PeerURLs: []string{"http://a:1"}, Name: "a", ClientURLs: []string{"http://a:2"}},
		{ID: 11, PeerURLs: []string{"http://b:1"}}, // in raft it is a learner
	}
	b, err := encodeMembers(members, []uint64{12, 1 << 63}, "3.5.0", [sha256.Size]byte{})
	require.NoError(t, err)
	snapshot := &raftpb.Snapshot{
		Data:     b,
		Metadata: &raftpb.SnapshotMetadata{ConfState: &raftpb.ConfState{Voters: []uint64{10}, Learners: []uint64{11}}},
	}
	table, err := DecodeMembers(snapshot)
	require.NoError(t, err)
	members[1].IsLearner = true
	require.Equal(t, members, table.CurrentView().Members())
	require.Equal(t, []uint64{12, 1 << 63}, table.CurrentView().RemovedIDs())
	require.Equal(t, "3.5.0", table.CurrentView().ClusterVersion())

	table, err = DecodeMembers(nil)
	require.NoError(t, err)
	require.Empty(t, table.CurrentView().Members())

	for data, want := range map[string]error{
		`{"Root":{"Children":{"1":{"Children":{}},"2":{"Children":{"enabled":{"Value":"false"},"users":{"Children":{}}}}}}}`: nil,
		`{}`: ErrDamagedMessage,
		`{`:  ErrDamagedMessage,
		`{"Root":{"Children":{"0":{"Children":{"members":{"Children":{"x":{}}}}}}}}`:         ErrDamagedMessage,
		`{"Root":{"Children":{"0":{"Children":{"removed_members":{"Children":{"x":{}}}}}}}}`: ErrDamagedMessage,
		`{"Root":{"Children":{"0":{"Children":{"version":{"Value":"x"}}}}}}`:                 membership.ErrCorrupt,
	} {
		_, err := DecodeMembers(&raftpb.Snapshot{Data: []byte(data)})
		require.ErrorIs(t, err, want, data)
	}
}

func TestDecodeChecksum(t *testing.T) {
	want := sha256.Sum256([]byte("a file"))
	b, err := encodeMembers(nil, nil, "", want)
	require.NoError(t, err)
	got, found, err := DecodeChecksum(b)
	require.NoError(t, err)
	require.True(t, found)
	require.Equal(t, want, got)

	_, found, err = DecodeChecksum([]byte(`{"Root":{"Path":"/"},"Stats":{"getSuccess":1},"CurrentVersion":2}`))
	require.NoError(t, err)
	require.False(t, found, "etcd writes none")
	_, found, err = DecodeChecksum(nil)
	require.NoError(t, err)
	require.False(t, found, "etcd 3.8 sends no data at all")
	for _, text := range []string{
		"{", `{"Dolmen":{}}`, `{"Dolmen":{"SHA256":"00"}}`, `{"Dolmen":{"SHA256":"zz"}}`, `{"Dolmen":1}`,
	} {
		_, _, err := DecodeChecksum([]byte(text))
		require.ErrorIs(t, err, ErrDamagedMessage, text)
	}
}

func TestDecodeMembersWithNull(t *testing.T) {
	t.Parallel()
	for _, children := range []string{
		`{"0":null}`,
		`{"2":{"Children":{"users":null}}}`,
		`{"0":{"Children":{"members":{"Children":{"a":null}}}}}`,
	} {
		_, err := DecodeMembers(&raftpb.Snapshot{Data: []byte(`{"Root":{"Children":` + children + `}}`)})
		require.ErrorIs(t, err, ErrDamagedMessage, children)
	}
}
