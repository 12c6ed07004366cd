package state

import (
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/membershippb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/engine/memory"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// FuzzEntry: an entry that is read by hand is what protobuf reads.
func FuzzEntry(f *testing.F) {
	header := &pb.RequestHeader{ID: 7, Username: "u", AuthRevision: 3}
	for _, req := range []*pb.InternalRaftRequest{
		{Header: header, Put: &pb.PutRequest{Key: []byte("k"), Value: []byte("v"), Lease: 5, PrevKv: true}},
		{Header: &pb.RequestHeader{ID: 1}, DeleteRange: &pb.DeleteRangeRequest{Key: []byte("k"), RangeEnd: []byte{0}}},
		{Header: header, Txn: &pb.TxnRequest{
			Compare: []*pb.Compare{{Key: []byte("k"), Target: pb.Compare_MOD, TargetUnion: &pb.Compare_ModRevision{}}},
			Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte("k")}}}},
			Failure: []*pb.RequestOp{
				{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte("k")}}},
			},
		}},
		{Header: header, Txn: &pb.TxnRequest{}},
		{Header: header, LeaseGrant: &pb.LeaseGrantRequest{TTL: 1}},
		{Header: header, LeaseGrant: &pb.LeaseGrantRequest{TTL: -1, ID: 1 << 62}},
		{Header: header, LeaseRevoke: &pb.LeaseRevokeRequest{ID: 1}},
		{Put: &pb.PutRequest{Key: []byte("k")}},
		{ID: 9, Put: &pb.PutRequest{Key: []byte("k")}},
	} {
		b, err := proto.Marshal(req)
		require.NoError(f, err)
		_, known := decodeEntry(b)
		require.Equal(f, req.Header != nil && req.LeaseRevoke == nil, known, "%v", req)
		f.Add(b)
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		got, known := decodeEntry(b)
		if !known {
			return
		}
		want := &pb.InternalRaftRequest{}
		require.NoError(t, proto.Unmarshal(b, want))
		require.True(t, proto.Equal(want, got), "%v is %v", got, want)
		if g := got.GetLeaseGrant(); g != nil {
			body, err := proto.Marshal(g)
			require.NoError(t, err)
			require.Equal(t, string(body), string(AppendGrant(nil, g)))
			require.LessOrEqual(t, len(body), MaxGrantSize)
			entry, err := EncodeEntry(got, request.Body{Buffer: body, To: len(body)})
			require.NoError(t, err)
			require.Equal(t, b, entry)
		}
	})
}

// oldRequest encodes a request as etcd 3.5 does, which writes fields that are not set, too.
func oldRequest(id uint64, method, path, value string) (b []byte) {
	b = protowire.AppendVarint(protowire.AppendTag(b, 1, protowire.VarintType), id)
	for i, text := range []string{method, path, value} {
		b = protowire.AppendString(protowire.AppendTag(b, protowire.Number(2+i), protowire.BytesType), text)
	}
	b = protowire.AppendVarint(protowire.AppendTag(b, 5, protowire.VarintType), 0)
	b = protowire.AppendString(protowire.AppendTag(b, 6, protowire.BytesType), "")
	for _, number := range []protowire.Number{7, 9, 10, 11, 12, 13, 14, 15, 16} {
		b = protowire.AppendVarint(protowire.AppendTag(b, number, protowire.VarintType), 0)
	}
	return b
}

