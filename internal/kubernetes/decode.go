package kubernetes

import (
	"bytes"
	_ "embed" // for fields.txt
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/dolmen-io/dolmen/internal/base/display"
)

// fieldTable has a line for each kind and each message of Kubernetes:
//
//	kind apps/v1 Deployment apps/v1.Deployment
//	message apps/v1.DeploymentList 1:metadata:meta/v1.ListMeta 2:items:[]apps/v1.Deployment
//
// A field has its number, its name in JSON, and its type. A message field without a name is
// inlined. A type may begin with [] for a list, with {} for a map, or with ? if JSON omits its zero
// value.
//
//go:embed fields.txt
var fieldTable string

// field describes a field of a message. kind is its type in fieldTable without the prefixes [], {}
// and ?, which set isList, isMap and omitsZero. It is not the kind of a Kubernetes object.
type field struct {
	name, kind               string
	isList, isMap, omitsZero bool
}

// schema is the parsed fieldTable.
type schema struct {
	kinds    map[[2]string]string // the message of an API version and a kind
	messages map[string]map[protowire.Number]field
}

// loadSchema parses the table when the first object is decoded, so other processes spend no memory
// on it.
var loadSchema = sync.OnceValue(func() *schema {
	s := &schema{kinds: map[[2]string]string{}, messages: map[string]map[protowire.Number]field{}}
	for line := range strings.Lines(fieldTable) {
		switch words := strings.Fields(line); words[0] {
		case "kind":
			s.kinds[[2]string{words[1], words[2]}] = words[3]
		case "message":
			s.messages[words[1]] = parseFields(words[2:])
		}
	}
	return s
})

func parseFields(words []string) map[protowire.Number]field {
	fields := map[protowire.Number]field{}
	for _, word := range words {
		parts := strings.Split(word, ":")
		number, _ := strconv.Atoi(parts[0]) // the table is generated
		f := field{name: parts[1]}
		f.kind, f.isList = strings.CutPrefix(parts[2], "[]")
		f.kind, f.isMap = strings.CutPrefix(f.kind, "{}")
		f.kind, f.omitsZero = strings.CutPrefix(f.kind, "?")
		fields[protowire.Number(number)] = f
	}
	return fields
}

// maxDepth bounds the nesting of messages. The kinds of Kubernetes need less than half of it.
const maxDepth = 40

var errDamaged = errors.New("the object is damaged")

// Decode returns a stored Kubernetes object as JSON, with the fields that the API server would
// return. It returns an error if the value is damaged or is not such an object.
//
// A field that fieldTable lacks is named by its number, as in "#42". If the table lacks the
// object's kind, this applies to all fields except the metadata.
func Decode(value []byte) ([]byte, error) {
	value = decompress(value)
	o, message := openEnvelope(value)
	if o == nil {
		// The value is not in Kubernetes' protobuf format. If it is an object, it is JSON or CBOR.
		if value = convertCBOR(value); Identify(value) == nil {
			return nil, errors.New("the value is not a Kubernetes object")
		}
		return value, nil
	}

	s := loadSchema()
	messageName := s.kinds[[2]string{o.APIVersion, o.Kind}]
	fields := s.messages[messageName]
	if fields == nil { // the kind is newer than the table
		fields = map[protowire.Number]field{1: {name: "metadata", kind: "meta/v1.ObjectMeta"}}
	}

	object := map[string]any{}
	if err := s.decodeMessage(object, fields, message, 0); err != nil {
		return nil, err
	}
	object["apiVersion"], object["kind"] = o.APIVersion, o.Kind

	var b bytes.Buffer
	encoder := json.NewEncoder(&b)
	encoder.SetEscapeHTML(false)
	err := encoder.Encode(object)
	return bytes.TrimSpace(b.Bytes()), err
}

// decodeMessage adds the fields of a protobuf message to a JSON object. fields describes the
// message's type. depth is the number of messages that enclose it. The error is errDamaged if a
// record is malformed, or is nested deeper than maxDepth, which no valid object is.
func (s *schema) decodeMessage(
	object map[string]any, fields map[protowire.Number]field, message []byte, depth int,
) error {
	for len(message) > 0 {
		r, rest, ok := cutRecord(message)
		if !ok || depth > maxDepth {
			return errDamaged
		}
		message = rest

		// An unknown field may be repeated, so its values are collected in a list.
		f, isKnown := fields[r.number]
		if !isKnown {
			f = field{name: fmt.Sprintf("#%d", r.number), kind: "unknown", isList: true}
		}
		if err := s.decodeField(object, f, r, depth); err != nil {
			return err
		}
	}
	return nil
}

