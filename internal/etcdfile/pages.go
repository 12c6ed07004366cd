package etcdfile

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/fnv"
	"io"
	"slices"
)

// A bbolt file consists of pages. A large page spans several. Numbers are in the machine's byte
// order. The offset of a key counts from the beginning of the element that states it. In a leaf,
// the value follows its key.
//
//	page    | id 8 B | flags 2 B | count 2 B | overflow 4 B | ... |
//	meta    | page | magic 4 B | version 4 B | page size 4 B | flags 4 B | root 16 B | freelist 8 B |
//	        | pages 8 B | transaction 8 B | FNV-1a of the fields from magic on, 8 B |
//	branch  | page | count times: key's offset 4 B, key's length 4 B, page 8 B | keys |
//	leaf    | page | count times: flags 4 B, key's offset 4 B, key's length 4 B,
//	        | value's length 4 B | keys and values |
//	bucket  | root page 8 B, 0 if the bucket's only page follows | sequence 8 B | page |
const (
	pageHeader  = 16
	elementSize = 16
	metaSize    = 64
	metaMagic   = 0xED0CDAED
	metaVersion = 2
	bucketSize  = 16

	flagBranch     = 0x01
	flagLeaf       = 0x02
	flagMeta       = 0x04
	flagFreelist   = 0x10
	flagBucketLeaf = 0x01

	noFreelist = ^uint64(0)

	// The offsets of fields in the page header.
	flagsOffset    = 8
	countOffset    = 10
	overflowOffset = 12
)

const (
	// maxPageBytes limits the memory for one page with the pages that it spans. A page spans others
	// for a record that is larger than a page. A record is at most as large as a request, which is
	// far below this limit.
	maxPageBytes = 256 << 20
	// maxDepth limits the levels of a tree. A valid tree has fewer, because each branch has at
	// least two children.
	maxDepth = 64
)

// pageChecker checks the references in a bbolt file before bbolt follows them. Each must lead to a
// page of the expected kind, no two may lead to the same page, and no record may reach beyond its
// page. bbolt maps the file into memory and does not check this, so one flipped bit could crash the
// process.
//
// It also replaces bbolt's own check and its cursors for reading a whole file. bbolt turns off
// read-ahead for its mapping (v1.5.0, bolt_unix.go), so it waits for the disk at each page that is
// not cached. Its check takes three such passes.
type pageChecker struct {
	r        io.ReaderAt
	size     int64 // the size of the file, in bytes
	pageSize int64
	end      uint64   // the number of pages in the database, including free ones; all IDs are lower
	seen     []uint64 // a bitmap with one bit for each page that is free, was read, or is spanned
	buf      []byte   // reused by readPage
	visit    visitor
	skipped  bool // the visitor has left a bucket unread
}

// visitor receives the buckets of a file in order, each followed by its records. The bytes are valid
// only within a call. Both functions may be nil.
type visitor struct {
	bucket func(name []byte) error
	record func(key, value []byte) error
}

// errSkipBucket is the result of visitor.bucket that makes checkTree leave a bucket unread.
var errSkipBucket = errors.New("skip this bucket")

// keyOrder checks that the keys of a bucket ascend during a walk through its tree.
type keyOrder struct {
	last     []byte
	inBranch bool // last is from a branch, so the first key of its child may be equal
}

// advance records the next key, and reports whether it is in order.
func (o *keyOrder) advance(key []byte, inBranch bool) bool {
	c := bytes.Compare(key, o.last)
	ok := c > 0 || c == 0 && o.inBranch
	o.last, o.inBranch = append(o.last[:0], key...), inBranch
	return ok
}

// pageError returns an error that says which page is damaged, and where.
func (p *pageChecker) pageError(id uint64, format string, args ...any) error {
	return fmt.Errorf("%w: page %d at offset %d: %s", ErrDamaged, id, int64(id)*p.pageSize,
		fmt.Sprintf(format, args...))
}

// readLayout reads the meta pages. It returns the IDs of the root page and of the page with the
// list of free pages. used is the size of the database in bytes, including its free pages. If the
// file is shorter than that, the error is ErrDamaged.
func (p *pageChecker) readLayout() (root, freelist uint64, used int64, err error) {
	if root, freelist, err = p.readMeta(); err != nil {
		return 0, 0, 0, err
	}
	used = int64(p.end) * p.pageSize
	if used > p.size {
		return 0, 0, 0, fmt.Errorf("%w: it is cut off: %d bytes of %d are there", ErrDamaged, p.size, used)
	}
	return root, freelist, used, nil
}

