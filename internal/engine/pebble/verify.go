package pebble

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"sync"
	"syscall"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/objstorage"
	"github.com/cockroachdb/pebble/v2/sstable"
	"github.com/cockroachdb/pebble/v2/sstable/block"

	"github.com/dolmen-io/dolmen/internal/engine"
)

var readerOptions = sync.OnceValue(func() sstable.ReaderOptions {
	var o pebble.Options
	o.EnsureDefaults()
	return o.MakeReaderOptions()
})

// VerifyTable is the engine.TableVerifier of this engine. Unlike Pebble's own check, it reads many
// blocks at a time and decompresses no data.
func VerifyTable(ctx context.Context, table io.ReaderAt, size int64, w io.Writer) error {
	blocks, err := listBlocks(ctx, table, size)
	if err != nil {
		return asDamage(err)
	}

	var buffer []byte
	for offset := uint64(0); offset < uint64(size); offset += uint64(len(buffer)) {
		// A step ends with a block. The last one has only the footer, which listBlocks has checked.
		n, end := 0, uint64(size)
		for n < len(blocks) && (n == 0 || endOf(blocks[n])-offset <= engine.StepBytes) {
			n, end = n+1, endOf(blocks[n])
		}

		buffer = resize(buffer, int(end-offset))
		if _, err := table.ReadAt(buffer, int64(offset)); err != nil {
			return asDamage(err)
		}
		for _, b := range blocks[:n] {
			if err := checkBlock(buffer[b.Offset-offset:endOf(b)-offset], int64(b.Offset)); err != nil {
				return asDamage(err)
			}
		}
		blocks = blocks[n:]

		if _, err := w.Write(buffer); err != nil {
			return err
		}
	}
	return nil
}

// listBlocks returns all blocks of a table by their offsets. It checks the footer and the indexes on
// the way.
func listBlocks(ctx context.Context, table io.ReaderAt, size int64) ([]block.Handle, error) {
	r, err := sstable.NewReader(ctx, &readableTable{table, size}, readerOptions())
	if err != nil {
		return nil, err
	}
	defer func() { _ = r.Close() }() // it holds only readableTable
	layout, err := r.Layout()
	if err != nil {
		return nil, err
	}

	blocks := slices.Concat(layout.Index, layout.ValueBlock, []block.Handle{
		layout.TopIndex, layout.RangeDel, layout.RangeKey, layout.ValueIndex, layout.Properties, layout.MetaIndex,
	})
	for _, b := range layout.Data {
		blocks = append(blocks, b.Handle)
	}
	blocks = slices.DeleteFunc(blocks, func(b block.Handle) bool { return b.Length == 0 }) // the table has none
	slices.SortFunc(blocks, func(a, b block.Handle) int { return cmp.Compare(a.Offset, b.Offset) })

	// Handles come from checked blocks, but a table from another member is still input.
	var end uint64
	for _, b := range blocks {
		if b.Offset < end || max(b.Offset, b.Length, endOf(b)) > uint64(size) {
			return nil, fmt.Errorf("the block at offset %d is out of place", b.Offset)
		}
		end = endOf(b)
	}
	return blocks, nil
}

// endOf returns the offset after the trailer of a block.
func endOf(b block.Handle) uint64 { return b.Offset + b.Length + block.TrailerLen }

// asDamage wraps engine.ErrCorrupt, unless the operating system has refused a read.
func asDamage(err error) error {
	if _, isRefused := errors.AsType[syscall.Errno](err); isRefused || errors.Is(err, os.ErrClosed) {
		return err
	}
	return fmt.Errorf("%w: %w", engine.ErrCorrupt, err)
}

// readableTable implements objstorage.Readable. It does not own its file.
type readableTable struct {
	file io.ReaderAt
	size int64
}

func (t *readableTable) Close() error { return nil }

func (t *readableTable) Size() int64 { return t.size }

func (t *readableTable) ReadAt(_ context.Context, p []byte, offset int64) error {
	_, err := t.file.ReadAt(p, offset)
	return err
}

func (t *readableTable) NewReadHandle(objstorage.ReadBeforeSize) objstorage.ReadHandle {
	return new(objstorage.MakeNoopReadHandle(t))
}
