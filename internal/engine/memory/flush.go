package memory

import (
	"bytes"
	"errors"
	"fmt"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/slots"
	"github.com/dolmen-io/dolmen/internal/engine"
)

// Flush implements engine.Engine. It writes a checkpoint in the caller's goroutine. Concurrent
// callers share checkpoints: one that begins after a call also serves that call. A failed Flush
// loses nothing and may be repeated.
func (e *Engine) Flush() error {
	// Read the target before waiting for the token. A checkpoint that another caller writes
	// meanwhile may include it.
	want := e.current.Load().seq
	<-e.writeToken
	defer func() { e.writeToken <- struct{}{} }()

	if err := e.checkWritable("flush"); err != nil {
		return err
	}
	return e.flushUpTo(want)
}

// Compact implements engine.Compactor. It writes a full checkpoint, which replaces all earlier
// files. It does nothing if one file in the current format already has all data. It fails if the
// disk has no room for the new file beside the old ones.
func (e *Engine) Compact() error {
	<-e.writeToken
	defer func() { e.writeToken <- struct{}{} }()
	if err := e.checkWritable("compact"); err != nil {
		return err
	}

	v := e.current.Load()
	isFlushed := v.seq == e.durable.Load().seq
	hasFilesOfChanges := len(e.chain.files) > 1 // the first file is the full checkpoint
	if isFlushed && !hasFilesOfChanges && !e.chain.oldFormat {
		return nil // a new checkpoint would improve nothing
	}
	if need := e.chain.estimateFullBytes(v); !e.hasSpace(need) {
		return fmt.Errorf("memory: compact %s: there is no room for another %d bytes", e.name, need)
	}
	const full = true
	return e.writeCheckpoint(v, full)
}

// checkWritable returns the reason why the engine must not be written, if there is one. The caller
// must hold the token.
func (e *Engine) checkWritable(what string) error {
	switch {
	case e.closed.Load():
		return fmt.Errorf("memory: %s: %w", what, engine.ErrClosed)
	case e.readOnly:
		return fmt.Errorf("memory: %s: %w", what, engine.ErrReadOnly)
	}
	return nil
}

// flushUpTo writes a checkpoint, unless the last one already includes the commit with the number
// seq. The checkpoint has all data or only the changes since the last one, see
// chain.needsFullCheckpoint. The caller must hold e.writeToken.
func (e *Engine) flushUpTo(seq uint64) error {
	if e.durable.Load().seq >= seq {
		return nil
	}

	v := e.current.Load()
	full := e.chain.needsFullCheckpoint(v)

	// Without room for a full checkpoint, write only the changes. That needs an earlier file in the
	// current format.
	canWriteChanges := len(e.chain.files) > 0 && !e.chain.oldFormat
	if full && canWriteChanges && !e.hasSpace(e.chain.estimateFullBytes(v)) {
		e.log.Warn("the disk has no room for a full checkpoint; writing a checkpoint of the changes instead",
			zap.String("directory", e.name), zap.Int64("needed-bytes", e.chain.estimateFullBytes(v)+minFreeBytes))
		full = false
	}
	return e.writeCheckpoint(v, full)
}

// minFreeBytes is the free space that a full checkpoint must leave on the disk. The raft log needs
// about this much, and the member refuses writes when it finds less. A checkpoint of changes is no
// larger than the raft log that they came in, so the free space is not checked for it.
const minFreeBytes = 256 << 20

// hasSpace reports whether the disk has room for this many more bytes. If the free space is
// unknown, it reports true.
func (e *Engine) hasSpace(bytes int64) bool {
	if e.free == nil {
		return true
	}
	free, err := e.free()
	return err != nil || free >= bytes+minFreeBytes
}

