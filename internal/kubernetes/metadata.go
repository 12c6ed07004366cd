package kubernetes

import "encoding/json"

// objectMeta is the part of an object's metadata that concerns its deletion.
type objectMeta struct {
	// isOpaque is true if the value is encrypted, or in an unknown format. The other fields are
	// then empty.
	isOpaque      bool
	uid           string
	isTerminating bool
	finalizers    []string
	owners        []ownerReference
}

type ownerReference struct {
	APIVersion, Kind, Name, UID string
	Controller                  bool
}

// readMeta returns the metadata of a stored object. It is much faster than Decode, so that it can
// run on all objects of a cluster.
func readMeta(value []byte) objectMeta {
	value = decompress(value)
	if o, message := openEnvelope(value); o != nil {
		return readProtobufMeta(findBytes(message, 1))
	}

	var o struct {
		Kind     string
		Metadata struct {
			UID, DeletionTimestamp string
			Finalizers             []string
			OwnerReferences        []ownerReference
		}
	}
	if json.Unmarshal(convertCBOR(value), &o) != nil || o.Kind == "" {
		return objectMeta{isOpaque: true}
	}
	return objectMeta{
		uid: o.Metadata.UID, isTerminating: o.Metadata.DeletionTimestamp != "",
		finalizers: o.Metadata.Finalizers, owners: o.Metadata.OwnerReferences,
	}
}

// readProtobufMeta reads a message of the type meta/v1.ObjectMeta; see fieldTable.
func readProtobufMeta(message []byte) (m objectMeta) {
	const uid, deletionTimestamp, ownerReferences, finalizers = 5, 9, 13, 14
	for r, rest, ok := cutRecord(message); ok; r, rest, ok = cutRecord(rest) {
		switch r.number {
		case uid:
			m.uid = string(r.bytes)
		case deletionTimestamp:
			m.isTerminating = len(r.bytes) > 0
		case finalizers:
			m.finalizers = append(m.finalizers, string(r.bytes))
		case ownerReferences:
			m.owners = append(m.owners, ownerReference{
				Kind:       string(findBytes(r.bytes, 1)),
				Name:       string(findBytes(r.bytes, 3)),
				UID:        string(findBytes(r.bytes, 4)),
				APIVersion: string(findBytes(r.bytes, 5)),
				Controller: findRecord(r.bytes, 6).integer != 0,
			})
		}
	}
	return m
}

// readFields decodes the fields that T has. ok is false if the value is missing, encrypted or
// damaged.
func readFields[T any](value []byte) (fields T, ok bool) {
	text, err := Decode(value)
	ok = err == nil && json.Unmarshal(text, &fields) == nil
	return fields, ok
}
