package load

import (
	"bytes"
	"errors"
	"fmt"
	"slices"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

// isIndexed reports whether a header block consists only of one-byte table references (RFC 7541,
// 6.1). Such a block does not change the table, so it decodes to the same fields until another
// block changes the table.
func isIndexed(block []byte) bool {
	for _, b := range block {
		if b < 0x81 || b == 0xff {
			return false
		}
	}
	return true
}

// requestHeaders encodes and caches the header blocks of methods.
type requestHeaders struct {
	common  []hpack.HeaderField
	encoder *hpack.Encoder
	buffer  *bytes.Buffer
	known   []methodBlock // blocks that are valid for the current table
}

type methodBlock struct {
	method *Method
	block  []byte
}

func newRequestHeaders(config Config) requestHeaders {
	buffer, scheme := &bytes.Buffer{}, "http"
	if config.Roots != nil {
		scheme = "https"
	}
	return requestHeaders{buffer: buffer, encoder: hpack.NewEncoder(buffer), common: slices.Concat([]hpack.HeaderField{
		{Name: ":method", Value: "POST"}, {Name: ":scheme", Value: scheme},
		{Name: ":authority", Value: config.Addresses[0]},
		{Name: "content-type", Value: "application/grpc"}, {Name: "user-agent", Value: "dolmen-bench grpc-go/1"},
		{Name: "te", Value: "trailers"},
	}, config.Header)}
}

// encode returns the header block of a request. The block must be sent before the next one is
// encoded.
func (h *requestHeaders) encode(method *Method) []byte {
	for i := range h.known {
		if h.known[i].method == method {
			return h.known[i].block
		}
	}
	h.buffer.Reset()
	// Writing to a buffer cannot fail. :path is a pseudo-header field, which must come first.
	_ = h.encoder.WriteField(hpack.HeaderField{Name: ":path", Value: method.Path})
	for _, field := range h.common {
		_ = h.encoder.WriteField(field)
	}
	block := h.buffer.Bytes()
	if isIndexed(block) {
		h.known = append(h.known, methodBlock{method, bytes.Clone(block)})
	} else {
		h.known = h.known[:0]
	}
	return block
}

// limitTable applies the server's limit for the size of the HPACK table.
func (h *requestHeaders) limitTable(size uint32) {
	h.encoder.SetMaxDynamicTableSizeLimit(size)
	h.known = h.known[:0]
}

// headerBlock is a received header block, which may span several frames.
type headerBlock struct {
	open bool // CONTINUATION frames must follow
	last bool // the block ends its stream
	id   uint32
	got  []byte
}

// addFrame adds a frame, and returns the block once it is complete.
func (h *headerBlock) addFrame(t http2.FrameType, flags http2.Flags, id uint32, payload []byte) ([]byte, error) {
	complete := flags.Has(http2.FlagHeadersEndHeaders) // the same bit in CONTINUATION
	if t == http2.FrameContinuation {
		if !h.open {
			return nil, errors.New("CONTINUATION without HEADERS")
		}
		h.open, h.got = !complete, append(h.got, payload...)
		if complete {
			return h.got, nil
		}
		return nil, nil
	}
	block, err := removePadding(flags, payload)
	if err != nil {
		return nil, err
	}
	if flags.Has(http2.FlagHeadersPriority) {
		if len(block) < 5 {
			return nil, errShort
		}
		block = block[5:]
	}
	h.open, h.last, h.id = !complete, flags.Has(http2.FlagHeadersEndStream), id
	if complete {
		return block, nil
	}
	h.got = append(h.got[:0], block...)
	return nil, nil
}

// responseFields holds the header fields that are checked.
type responseFields struct{ http, status, message string }

// responseHeaders decodes the header blocks of responses.
type responseHeaders struct {
	decoder *hpack.Decoder
	fields  *responseFields // fields of the block that is being decoded
	known   []knownBlock
}

type knownBlock struct {
	block  []byte
	fields responseFields
}

// maxKnownBlocks is the size of the cache. It exceeds what a server needs: two blocks per kind of
// response.
const maxKnownBlocks = 16

func newResponseHeaders() responseHeaders {
	fields := &responseFields{}
	return responseHeaders{fields: fields, decoder: hpack.NewDecoder(4096, func(f hpack.HeaderField) {
		switch f.Name {
		case ":status":
			fields.http = f.Value
		case "grpc-status":
			fields.status = f.Value
		case "grpc-message":
			fields.message = f.Value
		}
	})}
}

func (h *responseHeaders) decode(block []byte) (*responseFields, error) {
	for i := range h.known {
		if bytes.Equal(h.known[i].block, block) {
			return &h.known[i].fields, nil
		}
	}
	*h.fields = responseFields{}
	if _, err := h.decoder.Write(block); err != nil {
		return nil, fmt.Errorf("decode a header block: %w", err)
	}
	if err := h.decoder.Close(); err != nil {
		return nil, fmt.Errorf("decode a header block: %w", err)
	}
	if !isIndexed(block) || len(h.known) == maxKnownBlocks {
		h.known = h.known[:0]
	}
	if isIndexed(block) {
		h.known = append(h.known, knownBlock{bytes.Clone(block), *h.fields})
	}
	return h.fields, nil
}
