package memory

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"runtime"
	"testing"
	"testing/iotest"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine"
)

const testNumber = 7

type entry struct{ key, value []byte }

func encodeEntries(t testing.TB, number uint64, entries []entry) []byte {
	t.Helper()
	return encodeChanges(t, number, checkpointFile{}, entries)
}

func encodeChanges(t testing.TB, number uint64, parent checkpointFile, entries []entry) []byte {
	t.Helper()
	var out bytes.Buffer
	c, err := newCheckpointWriter(&out, number, parent)
	require.NoError(t, err)
	for _, e := range entries {
		require.NoError(t, c.add(e.key, e.value, false))
	}
	require.NoError(t, c.writeFooter())
	return out.Bytes()
}

func decode(b []byte) ([]entry, error) {
	entries, _, err := decodeFrom(bytes.NewReader(b))
	return entries, err
}

// decodeFrom reads a checkpoint that holds everything or changes another; then removed has the
// removed keys.
func decodeFrom(r io.Reader) (entries []entry, removed []string, err error) {
	c := newCheckpointReader(r)
	if err := c.readHeader(testNumber); err != nil {
		return nil, nil, err
	}
	err = c.readBlocks(func(d *decodedBlock) {
		for _, n := range d.leaves {
			n.ascend(nil, nil, func(k, v []byte) bool { entries = append(entries, entry{k, v}); return true })
		}
		for _, o := range d.operations {
			if o.removed {
				removed = append(removed, string(o.key))
			} else {
				entries = append(entries, entry{bytes.Clone(o.key), o.value})
			}
		}
	})
	return entries, removed, err
}

func smallEntries() (entries []entry) {
	for i := range 20 {
		entries = append(entries, entry{fmt.Appendf(nil, "key%02d", i), bytes.Repeat([]byte{byte(i)}, i)})
	}
	return entries
}

func TestCheckpointRoundTrip(t *testing.T) {
	var blocks []entry
	for i := range 3000 {
		blocks = append(blocks, entry{fmt.Appendf(nil, "key%05d", i), bytes.Repeat([]byte{byte(i)}, 300)})
	}
	var rounds []entry
	for i := range maxRound + 5 {
		rounds = append(rounds, entry{fmt.Appendf(nil, "key%05d", i), bytes.Repeat([]byte{byte(i)}, blockSize-1-i%2)})
	}
	for _, test := range []struct {
		name    string
		entries []entry
	}{
		{"empty", nil},
		{"several rounds of blocks", rounds},
		{"small", smallEntries()},
		{"several blocks", blocks},
		{"values larger than a block", []entry{
			{[]byte("a"), bytes.Repeat([]byte("x"), blockSize)},
			{[]byte("b"), []byte("small")},
			{[]byte("c"), bytes.Repeat([]byte("y"), 3*blockSize+1)},
		}},
		{"key larger than a block",
			[]entry{{bytes.Repeat([]byte("k"), 3*blockSize), []byte("v")}, {[]byte("z"), []byte("w")}}},
	} {
		t.Run(test.name, func(t *testing.T) {
			b := encodeEntries(t, testNumber, test.entries)
			got, err := decode(b)
			require.NoError(t, err)
			require.Len(t, got, len(test.entries))
			for i, want := range test.entries {
				require.True(t, bytes.Equal(want.key, got[i].key) && bytes.Equal(want.value, got[i].value),
					"entry %d", i)
			}
		})
	}
}

func TestCheckpointDamage(t *testing.T) {
	for name, parent := range map[string]checkpointFile{"everything": {}, "changes": {number: 3, checksum: 12345}} {
		t.Run(name, func(t *testing.T) { testDamage(t, encodeChanges(t, testNumber, parent, smallEntries())) })
	}
	t.Run("another checkpoint's name", func(t *testing.T) {
		_, err := decode(encodeEntries(t, testNumber+1, nil))
		require.ErrorIs(t, err, engine.ErrCorrupt)
		require.ErrorContains(t, err, "checkpoint 8 under the name of 7")
	})
	t.Run("changes of itself", func(t *testing.T) {
		_, err := decode(encodeChanges(t, testNumber, checkpointFile{number: testNumber}, nil))
		require.ErrorIs(t, err, engine.ErrCorrupt)
		require.ErrorContains(t, err, "changes checkpoint 7")
	})
}

