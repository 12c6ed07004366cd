package pebble

import (
	"encoding/binary"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// coldFS imitates a page cache that is empty at first, and counts what reaches the disk.
type coldFS struct {
	vfs.FS
	beforeRead func() // may be nil

	mu                     sync.Mutex
	operations, prefetches int
}

func (c *coldFS) Open(name string, opts ...vfs.OpenOption) (vfs.File, error) {
	f, err := c.FS.Open(name, opts...)
	if err != nil || !strings.HasSuffix(name, ".sst") {
		return f, err
	}
	return &coldFile{File: f, fs: c, isCached: map[int64]bool{}}, nil
}

type coldFile struct {
	vfs.File
	fs       *coldFS
	isCached map[int64]bool // by page
}

func (f *coldFile) load(offset, size int64) {
	const pageBytes = 4096
	f.fs.mu.Lock()
	defer f.fs.mu.Unlock()
	cached := len(f.isCached)
	for page := offset / pageBytes; page*pageBytes < offset+size; page++ {
		f.isCached[page] = true
	}
	if len(f.isCached) > cached {
		f.fs.operations++
	}
}

func (f *coldFile) Prefetch(offset, size int64) error {
	f.load(offset, size)
	f.fs.mu.Lock()
	defer f.fs.mu.Unlock()
	f.fs.prefetches++
	return nil
}

func (f *coldFile) ReadAt(b []byte, offset int64) (int, error) {
	if f.fs.beforeRead != nil {
		f.fs.beforeRead()
	}
	f.load(offset, int64(len(b)))
	return f.File.ReadAt(b, offset)
}

func numberedKey(i int) []byte { return binary.BigEndian.AppendUint64(nil, uint64(i)) }

// commitValues writes keys from a number on.
func commitValues(t *testing.T, e *Engine, first, n int, newValue func() []byte) {
	var b engine.Batch
	for i := range n {
		b.Put(numberedKey(first+i), newValue())
	}
	require.NoError(t, e.Commit(&b))
}

func TestColdReadsPrefetchOnlyIfTheTablesFit(t *testing.T) {
	const values, valueBytes = 500, 4 << 10
	disk, random := vfs.NewMem(), rand.NewChaCha8([32]byte{})
	e, err := Open("data", Options{FS: disk})
	require.NoError(t, err)
	commitValues(t, e, 0, values, func() []byte {
		value := make([]byte, valueBytes)
		_, _ = random.Read(value) // it never fails
		return value
	})
	require.NoError(t, e.Close())

	readAll := func(t *testing.T, freeMemory int64) *coldFS {
		cold := &coldFS{FS: disk}
		e, err := Open("data", Options{FS: cold, freeMemory: func() int64 { return freeMemory }})
		require.NoError(t, err)
		for _, i := range rand.New(random).Perm(values) {
			_, err := e.Get(numberedKey(i))
			require.NoError(t, err)
		}
		require.NoError(t, e.Close())
		return cold
	}
	t.Run("they fit", func(t *testing.T) {
		require.Less(t, readAll(t, 3*values*valueBytes).operations, values/10)
	})
	t.Run("they need most of the memory", func(t *testing.T) {
		cold := readAll(t, 3*values*valueBytes/2)
		require.Zero(t, cold.prefetches)
		require.Greater(t, cold.operations, values/2)
	})
}

func TestOnePrefetchIsInFlight(t *testing.T) {
	cold := &coldFS{FS: vfs.NewMem()}
	created, err := cold.Create("1.sst", vfs.WriteCategoryUnspecified)
	require.NoError(t, err)
	_, err = created.Write(make([]byte, 2*operationBytes))
	require.NoError(t, err)
	p := newPrefetcher(cold, func() int64 { return 1 << 30 })
	p.fit(2 * operationBytes)
	f, err := p.Open("1.sst", vfs.RandomReadsOption)
	require.NoError(t, err)
	read := func(offset int64) {
		_, err := f.ReadAt(make([]byte, 1), offset)
		require.NoError(t, err)
	}

	cold.beforeRead = func() {
		cold.beforeRead = nil
		read(operationBytes) // while the first read waits for the disk
	}
	read(0)
	require.Equal(t, 1, cold.prefetches)

	read(1)
	read(operationBytes)
	require.Equal(t, 2, cold.prefetches, "each chunk is prefetched once")
}
