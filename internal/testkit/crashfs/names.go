package crashfs

import (
	"io/fs"
	"math/bits"
	"slices"
	"strings"
)

// node is a file or a directory.
type node struct {
	dir  bool
	perm fs.FileMode
	// names are the entries of a directory as processes see them, durable those that are on the
	// disk.
	names, durable names
	content
	opens    int
	locked   bool
	unlinked bool
}

// names is a directory's list of entries, sorted by name.
type names []entry

type entry struct {
	name string
	node *node
}

func (n names) search(name string) (int, bool) {
	return slices.BinarySearchFunc(n, name, func(e entry, name string) int { return strings.Compare(e.name, name) })
}

func (n names) find(name string) *node {
	if i, found := n.search(name); found {
		return n[i].node
	}
	return nil
}

// set makes a name stand for a node, or removes it if that is nil.
func (n *names) set(name string, to *node) {
	i, found := n.search(name)
	switch {
	case to == nil && found:
		*n = slices.Delete(*n, i, i+1)
	case to == nil:
	case found:
		(*n)[i].node = to
	default:
		*n = slices.Insert(*n, i, entry{name, to})
	}
}

// change is one change of names, which survives a power cut as a whole or not at all. A rename has
// two parts.
type change struct {
	parts   []part
	durable bool
}

// part sets the file or directory of a name, or removes the name if to is nil.
type part struct {
	dir  *node
	name string
	to   *node
}

// changeNames changes names.
func (f *FS) changeNames(parts ...part) {
	for _, p := range parts {
		p.dir.names.set(p.name, p.to)
	}
	f.mu.pending = append(f.mu.pending, change{parts: parts})
}

// syncNames makes the pending changes of a directory durable, with all changes that must have come
// before them.
func (f *FS) syncNames(dir *node) {
	touched := []*node{dir}
	later := false // whether a later change becomes durable
	for i := range slices.Backward(f.mu.pending) {
		c := &f.mu.pending[i]
		c.durable = later && f.opts.Ordered ||
			slices.ContainsFunc(c.parts, func(p part) bool { return slices.Contains(touched, p.dir) })
		if !c.durable {
			continue
		}
		later = true
		for _, p := range c.parts {
			if !slices.Contains(touched, p.dir) {
				touched = append(touched, p.dir)
			}
		}
	}
	left := f.mu.pending[:0]
	for _, c := range f.mu.pending {
		if !c.durable {
			left = append(left, c)
			continue
		}
		for _, p := range c.parts {
			p.dir.durable.set(p.name, p.to)
		}
	}
	clear(f.mu.pending[len(left):])
	f.mu.pending = left
}

// survivors builds the file system that a power cut leaves.
type survivors struct {
	chance func() bool
	// names are those of directories with surviving changes.
	names map[*node]names
}

// replayChanges lets some of the pending changes survive. Without order, a change is lost with an
// earlier one of the same name or file.
func (s *survivors) replayChanges(pending []change, ordered bool) {
	lostNames, lostNodes := map[part]bool{}, map[*node]bool{}
	for _, c := range pending {
		lost := slices.ContainsFunc(c.parts, func(p part) bool {
			return lostNames[part{dir: p.dir, name: p.name}] || p.to != nil && lostNodes[p.to]
		})
		if lost || !s.chance() {
			if ordered {
				return
			}
			for _, p := range c.parts {
				lostNames[part{dir: p.dir, name: p.name}] = true
				if p.to != nil {
					lostNodes[p.to] = true
				}
			}
			continue
		}
		for _, p := range c.parts {
			all, changed := s.names[p.dir]
			if !changed {
				all = slices.Clone(p.dir.durable)
			}
			all.set(p.name, p.to)
			s.names[p.dir] = all
		}
	}
}

// copyNode returns a node as it is after the power cut, with all below it.
func (s *survivors) copyNode(n *node) *node {
	after := &node{dir: n.dir, perm: n.perm}
	if !n.dir {
		after.disk = n.survivingBytes(s.chance)
		after.data = slices.Clone(after.disk)
		after.minSize = len(after.disk)
		return after
	}
	all, changed := s.names[n]
	if !changed {
		all = n.durable
	}
	after.names = make(names, len(all))
	for i, e := range all {
		after.names[i] = entry{e.name, s.copyNode(e.node)}
	}
	after.durable = slices.Clone(after.names)
	return after
}