// writeCheckpoint writes a checkpoint of v and makes v the durable version. If full is set, the
// checkpoint has all data and replaces the earlier files. Otherwise it has the changes since the
// last checkpoint.
func (e *Engine) writeCheckpoint(v *version, full bool) error {
	if e.awaitLog != nil {
		if err := e.awaitLog(); err != nil {
			return fmt.Errorf("memory: flush %s: %w", e.name, err)
		}
	}

	old := e.durable.Load()
	if full {
		old = nil // writeFile then writes all of v
	}

	slots.Widen()
	e.number++
	f, err := e.writeFile(v, old)
	if err != nil {
		return engine.WithAdvice(fmt.Errorf("memory: flush %s to %s: %w", e.name, checkpointName(e.number), err))
	}

	// The file and its name are durable, so GetDurable may return v and older files may be removed.
	e.durable.Store(v)

	e.dir.needed.Add(e.checkpointPath(f))
	if full {
		for _, old := range e.chain.files {
			e.dir.needed.Forget(e.checkpointPath(old))
		}

		// The old files count as extraBytes until removeObsolete has removed them.
		e.extraBytes.Add(e.chain.totalBytes())
		e.chain = chain{files: []checkpointFile{f}, contentBytes: v.size}
	} else {
		e.chain.appendFile(f)
	}
	e.chainBytes.Store(e.chain.totalBytes())
	e.fullBytes.Store(e.chain.estimateFullBytes(v))

	if err := e.removeObsolete(); err != nil {
		// The data is safe. The next flush tries again, and until then Stats includes the space.
		e.log.Warn("cannot remove old checkpoints", zap.String("directory", e.name), zap.Error(err))
		return nil
	}
	e.extraBytes.Store(0)
	return nil
}

// syncIntervalBytes is the number of bytes of a checkpoint that are written between two syncs. The
// raft log shares the disk, and its small syncs would have to wait for a sync of a gigabyte.
const syncIntervalBytes = 16 << 20

// writeFile writes the checkpoint file with the number e.number. The file has the changes from old
// to v, or all of v if old is nil. It gets its final name only when it is complete and synced.
func (e *Engine) writeFile(v, old *version) (_ checkpointFile, err error) {
	name := checkpointName(e.number)

	f, err := e.dir.Create(name + unfinishedSuffix)
	if err != nil {
		return checkpointFile{}, fmt.Errorf("create: %w", err)
	}

	// The file counts in e.extraBytes only until writeFile returns. After a success, the caller
	// adds it to e.chain, and it counts there. After an error, the file may stay on the disk
	// uncounted, until removeObsolete removes it.
	out := &meteredFile{f: f, meter: &e.extraBytes}
	defer out.subtractSize()

	checksum, err := e.encodeCheckpoint(out, v, old)
	if err != nil {
		return checkpointFile{}, errors.Join(err, f.Discard())
	}

	// encodeCheckpoint has synced the content, so a crash cannot leave a partial file under the
	// final name. The name itself is durable only after the directory is synced.
	if err := e.dir.Publish(f, name); err != nil {
		return checkpointFile{}, errors.Join(fmt.Errorf("name: %w", err), f.Close())
	}
	if err := f.Close(); err != nil {
		return checkpointFile{}, err
	}
	if err := e.dir.Sync(); err != nil {
		return checkpointFile{}, fmt.Errorf("sync the directory: %w", err)
	}
	return checkpointFile{number: e.number, checksum: checksum, size: out.written}, nil
}

// encodeCheckpoint writes the content of a checkpoint file to out and syncs it. The content is the
// changes in v since old, or all of v if old is nil. It returns the checksum of the whole file.
func (e *Engine) encodeCheckpoint(out *meteredFile, v, old *version) (checksum uint32, err error) {
	var parent checkpointFile // the file on which the changes build; zero for a full checkpoint
	if old != nil {
		parent = e.chain.lastFile()
	}

	c, err := newCheckpointWriter(out, e.number, parent)
	if err != nil {
		return 0, fmt.Errorf("write: %w", err)
	}

	// add writes one entry, and logs the progress every progressInterval.
	begun := time.Now()
	reported := begun
	add := func(key, value []byte, removed bool) error {
		if c.count%progressCheckEntries == 0 && time.Since(reported) >= progressInterval {
			reported = time.Now()
			e.log.Info("writing checkpoint",
				zap.String("directory", e.name),
				zap.String("file", checkpointName(e.number)),
				zap.Uint64("keys", c.count),
				zap.Int("keys-in-all", v.count),
				zap.Int64("bytes", out.written),
				zap.Duration("took", time.Since(begun)))
		}
		return c.add(key, value, removed)
	}

	if old != nil {
		err = v.forEachChange(old, add)
	} else {
		v.root.ascend(nil, nil, func(key, value []byte) bool {
			err = add(key, value, false)
			return err == nil
		})
	}
	if err == nil {
		err = c.writeFooter()
	}
	if err != nil {
		return 0, fmt.Errorf("write: %w", err)
	}

	if err := out.f.Sync(); err != nil {
		return 0, fmt.Errorf("sync: %w", err)
	}
	return c.checksum, nil
}

