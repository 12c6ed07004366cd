package transfer

import (
	"encoding/base64"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// dialect is the program that has written a record, which is the JSON object for one key. All
// programs name the fields "key" and "value", but they encode them differently.
type dialect int

const (
	ofDolmen dialect = iota // both are text, unless the name of the field ends in _base64
	ofEtcd                  // both are in base64, and an empty value has no field
	ofConsul                // the key is text, and the value is in base64
)

// recordFields has the fields that a record may have, by its dialect.
var recordFields = [...][]string{
	ofDolmen: {"key", "key_base64", "value", "value_base64", "lease"},
	ofEtcd:   {"key", "value", "lease", "create_revision", "mod_revision", "version"},
	ofConsul: {"key", "value", "flags", "namespace", "partition"},
}

func isRecordField(name string) bool {
	return slices.ContainsFunc(recordFields[:], func(names []string) bool { return slices.Contains(names, name) })
}

// field is the value of a field of a record.
type field struct {
	text     string
	isNumber bool // it has no quotes
}

// fields are those of a record, by their names.
type fields map[string]field

func (f fields) has(name string) bool {
	_, found := f[name]
	return found
}

// detectDialect recognizes a record by a field that etcd or Consul writes for each key. It never
// guesses from the look of a key or value, because ordinary words are valid base64.
func (f fields) detectDialect() dialect {
	switch {
	case f.has("create_revision"), f.has("mod_revision"):
		return ofEtcd
	case f.has("flags"):
		return ofConsul
	}
	return ofDolmen
}

// entry is a key of a file.
type entry struct {
	*mvccpb.KeyValue
	hasFlags bool // Consul has stored a number with the key, for which etcd's API has no place
	isBare   bool // the record is in no list, so a file that is cut after it looks complete
}

// parse returns the key of a record. If the record is invalid, reason says why.
func (f fields) parse(d dialect) (e entry, reason string) {
	for _, name := range slices.Concat(recordFields[:]...) {
		if f.has(name) && !slices.Contains(recordFields[d], name) {
			return e, fmt.Sprintf("the field %q does not fit the other fields of this key; remove it", name)
		}
	}

	e.KeyValue = &mvccpb.KeyValue{}
	if e.Key, reason = f.parseBytes("key", d == ofEtcd); reason != "" {
		return e, reason
	}
	if len(e.Key) == 0 {
		return e, "the key is empty"
	}
	if d != ofEtcd || f.has("value") {
		if e.Value, reason = f.parseBytes("value", d != ofDolmen); reason != "" {
			return e, reason
		}
	}

	e.hasFlags = f.has("flags") && f["flags"].text != "0"
	e.Lease, reason = parseLease(f["lease"], d)
	return e, reason
}

// parseBytes returns the key or the value of a record; name is "key" or "value". isEncoded says
// that the field of this name is in base64. If the record is invalid, reason says why.
func (f fields) parseBytes(name string, isEncoded bool) (b []byte, reason string) {
	switch encodedName := name + "_base64"; {
	case isEncoded && !f.has(name):
		return nil, fmt.Sprintf("a key needs the field %q", name)
	case f.has(name) == f.has(encodedName): // the record has both fields, or neither
		return nil, fmt.Sprintf("a key needs either the field %q or %q", name, encodedName)
	case f.has(encodedName):
		name = encodedName
	case !isEncoded:
		return []byte(f[name].text), ""
	}

	b, err := base64.StdEncoding.DecodeString(strings.TrimSpace(f[name].text))
	switch {
	case err != nil && isEncoded:
		return nil, fmt.Sprintf("the %s must be in base64, as etcdctl or Consul wrote it: %v", name, err)
	case err != nil:
		return nil, fmt.Sprintf("%s is damaged: %v", name, err)
	}
	return b, ""
}

// parseLease returns the ID of a lease, 0 for none. If the field is invalid, reason says why.
func parseLease(lease field, d dialect) (id int64, reason string) {
	text := strings.TrimSpace(lease.text)
	if text == "" {
		return 0, ""
	}

	if d == ofDolmen {
		id, err := strconv.ParseUint(text, 16, 64)
		if err != nil || lease.isNumber {
			return 0, fmt.Sprintf("the lease %.40q is not a hexadecimal ID in quotes", text)
		}
		return int64(id), ""
	}

	if id, err := strconv.ParseInt(text, 10, 64); err == nil {
		return id, ""
	}
	// jq before 1.7 rounds large numbers. The key must still count as one with a lease.
	if rounded, err := strconv.ParseFloat(text, 64); err == nil && math.Abs(rounded) < math.MaxInt64 {
		return int64(rounded), ""
	}
	return 0, fmt.Sprintf("the lease %.40q is not a decimal ID", text)
}
