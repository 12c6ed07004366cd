package audit

import (
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"
)

// lineTime is the format of timestamps. It is the same as in the member's log, in UTC.
const lineTime = "2006-01-02T15:04:05.000000Z"

// The limits of a line, in bytes. An escape sequence makes six bytes of one. Even then, a line has
// room for the fields of a request and one operation.
const (
	// maxLine is the size of the longest line, with the fields of the chain. journald splits lines
	// at 48 KiB, and the parts could not be verified.
	maxLine = 47 << 10
	// maxOperationsEnd is the offset in a line at which its operations must end. The fields after
	// them fit into the rest.
	maxOperationsEnd = maxLine - 4<<10
	// maxRefusedEnd replaces maxOperationsEnd for a refused request, or one with a quota.
	maxRefusedEnd = 2 << 10
	maxDetails    = 32 << 10

	// Keys are cut to maxKey, or to maxRefusedKey for a refused request or one with a quota.
	maxKey        = 1024
	maxRefusedKey = 256
	// maxText limits names, addresses, URLs and errors.
	maxText = 256
	maxURLs = 8
)

// appendLines appends the record as a line without the fields of the chain. If the operations of a
// request do not fit, they continue in further lines, so that padding cannot hide a write.
func (r *Record) appendLines(b []byte) []byte {
	rest := r.Operations
	for part := 1; ; part++ {
		if b, rest = r.appendPart(b, part, rest); len(rest) == 0 {
			return b
		}
	}
}

// appendPart appends one line of the record to b, with as many of the operations as fit. rest has
// the operations for the next line. part is the number of this line within the record, from 1.
func (r *Record) appendPart(b []byte, part int, operations []Operation) (_ []byte, rest []Operation) {
	start := len(b)
	o := jsonObject{b: append(b, '{')}
	o.appendTime(r.Begun)
	o.appendText("event", string(r.event))
	o.appendText("method", r.Method)
	o.appendText("user", r.User)
	o.appendText("certificate", r.Certificate)
	o.appendText("address", r.Address)
	if len(r.details) > 0 {
		o.appendName("details")
		o.b = append(o.b, r.details...)
	}

	// A refused request, or one with a quota, gets a single short line. Operations that do not fit
	// into it are only counted. For other requests, they continue in the next line.
	if r.Refused || r.Quota != NoQuota {
		omitted := o.appendOperations(operations, maxRefusedKey, start+maxRefusedEnd)
		o.appendNumber("operations_left_out", int64(len(omitted)))
	} else {
		rest = o.appendOperations(operations, maxKey, start+maxOperationsEnd)
	}
	hasSeveralLines := part > 1 || len(rest) > 0
	if hasSeveralLines {
		o.appendNumber("part", int64(part))
	}

	if r.Succeeded != nil {
		o.appendName("succeeded")
		o.b = strconv.AppendBool(o.b, *r.Succeeded)
	}
	o.appendNumber("revision", r.Revision)
	o.appendFlag("export", r.Export)
	o.appendFlag("begins", r.Begins)
	o.appendText("code", r.Code)
	o.appendText("error", r.Error)
	if r.event == "" { // only a request has a duration
		o.appendSeconds(r.Took)
	}
	return append(o.b, '}', '\n'), rest
}

// appendOperations appends the first operation, and further ones as long as o.b stays within end
// bytes. It returns the operations that did not fit. Keys are cut to keyLimit bytes.
func (o *jsonObject) appendOperations(operations []Operation, keyLimit, end int) (rest []Operation) {
	if len(operations) == 0 {
		return nil
	}
	o.appendName("operations")
	o.b = operations[0].appendJSON(append(o.b, '['), keyLimit)

	for rest = operations[1:]; len(rest) > 0; rest = rest[1:] {
		// o.b keeps its length until the operation is known to fit.
		longer := rest[0].appendJSON(append(o.b, ','), keyLimit)
		if len(longer) > end {
			break
		}
		o.b = longer
	}
	o.b = append(o.b, ']')
	return rest
}

// appendJSON appends the operation as a JSON object.
func (op *Operation) appendJSON(b []byte, keyLimit int) []byte {
	o := jsonObject{b: append(b, '{')}
	o.appendText("op", op.Kind)
	o.appendKey("key", op.Key, keyLimit)
	o.appendKey("end", op.End, keyLimit)
	if op.InFailureBranch {
		o.appendText("branch", "failure")
	}
	o.appendID("lease", uint64(op.Lease))
	o.appendID("member", op.Member)
	o.appendNumber("compact", op.Compact)
	o.appendText("user", op.User)
	o.appendText("role", op.Role)

	if len(op.URLs) > 0 {
		o.appendName("urls")
		o.b = append(o.b, '[')
		for i, u := range op.URLs[:min(len(op.URLs), maxURLs)] {
			if i > 0 {
				o.b = append(o.b, ',')
			}
			o.b = appendString(o.b, cutText(u))
		}
		o.b = append(o.b, ']')
		o.appendNumber("urls_left_out", int64(max(len(op.URLs)-maxURLs, 0)))
	}
	return append(o.b, '}')
}