// decodeField decodes one record of the field f, and adds its value to an object. A list has one
// record for each element, and a map one for each entry, so these values accumulate in the object.
func (s *schema) decodeField(object map[string]any, f field, r record, depth int) error {
	// A field without a name is inlined: its fields belong to the same object.
	if f.name == "" {
		return s.decodeMessage(object, s.messages[f.kind], r.bytes, depth+1)
	}

	if f.isMap {
		return s.decodeMapEntry(object, f, r.bytes, depth)
	}

	value, err := s.decodeValue(f.kind, r, depth)
	if err != nil {
		return err
	}

	if f.isList {
		list, _ := object[f.name].([]any) // nil for the first element
		object[f.name] = append(list, value)
		return nil
	}

	// Omit the fields that the API server omits. A zero time and empty JSON, which decode to nil,
	// are always omitted. Other zero values are omitted only if fieldTable marks the field so.
	isZero := r.integer == 0 && len(r.bytes) == 0
	if isOmitted := value == nil || (f.omitsZero && isZero); !isOmitted {
		object[f.name] = value
	}
	return nil
}

// decodeMapEntry decodes one entry of the map field f, and adds it to that map in the object.
func (s *schema) decodeMapEntry(object map[string]any, f field, entry []byte, depth int) error {
	// An entry is a message with these two fields.
	const keyField, valueField = 1, 2
	value, err := s.decodeValue(f.kind, findRecord(entry, valueField), depth)
	if err != nil {
		return err
	}

	entries, exists := object[f.name].(map[string]any)
	if !exists {
		entries = map[string]any{}
		object[f.name] = entries
	}
	entries[string(findBytes(entry, keyField))] = value
	return nil
}

// decodeValue converts a record to a value that encoding/json can encode. After an error the value
// is incomplete, and the caller must discard it.
//
// fieldType is the type of the record's field in fieldTable, or "unknown" for a field that the
// table lacks. Some values, such as times, are messages in protobuf but not objects in JSON. The
// table has special types for them.
func (s *schema) decodeValue(fieldType string, r record, depth int) (any, error) {
	switch fieldType {
	case "string":
		return string(r.bytes), nil
	case "bytes":
		return base64.StdEncoding.EncodeToString(r.bytes), nil
	case "bool":
		return r.integer != 0, nil
	case "int":
		return int64(r.integer), nil
	case "unknown":
		return guessValue(r), nil
	case "time":
		return formatTime(r.bytes, time.RFC3339), nil
	case "microtime":
		return formatTime(r.bytes, "2006-01-02T15:04:05.000000Z07:00"), nil
	case "duration": // field 1 has the nanoseconds
		return time.Duration(findRecord(r.bytes, 1).integer).String(), nil
	case "quantity": // field 1 has the text, such as "500Mi"
		return string(findBytes(r.bytes, 1)), nil
	case "int-or-string":
		// Field 1 says whether the value is the integer in field 2 (0) or the string in field 3.
		if findRecord(r.bytes, 1).integer == 0 {
			return int64(findRecord(r.bytes, 2).integer), nil
		}
		return string(findBytes(r.bytes, 3)), nil
	case "json": // field 1 has any JSON value
		return embedJSON(findBytes(r.bytes, 1)), nil
	case "strings": // a message that only wraps a list of strings
		list := []string{}
		for item, rest, ok := cutRecord(r.bytes); ok; item, rest, ok = cutRecord(rest) {
			list = append(list, string(item.bytes))
		}
		return list, nil
	}

	// Any other type is the name of a message.
	object := map[string]any{}
	return object, s.decodeMessage(object, s.messages[fieldType], r.bytes, depth+1)
}

// guessValue returns the value of a field without a known type: a number, a text, or bytes.
func guessValue(r record) any {
	switch {
	case !r.isBytes:
		return int64(r.integer)
	case display.IsText(r.bytes):
		return string(r.bytes)
	}
	return r.bytes
}

// formatTime returns the time in a message with seconds and nanoseconds. It returns nil for the
// zero time, whose message is empty.
func formatTime(message []byte, layout string) any {
	if len(message) == 0 {
		return nil
	}
	return time.Unix(int64(findRecord(message, 1).integer), int64(findRecord(message, 2).integer)).UTC().Format(layout)
}

// embedJSON returns the content of a field that has any JSON value. Other content is returned as
// bytes.
func embedJSON(content []byte) any {
	switch {
	case len(content) == 0:
		return nil
	case json.Valid(content):
		return json.RawMessage(content)
	}
	return content
}
