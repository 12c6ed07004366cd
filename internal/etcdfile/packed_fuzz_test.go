package etcdfile

import (
	"bytes"
	"encoding/binary"
	"os"
	"path/filepath"
	"testing"

	"github.com/klauspost/compress/zstd"
	"github.com/stretchr/testify/require"
)

// FuzzPacked: the snapshot of another member is refused, or is refused once its last byte is gone.
// The test compresses its input itself, or the checksum of zstd would refuse nearly all of it.
func FuzzPacked(f *testing.F) {
	eng := newEngine(f, "memory")
	fill(f, eng, sample(f, 3, 10))
	whole := must(os.ReadFile(pack(f, eng)))
	decoder := must(zstd.NewReader(nil))
	defer decoder.Close()
	records := must(decoder.DecodeAll(whole[packedHeader:], nil))
	f.Add(records)
	f.Add(records[:len(records)/2])
	f.Add(binary.AppendUvarint(nil, maxPackedPart))

	encoder, path := must(zstd.NewWriter(nil)), filepath.Join(f.TempDir(), "packed")
	read := func(t *testing.T, records []byte) error {
		return scan(t, path, encoder.EncodeAll(records, bytes.Clone(whole[:packedHeader])))
	}
	f.Fuzz(func(t *testing.T, input []byte) {
		err := read(t, input)
		if bytes.Equal(input, records) {
			require.NoError(t, err)
		}
		if err == nil {
			require.Error(t, read(t, input[:len(input)-1]))
		}
	})
}
