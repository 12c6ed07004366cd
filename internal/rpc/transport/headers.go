package transport

import (
	"bytes"
	"encoding/base64"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"golang.org/x/net/http/httpguts"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc/metadata"
)

// requestHeader is the decoded header of a request. Requests with identical header blocks share it,
// so it must not be changed once its block is complete.
type requestHeader struct {
	method, scheme, path, authority string
	hosts, authorities              int // the numbers of host and :authority fields

	contentType string // also used for the response
	grpc        bool

	// sharesFrames is true if the user-agent names one of frameSharingLibraries.
	sharesFrames bool

	hasTimeout bool
	timeout    time.Duration
	encoding   string

	// fields has the regular fields from which a handler's header is built. They include
	// content-type, content-length and host, but not te and the fields that gRPC reserves.
	fields []hpack.HeaderField

	contentLength int64 // -1 if the request has none
	malformed     error // an error in the header that gRPC answers with a status
}

// contentTypeOr returns the content type of a gRPC request, and other for any other request.
func (r *requestHeader) contentTypeOr(other string) string {
	if r.grpc {
		return r.contentType
	}
	return other
}

// headerDecoder decodes the header blocks of a connection. Only the connection's reader uses it.
type headerDecoder struct {
	hpack   *hpack.Decoder
	onField func(hpack.HeaderField) // Config.OnHeaderField
	cache   headerCache
	block   headerBlock // the block that is being decoded, or the last one
}

// init creates the HPACK decoder, which passes each decoded field to the current block.
func (d *headerDecoder) init(onField func(hpack.HeaderField)) {
	d.onField = onField
	d.hpack = hpack.NewDecoder(4096, func(f hpack.HeaderField) {
		if d.onField != nil {
			d.onField(f)
		}
		d.block.addField(f)
	})

	// decode bounds the size of a block. The string limit is higher than that bound, so that one
	// oversized field fails only its request and not the connection.
	d.hpack.SetMaxStringLength(2 * maxHeaderBlock)
}

// begin starts the block of a HEADERS frame.
func (d *headerDecoder) begin(id uint32, endStream, dependsOnSelf bool) {
	d.block = headerBlock{id: id, endStream: endStream, dependsOnSelf: dependsOnSelf}
}

// decode decodes a fragment of the block that begin has started. last says that the fragment
// completes the block. An error ends the connection: either the block has too many bytes or frames,
// or its encoding is invalid, which leaves the HPACK table in an unknown state.
func (d *headerDecoder) decode(fragment []byte, last bool) error {
	h := &d.block

	// The cache has only blocks of one frame. It is bypassed if onField is set, because onField
	// must see each field, and a cached block is not decoded again.
	inOneFrame := h.fragments == 0 && last
	if inOneFrame && d.onField == nil && d.cache.lookup(fragment, h) {
		return nil // lookup has filled in h
	}

	h.incomplete = !last
	h.fragments++
	h.bytes += len(fragment)
	if h.bytes > maxHeaderBlock || h.fragments > 1+maxContinuations {
		return errFlood
	}

	if _, err := d.hpack.Write(fragment); err != nil {
		return http2.ConnectionError(http2.ErrCodeCompression)
	}
	if !last {
		return nil
	}

	if err := d.hpack.Close(); err != nil {
		return http2.ConnectionError(http2.ErrCodeCompression)
	}

	if h.req == nil {
		h.req = &requestHeader{contentLength: -1} // the block has no fields
	}
	h.req.checkBinary() // sets req.malformed if a "-bin" field is not valid base64

	// The cache must see even a block that it cannot keep. Such a block may have changed the HPACK
	// table, and store then clears the cache.
	d.cache.store(fragment, h)
	return nil
}