// TestDecodeV2Request applies what a log keeps of a cluster that was of version 3.5 once.
func TestDecodeV2Request(t *testing.T) {
	s := open(t, openEngine(t))
	at := s.Applied()
	apply := func(data []byte) error {
		at.Index++
		_, err := s.Apply([]Entry{{Index: at.Index, Term: 1, Data: data}})
		return err
	}
	change := membership.Change{
		Kind:   membership.AddNode,
		ID:     0xabc,
		Member: membership.Member{ID: 0xabc, PeerURLs: []string{"http://h:1"}},
	}
	require.NoError(t, s.members.Apply(&s.batch, change))
	require.NoError(t,
		apply(oldRequest(7, "PUT", "/0/members/abc/attributes", `{"name":"a","clientURLs":["http://h:2"]}`)))
	require.NoError(t, apply(oldRequest(8, "PUT", "/0/version", "3.5.0")))
	v := s.AcquireView()
	defer v.Release()
	m, found := v.Members.Member(0xabc)
	require.True(t, found)
	require.Equal(t, "a", m.Name)
	require.Equal(t, []string{"http://h:2"}, m.ClientURLs)
	require.Equal(t, "3.5.0", v.Members.ClusterVersion())

	for _, data := range [][]byte{
		oldRequest(9, "DELETE", "/1/k", ""), oldRequest(9, "PUT", "/1/k", "v"),
		oldRequest(9, "PUT", "/0/members/xyz/attributes", "{}"),
		oldRequest(9, "SYNC", "", ""), oldRequest(9, "QGET", "", ""),
	} {
		_, err := DecodeV2Request(data)
		require.ErrorIs(t, err, ErrV2Client, "%q", data)
		require.NoError(t, apply(data))
		revision, _ := s.Revisions()
		require.Equal(t, int64(1), revision, "%q", data)
	}
	v3, err := proto.Marshal(&pb.InternalRaftRequest{ID: 7, LeaseRevoke: &pb.LeaseRevokeRequest{ID: 1}})
	require.NoError(t, err)
	for _, data := range [][]byte{
		oldRequest(9, "PUT", "/0/members/abc/attributes", "{"), oldRequest(9, "PUT", "/0/version", "")[:9],
		{0x1a, 0xff}, v3,
	} {
		_, err := DecodeV2Request(data)
		require.ErrorIs(t, err, errNotV2Request, "%q", data)
	}
}

// TestLoggedMembers: a publication counts from when it is in the log, also if the member does not
// know that it is committed.
func TestLoggedMembers(t *testing.T) {
	entry := func(index, member uint64) *raftpb.Entry {
		data, err := proto.Marshal(&pb.InternalRaftRequest{
			Header: &pb.RequestHeader{ID: index},
			ClusterMemberAttrSet: &membershippb.ClusterMemberAttrSetRequest{
				Member_ID:        member,
				MemberAttributes: &membershippb.Attributes{Name: "logged", ClientUrls: []string{"http://c"}}},
		})
		require.NoError(t, err)
		return &raftpb.Entry{Index: &index, Term: new(uint64(2)), Data: data}
	}
	empty := &raftpb.Entry{Index: new(uint64(7)), Term: new(uint64(2))}
	l := ReadLoggedMembers(5, []*raftpb.Entry{entry(5, 1), entry(6, 2), empty, entry(8, 9)})
	applied := []membership.Member{{ID: 1, Name: "a"}, {ID: 2, Name: "b"}}
	members, known := l.complete(applied, 5)
	require.True(t, known)
	require.Equal(t, []bool{false, true}, []bool{members[0].HasRun(), members[1].HasRun()})
	require.Equal(t, "logged", members[1].Name)
	require.Equal(t, "b", applied[1].Name)
	_, known = l.complete(applied, 4)
	require.False(t, known, "the log is not applied")
	_, known = l.complete(nil, 5)
	require.False(t, known)
}

// TestUnknownRequestIsFailure applies what only a newer version writes: to skip it would mean
// to serve another state than they do.
func TestUnknownRequestIsFailure(t *testing.T) {
	eng, err := memory.Open(t.TempDir(), memory.Options{})
	require.NoError(t, err)
	defer func() { require.NoError(t, eng.Close()) }()
	s, err := Open(eng, Config{MinTTL: 2, MaxLearners: 1})
	require.NoError(t, err)
	_, err = s.Apply([]Entry{{Index: 1, Term: 1, Request: &pb.InternalRaftRequest{
		ID: 7,
	}}})
	require.ErrorIs(t, err, ErrUnknownRequest)
}
