//go:build rocksdb

package rocksdb

// #include <stdlib.h>
// #include "retain.h"
import "C"

import (
	"os"
	"path/filepath"
	"strings"
	"sync"
	"unsafe"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

// neededFiles follows the files that a restart needs: the directory, CURRENT, the manifest and the
// tables. The file system in retain.cc queues the files that RocksDB creates and gives up, and each
// check first reads that queue. RocksDB removes none of them itself, so a missing one is a loss.
type neededFiles struct {
	set *files.Needed

	mu    sync.Mutex      // keeps the changes in order
	queue *C.dolmen_files // nil after close
}

// newNeededFiles begins with the files in dir. The database must not be open yet.
func newNeededFiles(dir string, queue *C.dolmen_files) *neededFiles {
	n := &neededFiles{set: files.NewNeeded(files.OS()), queue: queue}
	n.set.Update = n.update
	n.set.Hold(dir)
	n.set.Expect(filepath.Join(dir, currentFile))

	entries, _ := os.ReadDir(dir) // RocksDB lists the directory too, and reports the error
	for _, entry := range entries {
		n.need(filepath.Join(dir, entry.Name()))
	}
	return n
}

// NeededFiles returns the files that a restart needs, or nil if the engine is not that of a running
// member.
func (e *Engine) NeededFiles() *files.Needed {
	if e.files == nil {
		return nil
	}
	return e.files.needed.set
}

// need records a table or a manifest. RocksDB appends to a manifest, so a copy cannot replace it.
func (n *neededFiles) need(path string) {
	isManifest := strings.HasPrefix(filepath.Base(path), "MANIFEST-")
	switch {
	case isManifest && files.Exists(files.OS(), path):
		n.set.Hold(path)
	case isManifest, filepath.Ext(path) == ".sst":
		n.set.Expect(path)
	}
}

// update applies the queued changes.
func (n *neededFiles) update() {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.queue == nil {
		return
	}

	for text := C.dolmen_files_changed(n.queue); text != nil; text = C.dolmen_files_changed(n.queue) {
		change := C.GoString(text)
		C.free(unsafe.Pointer(text))
		if path := filepath.Clean(change[1:]); change[0] == '+' {
			n.need(path)
		} else {
			n.set.Forget(path)
		}
	}
}

// remove removes a file that RocksDB has given up. The check forgets that file first. While needed
// files are gone, remove does nothing, because the path may lead to a file of other data.
func (n *neededFiles) remove(path string) error {
	if isGone := n.set.Check() != nil; isGone {
		return nil
	}
	return os.Remove(path)
}

// close must be called before the queue is freed.
func (n *neededFiles) close() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.queue = nil
	n.set.Close()
}
