package etcdfile

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"os"
)

// Peek reads the database of an etcd member without taking its lock, so that member may be running.
// The result has only the versions, the position in the raft log, the members and Size. The error
// is ErrVersion if a member cannot start with this version of the database.
func Peek(ctx context.Context, path string) (_ *Contents, err error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer func() { err = wrapPath(path, errors.Join(err, f.Close())) }()

	// bbolt reuses the pages of a transaction only after a later one has written a meta page. So a
	// read is consistent if the meta pages have not changed meanwhile.
	for ctx.Err() == nil {
		before, err := readMetaPages(f)
		if err != nil {
			return nil, err
		}
		c, readErr := peekOnce(ctx, f, int64(len(before)/metaPages))
		after, err := readMetaPages(f)
		if err != nil {
			return nil, err
		}
		if bytes.Equal(before, after) {
			return c, readErr
		}
	}
	return nil, ctx.Err()
}

// maxPageSize is far above the page size of any machine.
const maxPageSize = 1 << 20

// readMetaPages returns the bytes of both meta pages.
func readMetaPages(r io.ReaderAt) ([]byte, error) {
	head := make([]byte, pageHeader+metaSize)
	if _, err := r.ReadAt(head, 0); err != nil && !errors.Is(err, io.EOF) {
		return nil, err
	}
	pageSize := int(binary.NativeEndian.Uint32(head[pageHeader+8:]))
	if pageSize < sectorSize || pageSize > maxPageSize {
		pageSize = os.Getpagesize() // the first page is damaged, but the second may be valid
	}

	pages := make([]byte, metaPages*pageSize)
	if _, err := r.ReadAt(pages, 0); err != nil && !errors.Is(err, io.EOF) {
		return nil, err
	}
	return pages, nil
}

// peekOnce is one attempt of Peek. A concurrent write can make the file look damaged.
func peekOnce(ctx context.Context, f *os.File, pageSize int64) (*Contents, error) {
	info, err := f.Stat()
	if err != nil {
		return nil, err
	}
	p := &pageChecker{r: f, size: info.Size(), pageSize: pageSize}
	root, _, used, err := p.readLayout()
	if err != nil {
		return nil, err
	}
	p.seen = make([]uint64, p.end/64+1)

	buckets := map[string][]byte{}
	const inRootBucket = true
	err = p.visitTree(root, 0, inRootBucket, func(name, value []byte) error {
		buckets[string(name)] = bytes.Clone(value)
		return nil
	})
	if err != nil {
		return nil, err
	}

	s := newScanner(ctx, used)
	for _, kind := range allBuckets() {
		value := buckets[kind.name]
		isWanted := kind.name == bucketMeta || kind.name == "cluster" || kind.name == "members"
		if !isWanted || value == nil {
			continue
		}
		if err := p.visitBucket(value, func(k, v []byte) error { return s.scanRecord(kind, k, v) }); err != nil {
			return nil, err
		}
	}

	c := &s.contents
	if err := errors.Join(c.checkFormatVersion(), c.CheckClusterVersion()); err != nil {
		return nil, err
	}
	return c, nil
}

// visitBucket calls fn for each record of a bucket, which is given by its checked record in the
// root bucket.
func (p *pageChecker) visitBucket(record []byte, fn func(key, value []byte) error) error {
	if root := binary.NativeEndian.Uint64(record); root != 0 {
		const inRootBucket = false
		return p.visitTree(root, 0, inRootBucket, fn)
	}
	return visitLeaf(record[bucketSize:], fn)
}

// visitTree checks a page and its subtree, and calls fn for each record. Unlike checkTree, it does
// not descend into buckets. key and value are valid only within the call.
func (p *pageChecker) visitTree(id uint64, depth int, inRootBucket bool, fn func(key, value []byte) error) error {
	if depth > maxDepth {
		return p.pageError(id, "it is %d levels deep", depth)
	}
	b, err := p.readPage(id)
	if err != nil {
		return err
	}

	if binary.NativeEndian.Uint16(b[flagsOffset:]) == flagLeaf {
		if _, err := p.checkLeaf(id, b, inRootBucket, new([]byte)); err != nil {
			return err
		}
		return visitLeaf(b, fn)
	}

	children, err := p.checkBranch(id, b)
	if err != nil {
		return err
	}
	for _, child := range children {
		if err := p.visitTree(child, depth+1, inRootBucket, fn); err != nil {
			return err
		}
	}
	return nil
}

// visitLeaf calls fn for each record of a page that checkLeaf has accepted.
func visitLeaf(b []byte, fn func(key, value []byte) error) error {
	order := binary.NativeEndian
	for i := range int(order.Uint16(b[countOffset:])) {
		at := pageHeader + i*elementSize
		keyOffset, keyLen, valueLen := order.Uint32(b[at+4:]), order.Uint32(b[at+8:]), order.Uint32(b[at+12:])
		key, _ := elementBytes(b, at, keyOffset, keyLen)
		value, _ := elementBytes(b, at, keyOffset+keyLen, valueLen)
		if err := fn(key, value); err != nil {
			return err
		}
	}
	return nil
}
