package kubernetes

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"math"
)

// cborMagic begins each object in CBOR. With the feature gate CBORServingAndStorage, the API server
// stores custom resources so.
const cborMagic = "\xd9\xd9\xf7"

// maxCBORDepth bounds the nesting. Custom resources nest deeper than built-in kinds.
const maxCBORDepth = 500

// convertCBOR returns an object in CBOR as JSON. It returns other values unchanged, also damaged
// ones.
func convertCBOR(value []byte) []byte {
	rest, isCBOR := bytes.CutPrefix(value, []byte(cborMagic))
	if !isCBOR {
		return value
	}
	r := cborReader{rest: rest}
	text, err := json.Marshal(r.readItem(0))
	if err != nil || r.hasFailed || len(r.rest) > 0 {
		return value
	}
	return text
}

// cborReader reads the part of RFC 8949 that Kubernetes writes: items with a definite length.
type cborReader struct {
	rest      []byte
	hasFailed bool
}

func (r *cborReader) take(n uint64) (taken []byte) {
	if n > uint64(len(r.rest)) {
		r.hasFailed = true
		return nil
	}
	taken, r.rest = r.rest[:n], r.rest[n:]
	return taken
}

// readHead returns the major type of the next item, its argument, and the bytes of that argument.
func (r *cborReader) readHead() (major byte, argument uint64, width int) {
	head := r.take(1)
	if r.hasFailed || head[0]&31 > 27 {
		r.hasFailed = true
		return 0, 0, 0
	}
	major, info := head[0]>>5, head[0]&31
	if info < 24 {
		return major, uint64(info), 0
	}

	width = 1 << (info - 24)
	for _, b := range r.take(uint64(width)) {
		argument = argument<<8 | uint64(b)
	}
	return major, argument, width
}

func (r *cborReader) readItem(depth int) any {
	const unsigned, negative, byteString, textString, array, object, tag = 0, 1, 2, 3, 4, 5, 6
	const base64Tag = 22

	major, n, width := r.readHead()
	if r.hasFailed = r.hasFailed || depth > maxCBORDepth; r.hasFailed {
		return nil
	}
	switch major {
	case unsigned:
		return n
	case negative:
		return -1 - int64(n)
	case byteString, textString: // Kubernetes writes its strings as bytes
		return string(r.take(n))
	case array:
		list := []any{}
		for ; n > 0 && !r.hasFailed; n-- {
			list = append(list, r.readItem(depth+1))
		}
		return list
	case object:
		fields := map[string]any{}
		for ; n > 0 && !r.hasFailed; n-- {
			name, _ := r.readItem(depth + 1).(string)
			fields[name] = r.readItem(depth + 1)
		}
		return fields
	case tag:
		item := r.readItem(depth + 1)
		if text, isText := item.(string); isText && n == base64Tag {
			return base64.StdEncoding.EncodeToString([]byte(text))
		}
		return item
	}
	return convertSimple(n, width)
}

// convertSimple returns a boolean, nil, or a floating-point number of a width in bytes.
func convertSimple(bits uint64, width int) any {
	const falseValue, trueValue = 20, 21
	switch {
	case width == 8:
		return math.Float64frombits(bits)
	case width == 4:
		return math.Float32frombits(uint32(bits))
	case width == 2: // a sign, 5 bits of exponent, and 10 of fraction
		sign, exponent, fraction := 1-2*float64(bits>>15), int(bits>>10&31), float64(bits&1023)
		if exponent == 0 {
			return sign * math.Ldexp(fraction, -24)
		}
		return sign * math.Ldexp(1024+fraction, exponent-25)
	case bits == falseValue || bits == trueValue:
		return bits == trueValue
	}
	return nil
}
