package kubernetes

import (
	"bytes"
	"encoding/json"
	"fmt"
	"time"

	"google.golang.org/protobuf/encoding/protowire"
)

// fieldEdit changes one field of an object.
type fieldEdit struct {
	path  []string // the names in JSON
	value any      // nil removes the field
}

func setField[T string | []byte | time.Time](value T, path ...string) fieldEdit {
	return fieldEdit{path, value}
}

// removeField removes a field, or an entry of a map.
func removeField(path ...string) fieldEdit { return fieldEdit{path: path} }

// editObject returns a stored object with changed fields, in protobuf if it was, and else in JSON.
// It keeps all other fields, also those that fieldTable lacks.
func editObject(value []byte, edits ...fieldEdit) (_ []byte, err error) {
	value = decompress(value) // the API server also reads objects without a frame
	o, message := openEnvelope(value)
	if o == nil {
		value = convertCBOR(value) // the API server reads both
		for _, e := range edits {
			if value, err = e.applyToJSON(value); err != nil {
				return nil, err
			}
		}
		return value, nil
	}

	for _, e := range edits {
		if message, err = e.applyToMessage(loadSchema().kinds[[2]string{o.APIVersion, o.Kind}], message); err != nil {
			return nil, err
		}
	}
	envelope, err := replaceRecord(value[len(protobufMagic):], 2, message)
	return append([]byte(protobufMagic), envelope...), err
}

// inner returns the same edit for the first field of the path.
func (e fieldEdit) inner() fieldEdit { return fieldEdit{e.path[1:], e.value} }

// applyToJSON edits a JSON object, which may be missing or null.
func (e fieldEdit) applyToJSON(object []byte) (_ []byte, err error) {
	fields := map[string]json.RawMessage{}
	if len(object) > 0 && string(bytes.TrimSpace(object)) != "null" {
		if err := json.Unmarshal(object, &fields); err != nil {
			return nil, err
		}
	}

	switch name := e.path[0]; {
	case len(e.path) > 1:
		fields[name], err = e.inner().applyToJSON(fields[name])
	case e.value == nil:
		delete(fields, name)
	default:
		fields[name], err = json.Marshal(e.value)
	}
	if err != nil {
		return nil, err
	}
	return json.Marshal(fields)
}

// applyToMessage edits a protobuf message whose type is messageName in fieldTable.
func (e fieldEdit) applyToMessage(messageName string, message []byte) ([]byte, error) {
	for number, f := range loadSchema().messages[messageName] {
		switch {
		case f.name != e.path[0]:
			continue
		case len(e.path) == 1 && e.value == nil:
			return dropRecords(message, func(r record) bool { return r.number == number })
		case len(e.path) == 1:
			return replaceRecord(message, number, e.encodeValue())
		case f.isMap && e.value == nil:
			return dropRecords(message, func(r record) bool {
				return r.number == number && string(findBytes(r.bytes, 1)) == e.path[1]
			})
		}

		content, err := e.inner().applyToMessage(f.kind, findBytes(message, number))
		if err != nil {
			return nil, err
		}
		return replaceRecord(message, number, content)
	}
	return nil, fmt.Errorf("the field %s of this kind is unknown", e.path[0])
}

// encodeValue returns the content of the field's record.
func (e fieldEdit) encodeValue() []byte {
	switch v := e.value.(type) {
	case time.Time: // field 1 has the seconds
		return protowire.AppendVarint(protowire.AppendTag(nil, 1, protowire.VarintType), uint64(v.Unix()))
	case string:
		return []byte(v)
	default:
		return v.([]byte) // setField accepts no other type
	}
}

// replaceRecord returns a copy of a message in which a length-delimited field has another content.
func replaceRecord(message []byte, number protowire.Number, content []byte) ([]byte, error) {
	others, err := dropRecords(message, func(r record) bool { return r.number == number })
	return protowire.AppendBytes(protowire.AppendTag(others, number, protowire.BytesType), content), err
}

// dropRecords returns a copy of a message without some of its records.
func dropRecords(message []byte, isDropped func(record) bool) (kept []byte, err error) {
	for len(message) > 0 {
		r, rest, ok := cutRecord(message)
		if !ok {
			return nil, errDamaged
		}
		if !isDropped(r) {
			kept = append(kept, message[:len(message)-len(rest)]...)
		}
		message = rest
	}
	return kept, nil
}
