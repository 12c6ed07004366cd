//go:build rocksdb

package rocksdb_test

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"path/filepath"
	"runtime"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/rocksdb"
	"github.com/dolmen-io/dolmen/internal/testkit/enginetest"
)

const manifestBlock = 32 << 10

// appendRecord appends a record to a manifest, as db/log_writer.cc does.
func appendRecord(content, record []byte) []byte {
	for first := true; ; first = false {
		left := manifestBlock - len(content)%manifestBlock
		if left < 7 {
			content = append(content, make([]byte, left)...)
			left = manifestBlock
		}
		n := min(len(record), left-7)
		last := n == len(record)
		kind := map[[2]bool]byte{{true, true}: 1, {true, false}: 2, {false, false}: 3, {false, true}: 4}[[2]bool{
			first, last,
		}]
		sum := crc32.Checksum(append([]byte{kind}, record[:n]...), crc32.MakeTable(crc32.Castagnoli))
		content = binary.LittleEndian.AppendUint32(content, (sum>>15|sum<<17)+0xa282ead8)
		content = append(binary.LittleEndian.AppendUint16(content, uint16(n)), kind)
		content = append(content, record[:n]...)
		if record = record[n:]; last {
			return content
		}
	}
}

// filler is a record of n bytes that changes nothing: it says again and again that there was no log
// before this one.
func filler(n int) []byte {
	record := bytes.Repeat([]byte{9, 0}, n/2)
	if n%2 == 1 {
		record = append(record[:n-3], 9, 0x80, 0)
	}
	return record
}

// TestTornManifest: a power cut leaves any part of the manifest's last record. That undoes the
// flush that wrote the record. Where another record follows, it is damage.
func TestTornManifest(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "engine")
	e, err := rocksdb.Open(dir, rocksdb.Options{})
	require.NoError(t, err)
	enginetest.Put(t, e, "a", "1")
	require.NoError(t, e.Flush())
	name := singleFile(t, dir, "MANIFEST-*")
	before, err := os.ReadFile(name)
	require.NoError(t, err)
	enginetest.Put(t, e, "b", "2")
	require.NoError(t, e.Close())
	after, err := os.ReadFile(name)
	require.NoError(t, err)
	var flush [][]byte
	for rest := after[len(before):]; len(rest) > 0; {
		end := 7 + int(binary.LittleEndian.Uint16(rest[4:]))
		flush, rest = append(flush, rest[7:end]), rest[end:]
	}
	appendFlush := func(content []byte) []byte {
		for _, record := range flush {
			content = appendRecord(content, record)
		}
		return content
	}
	require.Equal(t, after, appendFlush(bytes.Clone(before)))
	require.Len(t, flush, 2)

	for _, left := range []int{0, 6, 7, 8, 50, len(flush[0])} {
		sound := appendRecord(bytes.Clone(before), filler(manifestBlock-left-7-len(before)))
		begin := len(sound)
		sound = appendFlush(sound)
		require.NoError(t, os.WriteFile(name, sound, 0o600))
		require.Equal(t, []string{"a=1", "b=2"}, contents(t, dir), "a record %d bytes before the end of a block", left)
		for _, lost := range [][2]int{
			{begin, manifestBlock},
			{begin, begin + 20},
			{manifestBlock, len(sound)},
			{begin, len(sound) - 10},
		} {
			torn := bytes.Clone(sound)
			clear(torn[min(lost[0], lost[1]):lost[1]])
			if bytes.Equal(torn, sound) {
				continue
			}
			require.NoError(t, os.WriteFile(name, torn, 0o600))
			image := enginetest.DirectoryState(t, dir)
			require.Equal(t, []string{"a=1"}, contents(t, dir), "a record %d bytes before the end of a block, %v lost",
				left, lost)
			require.Equal(t, image, enginetest.DirectoryState(t, dir))

			opened := filepath.Join(t.TempDir(), "opened")
			require.NoError(t, os.CopyFS(opened, os.DirFS(dir)))
			e, err := rocksdb.Open(opened, rocksdb.Options{})
			require.NoError(t, err)
			require.Equal(t, []string{"a=1"}, contentsOf(t, e))
			require.NoError(t, e.Close())

			for range 4 {
				torn = appendRecord(torn, filler(100))
			}
			require.NoError(t, os.WriteFile(name, torn, 0o600))
			image = enginetest.DirectoryState(t, dir)
			_, err = rocksdb.Open(dir, rocksdb.Options{})
			require.ErrorIs(t, err, engine.ErrCorrupt, "a record %d bytes before the end of a block, %v lost", left,
				lost)
			require.Equal(t, image[name], enginetest.DirectoryState(t, dir)[name])
		}
	}
}

