package transfer

import (
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// fileReader reads the keys of a file.
type fileReader struct {
	*scanner
	fn func(*mvccpb.KeyValue) error
	// lines has the line of each key so far, by its hash. It is the only memory that grows with the
	// file.
	lines map[[16]byte]int
}

// readFile calls fn for each key of a file, in the file's order. A file is a sequence of exports,
// lists of keys, and single keys. So it may be the output of cat or jq.
func readFile(file io.Reader, fn func(*mvccpb.KeyValue) error) error {
	s, err := newScanner(file)
	if err != nil {
		return err
	}

	r := fileReader{scanner: s, fn: fn, lines: map[[16]byte]int{}}
	for isEmpty := true; ; isEmpty = false {
		c, err := r.skipSpace()
		switch {
		case errors.Is(err, io.EOF) && isEmpty:
			return r.fail("the file is empty")
		case errors.Is(err, io.EOF):
			return nil
		case err != nil:
			return err
		case c == '[':
			err = r.readList()
		default:
			const isTop = true // so the object may be a whole export
			err = r.readObject(isTop)
		}
		if err != nil {
			return err
		}
	}
}

func (r *fileReader) readList() error {
	return r.readItems("[", "]", func() error { return r.readObject(false) })
}

// readObject reads a JSON object that describes one key, and passes the key to r.fn. isTop says
// that the object is not inside a list. Such an object may instead be a whole export, as
// Export.Write writes it. r.fn then gets each key of the export's list "keys".
func (r *fileReader) readObject(isTop bool) error {
	line, isExport := r.line, false
	fields := map[string]string{} // the fields of a key; those of an export are not kept
	err := r.readFields(func(name string) (err error) {
		switch _, isRepeated := fields[name]; {
		case isRepeated:
			return r.fail("the field %q is there twice", name)
		case isTop && name == "keys":
			isExport = true
			return r.readList()
		case isTop && name == "revision":
			_, err = r.readNumber() // an import does not need the revision of the export
		case isTop && name == "dolmen_export":
			err = r.readVersion()
		case name == "key", name == "key_base64", name == "value", name == "value_base64", name == "lease":
			fields[name], err = r.readString("the " + name + " as a text in quotes")
		default:
			return r.fail(`the field %.40q is unknown; write each key as in {"key": "/a", "value": "b"}`, name)
		}
		return err
	})
	if err != nil {
		return err
	}

	// readList has already passed the keys of an export to r.fn. If the export has fields of a key
	// beside its list, they are read as one more key.
	if isExport && len(fields) == 0 {
		return nil
	}

	kv, reason := parseRecord(fields)
	if reason != "" {
		return &FileError{line, reason}
	}

	// A key may occur only once in the file. To save memory, r.lines has only hashes of the keys.
	sum := sha256.Sum256(kv.Key)
	hash := [16]byte(sum[:])
	if first, isRepeated := r.lines[hash]; isRepeated {
		return &FileError{line, fmt.Sprintf("the key %.200q is also in line %d; remove one of them", kv.Key, first)}
	}
	r.lines[hash] = line
	return r.fn(kv)
}

// readVersion reads the version of the format, and refuses other versions.
func (r *fileReader) readVersion() error {
	version, err := r.readNumber()
	if err == nil && version != strconv.Itoa(formatVersion) {
		return r.fail("the file has format %s, and this program reads format %d; use a newer dolmen", version,
			formatVersion)
	}
	return err
}

// parseRecord returns the key, value and lease of a record, which is the JSON object for one key.
// fields maps the names in that object to their texts. If the record is invalid, reason says why.
func parseRecord(fields map[string]string) (kv *mvccpb.KeyValue, reason string) {
	kv = &mvccpb.KeyValue{}
	if kv.Key, reason = parseBytes(fields, "key"); reason != "" {
		return nil, reason
	}
	if len(kv.Key) == 0 {
		return nil, "the key is empty"
	}
	if kv.Value, reason = parseBytes(fields, "value"); reason != "" {
		return nil, reason
	}

	if text := strings.TrimSpace(fields["lease"]); text != "" {
		lease, err := strconv.ParseUint(text, 16, 64)
		if err != nil {
			return nil, fmt.Sprintf("the lease %.40q is no hexadecimal ID", text)
		}
		kv.Lease = int64(lease)
	}
	return kv, ""
}

// parseBytes returns the key or the value of a record; name is "key" or "value". fields must have
// it either as text under name, or encoded under name+"_base64". Otherwise reason says what is
// wrong.
func parseBytes(fields map[string]string, name string) (b []byte, reason string) {
	text, hasText := fields[name]
	encoded, hasEncoded := fields[name+"_base64"]
	switch {
	case hasText == hasEncoded: // the record has both fields, or neither
		return nil, fmt.Sprintf(`a key needs either the field "%s" or "%[1]s_base64"`, name)
	case hasText:
		return []byte(text), ""
	}
	b, err := base64.StdEncoding.DecodeString(strings.TrimSpace(encoded))
	if err != nil {
		return nil, fmt.Sprintf("%s_base64 is damaged: %v", name, err)
	}
	return b, ""
}