// totalBytes returns the size of all files below a node.
func (n *node) totalBytes() (bytes int64) {
	for _, e := range n.names {
		bytes += e.node.totalBytes()
	}
	return bytes + int64(len(n.data))
}

func (n *node) writeBack(chance func() bool) {
	for _, e := range n.names {
		e.node.writeBack(chance)
	}
	if !n.dir {
		n.content.writeBack(chance)
	}
}

// sectorSize is the unit that disks write as a whole.
const sectorSize = 512

// content holds the bytes of a file twice: as processes see them, and as they are on the disk.
type content struct {
	data, disk []byte
	// dirty has a bit for each sector of data that was written since the last sync.
	dirty []uint64
	// minSize is the smallest size since the last sync. Of the bytes on the disk only those below
	// it are still part of the file.
	minSize int
}

// resizeBytes changes the size. New bytes are zeros.
func resizeBytes(b []byte, size int) []byte {
	if size <= len(b) {
		return b[:size]
	}
	before := len(b)
	b = slices.Grow(b, size-before)[:size]
	clear(b[before:])
	return b
}

func (c *content) truncate(size int) {
	c.data = resizeBytes(c.data, size)
	c.minSize = min(c.minSize, size)
	for i := sectorCount(size); i < len(c.dirty)*64; i++ {
		c.dirty[i/64] &^= 1 << (i % 64)
	}
}

func sectorCount(size int) int { return (size + sectorSize - 1) / sectorSize }

func (c *content) write(p []byte, at int) {
	if end := at + len(p); end > len(c.data) {
		c.data = resizeBytes(c.data, end)
	}
	copy(c.data[at:], p)
	for i := at / sectorSize; i < sectorCount(at+len(p)); i++ {
		for i/64 >= len(c.dirty) {
			c.dirty = append(c.dirty, 0)
		}
		c.dirty[i/64] |= 1 << (i % 64)
	}
}

// dirtySectors calls fn with the bounds of each sector that was written since the last sync.
func (c *content) dirtySectors(fn func(from, to int)) {
	for i, word := range c.dirty {
		for ; word != 0; word &= word - 1 {
			from := (i*64 + bits.TrailingZeros64(word)) * sectorSize
			fn(from, min(from+sectorSize, len(c.data)))
		}
	}
}

// sync writes all bytes to the disk.
func (c *content) sync() {
	c.disk = resizeBytes(c.disk[:min(len(c.disk), c.minSize)], len(c.data))
	c.dirtySectors(func(from, to int) { copy(c.disk[from:to], c.data[from:to]) })
	c.markClean()
}

// markClean marks all sectors as clean without writing them.
func (c *content) markClean() {
	clear(c.dirty)
	c.minSize = len(c.data)
}

// writeBack writes the size and some of the dirty sectors to the disk.
func (c *content) writeBack(chance func() bool) {
	if !chance() {
		return
	}
	c.disk = resizeBytes(c.disk[:min(len(c.disk), c.minSize)], len(c.data))
	c.minSize = len(c.data)
	c.dirtySectors(func(from, to int) {
		if chance() {
			copy(c.disk[from:to], c.data[from:to])
			c.dirty[from/sectorSize/64] &^= 1 << (from / sectorSize % 64)
		}
	})
}

// survivingBytes returns the bytes that a power cut leaves. A sector that is lost has its old
// content, or zeros where the file was shorter.
func (c *content) survivingBytes(chance func() bool) []byte {
	if c.minSize < len(c.disk) && !chance() {
		return slices.Clone(c.disk) // it was truncated after the last sync, and that is lost with what followed
	}
	left := slices.Clone(c.disk[:min(len(c.disk), c.minSize)])
	c.dirtySectors(func(from, to int) {
		if !chance() {
			return
		}
		if to > len(left) {
			left = resizeBytes(left, to)
		}
		copy(left[from:to], c.data[from:to])
	})
	if len(left) < len(c.data) && chance() {
		left = resizeBytes(left, len(c.data))
	}
	return left
}
