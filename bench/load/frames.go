package load

import (
	"encoding/binary"
	"errors"
	"fmt"

	"golang.org/x/net/http2"
)

// processFrame processes one frame of the server. It is called with the lock, like all functions
// below.
func (c *conn) processFrame(t http2.FrameType, flags http2.Flags, id uint32, payload []byte) error {
	if c.mu.block.open && (t != http2.FrameContinuation || id != c.mu.block.id) {
		return fmt.Errorf("a frame of type %v within a header block", t)
	}
	switch t {
	case http2.FrameData:
		return c.processData(flags, id, payload)
	case http2.FrameHeaders, http2.FrameContinuation:
		return c.processHeaders(t, flags, id, payload)
	case http2.FrameSettings:
		return c.processSettings(flags, payload)
	case http2.FramePing:
		if !flags.Has(http2.FlagPingAck) {
			c.mu.out = append(appendHeader(c.mu.out, len(payload), http2.FramePing, http2.FlagPingAck, 0), payload...)
		}
	case http2.FrameWindowUpdate:
		return c.processWindowUpdate(id, payload)
	case http2.FrameGoAway:
		if len(payload) < 8 {
			return errShort
		}
		return fmt.Errorf("the server ends it: %v %s", http2.ErrCode(binary.BigEndian.Uint32(payload[4:])), payload[8:])
	case http2.FrameRSTStream:
		return c.processReset(id, payload)
	case http2.FramePushPromise:
		return errors.New("the server pushes, which it must not")
	}
	return nil // other types may be ignored
}

var errShort = errors.New("a frame is too short")

// removePadding returns a payload without its padding (RFC 9113, 6.1).
func removePadding(flags http2.Flags, payload []byte) ([]byte, error) {
	if !flags.Has(http2.FlagDataPadded) { // the same bit in HEADERS
		return payload, nil
	}
	if len(payload) == 0 || int(payload[0]) >= len(payload) {
		return nil, errors.New("a frame has more padding than it is long")
	}
	return payload[1 : len(payload)-int(payload[0])], nil
}

// processData processes a DATA frame of a response.
func (c *conn) processData(flags http2.Flags, id uint32, payload []byte) error {
	call := c.mu.opened[id]
	if call == nil || !call.headerReceived {
		return fmt.Errorf("DATA on stream %d, which has no answer under way", id)
	}
	c.updateWindows(call, int64(len(payload)))
	body, err := removePadding(flags, payload)
	if err != nil {
		return err
	}
	if flags.Has(http2.FlagDataEndStream) {
		return fmt.Errorf("%s ended without a status", call.method.Path)
	}
	if len(call.partial) > 0 {
		call.partial = append(call.partial, body...)
		rest, err := c.processMessages(call, call.partial)
		call.partial = call.partial[:copy(call.partial, rest)]
		return err
	}
	rest, err := c.processMessages(call, body)
	call.partial = append(call.partial, rest...)
	return err
}

// processMessages processes the complete messages in b and returns the rest.
func (c *conn) processMessages(call *call, b []byte) (rest []byte, err error) {
	for len(b) >= messageHeader {
		if b[0] != 0 {
			return nil, fmt.Errorf("%s: the answer is compressed, which was not asked for", call.method.Path)
		}
		end := messageHeader + int(binary.BigEndian.Uint32(b[1:]))
		if len(b) < end {
			break
		}
		if call.messages++; call.messages > 1 && !call.method.Stream {
			return nil, fmt.Errorf("%s: more than one message", call.method.Path)
		}
		if err := call.CheckResponse(b[messageHeader:end]); err != nil {
			return nil, fmt.Errorf("%s: %w", call.method.Path, err)
		}
		b = b[end:]
		if call.method.Stream && call.inFlight {
			c.completeCall(call)
		}
	}
	return b, nil
}

// updateWindows sends a window update when the server has used half of a window.
func (c *conn) updateWindows(call *call, n int64) {
	if c.mu.received += n; c.mu.received > c.window/2 {
		c.mu.out = appendNumber(c.mu.out, http2.FrameWindowUpdate, 0, uint32(c.mu.received))
		c.mu.received = 0
	}
	if call.received += n; call.received > c.window/2 {
		c.mu.out = appendNumber(c.mu.out, http2.FrameWindowUpdate, call.id, uint32(call.received))
		call.received = 0
	}
}