// appendDropped appends a line which says that n lines were dropped.
func appendDropped(b []byte, now time.Time, n int64) []byte {
	o := jsonObject{b: append(b, '{')}
	o.appendTime(now)
	o.appendNumber("left_out", n)
	return append(o.b, '}', '\n')
}

// jsonObject appends the fields of a JSON object to b. It omits empty fields.
type jsonObject struct {
	b         []byte
	hasFields bool
}

// appendName begins a field.
func (o *jsonObject) appendName(name string) {
	if o.hasFields {
		o.b = append(o.b, ',')
	}
	o.hasFields = true
	o.b = append(o.b, '"')
	o.b = append(o.b, name...)
	o.b = append(o.b, '"', ':')
}

func (o *jsonObject) appendText(name, v string) {
	if v != "" {
		o.appendName(name)
		o.b = appendString(o.b, cutText(v))
	}
}

func (o *jsonObject) appendNumber(name string, v int64) {
	if v != 0 {
		o.appendName(name)
		o.b = strconv.AppendInt(o.b, v, 10)
	}
}

func (o *jsonObject) appendFlag(name string, v bool) {
	if v {
		o.appendName(name)
		o.b = append(o.b, "true"...)
	}
}

// appendID writes an ID in hexadecimal, as etcdctl shows it. It is a string, because many JSON
// decoders lose precision in 64-bit numbers.
func (o *jsonObject) appendID(name string, v uint64) {
	if v != 0 {
		o.appendName(name)
		o.b = append(strconv.AppendUint(append(o.b, '"'), v, 16), '"')
	}
}

func (o *jsonObject) appendHash(name string, h *hash) {
	o.appendName(name)
	o.b = append(hex.AppendEncode(append(o.b, '"'), h[:]), '"')
}

func (o *jsonObject) appendTime(t time.Time) {
	o.appendName("time")

	// The result has the format lineTime. Package time writes RFC 3339 several times faster.
	o.b = t.UTC().AppendFormat(append(o.b, '"'), time.RFC3339)
	o.b = appendMicroseconds(o.b[:len(o.b)-len("Z")], time.Duration(t.Nanosecond()))
	o.b = append(o.b, 'Z', '"')
}

// appendSeconds writes a duration with six decimal places.
func (o *jsonObject) appendSeconds(d time.Duration) {
	d = max(d, 0)
	o.appendName("seconds")
	o.b = appendMicroseconds(strconv.AppendInt(o.b, int64(d/time.Second), 10), d%time.Second)
}

// appendMicroseconds appends a part of a second as a point and six digits.
func appendMicroseconds(b []byte, d time.Duration) []byte {
	point := len(b)
	b = strconv.AppendInt(b, (time.Second + d).Microseconds(), 10)
	b[point] = '.' // replaces the leading 1, which has kept the zeros
	return b
}

// appendKey writes a field with up to limit bytes of a key, or nothing if the key is empty. If
// these bytes are not valid UTF-8, the field is NAME_base64 instead. If the key was cut, NAME_bytes
// and NAME_sha256 give the length and the hash of the whole key.
func (o *jsonObject) appendKey(name string, key []byte, limit int) {
	if len(key) == 0 {
		return
	}

	shown := key[:cutLength(key, limit)]
	if utf8.Valid(shown) {
		o.appendName(name)
		o.b = appendString(o.b, shown)
	} else {
		o.appendName(name + "_base64")
		o.b = append(base64.StdEncoding.AppendEncode(append(o.b, '"'), shown), '"')
	}

	if len(shown) < len(key) {
		sum := sha256.Sum256(key)
		o.appendNumber(name+"_bytes", int64(len(key)))
		o.appendHash(name+"_sha256", &sum)
	}
}

// cutText returns v, or its beginning and three dots if it is longer than maxText.
func cutText(v string) string {
	if len(v) <= maxText {
		return v
	}
	return v[:cutLength(v, maxText)] + "..."
}

// cutLength returns how many bytes of v fit into limit without splitting a character.
func cutLength[T string | []byte](v T, limit int) int {
	if len(v) <= limit {
		return len(v)
	}
	n := limit
	for n > limit-utf8.UTFMax && !utf8.RuneStart(v[n]) {
		n--
	}
	return n
}

// appendString appends v as a JSON string. It calls package json only if v has characters that may
// need an escape sequence.
func appendString[T string | []byte](b []byte, v T) []byte {
	for i := range len(v) {
		if c := v[i]; c < ' ' || c == '"' || c == '\\' || c >= utf8.RuneSelf {
			// A string always encodes. The copy keeps the caller's record from escaping to the
			// heap.
			quoted, _ := json.Marshal(strings.Clone(string(v)))
			return append(b, quoted...)
		}
	}
	b = append(b, '"')
	b = append(b, v...)
	return append(b, '"')
}