// headerBlock is a header block that is being decoded.
type headerBlock struct {
	id            uint32
	endStream     bool
	dependsOnSelf bool
	incomplete    bool // CONTINUATION frames follow, and no other frame is allowed between them
	fragments     int  // frames so far
	bytes         int  // encoded bytes so far

	req      *requestHeader // nil until the first field
	size     int            // size of the header list, as RFC 9113 counts it
	tooLarge bool           // further fields are left out
	regular  bool           // a regular field was seen, after which pseudo-header fields are invalid
	invalid  bool           // the stream is malformed (RFC 9113, 8.1.1)
	seen     struct{ method, scheme, path, authority bool }

	// hasHTTP1Field is true if the block has a field that RFC 9113, 8.2.2 forbids, and that grpc-go
	// accepts.
	hasHTTP1Field bool
}

// headerCache caches decoded header blocks by their bytes. Most clients send the same few fields
// with each request, encoded as references to the HPACK table. Invariant: the table has not changed
// since the cached blocks were decoded.
type headerCache struct {
	all  [4]cachedHeader
	next int // the entry that store replaces next
}

type cachedHeader struct {
	bytes  []byte
	header headerBlock
}

// onlyIndexed reports whether a block consists only of one-byte table references (RFC 7541, 6.1).
// Such a block does not change the table, and decodes to the same fields until another block
// changes it.
func onlyIndexed(block []byte) bool {
	for _, b := range block {
		if b <= 0x80 || b == 0xff {
			return false
		}
	}
	return len(block) > 0
}

// lookup fills in h from the cache, and reports whether block was found. h keeps the fields that
// headerDecoder.begin has set.
func (c *headerCache) lookup(block []byte, h *headerBlock) bool {
	for i := range c.all {
		if known := &c.all[i]; len(block) > 0 && bytes.Equal(block, known.bytes) {
			id, endStream, dependsOnSelf := h.id, h.endStream, h.dependsOnSelf
			*h = known.header
			h.id, h.endStream, h.dependsOnSelf = id, endStream, dependsOnSelf
			return true
		}
	}
	return false
}

// store adds a decoded header to the cache, or clears the cache if the block may have changed the
// HPACK table. last is the last fragment of the block.
func (c *headerCache) store(last []byte, h *headerBlock) {
	switch {
	case len(last) != h.bytes || !onlyIndexed(last):
		*c = headerCache{} // the table may have changed
	case h.size <= maxCachedHeader:
		c.all[c.next] = cachedHeader{bytes.Clone(last), *h}
		c.next = (c.next + 1) % len(c.all)
	}
}

// addField checks one header field and records it in h.req. It returns no error, because the HPACK
// decoder must see the whole block to keep its table in sync. Instead it sets h.tooLarge, h.invalid
// or h.req.malformed. h.req may then lack fields or hold invalid values.
func (h *headerBlock) addField(f hpack.HeaderField) {
	if h.req == nil {
		h.req = &requestHeader{contentLength: -1} // the first field; -1 means no content-length
	}

	h.size += int(f.Size())
	if h.tooLarge || h.size > maxHeaderList {
		h.tooLarge = true
		return
	}

	if strings.HasPrefix(f.Name, ":") {
		h.addPseudoField(f)
		return
	}

	h.regular = true
	if !validName(f.Name) || !httpguts.ValidHeaderFieldValue(f.Value) {
		h.invalid = true
		return
	}

	r := h.req
	switch f.Name {
	case "connection":
		h.invalid = true // RFC 9113, 8.2.2
	case "proxy-connection", "keep-alive", "transfer-encoding", "upgrade":
		h.hasHTTP1Field = true
	case "te": // HTTP/2 allows only the value "trailers"
		h.hasHTTP1Field = h.hasHTTP1Field || f.Value != "trailers"
	case "content-type":
		r.contentType = f.Value
		r.grpc = isGRPC(f.Value)
		r.fields = append(r.fields, f)
	case "content-length":
		n, err := strconv.ParseInt(f.Value, 10, 64)
		contradictsEarlierField := r.contentLength >= 0 && r.contentLength != n
		if err != nil || n < 0 || contradictsEarlierField {
			h.invalid = true
		}
		r.contentLength = n
		r.fields = append(r.fields, f)
	case "grpc-encoding":
		r.encoding = f.Value
	case "grpc-timeout":
		r.hasTimeout = true
		timeout, err := parseTimeout(f.Value)
		r.timeout = timeout
		if err != nil && r.malformed == nil { // the first error is kept
			r.malformed = fmt.Errorf("malformed grpc-timeout: %w", err)
		}
	case "user-agent":
		r.sharesFrames = acceptsSharedFrames(f.Value)
		r.fields = append(r.fields, f)
	case "host":
		r.hosts++
		r.fields = append(r.fields, f)
	case "grpc-message", "grpc-status", "grpc-message-type": // reserved by gRPC, and dropped
	default:
		r.fields = append(r.fields, f)
	}
}