// checkPages checks the list of free pages, and all pages that can be reached from the root page.
// The caller must call it before bbolt reads the file, because damaged pages can crash bbolt.
//
// size is the size of the file. The result is the size of the database as the meta page states it,
// including free pages; the file may be larger. After an error, the caller must ignore the result.
func checkPages(r io.ReaderAt, size int64, pageSize int, visit visitor) (int64, error) {
	p := &pageChecker{r: r, size: size, pageSize: int64(pageSize), visit: visit}
	root, freelist, used, err := p.readLayout()
	if err != nil {
		return 0, err
	}

	p.seen = make([]uint64, p.end/64+1) // one bit for each page
	if err := p.checkMetaHeaders(); err != nil {
		return 0, err
	}

	if freelist != noFreelist {
		if err := p.checkFreelist(freelist); err != nil {
			return 0, err
		}
	}

	// The tree of the root bucket begins at depth 0, and no key precedes it.
	const inRootBucket = true
	if err := p.checkTree(root, 0, inRootBucket, &keyOrder{}); err != nil {
		return 0, err
	}

	// Without a list, all remaining pages count as free.
	for id := uint64(0); freelist != noFreelist && !p.skipped && id < p.end; id++ {
		if !p.markSeen(id) {
			return 0, p.pageError(id, "it is neither in use nor free")
		}
	}
	return used, nil
}

// readMeta reads the two meta pages and uses the newest valid one. It returns the IDs of the root
// page and of the list of free pages, and sets p.end. One damaged meta page is no error: bbolt
// writes the two alternately, so if a crash tears one, the other has the previous transaction.
func (p *pageChecker) readMeta() (root, freelist uint64, err error) {
	var newest uint64 // the highest transaction number in a valid meta page
	found := false
	for id := range int64(metaPages) {
		b := make([]byte, metaSize)
		if _, err := p.r.ReadAt(b, id*p.pageSize+pageHeader); err != nil {
			if errors.Is(err, io.EOF) {
				continue // a page that is cut off counts as damaged
			}
			return 0, 0, err
		}

		meta, valid := decodeMetaPage(b, p.pageSize)
		if !valid {
			continue
		}
		if !found || meta.transaction > newest {
			found, newest = true, meta.transaction
			root, freelist, p.end = meta.root, meta.freelist, meta.pages
		}
	}

	switch {
	case !found:
		return 0, 0, fmt.Errorf("%w: neither of its two first pages is whole", ErrDamaged)
	case p.pageSize < pageHeader+metaSize || p.pageSize > maxPageBytes:
		return 0, 0, fmt.Errorf("%w: it claims to have pages of %d bytes", ErrDamaged, p.pageSize)
	case p.end < metaPages+1 || p.end > uint64(maxFileBytes/p.pageSize):
		// A file has at least the two meta pages and a root page. The upper limit keeps the offsets
		// of pages from overflowing.
		return 0, 0, fmt.Errorf("%w: it claims to have %d pages", ErrDamaged, p.end)
	}
	return root, freelist, nil
}

// checkMetaHeaders checks the headers of the meta pages, and marks these pages as seen. A header
// never changes, so a crash cannot tear it. A page with a wrong one was overwritten, and may have
// had the newest transaction.
func (p *pageChecker) checkMetaHeaders() error {
	head := make([]byte, pageHeader)
	for id := range uint64(metaPages) {
		if _, err := p.r.ReadAt(head, int64(id)*p.pageSize); err != nil {
			return err
		}
		if binary.NativeEndian.Uint64(head) != id || binary.NativeEndian.Uint16(head[flagsOffset:]) != flagMeta {
			return p.pageError(id, "it lacks the header of a meta page")
		}
		p.markSeen(id)
	}
	return nil
}

// metaPage has the fields of a meta page that pageChecker needs.
type metaPage struct {
	root, freelist uint64 // IDs of pages
	pages          uint64 // the number of pages in use
	transaction    uint64
}

// decodeMetaPage decodes the metaSize bytes after the header of a meta page. valid is false if they
// are damaged or state another page size. The layout at the beginning of this file shows the
// offsets.
func decodeMetaPage(b []byte, pageSize int64) (meta metaPage, valid bool) {
	order := binary.NativeEndian
	magic := order.Uint32(b)
	version := order.Uint32(b[4:])
	statedPageSize := int64(order.Uint32(b[8:]))
	meta = metaPage{
		root:        order.Uint64(b[16:]),
		freelist:    order.Uint64(b[32:]),
		pages:       order.Uint64(b[40:]),
		transaction: order.Uint64(b[48:]),
	}
	checksum := order.Uint64(b[56:])

	sum := fnv.New64a()
	_, _ = sum.Write(b[:metaSize-8]) // all fields before the checksum
	return meta, magic == metaMagic && version == metaVersion && statedPageSize == pageSize && checksum == sum.Sum64()
}

