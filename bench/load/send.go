package load

import (
	"encoding/binary"
	"time"

	"golang.org/x/net/http2"
)

// quota tracks the server's flow control.
type quota struct {
	connection int64 // current window of the connection
	stream     int64 // initial window of a stream
	waiting    []*call
}

// completeCall records a response, and sends the caller's next request if one is due.
func (c *conn) completeCall(call *call) {
	m := &c.mu
	call.inFlight = false
	m.busy--
	m.answered += fractionWithin(call.since, m.now, m.end)
	histogramOf(m.latencies, call.method).Add(m.now.Sub(call.since))
	switch {
	case m.closed:
		c.sendRequest(call, m.now)
	case len(m.due) > 0:
		when := m.due[0]
		m.due = m.due[1:]
		c.sendRequest(call, when)
	default:
		m.free = append(m.free, call)
	}
}

// replaceCall sends the caller's next request in the place of a refused one, whose time counts for
// its latency.
func (c *conn) replaceCall(call *call) {
	call.inFlight = false
	c.mu.busy--
	c.sendRequest(call, call.since)
}

// fractionWithin returns the fraction of a request's duration that lies before end. It is 1 if end
// is zero.
func fractionWithin(since, until, end time.Time) float64 {
	if end.IsZero() || !until.After(end) {
		return 1
	}
	return max(end.Sub(since).Seconds(), 0) / until.Sub(since).Seconds()
}

// sendRequest sends a caller's next request, if there is one. Its latency is measured from since.
func (c *conn) sendRequest(call *call, since time.Time) {
	m := &c.mu
	if call.scheduled != nil {
		call.scheduled.SetDue(since)
	}
	m.scratch = append(m.scratch[:0], 0, 0, 0, 0, 0)
	method, message := call.NextRequest(m.scratch)
	m.scratch = message
	if method == nil {
		return
	}
	binary.BigEndian.PutUint32(message[1:], uint32(len(message)-messageHeader))
	call.method, call.inFlight, call.since = method, true, since
	m.busy++
	if call.id == 0 {
		block := m.headers.encode(method)
		call.id, call.window = m.nextID, m.quota.stream
		m.nextID += 2
		m.opened[call.id] = call
		m.out = append(appendHeader(m.out, len(block), http2.FrameHeaders, http2.FlagHeadersEndHeaders, call.id),
			block...)
	}
	if n := int64(len(message)); len(m.quota.waiting) == 0 && n <= min(m.quota.connection, call.window, maxFrame) {
		c.appendData(call, message, true)
		return
	}
	call.unsent = append(call.unsent[:0], message...)
	m.quota.waiting = append(m.quota.waiting, call)
	c.resumeWaiting()
}

// appendData appends a part of a request to the output. The part must fit the windows.
func (c *conn) appendData(call *call, part []byte, last bool) {
	var flags http2.Flags
	if last && !call.method.Stream {
		flags = http2.FlagDataEndStream
	}
	c.mu.quota.connection -= int64(len(part))
	call.window -= int64(len(part))
	c.mu.out = append(appendHeader(c.mu.out, len(part), http2.FrameData, flags, call.id), part...)
}

// resumeWaiting continues the waiting requests in their order, as far as the windows allow.
func (c *conn) resumeWaiting() {
	waiting := c.mu.quota.waiting
	still := waiting[:0]
	for _, call := range waiting {
		for len(call.unsent) > 0 {
			n := min(int64(len(call.unsent)), maxFrame, call.window, c.mu.quota.connection)
			if n <= 0 {
				still = append(still, call)
				break
			}
			part := call.unsent[:n]
			call.unsent = call.unsent[n:]
			c.appendData(call, part, len(call.unsent) == 0)
		}
	}
	c.mu.quota.waiting = still
}
