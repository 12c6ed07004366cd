package main

import (
	"bytes"
	"encoding/binary"
	"math/rand/v2"

	"google.golang.org/protobuf/proto"
)

// space is a set of keys with a common prefix and a number of eight digits. Keys have 40 bytes,
// like those of Kubernetes pods with a short namespace.
type space string

const (
	pods   space = "/registry/pods/namespace/pod-000" // created before all scenarios
	leases space = "/registry/leases/namespace/le-00" // each key is updated by a single caller
	events space = "/registry/events/namespace/ev-00" // created to be deleted, and put for watchers
	unused space = "/registry/secrets/namespace/se-0" // read once each, after a pause
)

const (
	keySize = 40
	digits  = 8
)

// setNumber sets the number at the end of a key.
func setNumber(key []byte, n int) {
	for i := len(key) - 1; i >= len(key)-digits; i-- {
		key[i] = byte('0' + n%10)
		n /= 10
	}
}

func (s space) key(n int) []byte {
	key := append([]byte(s), make([]byte, digits)...)
	setNumber(key, n)
	return key
}

// rangeEnd returns the end of the range of all keys in the space.
func (s space) rangeEnd() []byte {
	end := []byte(s)
	end[len(end)-1]++
	return end
}

// template is an encoded request in which the key and the value can be replaced in place.
type template struct {
	message []byte
	keys    [][]byte // all occurrences of the key
	value   []byte
}

// newTemplate encodes a request that contains the first key of a space and, if value is not nil,
// that value.
func newTemplate(m proto.Message, s space, value []byte) template {
	message, err := proto.Marshal(m)
	if err != nil {
		panic(err) // only for strings that are not UTF-8, and there are none
	}
	t := template{message: message}
	key := s.key(0)
	for rest := message; ; {
		at := bytes.Index(rest, key)
		if at < 0 {
			break
		}
		t.keys = append(t.keys, rest[at:at+len(key)])
		rest = rest[at+len(key):]
	}
	if len(value) > 0 {
		at := bytes.Index(message, value)
		t.value = message[at : at+len(value)]
	}
	return t
}

// setKey replaces the key, and the value by a random one. Equal values would be compressed.
func (t *template) setKey(n int, random *rand.PCG) {
	setNumber(t.keys[0], n)
	for _, other := range t.keys[1:] {
		copy(other, t.keys[0])
	}
	fillRandom(t.value, random)
}

func fillRandom(value []byte, random *rand.PCG) {
	for ; len(value) >= 8; value = value[8:] {
		binary.LittleEndian.PutUint64(value, random.Uint64())
	}
	for i := range value {
		value[i] = byte(random.Uint64())
	}
}