// maxFileBytes limits the size of a file, so that offsets cannot overflow. bbolt's own limit is
// lower.
const maxFileBytes = 1 << 50

// markSeen marks a page as seen, and reports whether it was marked before.
func (p *pageChecker) markSeen(id uint64) bool {
	word, bit := id/64, uint64(1)<<(id%64)
	before := p.seen[word]&bit != 0
	p.seen[word] |= bit
	return before
}

// readPage reads the page that a reference leads to, together with the following pages that it
// spans. It returns an error if the header is wrong, or if an earlier reference led to one of these
// pages. The bytes are valid until the next call, and must be ignored after an error.
func (p *pageChecker) readPage(id uint64) ([]byte, error) {
	// A reference must lead past the meta pages, with which the file begins, and not past the end
	// of the database.
	if id < metaPages || id >= p.end {
		return nil, fmt.Errorf("%w: page %d is referred to, of %d pages", ErrDamaged, id, p.end)
	}

	head := slices.Grow(p.buf[:0], int(p.pageSize))[:p.pageSize]
	if _, err := p.r.ReadAt(head, int64(id)*p.pageSize); err != nil {
		return nil, err
	}
	if got := binary.NativeEndian.Uint64(head); got != id {
		return nil, p.pageError(id, "it says that it is page %d", got)
	}

	span := uint64(binary.NativeEndian.Uint32(head[overflowOffset:])) + 1 // the page itself and its overflow
	if span > p.end-id || span*uint64(p.pageSize) > maxPageBytes {
		return nil, p.pageError(id, "it claims to span %d pages", span)
	}
	for i := range span {
		if p.markSeen(id + i) {
			return nil, p.pageError(id+i, "it is referred to twice")
		}
	}

	n := int(span) * int(p.pageSize)
	p.buf = slices.Grow(head, n-len(head))[:n]
	if span == 1 {
		return p.buf, nil
	}
	_, err := p.r.ReadAt(p.buf[len(head):], int64(id+1)*p.pageSize)
	return p.buf, err
}

// checkFreelist checks the page with the list of free pages. Each listed page must lie after the
// meta pages and within the database. checkFreelist marks the free pages as seen, so that a
// reference to one is an error.
//
// After the page header, the list has the ID of each free page in 8 bytes.
func (p *pageChecker) checkFreelist(id uint64) error {
	b, err := p.readPage(id)
	if err != nil {
		return err
	}

	order := binary.NativeEndian
	if order.Uint16(b[flagsOffset:]) != flagFreelist {
		return p.pageError(id, "it is no list of free pages")
	}

	// at is the offset of the first ID. A count of 0xFFFF says that the number is too large for the
	// header. The number then takes the 8 bytes before the first ID.
	count, at := uint64(order.Uint16(b[countOffset:])), pageHeader
	if count == 0xFFFF {
		count, at = order.Uint64(b[at:]), at+8
	}
	if count > uint64(len(b)-at)/8 {
		return p.pageError(id, "it claims to list %d free pages", count)
	}

	for i := range int(count) {
		free := order.Uint64(b[at+8*i:])
		if free < metaPages || free >= p.end {
			return p.pageError(id, "it lists page %d as free, of %d pages", free, p.end)
		}
		if p.markSeen(free) {
			return p.pageError(free, "it is referred to twice")
		}
	}
	return nil
}

// checkTree checks a page and its subtree, and all buckets below it. inRootBucket says that the
// page belongs to the root bucket, in which all values are buckets.
func (p *pageChecker) checkTree(id uint64, depth int, inRootBucket bool, keys *keyOrder) error {
	if depth > maxDepth {
		return p.pageError(id, "it is %d levels deep", depth)
	}
	b, err := p.readPage(id)
	if err != nil {
		return err
	}

	// A page with children is copied, because reading them overwrites b.
	switch flags := binary.NativeEndian.Uint16(b[flagsOffset:]); flags {
	case flagBranch:
		return p.checkBranch(id, bytes.Clone(b), depth, inRootBucket, keys)
	case flagLeaf:
		if inRootBucket {
			b = bytes.Clone(b)
		}
		return p.checkLeaf(id, b, depth, inRootBucket, keys)
	default:
		return p.pageError(id, "it is neither branch nor leaf (flags %#x)", flags)
	}
}

