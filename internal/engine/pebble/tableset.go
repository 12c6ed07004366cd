package pebble

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"unsafe"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/sstable"
	"github.com/cockroachdb/pebble/v2/sstable/block"
	"github.com/cockroachdb/pebble/v2/sstable/colblk"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// minIndexBytes is what an open table counts at least. It keeps the number of open files small.
const minIndexBytes = 64 << 10

// tableSet has the tables of revisions that a revisionReader may read, and their indexes.
type tableSet struct {
	// isListed is false if Pebble's tables have changed since they were listed.
	isListed atomic.Bool

	// indexBytes is the memory of the indexes. No table is opened while it exceeds maxIndexBytes.
	// It takes the place of cached blocks, see blockCache.fit.
	indexBytes    atomic.Int64
	maxIndexBytes int64

	mu     sync.Mutex
	tables []*table // the lowest level first; the slice is immutable
}

// table is a table of revisions. Its first read opens it.
type table struct {
	number      uint64
	first, last []byte

	opening sync.Once
	file    vfs.File // nil, like blocks, if the table was not opened
	blocks  []blockRef

	closing  sync.RWMutex // a vfs.File must not be read during or after its Close
	isClosed bool
}

// readAt fills b from the file of a table that was opened.
func (t *table) readAt(b []byte, offset uint32) error {
	t.closing.RLock()
	defer t.closing.RUnlock()
	if t.isClosed {
		return fs.ErrClosed
	}
	_, err := t.file.ReadAt(b, int64(offset))
	return err
}

func (t *table) indexBytes() int64 {
	return max(int64(len(t.blocks))*int64(unsafe.Sizeof(blockRef{})), minIndexBytes)
}

// blockRef locates a block. It takes 0.7% of the block's size before compression.
type blockRef struct {
	last           [19]byte // no key of the block is greater; a revision's key fits
	lastLength     uint8
	offset, length uint32
}

func (b *blockRef) end() uint32 { return b.offset + b.length + block.TrailerLen }

func (b *blockRef) compareLast(key []byte) int { return bytes.Compare(b.last[:b.lastLength], key) }

// list returns the current tables of revisions.
func (s *tableSet) list(db *pebble.DB) []*table {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.isListed.Swap(true) {
		return s.tables
	}

	known := map[uint64]*table{}
	for _, t := range s.tables {
		known[t.number] = t
	}
	s.tables = nil
	levels, _ := db.SSTables() // it fails only for options
	for _, level := range slices.Backward(levels) {
		for _, info := range level {
			number, first, last := uint64(info.FileNum), info.Smallest.UserKey, info.Largest.UserKey
			if t := known[number]; t != nil {
				s.tables = append(s.tables, t)
				delete(known, number)
			} else if !info.Virtual && info.Size < math.MaxUint32 && bytes.Compare(last, engine.RevisionsEnd) < 0 {
				s.tables = append(s.tables, &table{number: number, first: first, last: last})
			}
		}
	}

	for _, obsolete := range known {
		s.closeTable(obsolete)
	}
	return s.tables
}

// drop closes the tables that match, so that their files take no space after their removal.
func (s *tableSet) drop(matches func(*table) bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.tables = slices.DeleteFunc(slices.Clone(s.tables), func(t *table) bool {
		if matches(t) {
			s.closeTable(t)
			return true
		}
		return false
	})
}

// closeTable closes a table, or keeps it from being opened. Reads that still use it fail.
func (s *tableSet) closeTable(t *table) {
	t.opening.Do(func() {})
	if t.file != nil {
		t.closing.Lock()
		defer t.closing.Unlock()
		t.isClosed = true
		_ = t.file.Close() // nothing was written
		s.indexBytes.Add(-t.indexBytes())
	}
}

// openTable opens the file of a table, and reads its index. If it fails, the table has no blocks.
func (e *Engine) openTable(t *table) {
	set := &e.events.tables
	if set.indexBytes.Load() > set.maxIndexBytes {
		return
	}
	file, err := e.prefetcher.Open(e.prefetcher.PathJoin(e.name, fmt.Sprintf("%06d.sst", t.number)),
		vfs.RandomReadsOption, besidePebble{})
	if err != nil {
		return
	}
	if t.blocks, err = e.readIndex(file); err != nil {
		_ = file.Close() // nothing was written
		return
	}
	t.file = file
	set.indexBytes.Add(t.indexBytes())
}

// readIndex returns the data blocks of a table.
func (e *Engine) readIndex(file vfs.File) (blocks []blockRef, err error) {
	readable, err := sstable.NewSimpleReadable(file)
	if err != nil {
		return nil, err
	}
	r, err := sstable.NewReader(e.ctx, readable, e.options.MakeReaderOptions()) // it holds only the file
	if err != nil {
		return nil, err
	}
	layout, err := r.Layout()
	if err != nil || !layout.Format.BlockColumnar() || len(layout.ValueBlock) > 0 {
		return nil, errors.Join(err, errors.ErrUnsupported)
	}

	blocks = make([]blockRef, 0, len(layout.Data))
	noMetadata := func(*block.Metadata, []byte) error { return nil }
	for _, handle := range layout.Index {
		data, err := r.BlockReader().Read(e.ctx, block.NoReadEnv, nil, handle, 0, noMetadata)
		if err != nil {
			return nil, err
		}
		var index colblk.IndexIter
		_ = index.Init(e.options.Comparer, data.BlockData(), block.NoTransforms) // it cannot fail
		for ok := index.First(); ok; ok = index.Next() {
			h := layout.Data[len(blocks)]
			b := blockRef{offset: uint32(h.Offset), length: uint32(h.Length)}
			b.lastLength = uint8(copy(b.last[:], index.Separator()))
			blocks = append(blocks, b)
		}
		data.Release()
	}
	return blocks, nil
}
