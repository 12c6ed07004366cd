package transport

import "golang.org/x/net/http2"

// A message that exceeds its stream's window costs a round trip, in which the client waits for a
// grant. So a connection that has sent such a message gets wide windows for all its streams.
//
// Wide windows alone would not bound the unread data, because a client may open many streams. So
// the reader counts that data before it extends the connection's window. If there is too much, it
// narrows the windows again, and extends the connection's window only after the client has
// acknowledged that. It does the same as soon as a request waits for memory, so at most connWindow
// bytes arrive unasked. The intake sets these bytes aside, and so limits the number of connections
// with wide windows.

const (
	// wideWindow fits the largest request of the default settings.
	wideWindow = 1536<<10 + streamWindow

	// maxWideUnread is the number of unread bytes above which the windows are narrowed. Up to
	// 1.5 times connWindow can arrive before that takes effect.
	maxWideUnread = 32 << 20
)

// receiveWindows is the state of the windows that a connection gives to its streams. Only the
// reader changes it, with the lock.
type receiveWindows struct {
	// size is streamWindow or wideWindow.
	size int64

	// isCrowded is true if the last count has found more than maxWideUnread bytes, or requests that
	// wait for memory. It also is until the client has acknowledged narrow windows.
	isCrowded bool

	// unacknowledged counts the server's SETTINGS frames that the client has not acknowledged.
	unacknowledged int

	// releaseBuffers returns the memory that the intake has set aside for wide windows. It is nil
	// if the windows were never wide.
	releaseBuffers func()
}

// isNarrowing reports whether the client was told to use narrow windows, and may not know it yet.
func (w *receiveWindows) isNarrowing() bool { return w.isCrowded && w.size == wideWindow }

// widenWindows is called after a large message, with the lock.
func (c *conn) widenWindows() {
	w := &c.mu.windows
	if w.size == wideWindow || w.isCrowded || c.intake.Waiting() > 0 {
		return
	}

	if w.releaseBuffers == nil {
		w.releaseBuffers = c.intake.TrySetAside(connWindow)
	}
	if w.releaseBuffers != nil {
		c.announceWindow(wideWindow)
		c.resizeInboxes(wideWindow) // at once, because the client may use it before it acknowledges
	}
}

// extendConnWindow extends the connection's window if half of it is used. It does not wait for
// handlers to read the data, because the streams' windows bound that. Called by the reader, with the
// lock.
func (c *conn) extendConnWindow() {
	w := &c.mu.windows
	if c.unacknowledged < connWindow/2 || w.isNarrowing() {
		return
	}

	var unread int64
	for _, st := range c.mu.streams {
		unread += st.inbox.unread()
	}
	w.isCrowded = unread > maxWideUnread || c.intake.Waiting() > 0
	if w.isNarrowing() {
		c.announceWindow(streamWindow)
		return
	}

	c.mu.out.appendWindowUpdate(0, c.unacknowledged) // stream 0 is the connection
	c.unacknowledged = 0
	c.framesReady()
}

// announceWindow tells the client a new size of all streams' windows.
func (c *conn) announceWindow(size uint32) {
	c.mu.windows.unacknowledged++
	c.mu.out.appendSettings([]http2.Setting{{ID: http2.SettingInitialWindowSize, Val: size}})
	c.framesReady()
}

// handleSettingsAck narrows the windows once the client uses the narrow size.
func (c *conn) handleSettingsAck() {
	c.mu.Lock()
	defer c.mu.Unlock()
	w := &c.mu.windows
	w.unacknowledged = max(w.unacknowledged-1, 0)
	if w.unacknowledged > 0 || !w.isNarrowing() {
		return
	}

	c.resizeInboxes(streamWindow)
	for _, st := range c.mu.streams { // a window may be negative now (RFC 9113, 6.9.2)
		st.returnWindow()
		st.extendWindow()
	}
	c.extendConnWindow()
}

// resizeInboxes changes the windows of the open streams and of future ones.
func (c *conn) resizeInboxes(size int64) {
	for _, st := range c.mu.streams {
		st.inbox.window += size - c.mu.windows.size
	}
	c.mu.windows.size = size
}
