package transport

import (
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/net/http/httpguts"
	"golang.org/x/net/http2"
)

// serveWeb runs the HTTP handler for a request that is not gRPC. If the handler panics, serveWeb
// resets the stream, so that the client does not take a partial response for a complete one.
func (st *stream) serveWeb() {
	w := &webWriter{st: st, header: http.Header{}}
	r, err := st.webRequest()
	if err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		w.finish()
		return
	}

	defer func() {
		if p := recover(); p != nil {
			if p != http.ErrAbortHandler { //nolint:errorlint // net/http's own convention compares the value
				st.c.srv.cfg.OnPanic(r.URL.Path, p)
			}
			w.abort()
			return
		}
		w.finish()
	}()
	st.c.web.ServeHTTP(w, r)
}

// webRequest converts the request to an *http.Request.
func (st *stream) webRequest() (*http.Request, error) {
	decoded := st.request
	header := webHeader(decoded)

	// As for gRPC, a host field takes the place of a missing :authority.
	host := decoded.authority
	for _, f := range decoded.fields {
		if host == "" && f.Name == "host" {
			host = f.Value
		}
	}

	r := &http.Request{
		Method: decoded.method, Proto: "HTTP/2.0", ProtoMajor: 2, Header: header, Host: host, RequestURI: decoded.path,
		RemoteAddr: st.c.nc.RemoteAddr().String(), TLS: st.c.nc.tls, ContentLength: decoded.contentLength,
		Body: http.NoBody, URL: &url.URL{Host: host},
	}
	if decoded.method != http.MethodConnect { // CONNECT has no path
		u, err := url.ParseRequestURI(decoded.path)
		if err != nil {
			return nil, err
		}
		r.URL = u
	}

	// The client may wait for "100 Continue" before it sends the body. webBody sends that at its
	// first read, so the handler does not get the Expect field.
	expectsContinue := httpguts.HeaderValuesContainsToken(header["Expect"], "100-continue")
	if expectsContinue {
		delete(header, "Expect")
	}

	if st.hasNoBody() {
		r.ContentLength = 0
	} else {
		r.Body = &webBody{st: st, expectsContinue: expectsContinue}
	}
	return r.WithContext(st.handler.ctx), nil
}

// webHeader converts the fields of a request to an http.Header.
func webHeader(req *requestHeader) http.Header {
	h := http.Header{}
	for _, f := range req.fields {
		switch {
		case f.Name == "host": // left out, because net/http has the host in Request.Host
		case f.Name == "cookie" && h.Get("Cookie") != "":
			// HTTP/2 may split the cookies over several fields. Join them (RFC 9113, 8.2.3).
			h.Set("Cookie", h.Get("Cookie")+"; "+f.Value)
		default:
			h.Add(f.Name, f.Value)
		}
	}
	return h
}

func (st *stream) hasNoBody() bool {
	st.c.mu.Lock()
	defer st.c.mu.Unlock()
	return st.inbox.ended && len(st.inbox.messages) == 0
}

// webBody is the body of an *http.Request. The stream queues the body as it does gRPC messages, but
// each of these messages is just the next piece of the body.
type webBody struct {
	st              *stream
	expectsContinue bool   // the client waits for "100 Continue"
	rest            []byte // the unread part of the last message
	err             error  // returned by all reads once rest is empty
	taken           int    // bytes that were read
	isWindowOpen    bool   // openBodyWindow was called
}

// Read implements io.Reader. The first call tells a client that waits for "100 Continue" to send
// the body.
func (b *webBody) Read(p []byte) (int, error) {
	// A handler reads the beginning of a body of unknown length before it reserves memory.
	if !b.isWindowOpen && (b.st.request.contentLength >= 0 || b.taken > streamWindow) {
		b.isWindowOpen = true
		b.st.openBodyWindow()
	}
	if b.expectsContinue {
		b.expectsContinue = false
		b.st.sendContinue()
	}

	for len(b.rest) == 0 {
		if b.err != nil {
			return 0, b.err
		}
		m, err := b.st.nextMessage(b.st.handler.ctx)
		if err != nil {
			b.err = err
			return 0, err
		}
		b.rest = m.data
	}

	n := copy(p, b.rest)
	b.rest = b.rest[n:]
	b.taken += n
	return n, nil
}

// sendContinue sends the status 100 to a client that waits for it before it sends the body, unless
// the response has begun.
func (st *stream) sendContinue() {
	st.c.mu.Lock()
	defer st.c.mu.Unlock()
	if st.closed != nil || st.outbox.headers {
		return
	}

	o := &st.c.mu.out
	at := o.beginFrame(http2.FrameHeaders, st.id)
	o.beginHeaderBlock()
	o.appendStatus(http.StatusContinue)
	o.endFrame(at, 0)
	st.c.responseReady()
}

// Close implements io.Closer. It does not read the rest of the body.
func (b *webBody) Close() error {
	b.rest, b.err = nil, http.ErrBodyReadAfterClose
	return nil
}

// webWriter is the http.ResponseWriter of a request that is not gRPC. The response is the same as
// net/http's, but without trailers. Only the handler uses the fields.
type webWriter struct {
	st          *stream
	header      http.Header
	code        int         // status code; 0 until the handler has set it
	finalHeader http.Header // the header at the time of WriteHeader
	headerSent  bool        // code and finalHeader were sent
	buf         []byte      // the unsent part of the body, at most webBufferSize bytes
}

