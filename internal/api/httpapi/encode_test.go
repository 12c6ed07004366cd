package httpapi

import (
	"bytes"
	"encoding/json"
	"math/rand/v2"
	"testing"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// fillRandomly sets about three in four fields of a message. It also finds those that a later
// version of etcd adds.
func fillRandomly(r *rand.Rand, m protoreflect.Message, depth int) {
	fields := m.Descriptor().Fields()
	for i := range fields.Len() {
		switch f := fields.Get(i); {
		case r.IntN(4) == 0 || depth == 0:
		case f.IsList():
			for range r.IntN(3) {
				fillRandomly(r, m.Mutable(f).List().AppendMutable().Message(), depth-1)
			}
		case f.Message() != nil:
			fillRandomly(r, m.Mutable(f).Message(), depth-1)
		default:
			m.Set(f, protoreflect.ValueOf(map[protoreflect.Kind]any{
				protoreflect.BoolKind:   true,
				protoreflect.EnumKind:   protoreflect.EnumNumber(r.IntN(2)),
				protoreflect.Int64Kind:  int64(r.Uint64()) >> r.IntN(64),
				protoreflect.Uint64Kind: r.Uint64() >> r.IntN(64),
				protoreflect.StringKind: "\"<é\n"[:r.IntN(3)],
				protoreflect.BytesKind:  []byte{byte(r.Uint32()), 0xfb, 0xff, '"'}[:r.IntN(5)],
			}[f.Kind()]))
		}
	}
}

// FuzzKeyValueMarshaler compares with protojson, apart from the spaces that it adds at random.
func FuzzKeyValueMarshaler(f *testing.F) {
	for seed := range uint64(200) {
		f.Add(seed)
	}
	reference := &runtime.JSONPb{MarshalOptions: protojson.MarshalOptions{UseProtoNames: true}}
	marshal := func(t *testing.T, m runtime.Marshaler, v any) string {
		text, err := m.Marshal(v)
		require.NoError(t, err)
		var compact bytes.Buffer
		require.NoError(t, json.Compact(&compact, text), "%s", text)
		return compact.String()
	}

	f.Fuzz(func(t *testing.T, seed uint64) {
		r := rand.New(rand.NewPCG(seed, 0))
		for _, m := range []proto.Message{
			&pb.RangeResponse{}, &pb.RangeStreamResponse{}, &pb.PutResponse{}, &pb.DeleteRangeResponse{},
			&pb.TxnResponse{}, &pb.WatchResponse{}, &pb.CompactionResponse{},
		} {
			fillRandomly(r, m.ProtoReflect(), 7)
			for _, v := range []any{m, map[string]any{"result": m}, map[string]any{"error": m}} {
				require.Equal(t, marshal(t, reference, v), marshal(t, keyValueMarshaler{reference}, v))
			}
		}
	})
}
