package main

import (
	"errors"
	"fmt"

	"google.golang.org/protobuf/encoding/protowire"
)

// fieldIterator iterates over the fields of an encoded message, in place.
type fieldIterator struct {
	rest   []byte
	number protowire.Number
	value  uint64 // value of a varint field
	bytes  []byte // value of a length-delimited field
	broken bool
}

func (f *fieldIterator) next() bool {
	if len(f.rest) == 0 || f.broken {
		return false
	}
	tag, n := uint64(f.rest[0]), 1
	if tag >= 0x80 { // field numbers above 15 are rare in responses
		if tag, n = protowire.ConsumeVarint(f.rest); n < 0 {
			f.broken = true
			return false
		}
	}
	f.rest = f.rest[n:]
	number, kind := protowire.DecodeTag(tag)
	f.number = number
	switch kind {
	case protowire.VarintType:
		f.value, n = protowire.ConsumeVarint(f.rest)
	case protowire.BytesType:
		f.bytes, n = protowire.ConsumeBytes(f.rest)
	default:
		n = protowire.ConsumeFieldValue(number, kind, f.rest)
	}
	if f.broken = n < 0; !f.broken {
		f.rest = f.rest[n:]
	}
	return !f.broken
}

// checkValid returns an error unless all fields were valid.
func (f *fieldIterator) checkValid() error {
	if f.broken {
		return errors.New("the answer is no message of protobuf")
	}
	return nil
}

// findField returns the first field with a number; ok is false if there is none.
func findField(message []byte, number protowire.Number) (f fieldIterator, ok bool) {
	f.rest = message
	for f.next() {
		if f.number == number {
			return f, true
		}
	}
	return f, false
}

// witness holds the newest revision that the responses of a connection have had. A request that is
// sent after a response must not get an older revision than that response. Concurrent requests may
// be answered in any order.
type witness struct{ revision uint64 }

// revisionCheck is the state of one caller for that check.
type revisionCheck struct {
	*witness
	before uint64 // the newest revision when the request was sent
}

func (c *revisionCheck) beginRequest() { c.before = c.revision }

// checkHeader checks the header of a response. written is set if the request has written something;
// then its revision must be newer than all before.
func (c *revisionCheck) checkHeader(header []byte, written bool) error {
	least := c.before
	if written {
		least++
	}
	f, ok := findField(header, 3)
	if !ok {
		return errors.Join(f.checkValid(), errors.New("the answer has no revision"))
	}
	c.revision = max(c.revision, f.value)
	if f.value < least {
		return fmt.Errorf("revision %d, want at least %d", f.value, least)
	}
	return nil
}

// checkWrite checks a response to a write, of which only the header matters.
func (c *revisionCheck) checkWrite(answer []byte) error {
	f, ok := findField(answer, 1)
	if !ok {
		return errors.Join(f.checkValid(), errNoHeader)
	}
	return c.checkHeader(f.bytes, true)
}

var errNoHeader = errors.New("the answer has no header")

// keyValue has the fields of an mvccpb.KeyValue that are checked.
type keyValue struct {
	key, value []byte
	revision   uint64 // mod_revision
}

func readKeyValue(b []byte) (kv keyValue, err error) {
	f := fieldIterator{rest: b}
	for f.next() {
		switch f.number {
		case 1:
			kv.key = f.bytes
		case 3:
			kv.revision = f.value
		case 5:
			kv.value = f.bytes
		}
	}
	return kv, f.checkValid()
}
