// Package kubernetes knows how the API server of Kubernetes stores its objects: under which keys,
// and built-in kinds as protobuf and custom resources as JSON or CBOR. It also finds deletions in a
// history (DeletionSearch, Journal), and decides how deleted objects can be written again without
// breaking what Kubernetes assumes (Recovery). It does no I/O.
//
// It decodes protobuf with a table of fields, which tests/kubernetes generates from the Go types of
// Kubernetes. Those types would make each member larger and its start slower;
// docs/internals/dependencies.md has the figures.
package kubernetes

import (
	"bytes"
	"encoding/json"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/dolmen-io/dolmen/internal/base/display"
)

// Object names an object of Kubernetes.
type Object struct {
	APIVersion string `json:"api_version"`
	Kind       string `json:"kind"`
	Namespace  string `json:"namespace,omitempty"`
	Name       string `json:"name"`
}

// String returns "Pod kube-system/coredns".
func (o *Object) String() string {
	if o == nil {
		return ""
	}
	name := o.Name
	if o.Namespace != "" {
		name = o.Namespace + "/" + name
	}
	return display.QuoteUnprintable(o.Kind + " " + name)
}

// Identify returns the API version, kind, namespace and name of the Kubernetes object that value
// encodes, in protobuf, JSON or CBOR, which may be compressed. It returns nil if value is not such
// an object.
func Identify(value []byte) *Object {
	value = decompress(value)
	if o, message := openEnvelope(value); o != nil {
		// The metadata is field 1 of an object. In it, field 1 is the name and field 3 the
		// namespace.
		metadata := findBytes(message, 1)
		o.Name, o.Namespace = string(findBytes(metadata, 1)), string(findBytes(metadata, 3))
		return o
	}

	// Custom resources are JSON or CBOR.
	value = convertCBOR(value)
	if !bytes.HasPrefix(bytes.TrimLeft(value, " \t\r\n"), []byte("{")) {
		return nil
	}
	var o struct {
		APIVersion, Kind string
		Metadata         struct{ Name, Namespace string }
	}
	if json.Unmarshal(value, &o) != nil || o.Kind == "" || o.APIVersion == "" {
		return nil
	}
	return &Object{o.APIVersion, o.Kind, o.Metadata.Namespace, o.Metadata.Name}
}

// protobufMagic begins each object in protobuf.
const protobufMagic = "k8s\x00"

// openEnvelope returns the kind and the message of an object in protobuf, and nil for other values.
// The envelope is runtime.Unknown: field 1 is the type, and field 2 the object.
func openEnvelope(value []byte) (o *Object, message []byte) {
	envelope, found := bytes.CutPrefix(value, []byte(protobufMagic))
	if !found {
		return nil, nil
	}
	kind := findBytes(envelope, 1)
	o = &Object{APIVersion: string(findBytes(kind, 1)), Kind: string(findBytes(kind, 2))}
	if o.Kind == "" {
		return nil, nil
	}
	return o, findBytes(envelope, 2)
}

// record is one field in the encoding of a message.
type record struct {
	number  protowire.Number
	isBytes bool   // the field is length-delimited
	bytes   []byte // the value if isBytes is set; it shares the memory of the message
	integer uint64 // the value of a varint or fixed64 field, 0 for other wire types
}

// cutRecord decodes the first field of a protobuf message, and returns it and the rest of the
// message. ok is false if the message is empty or that field is damaged, and r then has no meaning.
func cutRecord(message []byte) (r record, rest []byte, ok bool) {
	number, kind, n := protowire.ConsumeTag(message)
	if n < 0 {
		return r, nil, false
	}

	r.number, r.isBytes, message = number, kind == protowire.BytesType, message[n:]
	switch kind {
	case protowire.BytesType:
		r.bytes, n = protowire.ConsumeBytes(message)
	case protowire.VarintType:
		r.integer, n = protowire.ConsumeVarint(message)
	case protowire.Fixed64Type:
		r.integer, n = protowire.ConsumeFixed64(message)
	default:
		n = protowire.ConsumeFieldValue(number, kind, message)
	}
	if n < 0 {
		return r, nil, false
	}
	return r, message[n:], true
}

// findRecord returns the first record with a number in a message. It is empty if the message has
// none.
func findRecord(message []byte, number protowire.Number) record {
	for r, rest, ok := cutRecord(message); ok; r, rest, ok = cutRecord(rest) {
		if r.number == number {
			return r
		}
	}
	return record{}
}

func findBytes(message []byte, number protowire.Number) []byte {
	return findRecord(message, number).bytes
}