func testDamage(t *testing.T, sound []byte) {
	t.Run("every bit", func(t *testing.T) {
		for bit := range 8 * len(sound) {
			b := bytes.Clone(sound)
			b[bit/8] ^= 1 << (bit % 8)
			_, err := decode(b)
			require.ErrorIs(t, err, engine.ErrCorrupt, "bit %d", bit)
		}
	})
	t.Run("every length", func(t *testing.T) {
		for n := range len(sound) {
			_, err := decode(sound[:n])
			require.ErrorIs(t, err, engine.ErrCorrupt, "%d bytes", n)
		}
	})
	t.Run("a byte too many", func(t *testing.T) {
		_, err := decode(append(bytes.Clone(sound), 0))
		require.ErrorIs(t, err, engine.ErrCorrupt)
	})
	t.Run("a block left out", func(t *testing.T) {
		length := binary.LittleEndian.Uint32(sound[headerSize:])
		_, err := decode(append(bytes.Clone(sound[:headerSize]), sound[headerSize+blockHeader+int(length):]...))
		require.ErrorIs(t, err, engine.ErrCorrupt)
	})
}

// withBlock returns a file whose only block holds raw bytes under correct checksums.
func withBlock(raw []byte, count uint64) []byte {
	var out bytes.Buffer
	c, _ := newCheckpointWriter(&out, testNumber, checkpointFile{})
	c.block = append(c.block, raw...)
	c.count = count
	_ = c.writeFooter()
	return out.Bytes()
}

// TestCheckpointNonsense checks that invalid content with correct checksums is refused like damage.
func TestCheckpointNonsense(t *testing.T) {
	for _, test := range []struct {
		name  string
		block string
		count uint64
		want  string
	}{
		{"sound", "\x01\x02ab", 1, ""},
		{"wrong count", "\x01\x02ab", 2, "the footer says 2"},
		{"empty key", "\x00\x02b", 1, "entry of 0"},
		{"key beyond the block", "\x05\x02ab", 1, "entry of 5"},
		{"value beyond the block", "\x01\x0aab", 1, "entry of 1 and 9"},
		{"removed key", "\x01\x00a", 1, "a removed key"},
		{"lengths that overflow", "\x01\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01ab", 1, "entry of 1"},
		{"unfinished key length", "\x80", 1, "bad key length"},
		{"unfinished value length", "\x01\x80", 1, "bad value length"},
		{"out of order", "\x01\x01b\x01\x01a", 2, "out of order"},
		{"same key twice", "\x01\x01a\x01\x01a", 2, "out of order"},
	} {
		t.Run(test.name, func(t *testing.T) {
			_, err := decode(withBlock([]byte(test.block), test.count))
			if test.want == "" {
				require.NoError(t, err)
				return
			}
			require.ErrorIs(t, err, engine.ErrCorrupt)
			require.ErrorContains(t, err, test.want)
		})
	}
}

func TestCheckpointBlocksOutOfOrder(t *testing.T) {
	large := make([]byte, blockSize)
	for _, second := range []string{"a", "b"} {
		_, err := decode(encodeEntries(t, testNumber, []entry{{[]byte("b"), large}, {[]byte(second), large}}))
		require.ErrorIs(t, err, engine.ErrCorrupt)
		require.ErrorContains(t, err, "out of order")
	}
}

func TestCheckpointOtherFormat(t *testing.T) {
	b := encodeEntries(t, testNumber, nil)
	binary.LittleEndian.PutUint32(b[8:], formatVersion+1)
	binary.LittleEndian.PutUint32(b[20:], crc32.Checksum(b[:20], castagnoli))
	_, err := decode(b)
	require.ErrorIs(t, err, errUnknownFormat)
	require.NotErrorIs(t, err, engine.ErrCorrupt)
	require.ErrorContains(t, err, "format 3, this program reads up to 2")
}