// progressCheckEntries is the number of entries between two readings of the clock.
const progressCheckEntries = 1024

// forEachChange calls fn, in ascending order, for every key that was changed or removed between old
// and v. A new key counts as changed. old is an earlier version of the same engine. If fn returns
// an error, forEachChange stops and returns that error.
//
// The two versions share all nodes below which nothing has changed. So forEachChange compares only
// the leaves that are not shared. The cost depends on the number of nodes that commits have made
// since old.
func (v *version) forEachChange(old *version, fn func(key, value []byte, removed bool) error) error {
	// Collect the leaves that only v has. This walk skips the subtrees that v shares with old, and
	// records their roots in shared. A node's gen is the seq of the version that created it.
	shared := map[*node]struct{}{}
	inNew := leafCursor{leaves: v.root.collectLeaves(nil, func(n *node) (skip bool) {
		if n.gen > old.seq { // a commit after old has made the node
			return false
		}
		shared[n] = struct{}{}
		return true
	})}

	// Collect the leaves that only old has, by skipping the same subtrees.
	inOld := leafCursor{leaves: old.root.collectLeaves(nil, func(n *node) (skip bool) {
		_, isShared := shared[n]
		return isShared
	})}

	// Move each cursor to its first entry, or to its end. The root of an empty tree is a leaf
	// without entries.
	inNew.skipEmptyLeaves()
	inOld.skipEmptyLeaves()

	// Merge both lists in key order.
	for !inNew.done() || !inOld.done() {
		order := inNew.compare(&inOld)
		var err error
		switch {
		case order > 0: // only old has the key
			err = fn(inOld.key(), nil, true)
		case order < 0: // only v has the key
			err = fn(inNew.key(), inNew.slot().valueBytes(), false)
		case inNew.slot().value != inOld.slot().value || inNew.slot().length != inOld.slot().length:
			// Both have the key, and it was overwritten. Values are immutable, so it is enough to
			// compare their addresses and lengths.
			err = fn(inNew.key(), inNew.slot().valueBytes(), false)
		}
		if err != nil {
			return err
		}

		// Advance each cursor that is at the key just handled.
		if order <= 0 {
			inNew.advance()
		}
		if order >= 0 {
			inOld.advance()
		}
	}
	return nil
}

// collectLeaves appends the leaves below n, without the subtrees for which skip returns true.
func (n *node) collectLeaves(to []*node, skip func(*node) bool) []*node {
	if skip(n) {
		return to
	}
	if n.leaf() {
		return append(to, n)
	}
	for _, c := range n.children {
		to = c.node.collectLeaves(to, skip)
	}
	return to
}

// leafCursor is a position in a list of leaves.
type leafCursor struct {
	leaves []*node
	i      int
}

func (c *leafCursor) done() bool { return len(c.leaves) == 0 }

func (c *leafCursor) key() []byte { return c.leaves[0].key(c.i) }

func (c *leafCursor) slot() slot { return c.leaves[0].slots[c.i] }

func (c *leafCursor) advance() {
	c.i++
	c.skipEmptyLeaves()
}

// skipEmptyLeaves moves the cursor to the next leaf that has an entry at its position.
func (c *leafCursor) skipEmptyLeaves() {
	for !c.done() && c.i == len(c.leaves[0].slots) {
		c.leaves, c.i = c.leaves[1:], 0
	}
}

// compare compares the keys of two cursors. At least one of them must not be at its end. The end
// counts as larger than every key.
func (c *leafCursor) compare(other *leafCursor) int {
	switch {
	case c.done():
		return 1
	case other.done():
		return -1
	}
	return bytes.Compare(c.key(), other.key())
}