// webBufferSize is how many bytes of a response are buffered before they are sent. A response that
// fits the buffer gets a Content-Length.
const webBufferSize = 4 << 10

// Header implements http.ResponseWriter.
func (w *webWriter) Header() http.Header { return w.header }

// WriteHeader implements http.ResponseWriter.
func (w *webWriter) WriteHeader(code int) {
	if w.code == 0 && code >= 200 { // informational responses are not sent
		w.code, w.finalHeader = code, w.header.Clone()
	}
}

// hasBody reports whether the response may have a body (RFC 9110, 6.4.1).
func (w *webWriter) hasBody() bool {
	return w.code != http.StatusNoContent && w.code != http.StatusNotModified
}

func (w *webWriter) isHead() bool { return w.st.request.method == http.MethodHead }

// completeHeader adds the header fields that the handler has not set. bodyComplete says that buf is
// the whole body.
func (w *webWriter) completeHeader(bodyComplete bool) {
	setDefault := func(name, value string) {
		if _, ok := w.finalHeader[name]; !ok {
			w.finalHeader.Set(name, value)
		}
	}

	// Guess the content type from the first bytes of the body. The bytes of an encoded body, such
	// as a compressed one, do not show its type.
	if w.hasBody() && len(w.buf) > 0 && w.finalHeader.Get("Content-Encoding") == "" {
		setDefault("Content-Type", http.DetectContentType(w.buf))
	}

	// A handler may write no body for HEAD, so an empty one says nothing about the length.
	emptyHead := w.isHead() && len(w.buf) == 0
	if w.hasBody() && bodyComplete && !emptyHead {
		setDefault("Content-Length", strconv.Itoa(len(w.buf)))
	}
	setDefault("Date", time.Now().UTC().Format(http.TimeFormat))
}

// sendHeader sends the status code and the header, once. bodyComplete says that buf is the whole
// body. The header ends the response if the whole body is empty or the method is HEAD.
func (w *webWriter) sendHeader(bodyComplete bool) {
	w.WriteHeader(http.StatusOK) // it has no effect if the handler has set a code
	if w.headerSent {
		return
	}

	w.headerSent = true
	w.completeHeader(bodyComplete)

	st := w.st
	st.c.mu.Lock()
	defer st.c.mu.Unlock()
	if st.closed != nil {
		return
	}

	o := &st.c.mu.out
	at := o.beginFrame(http2.FrameHeaders, st.id)
	o.beginHeaderBlock()
	o.appendStatus(w.code)

	// Leave out the fields that are malformed, or that HTTP/2 forbids.
	for _, name := range slices.Sorted(maps.Keys(w.finalHeader)) {
		lower := strings.ToLower(name)
		if !httpguts.ValidHeaderFieldName(name) || slices.Contains(hopByHop, lower) {
			continue
		}
		for _, v := range w.finalHeader[name] {
			if httpguts.ValidHeaderFieldValue(v) {
				o.appendLiteral(lower, v)
			}
		}
	}

	emptyBody := bodyComplete && len(w.buf) == 0
	st.outbox.endedByHeader = w.isHead() || emptyBody
	flags := http2.Flags(0)
	if st.outbox.endedByHeader {
		flags = http2.FlagHeadersEndStream
	}
	o.endFrame(at, flags)
	st.outbox.headers = true
	st.c.responseReady()
}

// hopByHop has the connection-specific fields, which HTTP/2 forbids (RFC 9113, 8.2.2).
var hopByHop = []string{"connection", "proxy-connection", "keep-alive", "transfer-encoding", "upgrade"}

// Write implements io.Writer.
func (w *webWriter) Write(p []byte) (int, error) {
	w.WriteHeader(http.StatusOK) // it has no effect if the handler has set a code
	if !w.hasBody() {
		return 0, http.ErrBodyNotAllowed
	}

	for rest := p; len(rest) > 0; {
		if len(w.buf) == webBufferSize {
			if err := w.flush(); err != nil {
				return len(p) - len(rest), err
			}
		}
		n := min(len(rest), webBufferSize-len(w.buf))
		w.buf, rest = append(w.buf, rest[:n]...), rest[n:]
	}
	return len(p), nil
}

// Flush implements http.Flusher.
func (w *webWriter) Flush() { _ = w.flush() } // the next Write returns the error

// flush sends the header, if it was not sent before, and the buffered part of the body. It blocks
// while the client reads too slowly.
func (w *webWriter) flush() error {
	w.sendHeader(false)
	b := w.buf
	w.buf = nil
	if w.isHead() {
		return nil // the response to HEAD has no body, whatever the handler writes
	}
	return w.st.sendData(w.st.handler.ctx, piece{data: b})
}

// finish sends the rest of the response when the handler has returned.
func (w *webWriter) finish() {
	w.sendHeader(true)
	w.st.c.mu.Lock()
	defer w.st.c.mu.Unlock()
	if !w.isHead() {
		w.st.queueData(piece{data: w.buf})
	}
	w.st.finish(nil)
}

// abort resets the stream of a response that cannot be completed.
func (w *webWriter) abort() {
	c := w.st.c
	c.mu.Lock()
	defer c.mu.Unlock()
	if w.st.closed == nil {
		c.resetLocked(w.st.id, http2.ErrCodeInternal)
		c.closeStream(w.st, errReset)
	}
}
