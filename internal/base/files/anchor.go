package files

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"syscall"
)

// ErrGone says that a file of a running member was deleted, moved away or replaced.
var ErrGone = errors.New("was deleted or replaced")

// Anchor remembers which file a path has led to. A process can still write and sync an open file
// that was deleted, so only a look at the path reveals the loss. The file must stay open, because
// some file systems renumber closed files. The zero value is never gone.
type Anchor struct {
	path string
	info fs.FileInfo // may be nil with acceptsCopy

	// acceptsCopy says that only the absence of a file counts. The file may then be closed.
	acceptsCopy bool
}

// NewAnchor returns the anchor of the file that is at a path now.
func NewAnchor(fsys System, path string) Anchor {
	info, err := fsys.Stat(path)
	if err != nil {
		return Anchor{}
	}
	return Anchor{path: path, info: info}
}

// Check returns ErrGone if the path leads to no file, or to another one. A failure to look, such as
// an I/O error, proves neither, and gives nil.
func (a Anchor) Check(fsys System) error {
	if a.path == "" {
		return nil
	}
	info, err := fsys.Stat(a.path)
	if isAbsent(err) || err == nil && !a.acceptsCopy && a.differsFrom(info) {
		return fmt.Errorf("%s %w", a.path, ErrGone)
	}
	return nil
}

// differsFrom reports whether info is known to describe another file.
func (a Anchor) differsFrom(info fs.FileInfo) bool {
	_, hasIdentity := a.info.Sys().(*syscall.Stat_t)
	return hasIdentity && !os.SameFile(a.info, info)
}

// isAbsent reports whether the error of Stat proves that there is no file. ENOTDIR says that a
// parent is a file.
func isAbsent(err error) bool {
	return errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ENOTDIR)
}
