package rpc

import (
	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	protocodec "google.golang.org/grpc/encoding/proto"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"
)

// maxPooledMessage is the largest message for which grpc-go's pool has a buffer of a similar size.
// The next size of its buffers is 1 MiB.
const maxPooledMessage = 32 << 10

// WithExactBuffers returns the option for a client that passes on the requests of others. It makes
// a request take no more memory than the intake has counted for it.
func WithExactBuffers() grpc.CallOption {
	return grpc.ForceCodecV2(exactCodec{encoding.GetCodecV2(protocodec.Name)})
}

// exactCodec is grpc-go's codec, but allocates the buffers of large messages itself.
type exactCodec struct{ encoding.CodecV2 }

// Name implements encoding.CodecV2. An empty name leaves the content type unchanged.
func (exactCodec) Name() string { return "" }

// Marshal implements encoding.CodecV2.
func (c exactCodec) Marshal(v any) (mem.BufferSlice, error) {
	m, ok := v.(proto.Message)
	if !ok || proto.Size(m) <= maxPooledMessage {
		return c.CodecV2.Marshal(v)
	}
	encoded, err := proto.Marshal(m)
	return mem.BufferSlice{mem.SliceBuffer(encoded)}, err
}
