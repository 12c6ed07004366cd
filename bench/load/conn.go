package load

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"sync"
	"time"

	"golang.org/x/net/http2"

	"github.com/dolmen-io/dolmen/bench/measure"
)

const (
	frameHeader = 9
	// messageHeader is the length of the prefix of a gRPC message: a compression flag and the
	// message's length.
	messageHeader = 5
	// maxFrame is the largest frame that each side may send unless SETTINGS allow more (RFC 9113,
	// 6.5.2), which neither side's do.
	maxFrame = 16384
	// initialWindow is the initial window of a connection, and that of a stream unless SETTINGS
	// change it (RFC 9113, 6.9.2).
	initialWindow = 65535
	wideWindow    = 1 << 30
	// readBuffer is the size of the read buffer. It exceeds the responses that the 64 streams of a
	// connection have at once, except for large ranges.
	readBuffer = 256 << 10
)

// conn is one connection. Its reader goroutine processes frames and calls the callers. The lock
// protects it against the goroutines that start runs and add requests that are due.
type conn struct {
	net    net.Conn
	window int64         // flow-control window that the server gets
	idle   chan struct{} // receives a value when no request is in flight
	// refusable is Config.Refusable.
	refusable *Method
	// sheds is Config.Sheds.
	sheds bool
	// arrival returns when the data of the last read arrived.
	arrival func() time.Time
	in      []byte // buffer for reads
	have    int    // bytes at its start that are not processed, since their frame is incomplete

	mu struct {
		sync.Mutex
		calls  []call
		opened map[uint32]*call // by stream ID
		free   []*call          // callers that can send a request
		due    []time.Time      // due times of requests for which no caller was free
		closed bool             // closed loop: a caller that gets a response sends its next request at once
		busy   int              // requests in flight
		now    time.Time        // arrival time of the frames that are being processed

		end       time.Time // end of the run; zero until it has ended
		answered  float64   // responses within the run; requests in flight at its end count in part
		latencies map[*Method]*measure.Histogram

		out     []byte // frames to be written
		scratch []byte // a message
		headers requestHeaders
		answers responseHeaders
		block   headerBlock

		received int64 // bytes received since the last update of the connection's window
		nextID   uint32
		quota    quota
	}
}

// call is the state of a caller on its connection.
type call struct {
	Caller
	scheduled Scheduled // the Caller, or nil
	method    *Method
	id        uint32 // stream ID, 0 if no stream is open
	inFlight  bool   // a request is in flight
	since     time.Time

	headerReceived bool   // the response's header has arrived
	messages       int    // number of messages in the response
	partial        []byte // the received part of an incomplete message
	received       int64  // bytes received on the stream since its last window update

	window int64  // flow-control window of the stream
	unsent []byte // rest of the request, which waits for the window
}

func newConn(nc net.Conn, callers []Caller, config Config) *conn {
	c := &conn{
		net:       nc,
		window:    int64(config.Window),
		refusable: config.Refusable,
		sheds:     config.Sheds,
		idle:      make(chan struct{}, 1),
		arrival:   time.Now,
		in:        make([]byte, readBuffer),
	}
	if c.window == 0 {
		c.window = wideWindow
	}
	m := &c.mu
	m.calls, m.opened = make([]call, len(callers)), make(map[uint32]*call, len(callers))
	m.latencies = map[*Method]*measure.Histogram{}
	for i, caller := range callers {
		m.calls[i].Caller = caller
		m.calls[i].scheduled, _ = caller.(Scheduled)
	}
	m.headers, m.answers = newRequestHeaders(config), newResponseHeaders()
	m.nextID, m.quota = 1, quota{connection: initialWindow, stream: initialWindow}
	m.out = append(m.out, http2.ClientPreface...)
	m.out = appendHeader(m.out, 2*6, http2.FrameSettings, 0, 0)
	for id, value := range map[http2.SettingID]uint32{
		http2.SettingEnablePush:        0,
		http2.SettingInitialWindowSize: uint32(c.window),
	} {
		m.out = binary.BigEndian.AppendUint16(m.out, uint16(id))
		m.out = binary.BigEndian.AppendUint32(m.out, value)
	}
	if c.window > initialWindow {
		m.out = appendNumber(m.out, http2.FrameWindowUpdate, 0, uint32(c.window-initialWindow))
	}
	c.flush() // servers close connections that send no preface for some time
	return c
}

