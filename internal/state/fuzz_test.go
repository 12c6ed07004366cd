package state

import (
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

// FuzzEntryScanners: the functions that look into an entry of another member accept any bytes. For
// an entry as a member encodes it, they find what protobuf finds.
func FuzzEntryScanners(f *testing.F) {
	header := &pb.RequestHeader{ID: 7, Username: "u"}
	for _, req := range []*pb.InternalRaftRequest{
		{Header: header, Put: &pb.PutRequest{Key: []byte("k")}},
		{Header: header, LeaseGrant: &pb.LeaseGrantRequest{TTL: 1, ID: -5}},
		{Header: header, LeaseRevoke: &pb.LeaseRevokeRequest{ID: 1}},
	} {
		b, err := proto.Marshal(req)
		require.NoError(f, err)
		f.Add(b)
		f.Add(b[:len(b)-1])
	}
	f.Add(oldRequest(1, "PUT", v2VersionPath, "3.5.0"))
	f.Add(oldRequest(1, "PUT", v2MembersPath+"a1"+v2AttributesSuffix, `{"name":"a","clientURLs":["http://a:1"]}`))
	f.Add(oldRequest(1, V2Sync, "", ""))

	f.Fuzz(func(t *testing.T, b []byte) {
		EntryID(b)
		EntryLease(b)
		req, err := DecodeRequest(b)
		if err != nil {
			return
		}

		b, err = proto.Marshal(&pb.InternalRaftRequest{
			Header:      &pb.RequestHeader{ID: req.GetHeader().GetID(), Username: req.GetHeader().GetUsername()},
			LeaseGrant:  req.GetLeaseGrant(),
			LeaseRevoke: req.GetLeaseRevoke(),
		})
		if err != nil || req.GetLeaseGrant() != nil && req.GetLeaseRevoke() != nil {
			return
		}
		require.Equal(t, req.GetHeader().GetID(), EntryID(b))
		id, revokes, ok := EntryLease(b)
		require.Equal(t, req.GetLeaseGrant() != nil || req.GetLeaseRevoke() != nil, ok)
		require.Equal(t, req.GetLeaseRevoke() != nil, revokes)
		require.Equal(t, req.GetLeaseGrant().GetID()|req.GetLeaseRevoke().GetID(), id)
	})
}