// TestLeaks repeats every operation many times, with success and with an error. The address
// sanitizer ("make test-asan") reports at the end the memory that C allocated and that was not
// freed. It reports a use after free at once.
func TestLeaks(t *testing.T) {
	const rounds = 50
	dir := filepath.Join(t.TempDir(), "engine")
	for range 5 {
		e, err := rocksdb.Open(dir, rocksdb.Options{})
		require.NoError(t, err)
		for i := range rounds {
			useOnce(t, e, i)
		}
		_, err = rocksdb.Open(dir, rocksdb.Options{})
		require.Error(t, err)
		_, err = e.Snapshot() // leaked
		require.NoError(t, err)
		require.Error(t, e.Checkpoint(dir))
		require.NoError(t, e.Compact())
		require.ErrorContains(t, e.Close(), "leaked snapshots")
		ro, err := rocksdb.OpenReadOnly(dir, rocksdb.Options{})
		require.NoError(t, err)
		require.NoError(t, ro.Verify())
		require.NoError(t, ro.Close())
	}
	for range 3 {
		failOnce(t)
	}
	// The sanitizer takes what looks like a pointer for one, wherever Go has left it. So the
	// objects that held pointers are collected, and others written in their places.
	runtime.GC()
	var kept [][]byte
	for size := 8; size <= 2048; size += 8 {
		for range 500 {
			kept = append(kept, make([]byte, size))
		}
	}
	runtime.KeepAlive(kept)
}

func useOnce(t *testing.T, e *rocksdb.Engine, i int) {
	var b engine.Batch
	key := fmt.Append(nil, "key", i)
	b.Put(key, []byte(value(i)))
	if i == 7 {
		b.Put([]byte("large"), make([]byte, 3<<20))
	}
	b.Delete([]byte("large"))
	require.NoError(t, e.Commit(&b))
	got, err := e.Get(key)
	require.NoError(t, err)
	require.Equal(t, value(i), string(got))
	_, err = e.Get([]byte("absent"))
	require.ErrorIs(t, err, engine.ErrNotFound)
	if i%10 == 0 {
		require.NoError(t, e.Flush())
		got, err = e.GetDurable(key)
		require.NoError(t, err)
		require.Equal(t, value(i), string(got))
	}
	s, err := e.Snapshot()
	require.NoError(t, err)
	got, err = s.Get(key)
	require.NoError(t, err)
	require.Equal(t, value(i), string(got))
	for _, hi := range [][]byte{nil, []byte("key9"), []byte("k")} {
		for _, reverse := range []bool{false, true} {
			require.NoError(t, s.Scan([]byte("key"), hi, reverse, func(_, _ []byte) bool { return true }))
			require.NoError(t, s.Scan(nil, hi, reverse, func(_, _ []byte) bool { return false }))
		}
	}
	require.NoError(t, s.Close())
	e.Stats()
}

// failOnce has an engine meet the errors of a disk.
func failOnce(t *testing.T) {
	e, err := newDisk().open(rocksdb.Options{MemTables: 3 << 20})
	require.NoError(t, err)
	fill(t, e)
	require.NoError(t, e.Engine.Close())
	e.Engine, err = rocksdb.Open(e.path, rocksdb.Options{})
	require.NoError(t, err)
	s, err := e.Snapshot()
	require.NoError(t, err)
	e.place.inject(func(call rune, _ string) error {
		if call == callRead || call == callWrite {
			return syscall.EIO
		}
		return nil
	})
	for range 20 {
		_, err := e.Get([]byte("00001"))
		require.ErrorIs(t, err, syscall.EIO)
		_, err = s.Get([]byte("00001"))
		require.ErrorIs(t, err, syscall.EIO)
		require.ErrorIs(t, s.Scan(nil, nil, true, func(_, _ []byte) bool { return true }), syscall.EIO)
		require.ErrorIs(t, e.Verify(), syscall.EIO)
	}
	require.NoError(t, s.Close())
	enginetest.Put(t, e, "a", "1")
	require.ErrorIs(t, e.Flush(), syscall.EIO)
	require.ErrorIs(t, e.Close(), syscall.EIO)
	_, err = rocksdb.Open("/dev/null/engine", rocksdb.Options{})
	require.True(t, errors.Is(err, syscall.ENOTDIR), "%v", err)
}
