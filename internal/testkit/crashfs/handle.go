package crashfs

import (
	"errors"
	"io"
	"io/fs"
	"path"
	"syscall"
	"time"
)

// handle is an open file.
type handle struct {
	fs      *FS
	node    *node
	name    string
	process int
	offset  int
	reads   bool
	writes  bool
	appends bool
	locks   bool
	written bool
	closed  bool
}

// beginOp is called before each operation, with the file system locked.
func (h *handle) beginOp(op Op) error {
	if h.closed || h.process != h.fs.mu.process {
		return pathError(op, h.name, fs.ErrClosed)
	}
	if op == OpRead && !h.reads || !op.IsReadOnly() && op != OpSync && op != OpClose && !h.writes {
		if op == OpTruncate {
			return pathError(op, h.name, syscall.EINVAL)
		}
		return pathError(op, h.name, syscall.EBADF)
	}
	return h.fs.beginOp(op, h.name)
}

// Name implements files.File.
func (h *handle) Name() string { return h.name }

// Read implements files.File.
func (h *handle) Read(p []byte) (int, error) {
	h.fs.mu.Lock()
	defer h.fs.mu.Unlock()
	n, err := h.readLocked(p, h.offset)
	h.offset += n
	return n, err
}

// ReadAt implements files.File.
func (h *handle) ReadAt(p []byte, at int64) (int, error) {
	h.fs.mu.Lock()
	defer h.fs.mu.Unlock()
	n, err := h.readLocked(p, int(at))
	if err == nil && n < len(p) {
		err = io.EOF
	}
	return n, err
}

func (h *handle) readLocked(p []byte, at int) (int, error) {
	if err := h.beginOp(OpRead); err != nil {
		return 0, err
	}
	if h.node.dir {
		return 0, pathError(OpRead, h.name, syscall.EISDIR)
	}
	if at >= len(h.node.data) && len(p) > 0 {
		return 0, io.EOF
	}
	return copy(p, h.node.data[min(at, len(h.node.data)):]), nil
}

// Write implements files.File.
func (h *handle) Write(p []byte) (int, error) {
	h.fs.mu.Lock()
	defer h.fs.mu.Unlock()
	if h.appends {
		h.offset = len(h.node.data)
	}
	n, err := h.writeLocked(p, h.offset)
	h.offset += n
	return n, err
}

// WriteAt implements files.File.
func (h *handle) WriteAt(p []byte, at int64) (int, error) {
	h.fs.mu.Lock()
	defer h.fs.mu.Unlock()
	if h.appends {
		return 0, errAppends
	}
	return h.writeLocked(p, int(at))
}

// errAppends has the text of package os.
var errAppends = errors.New("invalid use of WriteAt on file opened with O_APPEND")

// writeLocked writes as much of p as there is room for.
func (h *handle) writeLocked(p []byte, at int) (n int, err error) {
	if err := h.beginOp(OpWrite); err != nil {
		return 0, err
	}
	if grown := at + len(p) - len(h.node.data); grown > 0 {
		room := h.fs.roomFor(grown)
		if room < grown {
			err = pathError(OpWrite, h.name, syscall.ENOSPC)
			p = p[:max(0, len(p)-(grown-room))]
			if len(p) == 0 {
				return 0, err
			}
		}
		h.fs.mu.used += int64(max(0, at+len(p)-len(h.node.data)))
	}
	h.written = true
	h.node.write(p, at)
	return len(p), err
}

// roomFor returns how many of some bytes more there is room for.
func (f *FS) roomFor(bytes int) int {
	if f.opts.Size == 0 {
		return bytes
	}
	return int(max(0, min(int64(bytes), f.opts.Size-f.mu.used)))
}

// Stat implements files.File.
func (h *handle) Stat() (fs.FileInfo, error) {
	h.fs.mu.Lock()
	defer h.fs.mu.Unlock()
	if err := h.beginOp(OpStat); err != nil {
		return nil, err
	}
	return h.node.info(path.Base(h.name)), nil
}

// SetModTime implements files.File. Files have no times here.
func (h *handle) SetModTime(time.Time) error { return nil }

// Truncate implements files.File. The bytes of a file that it extends count as used.
func (h *handle) Truncate(size int64) error { return h.resize(OpTruncate, int(size)) }

// Preallocate implements files.File.
func (h *handle) Preallocate(size int64) error { return h.resize(OpPreallocate, int(size)) }

func (h *handle) resize(op Op, size int) error {
	h.fs.mu.Lock()
	defer h.fs.mu.Unlock()
	if err := h.beginOp(op); err != nil {
		return err
	}
	grown := size - len(h.node.data)
	switch {
	case grown < 0 && op == OpPreallocate:
		return nil
	case grown > 0 && h.fs.roomFor(grown) < grown:
		return pathError(op, h.name, syscall.ENOSPC)
	}
	h.fs.mu.used += int64(grown)
	h.node.truncate(size)
	return nil
}

// Sync implements files.File.
func (h *handle) Sync() error {
	h.fs.mu.Lock()
	defer h.fs.mu.Unlock()
	if err := h.beginOp(OpSync); err != nil {
		if !h.closed && h.process == h.fs.mu.process && !h.fs.mu.ended {
			h.node.markClean()
		}
		return err
	}
	if !h.fs.opts.DropSyncs {
		h.node.sync()
	}
	return nil
}

// SyncData implements files.File.
func (h *handle) SyncData() error { return h.Sync() }

// Close implements files.File. It can fail only for a file that was written. The file is closed all
// the same.
func (h *handle) Close() error {
	h.fs.mu.Lock()
	defer h.fs.mu.Unlock()
	if h.closed || h.process != h.fs.mu.process {
		return pathError(OpClose, h.name, fs.ErrClosed)
	}
	var err error
	if h.written {
		err = h.beginOp(OpClose)
	}
	h.closed = true
	if h.locks {
		h.node.locked = false
	}
	if h.node.opens--; h.node.opens == 0 && h.node.unlinked {
		h.fs.mu.used -= int64(len(h.node.data))
	}
	return err
}