// checkBranch checks the branch page id, whose bytes are b, and the subtrees of its children.
// The layout at the beginning of this file shows the offsets.
func (p *pageChecker) checkBranch(id uint64, b []byte, depth int, inRootBucket bool, keys *keyOrder) error {
	order := binary.NativeEndian
	count := int(order.Uint16(b[countOffset:]))
	if count == 0 || pageHeader+count*elementSize > len(b) {
		return p.pageError(id, "it claims to have %d entries", count)
	}

	for i := range count {
		at := pageHeader + i*elementSize
		keyOffset, keyLen := order.Uint32(b[at:]), order.Uint32(b[at+4:])
		key, ok := elementBytes(b, at, keyOffset, keyLen)
		if !ok {
			return p.pageError(id, "the key of entry %d lies outside of it", i)
		}
		if !keys.advance(key, true) {
			return p.pageError(id, "entry %d, key %q, is not in order", i, key)
		}
		if err := p.checkTree(order.Uint64(b[at+8:]), depth+1, inRootBucket, keys); err != nil {
			return err
		}
	}
	return nil
}

// elementBytes returns n bytes that begin offset bytes after the element at the position at. It
// returns false if b ends before.
func elementBytes(b []byte, at int, offset, n uint32) ([]byte, bool) {
	from := uint64(at) + uint64(offset)
	to := from + uint64(n)
	if to > uint64(len(b)) {
		return nil, false
	}
	return b[from:to], true
}

// checkLeaf checks the records of the leaf page id, whose bytes are b. The layout at the beginning
// of this file shows the offsets. The records of the root bucket are buckets, which it checks too.
func (p *pageChecker) checkLeaf(id uint64, b []byte, depth int, inRootBucket bool, keys *keyOrder) error {
	order := binary.NativeEndian
	count := int(order.Uint16(b[countOffset:]))
	if pageHeader+count*elementSize > len(b) {
		return p.pageError(id, "it claims to have %d records", count)
	}

	for i := range count {
		at := pageHeader + i*elementSize
		flags, keyOffset := order.Uint32(b[at:]), order.Uint32(b[at+4:])
		keyLen, valueLen := order.Uint32(b[at+8:]), order.Uint32(b[at+12:])
		key, ok := elementBytes(b, at, keyOffset, keyLen)
		if !ok || keyLen == 0 { // bbolt stores no empty keys, so a length of 0 is damage too
			return p.pageError(id, "the key of record %d lies outside of it", i)
		}
		value, ok := elementBytes(b, at, keyOffset+keyLen, valueLen) // the value follows the key
		if !ok {
			return p.pageError(id, "the value of record %d, key %q, lies outside of it", i, key)
		}

		if !keys.advance(key, false) {
			return p.pageError(id, "record %d, key %q, is not in order", i, key)
		}

		// In etcd's file, the root bucket holds only buckets, and those hold only plain records.
		if isBucket := flags&flagBucketLeaf != 0; isBucket != inRootBucket {
			return p.pageError(id, "record %d, key %q, is a bucket where a record must be, or the other way round",
				i, key)
		}

		var err error
		if inRootBucket {
			err = p.checkBucket(id, key, value, depth+1)
		} else if p.visit.record != nil {
			err = p.visit.record(key, value)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// checkBucket checks the bucket that a record on page id describes.
func (p *pageChecker) checkBucket(id uint64, name, value []byte, depth int) error {
	if len(value) < bucketSize {
		return p.pageError(id, "bucket %q has a header of %d bytes", name, len(value))
	}
	if p.visit.bucket != nil {
		if err := p.visit.bucket(name); errors.Is(err, errSkipBucket) {
			p.skipped = true
			return nil
		} else if err != nil {
			return err
		}
	}

	const inRootBucket = false
	if root := binary.NativeEndian.Uint64(value); root != 0 {
		return p.checkTree(root, depth, inRootBucket, &keyOrder{})
	}

	// The only page of a small bucket follows its header.
	b := value[bucketSize:]
	if len(b) < pageHeader || binary.NativeEndian.Uint16(b[flagsOffset:]) != flagLeaf {
		return p.pageError(id, "bucket %q has no page", name)
	}
	return p.checkLeaf(id, b, depth, inRootBucket, &keyOrder{})
}
