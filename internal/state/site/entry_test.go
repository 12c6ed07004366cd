package site

import (
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/encoding/protowire"
)

func TestEntryFormat(t *testing.T) {
	require.Equal(t, entryTag, string(protowire.AppendTag(nil, 20000, protowire.BytesType)))
	e := Entry{Kind: Chunk, Guard: 1, Revision: 2, Sequence: 3, Body: AppendPair(nil, []byte("k"), []byte("v"))}
	const zeros = "\x00\x00\x00\x00\x00\x00\x00"
	require.Equal(t, entryTag+"\x1d\x06"+zeros+"\x01"+zeros+"\x02"+zeros+"\x03\x01k\x01v", string(e.AppendTo(nil)))
}

func FuzzEntry(f *testing.F) {
	f.Add((&Entry{Kind: Leases, Body: AppendLease(nil, -1, 5)}).AppendTo(nil))
	f.Add((&Entry{Kind: Users, Body: AppendPair(nil, []byte("k"), nil)}).AppendTo(nil))
	f.Add((&Entry{Kind: SetRecord, Body: []byte(`{"role":"fenced"}`)}).AppendTo(nil))
	f.Add([]byte(entryTag + "\xff"))
	f.Fuzz(func(t *testing.T, data []byte) {
		e, err := DecodeEntry(data)
		if err != nil {
			return
		}
		again, err := DecodeEntry(e.AppendTo(nil))
		require.NoError(t, err)
		require.Equal(t, e, again)

		var leases, pairs []byte
		if ReadLeases(e.Body, func(id, ttl int64) error {
			leases = AppendLease(leases, id, ttl)
			return nil
		}) == nil {
			require.Equal(t, string(e.Body), string(leases))
		}
		ReadPairs(e.Body, func(key, value []byte) { pairs = AppendPair(pairs, key, value) })
		require.LessOrEqual(t, len(pairs), len(e.Body))
		if r, err := DecodeRecord(e.Body); err == nil {
			require.Equal(t, r.IsWritable(), r.CheckWritable() == nil)
		}
	})
}
