package transport

import (
	"net"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"
	testpb "google.golang.org/grpc/interop/grpc_testing"

	"github.com/dolmen-io/dolmen/internal/base/machine"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// uploader is a raw client that sends unary requests within its flow-control windows.
type uploader struct {
	*raw
	initial int               // the streams' window from the server's SETTINGS
	windows map[uint32]int    // by stream; 0 is the connection
	unsent  map[uint32][]byte // by stream
	grants  int               // window updates for streams
	answers int

	// ignoresSettings keeps the client from applying and acknowledging SETTINGS. ignored has the last.
	ignoresSettings bool
	ignored         *int
}

func newUploader(t *testing.T, changes ...func(*Config)) *uploader {
	p := start(t, func(c *Config) {
		c.MaxRecvBytes = func() int { return wideWindow }
		for _, change := range changes {
			change(c)
		}
	})
	u := &uploader{
		raw: dialRaw(t, p), initial: initialWindow,
		windows: map[uint32]int{0: initialWindow}, unsent: map[uint32][]byte{},
	}
	u.sync()
	return u
}

func (u *uploader) begin(message []byte) {
	id := uint32(2*len(u.windows) - 1)
	u.call(id, "UnaryCall")
	u.windows[id], u.unsent[id] = u.initial, message
}

// send sends what the windows allow, except for the last bytes of each request. It returns the
// number of bytes sent.
func (u *uploader) send(except int) (sent int) {
	for id, b := range u.unsent {
		for len(b) > except && u.windows[id] > 0 && u.windows[0] > 0 {
			n := min(len(b)-except, u.windows[id], u.windows[0], maxFrame)
			require.NoError(u.t, u.WriteData(id, n == len(b), b[:n]))
			u.windows[id], u.windows[0], b, sent = u.windows[id]-n, u.windows[0]-n, b[n:], sent+n
		}
		u.unsent[id] = b
	}
	return sent
}

// sendAll sends until the server extends no window any more.
func (u *uploader) sendAll(except int) (sent int) {
	for {
		u.sync()
		n := u.send(except)
		if n == 0 {
			return sent
		}
		sent += n
	}
}

// sync returns when the server has handled all frames that were sent. It handles the server's.
func (u *uploader) sync() {
	require.NoError(u.t, u.WriteSettings())
	u.until(func(f http2.Frame) bool {
		u.handle(f)
		s, isSettings := f.(*http2.SettingsFrame)
		return isSettings && s.IsAck()
	})
}

func (u *uploader) awaitAnswers() {
	for u.answers < len(u.unsent) {
		u.send(0)
		u.until(func(f http2.Frame) bool { u.handle(f); return true })
	}
}

func (u *uploader) handle(f http2.Frame) {
	switch f := f.(type) {
	case *http2.WindowUpdateFrame:
		u.windows[f.StreamID] += int(f.Increment)
		if f.StreamID != 0 {
			u.grants++
		}
	case *http2.SettingsFrame:
		if size, ok := f.Value(http2.SettingInitialWindowSize); ok && u.ignoresSettings {
			u.ignored = new(int(size))
		} else if ok {
			u.resize(int(size))
		}
	case *http2.MetaHeadersFrame:
		if f.StreamEnded() {
			require.Equal(u.t, "0", statusOf(f))
			u.answers++
		}
	case *http2.GoAwayFrame, *http2.RSTStreamFrame:
		require.FailNow(u.t, "the server has given up", "%v", f)
	}
}

func (u *uploader) resize(size int) {
	for id := range u.unsent {
		u.windows[id] += size - u.initial
	}
	u.initial = size
	require.NoError(u.t, u.WriteSettingsAck())
}

func requestOfSize(size int) []byte {
	return framed(&testpb.SimpleRequest{Payload: &testpb.Payload{Body: make([]byte, size)}})
}

// TestWideWindows: only the first large request of a connection waits for a window.
func TestWideWindows(t *testing.T) {
	u := newUploader(t)
	for _, step := range []struct{ size, window, grants int }{
		{size: 60_000, window: streamWindow},
		{size: 100_000, window: wideWindow, grants: 1},
		{size: 100_000, window: wideWindow, grants: 1},
		{size: 1_500_000, window: wideWindow, grants: 1},
	} {
		u.begin(requestOfSize(step.size))
		u.awaitAnswers()
		require.Equal(t, step.window, u.initial)
		require.Equal(t, step.grants, u.grants)
	}
}

// TestWideWindowsBoundUnreadData: a client begins many large requests, and completes none.
func TestWideWindowsBoundUnreadData(t *testing.T) {
	slowtest.Skip(t)
	u := newUploader(t)
	large := requestOfSize(1 << 20)
	u.begin(large)
	u.awaitAnswers()
	const streams = 200
	for range streams {
		u.begin(large)
	}

	u.ignoresSettings = true
	unread := u.sendAll(1)
	require.LessOrEqual(t, unread, maxPartial)
	require.Equal(t, new(streamWindow), u.ignored)

	// With narrow windows, grants let all requests complete.
	u.ignoresSettings = false
	u.resize(*u.ignored)
	unread += u.sendAll(1)
	require.LessOrEqual(t, unread, maxPartial)
	u.begin(requestOfSize(1)) // it is not refused
	u.awaitAnswers()
}

// TestWideWindowsNeedMemory: the connections of a server with little memory keep narrow windows.
func TestWideWindowsNeedMemory(t *testing.T) {
	intake := request.NewIntake(machine.DivideMemory(16<<20, machine.Memory{}))
	u := newUploader(t, func(c *Config) { c.IntakeFor = func(net.Addr) *request.Intake { return intake } })
	u.begin(requestOfSize(100_000))
	u.awaitAnswers()
	require.Equal(t, streamWindow, u.initial)
}
