package socket

import (
	"crypto/tls"
	"io"
	"net"
	"sync"
)

const (
	// recordBytes is the most data in a TLS record (RFC 8446, 5.1).
	recordBytes = 16 << 10

	// joinedBytes is the most data whose records share a system call.
	joinedBytes = 4 * recordBytes
)

// heldBuffers has the buffers of Conn.held, so that an idle connection needs none.
var heldBuffers = sync.Pool{New: func() any { return new([]byte) }}

// JoinRecords returns a writer for conn that makes one system call for several TLS records. Package
// tls makes one for each, which costs more than the encryption. Without TLS on top of a Conn, the
// result is conn itself. The writer is not safe for concurrent use, and is useless after an error.
func JoinRecords(conn net.Conn) io.Writer {
	_, isSecure := FindLayer[*tls.Conn](conn)
	if raw := Find(conn); raw != nil && isSecure {
		return recordJoiner{conn, raw}
	}
	return conn
}

type recordJoiner struct {
	secure net.Conn
	raw    *Conn
}

// Write implements io.Writer.
func (j recordJoiner) Write(p []byte) (written int, err error) {
	for written < len(p) {
		part := p[written:min(len(p), written+joinedBytes)]

		// The last record takes the others along. So the write can only block inside package tls,
		// whose Close then interrupts it.
		last := (len(part) - 1) / recordBytes * recordBytes
		if last > 0 {
			j.raw.holdsWrites.Store(true)
			_, err = j.secure.Write(part[:last])
			j.raw.holdsWrites.Store(false)
			if err != nil {
				return written, err
			}
		}
		if _, err = j.secure.Write(part[last:]); err != nil {
			return written, err
		}
		written += len(part)
	}
	return written, nil
}

// joinRecord adds a record to c.held, and writes them all unless more follow. The caller holds the
// lock of c.writer.
func (c *Conn) joinRecord(p []byte) (int, error) {
	if c.held == nil {
		c.held = heldBuffers.Get().(*[]byte)
	}
	*c.held = append(*c.held, p...)
	if c.holdsWrites.Load() {
		return len(p), nil
	}

	_, err := c.writeLocked(*c.held)
	*c.held = (*c.held)[:0]
	heldBuffers.Put(c.held)
	c.held = nil
	if err != nil {
		return 0, err
	}
	return len(p), nil
}