// TestCheckpointHugeLength checks that an impossible length does not allocate memory before the
// bytes are there.
func TestCheckpointHugeLength(t *testing.T) {
	b := encodeEntries(t, testNumber, nil)[:headerSize]
	for _, length := range []uint32{maxEntrySize, maxEntrySize + 2*blockSize, 1<<32 - 1} {
		content := binary.LittleEndian.AppendUint32(bytes.Clone(b), length)
		content = append(content, make([]byte, 100)...)
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		_, err := decode(content)
		runtime.ReadMemStats(&after)
		require.ErrorIs(t, err, engine.ErrCorrupt)
		require.Less(t, after.TotalAlloc-before.TotalAlloc, uint64(8*blockSize))
	}
}

func TestCheckpointReadError(t *testing.T) {
	broken := errors.New("disk is gone")
	sound := encodeEntries(t, testNumber, smallEntries())
	for _, n := range []int{0, 10, headerSize, headerSize + 2, headerSize + 50, len(sound)} {
		r := iotest.DataErrReader(&failingReader{bytes.NewReader(sound[:n]), broken})
		_, _, err := decodeFrom(r)
		require.ErrorIs(t, err, broken, "after %d bytes", n)
		require.NotErrorIs(t, err, engine.ErrCorrupt)
	}
}

type failingReader struct {
	r   *bytes.Reader
	err error
}

func (f *failingReader) Read(p []byte) (int, error) {
	if f.r.Len() == 0 {
		return 0, f.err
	}
	return f.r.Read(p)
}

// failingWriter takes n bytes.
type failingWriter struct{ n int }

var errFull = errors.New("disk is full")

func (w *failingWriter) Write(p []byte) (int, error) {
	if len(p) > w.n {
		return 0, errFull
	}
	w.n -= len(p)
	return len(p), nil
}

func TestCheckpointWriteError(t *testing.T) {
	entries := append(smallEntries(), entry{[]byte("z"), make([]byte, blockSize)})
	size := len(encodeEntries(t, testNumber, entries))
	for n := 0; n < size; n += 997 {
		w := &failingWriter{n}
		c, err := newCheckpointWriter(w, testNumber, checkpointFile{})
		for _, e := range entries {
			if err == nil {
				err = c.add(e.key, e.value, false)
			}
		}
		if err == nil {
			err = c.writeFooter()
		}
		require.ErrorIs(t, err, errFull, "after %d of %d bytes", n, size)
	}
}

func FuzzReadCheckpoint(f *testing.F) {
	f.Add(encodeEntries(f, testNumber, nil))
	f.Add(encodeEntries(f, testNumber, smallEntries()))
	f.Add(withBlock([]byte("\x01\x01b\x01\x01a"), 2))
	f.Fuzz(func(t *testing.T, b []byte) {
		entries, err := decode(b)
		if err != nil {
			require.True(t, errors.Is(err, engine.ErrCorrupt) || errors.Is(err, errUnknownFormat), "%v", err)
			return
		}
		again, err := decode(encodeEntries(t, testNumber, entries))
		require.NoError(t, err)
		require.Len(t, again, len(entries))
	})
}

// FuzzBlock reaches what lies behind the checksums.
func FuzzBlock(f *testing.F) {
	f.Add([]byte("\x01\x02ab"))
	f.Add([]byte("\x01\x00b\x01\x00a"))
	f.Fuzz(func(t *testing.T, raw []byte) {
		d := &decodedBlock{}
		if err := d.decodeEntries(raw, formatVersion, true); err != nil {
			return
		}
		got, err := decode(withBlock(raw, uint64(d.count)))
		require.NoError(t, err)
		require.Len(t, got, d.count)
	})
}
