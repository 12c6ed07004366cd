package transport

// sendState describes the sending side of a connection.
type sendState struct {
	held       int64 // the bytes of the queued responses
	unsent     int   // the bytes of the frames that are not written yet
	writeHolds int
	failed     error
}

// sendState returns the present state of the sending side.
func (c *conn) sendState() sendState {
	c.mu.Lock()
	defer c.mu.Unlock()
	return sendState{
		held:       c.mu.out.queue.held,
		unsent:     len(c.mu.out.buf),
		writeHolds: c.mu.writeHolds,
		failed:     c.mu.failed,
	}
}
