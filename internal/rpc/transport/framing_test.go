package transport

import (
	"fmt"
	"net"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"
	"google.golang.org/grpc"
	testpb "google.golang.org/grpc/interop/grpc_testing"
)

// burstService sends the responses of a stream in the way of the member's watches.
type burstService struct{ service }

func (*burstService) StreamingOutputCall(
	r *testpb.StreamingOutputCallRequest, ss grpc.ServerStreamingServer[testpb.StreamingOutputCallResponse],
) error {
	for _, p := range r.GetResponseParameters() {
		m := &testpb.SimpleResponse{Payload: &testpb.Payload{Body: make([]byte, p.GetSize())}}
		var response any = m
		if _, isOurs := grpc.ServerTransportStreamFromContext(ss.Context()).(*stream); isOurs {
			response = inPlaceAnswer{m}
		}
		if err := ss.SendMsg(response); err != nil {
			return err
		}
	}
	return nil
}

// TestFramesAsGRPCGo: a client of an unknown library gets the frames that grpc-go would send, with
// the same boundaries, flags and order of fields.
func TestFramesAsGRPCGo(t *testing.T) {
	ours, reference := New(Config{MaxRecvBytes: func() int { return maxReceived }}), grpc.NewServer()
	testpb.RegisterTestServiceServer(ours, &burstService{})
	testpb.RegisterTestServiceServer(reference, &burstService{})
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	go func() { _ = reference.Serve(ln) }()
	t.Cleanup(reference.Stop)
	address := serve(t, ours, nil)

	burst := func(sizes ...int32) []byte {
		r := &testpb.StreamingOutputCallRequest{}
		for _, size := range sizes {
			r.ResponseParameters = append(r.ResponseParameters, &testpb.ResponseParameters{Size: size})
		}
		return framed(r)
	}
	failure := framed(&testpb.StreamingOutputCallRequest{ResponseStatus: &testpb.EchoStatus{Code: 5, Message: "no"}})
	for name, c := range map[string]framingCase{
		"empty response":  {method: "EmptyCall", request: ordinary},
		"error":           {method: "FullDuplexCall", request: failure},
		"unknown method":  {method: "No", request: ordinary},
		"no messages":     {method: "StreamingOutputCall", request: burst()},
		"small messages":  {method: "StreamingOutputCall", request: burst(slices.Repeat([]int32{20}, 300)...)},
		"mixed messages":  {method: "StreamingOutputCall", request: burst(1, 40_000, 0, 16_370, 16_371, 2, 100_000, 3)},
		"held by windows": {method: "StreamingOutputCall", request: burst(10, 20, 20_000, 30), isHeld: true},
	} {
		t.Run(name, func(t *testing.T) { require.Equal(t, c.run(t, ln.Addr().String()), c.run(t, address)) })
	}
}

// framingCase is a call by a client that accepts large frames.
type framingCase struct {
	method  string
	request []byte
	isHeld  bool // the stream has no window until the response has begun
}

// run returns a description of each frame of the response.
func (c framingCase) run(t *testing.T, address string) (frames []string) {
	const large = 1 << 20
	window := http2.Setting{ID: http2.SettingInitialWindowSize, Val: large}
	if c.isHeld {
		window.Val = 1
	}
	r := dialRaw(t, &place{address: address}, window, http2.Setting{ID: http2.SettingMaxFrameSize, Val: large})
	require.NoError(t, r.WriteWindowUpdate(0, large))
	r.call(1, c.method, "user-agent", "grpc-erlang/0.1")
	require.NoError(t, r.WriteData(1, true, c.request))

	r.until(func(frame http2.Frame) bool {
		switch f := frame.(type) {
		case *http2.MetaHeadersFrame:
			frames = append(frames, fmt.Sprint(f.Flags, f.Fields))
			return f.StreamEnded()
		case *http2.DataFrame:
			frames = append(frames, fmt.Sprint(f.Flags, f.Length))
			if c.isHeld && len(frames) == 2 {
				require.NoError(t, r.WriteWindowUpdate(1, large))
			}
		}
		return false
	})
	return frames
}

func TestAcceptsSharedFrames(t *testing.T) {
	for userAgent, want := range map[string]bool{
		"grpc-go/1.83.2": true,
		"etcd-client grpc-python/1.51.1 grpc-c/29.0.0 (linux; chttp2)": true,
		"grpc-java-netty/1.60.0": true,
		"grpc-node-js/1.9.0":     true,
		"tonic/0.12.3":           true,
		"grpc-erlang/0.9.2":      false,
		"":                       false,
	} {
		require.Equal(t, want, acceptsSharedFrames(userAgent), userAgent)
	}
}
