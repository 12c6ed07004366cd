package harness

import (
	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"
)

// SendEncoded lets a call take its request as encoded bytes, and drops the response. Thousands of
// calls can then share one large request.
func SendEncoded() grpc.CallOption { return grpc.ForceCodecV2(encodedCodec{}) }

type encodedCodec struct{}

func (encodedCodec) Marshal(v any) (mem.BufferSlice, error) {
	return mem.BufferSlice{mem.SliceBuffer(v.([]byte))}, nil
}

func (encodedCodec) Unmarshal(mem.BufferSlice, any) error { return nil }

func (encodedCodec) Name() string { return "proto" }
