package etcdapi

import (
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"
)

// FuzzAdoptResponse: the response of another member is refused, or changes only in its header.
func FuzzAdoptResponse(f *testing.F) {
	for _, res := range []*pb.RangeResponse{
		{Header: &pb.ResponseHeader{MemberId: 5, Revision: 9}, Kvs: []*mvccpb.KeyValue{{Key: []byte("k")}}},
		{Header: &pb.ResponseHeader{}, Count: 1},
		{More: true},
	} {
		b, err := proto.Marshal(res)
		require.NoError(f, err)
		f.Add(b)
		f.Add(b[:len(b)/2])
	}
	s := &Services{member: &member{}}

	f.Fuzz(func(t *testing.T, message []byte) {
		var want, got pb.RangeResponse
		adopted, err := s.adoptResponse(message, reservationHolder{})
		if proto.Unmarshal(message, &want) != nil {
			return
		}
		require.NoError(t, err)

		encoded := adopted.appendTo(nil)
		require.Len(t, encoded, adopted.size)
		require.NoError(t, proto.Unmarshal(encoded, &got))
		require.Equal(t, want.GetHeader().GetRevision(), got.GetHeader().GetRevision())
		want.Header, got.Header = nil, nil
		require.True(t, proto.Equal(&want, &got))
	})
}
