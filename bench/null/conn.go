package null

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/protobuf/encoding/protowire"
)

const (
	frameHeader   = 9
	messageHeader = 5 // of gRPC: a compression flag and the length
	maxFrame      = 16384
	window        = 1 << 30

	putPath   = "/etcdserverpb.KV/Put"
	rangePath = "/etcdserverpb.KV/Range"
)

// conn is a client's connection. A request allocates nothing, so the garbage collector never runs.
type conn struct {
	server *server
	net    net.Conn

	// Only serve uses these.
	decoder  *hpack.Decoder
	path     string          // of the last header block
	puts     map[uint32]bool // the streams of puts whose message is incomplete
	appended bool            // puts have arrived since the last read
	received uint32          // bytes since the last update of the window

	mu      sync.Mutex
	out     bytes.Buffer
	framer  *http2.Framer // writes to out, which cannot fail
	block   bytes.Buffer
	encoder *hpack.Encoder // writes to block
	message []byte
}

func newConn(s *server, nc net.Conn) *conn {
	c := &conn{server: s, net: nc, puts: map[uint32]bool{}}
	c.decoder = hpack.NewDecoder(4096, func(f hpack.HeaderField) {
		if f.Name == ":path" {
			c.path = f.Value
		}
	})
	c.framer, c.encoder = http2.NewFramer(&c.out, nil), hpack.NewEncoder(&c.block)
	_ = c.framer.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: window})
	_ = c.framer.WriteWindowUpdate(0, window)
	return c
}

// Read reads from the client. All earlier requests are processed by then, so it first sends their
// answers in one write, and has their puts synced.
func (c *conn) Read(b []byte) (int, error) {
	if c.appended {
		c.appended = false
		c.server.requestSync()
	}
	c.flush()
	return c.net.Read(b)
}

// serve processes frames until the connection fails.
func (c *conn) serve() error {
	in := bufio.NewReaderSize(c, 4*maxFrame)
	if _, err := in.Discard(len(http2.ClientPreface)); err != nil {
		return err
	}
	for {
		head, err := in.Peek(frameHeader)
		if err != nil {
			return err
		}
		frame, err := in.Peek(frameHeader + int(binary.BigEndian.Uint32(head)>>8))
		if err != nil {
			return err
		}
		t, flags, id := http2.FrameType(frame[3]), http2.Flags(frame[4]), binary.BigEndian.Uint32(frame[5:])
		if err := c.processFrame(t, flags, id, frame[frameHeader:]); err != nil {
			return err
		}
		_, _ = in.Discard(len(frame)) // it is in the buffer
	}
}

func (c *conn) processFrame(t http2.FrameType, flags http2.Flags, id uint32, payload []byte) error {
	switch {
	case t == http2.FrameHeaders:
		if _, err := c.decoder.Write(payload); err != nil {
			return err
		}
		if c.path == putPath {
			c.puts[id] = true
		} else if c.path != rangePath {
			return fmt.Errorf("unknown method %s", c.path)
		}
		return c.decoder.Close()
	case t == http2.FrameData:
		return c.processData(id, payload, flags.Has(http2.FlagDataEndStream))
	case t == http2.FrameSettings && !flags.Has(http2.FlagSettingsAck):
		c.mu.Lock()
		defer c.mu.Unlock()
		return c.framer.WriteSettingsAck()
	}
	return nil
}

func (c *conn) processData(id uint32, payload []byte, last bool) error {
	if c.received += uint32(len(payload)); c.received > window/2 {
		c.mu.Lock()
		_ = c.framer.WriteWindowUpdate(0, c.received)
		c.mu.Unlock()
		c.received = 0
	}

	switch {
	case c.puts[id]:
		c.server.appendPut(stream{c, id}, payload, last)
		if last {
			delete(c.puts, id)
			c.appended = true
		}
	case len(payload) > messageHeader:
		key, n := protowire.ConsumeBytes(payload[messageHeader+1:]) // the first field, after its tag
		if n < 0 {
			return errors.New("a get has no key")
		}
		c.answer(id, c.server.synced.Load(), key)
	}
	return nil
}

// answer queues the response to a get of a key, or to a put if key is nil.
func (c *conn) answer(id uint32, revision uint64, key []byte) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.message = appendResponse(append(c.message[:0], 0, 0, 0, 0, 0), revision, key, c.server.value)
	binary.BigEndian.PutUint32(c.message[1:], uint32(len(c.message)-messageHeader))

	c.writeHeaders(id, false, hpack.HeaderField{Name: ":status", Value: "200"},
		hpack.HeaderField{Name: "content-type", Value: "application/grpc"})
	for part := range slices.Chunk(c.message, maxFrame) {
		_ = c.framer.WriteData(id, false, part)
	}
	c.writeHeaders(id, true, hpack.HeaderField{Name: "grpc-status", Value: "0"})
}

// appendResponse appends a RangeResponse with one key, or a PutResponse if key is nil.
func appendResponse(b []byte, revision uint64, key, value []byte) []byte {
	b = protowire.AppendTag(b, 1, protowire.BytesType) // header
	b = protowire.AppendVarint(b, uint64(1+protowire.SizeVarint(revision)))
	b = protowire.AppendVarint(protowire.AppendTag(b, 3, protowire.VarintType), revision)
	if key == nil {
		return b
	}

	b = protowire.AppendTag(b, 2, protowire.BytesType) // kvs
	b = protowire.AppendVarint(b, uint64(2+protowire.SizeBytes(len(key))+protowire.SizeBytes(len(value))))
	b = protowire.AppendBytes(protowire.AppendTag(b, 1, protowire.BytesType), key)
	b = protowire.AppendBytes(protowire.AppendTag(b, 5, protowire.BytesType), value)
	return protowire.AppendVarint(protowire.AppendTag(b, 4, protowire.VarintType), 1) // count
}

// writeHeaders queues a header block. The caller holds the lock.
func (c *conn) writeHeaders(id uint32, last bool, fields ...hpack.HeaderField) {
	c.block.Reset()
	for _, f := range fields {
		_ = c.encoder.WriteField(f)
	}
	_ = c.framer.WriteHeaders(http2.HeadersFrameParam{
		StreamID: id, BlockFragment: c.block.Bytes(), EndHeaders: true, EndStream: last,
	})
}

// flush sends the queued frames. It ignores an error, because the next read fails too.
func (c *conn) flush() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.out.Len() > 0 {
		_, _ = c.net.Write(c.out.Bytes())
		c.out.Reset()
	}
}
