package bigdata

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"strconv"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// valueBytes is the length of each value.
const valueBytes = 1 << 10

// key returns the i-th key in order.
func key(i int) string { return fmt.Sprintf("key/%010d", i) }

// keyRange returns what all keys begin with, and where they end.
func keyRange() (prefix, end string) { return "key/", "key0" }

// keyIndex is the inverse of key.
func keyIndex(key []byte) (int, error) {
	prefix, _ := keyRange()
	if len(key) <= len(prefix) {
		return 0, fmt.Errorf("%q is no key of ours", key)
	}
	return strconv.Atoi(string(key[len(prefix):]))
}

// appendValue appends the value of the i-th key, which does not compress.
func appendValue(b []byte, i int) []byte {
	x := uint64(i)*0x9e3779b97f4a7c15 + 1
	for range valueBytes / 8 {
		x ^= x << 13 // xorshift64, Marsaglia 2003
		x ^= x >> 7
		x ^= x << 17
		b = binary.LittleEndian.AppendUint64(b, x)
	}
	return b
}

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// checksum is the checksum of some keys and their values, in any order.
type checksum struct {
	keys    int
	sum     uint64
	scratch []byte
}

// addExpected adds the i-th key as it should be.
func (c *checksum) addExpected(i int) {
	c.scratch = appendValue(c.scratch[:0], i)
	c.add([]byte(key(i)), c.scratch)
}

// addReceived adds a key-value as it was received.
func (c *checksum) addReceived(kv *mvccpb.KeyValue) { c.add(kv.GetKey(), kv.GetValue()) }

func (c *checksum) add(key, value []byte) {
	c.keys++
	c.sum += uint64(crc32.Update(crc32.Checksum(key, castagnoli), castagnoli, value))
}

func (c *checksum) compare(o *checksum) error {
	if c.keys != o.keys || c.sum != o.sum {
		return fmt.Errorf("%d keys with the checksum %x, want %d with %x", o.keys, o.sum, c.keys, c.sum)
	}
	return nil
}