// addPseudoField processes a field whose name begins with a colon. A malformed one makes the block
// invalid.
func (h *headerBlock) addPseudoField(f hpack.HeaderField) {
	r := h.req

	// A pseudo-header field must not follow a regular field (RFC 9113, 8.3).
	if h.regular || !httpguts.ValidHeaderFieldValue(f.Value) {
		h.invalid = true
	}

	// markSeen records a field that may occur only once.
	markSeen := func(seen *bool) {
		h.invalid = h.invalid || *seen
		*seen = true
	}

	switch f.Name {
	case ":method":
		markSeen(&h.seen.method)
		r.method = f.Value
	case ":scheme":
		markSeen(&h.seen.scheme)
		r.scheme = f.Value
	case ":path":
		markSeen(&h.seen.path)
		r.path = f.Value
		h.invalid = h.invalid || f.Value == ""
	case ":authority":
		// A repeated :authority does not make the block invalid, because gRPC answers it with an
		// error of its own; see refuseRequest.
		r.authorities++
		r.authority = f.Value
	default:
		h.invalid = true
	}
}

// isRequest reports whether the block is a valid header of a request. As in grpc-go, a gRPC call
// may have fields of HTTP/1, and needs no scheme.
func (h *headerBlock) isRequest() bool {
	if h.invalid || !h.seen.method || h.hasHTTP1Field && !h.req.grpc {
		return false
	}
	if h.req.method == "CONNECT" {
		return !h.seen.scheme && !h.seen.path && h.req.authorities == 1
	}
	return h.seen.path && (h.seen.scheme || h.req.grpc)
}

// isTrailer reports whether the block is a valid trailer of a request.
func (h *headerBlock) isTrailer() bool {
	s := h.seen
	return !h.invalid && !h.hasHTTP1Field && !s.method && !s.scheme && !s.path && h.req.authorities == 0
}

// validName reports whether a field name is valid in HTTP/2: a token in lower case.
func validName(s string) bool {
	for i := range len(s) {
		if c := s[i]; c >= 'A' && c <= 'Z' || !httpguts.IsTokenRune(rune(c)) {
			return false
		}
	}
	return len(s) > 0
}

// frameSharingLibraries are the gRPC libraries that read the DATA frames of a stream as one
// sequence of bytes, as the protocol demands. Small clients that were only tried against grpc-go
// may decode one message for each frame, and lose the others. "grpc-c/" is the core of Python, C++,
// Ruby and PHP.
var frameSharingLibraries = []string{"grpc-go/", "grpc-c/", "grpc-java-", "grpc-node-js/", "grpc-dotnet/", "tonic/"}

// acceptsSharedFrames reports whether a user-agent names one of frameSharingLibraries.
func acceptsSharedFrames(userAgent string) bool {
	isNamed := func(library string) bool { return strings.Contains(userAgent, library) }
	return slices.ContainsFunc(frameSharingLibraries, isNamed)
}

// isGRPC reports whether a content type is application/grpc, with any message format.
func isGRPC(contentType string) bool {
	rest, found := strings.CutPrefix(contentType, grpcContentType)
	return found && (rest == "" || rest[0] == '+' || rest[0] == ';')
}