func appendHeader(b []byte, length int, t http2.FrameType, flags http2.Flags, id uint32) []byte {
	b = append(b, byte(length>>16), byte(length>>8), byte(length), byte(t), byte(flags))
	return binary.BigEndian.AppendUint32(b, id)
}

// appendNumber appends a frame whose payload is a single number.
func appendNumber(b []byte, t http2.FrameType, id, n uint32) []byte {
	return binary.BigEndian.AppendUint32(appendHeader(b, 4, t, 0, id), n)
}

// startRun starts a run. In a closed loop all callers send a request now; otherwise due triggers
// the requests.
func (c *conn) startRun(closed bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	m := &c.mu
	m.answered, m.end, m.closed, m.now = 0, time.Time{}, closed, time.Now()
	for _, latencies := range m.latencies {
		latencies.Reset()
	}
	m.free, m.due = m.free[:0], m.due[:0]
	for i := range m.calls {
		if call := &m.calls[i]; !call.inFlight {
			m.free = append(m.free, call)
		}
	}
	if closed {
		free := m.free
		m.free = nil
		for _, call := range free {
			c.sendRequest(call, m.now)
		}
	}
	c.flush()
}

// queueDue makes n requests that were due at a time, without writing them. Requests for which no
// caller is free are sent when one is, or shed.
func (c *conn) queueDue(when time.Time, n int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for range n {
		if last := len(c.mu.free) - 1; last >= 0 {
			call := c.mu.free[last]
			c.mu.free = c.mu.free[:last]
			c.sendRequest(call, when)
		} else if !c.sheds {
			c.mu.due = append(c.mu.due, when)
		}
	}
}

// sendQueued writes the requests of queueDue.
func (c *conn) sendQueued() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.flush()
}

// endRun ends a closed loop: callers send no further requests.
func (c *conn) endRun(end time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.mu.closed, c.mu.end = false, end
}

func (c *conn) isIdle() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.mu.busy == 0
}

// collectResults adds the latencies of the run to all, and returns how many requests were answered
// within the run.
func (c *conn) collectResults(all map[*Method]*measure.Histogram) (answered float64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for method, latencies := range c.mu.latencies {
		histogramOf(all, method).Merge(latencies)
	}
	return c.mu.answered
}

// histogramOf returns the histogram of a method, which it creates if there is none.
func histogramOf(all map[*Method]*measure.Histogram, method *Method) *measure.Histogram {
	if all[method] == nil {
		all[method] = &measure.Histogram{}
	}
	return all[method]
}

func (c *conn) close() error { return c.net.Close() }

// readFrames reads until the connection ends, and returns the reason.
func (c *conn) readFrames() (err error) {
	for err == nil {
		err = c.read()
	}
	return err
}

// read reads once, and processes the frames that are complete.
func (c *conn) read() error {
	n, err := c.net.Read(c.in[c.have:])
	if errors.Is(err, io.EOF) {
		return errors.New("the server has closed it")
	}
	if err != nil {
		return err
	}
	c.have += n
	used, err := c.processFrames(c.in[:c.have])
	if err != nil {
		return err
	}
	c.have = copy(c.in, c.in[used:c.have])
	return nil
}

// processFrames processes all complete frames, and sends the requests that result. It returns the
// number of bytes processed.
func (c *conn) processFrames(b []byte) (used int, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.mu.now = c.arrival()
	for len(b)-used >= frameHeader {
		head := b[used:]
		length := int(head[0])<<16 | int(head[1])<<8 | int(head[2])
		if length > maxFrame {
			return used, fmt.Errorf("a frame of %d bytes, more than %d", length, maxFrame)
		}
		if len(head) < frameHeader+length {
			break
		}
		id := binary.BigEndian.Uint32(head[5:]) & (1<<31 - 1)
		if err := c.processFrame(http2.FrameType(head[3]), http2.Flags(head[4]), id,
			head[frameHeader:frameHeader+length]); err != nil {
			return used, err
		}
		used += frameHeader + length
	}
	c.flush()
	if c.mu.busy == 0 {
		select {
		case c.idle <- struct{}{}:
		default:
		}
	}
	return used, nil
}

// flush writes the collected frames. Called with the lock. It cannot block for long, because a
// server continues to read while it cannot write, and so accepts all data that fits its windows. A
// write error is ignored, because reading fails too and returns the reason.
func (c *conn) flush() {
	if len(c.mu.out) > 0 {
		_, _ = c.net.Write(c.mu.out)
		c.mu.out = c.mu.out[:0]
	}
}