// processHeaders processes a frame of a header block, which begins or ends a response.
func (c *conn) processHeaders(t http2.FrameType, flags http2.Flags, id uint32, payload []byte) error {
	block, err := c.mu.block.addFrame(t, flags, id, payload)
	if block == nil || err != nil {
		return err
	}
	fields, err := c.mu.answers.decode(block)
	if err != nil {
		return err
	}
	call := c.mu.opened[id]
	if call == nil {
		return fmt.Errorf("HEADERS on stream %d, which is not open", id)
	}
	if !call.headerReceived && fields.http != "200" {
		return fmt.Errorf("%s: HTTP status %q, want 200", call.method.Path, fields.http)
	}
	call.headerReceived = true
	if !c.mu.block.last {
		return nil
	}
	return c.endStream(call, fields)
}

// endStream processes the end of a stream.
func (c *conn) endStream(call *call, fields *responseFields) error {
	path := call.method.Path
	isRefused := fields.status != "0" && fields.message == tooManyRequests && call.method == c.refusable
	tolerant, isTolerant := call.Caller.(Tolerant)
	switch {
	case isRefused:
	case fields.status != "0" && isTolerant:
		call.unsent = nil // the server may answer before it has the whole request
		tolerant.RecordFailure()
	case fields.status != "0":
		return fmt.Errorf("%s: grpc-status %q, want 0: %s", path, fields.status, fields.message)
	case call.method.Stream:
		return fmt.Errorf("%s: the server has ended the stream", path)
	case len(call.partial) > 0 || call.messages != 1:
		return fmt.Errorf("%s: %d messages and %d bytes of another, want one", path, call.messages, len(call.partial))
	}
	delete(c.mu.opened, call.id)
	call.id, call.headerReceived, call.messages, call.received = 0, false, 0, 0
	if isRefused {
		c.replaceCall(call)
		return nil
	}
	c.completeCall(call)
	return nil
}

// tooManyRequests is the message with which a member of etcd refuses writes while it applies its
// log too slowly.
const tooManyRequests = "etcdserver: too many requests"

// processReset processes a reset. After a complete response it only means that the server does not
// need the rest of the request.
func (c *conn) processReset(id uint32, payload []byte) error {
	if len(payload) != 4 {
		return errShort
	}
	call := c.mu.opened[id]
	if call == nil {
		return nil
	}
	return fmt.Errorf("%s: the server has reset the stream: %v", call.method.Path,
		http2.ErrCode(binary.BigEndian.Uint32(payload)))
}

func (c *conn) processSettings(flags http2.Flags, payload []byte) error {
	if flags.Has(http2.FlagSettingsAck) {
		return nil
	}
	for ; len(payload) >= 6; payload = payload[6:] {
		value := binary.BigEndian.Uint32(payload[2:])
		switch http2.SettingID(binary.BigEndian.Uint16(payload)) {
		case http2.SettingInitialWindowSize:
			grown := int64(value) - c.mu.quota.stream
			c.mu.quota.stream = int64(value)
			for _, call := range c.mu.opened {
				call.window += grown
			}
		case http2.SettingHeaderTableSize:
			c.mu.headers.limitTable(value)
		case http2.SettingMaxConcurrentStreams:
			if int64(value) < int64(len(c.mu.calls)) {
				return fmt.Errorf("the server takes %d streams on a connection, not %d", value, len(c.mu.calls))
			}
		}
	}
	c.mu.out = appendHeader(c.mu.out, 0, http2.FrameSettings, http2.FlagSettingsAck, 0)
	c.resumeWaiting()
	return nil
}

func (c *conn) processWindowUpdate(id uint32, payload []byte) error {
	if len(payload) != 4 {
		return errShort
	}
	n := int64(binary.BigEndian.Uint32(payload) & (1<<31 - 1))
	if id == 0 {
		c.mu.quota.connection += n
	} else if call := c.mu.opened[id]; call != nil {
		call.window += n
	}
	c.resumeWaiting()
	return nil
}