var (
	errTimeoutFormat = errors.New("it is not one to eight digits and a unit of H, M, S, m, u or n")
	timeoutUnits     = map[byte]time.Duration{
		'H': time.Hour, 'M': time.Minute, 'S': time.Second,
		'm': time.Millisecond, 'u': time.Microsecond, 'n': time.Nanosecond,
	}
)

// parseTimeout parses the value of grpc-timeout. A timeout that exceeds a Duration becomes the
// longest Duration.
func parseTimeout(s string) (time.Duration, error) {
	if len(s) < 2 || len(s) > 9 { // one to eight digits, and the unit
		return 0, fmt.Errorf("%q: %w", s, errTimeoutFormat)
	}

	unit, known := timeoutUnits[s[len(s)-1]]
	n, err := strconv.ParseUint(s[:len(s)-1], 10, 32)
	if !known || err != nil {
		return 0, fmt.Errorf("%q: %w", s, errTimeoutFormat)
	}

	const longest = 1<<63 - 1
	if n > uint64(longest/unit) {
		return longest, nil
	}
	return time.Duration(n) * unit, nil
}

// metadata returns the header as gRPC metadata for a handler, with the values of "-bin" fields
// decoded from base64. As in grpc-go, a host field becomes :authority if that is missing, and is
// dropped otherwise.
func (r *requestHeader) metadata() metadata.MD {
	md := make(metadata.MD, len(r.fields)+1)
	if r.authorities > 0 {
		md[":authority"] = []string{r.authority}
	}

	for _, f := range r.fields {
		v := f.Value
		if strings.HasSuffix(f.Name, "-bin") {
			v = decodeBinary(v)
		}
		if f.Name == "host" {
			if r.authorities == 0 {
				md[":authority"] = []string{v}
			}
			continue
		}
		md[f.Name] = append(md[f.Name], v)
	}
	return md
}

// checkBinary marks the request as malformed if a binary field is not valid base64.
func (r *requestHeader) checkBinary() {
	for _, f := range r.fields {
		if !strings.HasSuffix(f.Name, "-bin") || r.malformed != nil {
			continue
		}
		if _, err := binaryEncoding(f.Value).DecodeString(f.Value); err != nil {
			r.malformed = fmt.Errorf("malformed binary metadata %q in header %q: %w", f.Value, f.Name, err)
		}
	}
}

// binaryEncoding returns the base64 encoding of a binary field's value, which may or may not be
// padded.
func binaryEncoding(v string) *base64.Encoding {
	if len(v)%4 == 0 {
		return base64.StdEncoding
	}
	return base64.RawStdEncoding
}

// decodeBinary decodes a field that checkBinary has accepted.
func decodeBinary(v string) string {
	b, err := binaryEncoding(v).DecodeString(v)
	if err != nil {
		return "" // not reached: such a request is refused
	}
	return string(b)
}

// percentEncode encodes a status message as gRPC's protocol requires: it escapes the percent sign
// and everything but printable ASCII. Each invalid UTF-8 byte becomes the replacement character, as
// in grpc-go, because clients decode the message as UTF-8.
func percentEncode(s string) string {
	if !utf8.ValidString(s) {
		s = string([]rune(s)) // the conversion replaces each invalid byte
	}

	const hex = "0123456789ABCDEF"
	isUnescaped := func(b byte) bool { return b >= ' ' && b <= '~' && b != '%' }

	// Most messages need no escaping, and are returned without a copy.
	at := 0
	for at < len(s) && isUnescaped(s[at]) {
		at++
	}
	if at == len(s) {
		return s
	}

	b := append(make([]byte, 0, len(s)+16), s[:at]...)
	for ; at < len(s); at++ {
		if isUnescaped(s[at]) {
			b = append(b, s[at])
		} else {
			b = append(b, '%', hex[s[at]>>4], hex[s[at]&0x0f])
		}
	}
	return string(b)
}
