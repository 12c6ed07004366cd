package files

import (
	"maps"
	"slices"
	"sync"
)

// looksPerCheck is the number of closed files at which one Needed.Check looks.
const looksPerCheck = 32

// Needed is a changing set of files that a restart needs. Its owner adds a file after creating it,
// and forgets it before removing it, so a missing file is always the work of somebody else.
//
// Any goroutine may use it. A nil Needed has no files and accepts none.
type Needed struct {
	// Update, if it is not nil, runs before each check. It serves an owner that has to ask which
	// files were created. It must be set before other goroutines use the set.
	Update func()

	fsys System

	mu    sync.Mutex
	files map[string]*neededFile // by path; nil after Close
	held  []*neededFile          // those of files that are open
	due   []*neededFile          // those that have not had their turn in this round
	lost  *neededFile            // the one that the last check has missed
}

type neededFile struct {
	Anchor
	open File // nil if any file at the path will do
}

// NewNeeded returns an empty set.
func NewNeeded(fsys System) *Needed { return &Needed{fsys: fsys, files: map[string]*neededFile{}} }

// Add adds a file that a copy may replace. It ignores a file that does not exist.
func (n *Needed) Add(path string) {
	if n != nil {
		n.store(path, NewAnchor(n.fsys, path), nil)
	}
}

// Expect is Add for a file that is known to have existed. If it is missing already, it is gone.
func (n *Needed) Expect(path string) {
	if n != nil {
		n.store(path, Anchor{path: path}, nil)
	}
}

// Hold is Add for a file or directory that must stay the same one. Needed keeps it open, as Anchor
// demands.
func (n *Needed) Hold(path string) {
	if n == nil {
		return
	}
	f, err := Open(n.fsys, path)
	if err != nil {
		f = nil // its absence can still be noticed
	}
	n.store(path, NewAnchor(n.fsys, path), f)
}

func (n *Needed) store(path string, anchor Anchor, open File) {
	f := &neededFile{anchor, open}
	f.acceptsCopy = open == nil

	n.mu.Lock()
	defer n.mu.Unlock()
	n.forgetLocked(path)
	if n.files == nil {
		f.close()
		return
	}
	if n.files[path] = f; open != nil {
		n.held = append(n.held, f)
	}
}

func (f *neededFile) close() {
	if f.open != nil {
		_ = f.open.Close() // nothing was written to it
	}
}

// Forget takes a file out of the set, if it is there.
func (n *Needed) Forget(path string) {
	if n == nil {
		return
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.forgetLocked(path)
}

func (n *Needed) forgetLocked(path string) {
	if f := n.files[path]; f != nil {
		delete(n.files, path)
		n.held = slices.DeleteFunc(n.held, func(other *neededFile) bool { return other == f })
		f.close()
	}
}

// Close forgets all files, and accepts no further ones.
func (n *Needed) Close() {
	if n == nil {
		return
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, f := range n.held {
		f.close()
	}
	n.files, n.held, n.due = nil, nil, nil
}

// Check returns ErrGone if a file is gone. It looks at the held files, and in turn at looksPerCheck
// of the others. After a loss, the error ends only when all files are there.
func (n *Needed) Check() error {
	if n == nil {
		return nil
	}
	if n.Update != nil {
		n.Update()
	}

	turn, lost := n.nextTurn()
	if lost != nil {
		if err := n.look(lost); err != nil {
			return err
		}
		n.mu.Lock()
		turn = slices.Collect(maps.Values(n.files))
		n.mu.Unlock()
	}
	for _, f := range turn {
		if err := n.look(f); err != nil {
			return err
		}
	}

	n.mu.Lock()
	defer n.mu.Unlock()
	if n.lost == lost { // another goroutine may have found a loss meanwhile
		n.lost = nil
	}
	return nil
}

// nextTurn returns the files for a check, and the one that was missed last.
func (n *Needed) nextTurn() (turn []*neededFile, lost *neededFile) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if len(n.due) == 0 {
		n.due = slices.Collect(maps.Values(n.files))
	}
	count := min(len(n.due), looksPerCheck)
	turn, n.due = slices.Concat(n.held, n.due[:count]), n.due[count:]
	return turn, n.lost
}

// look checks one file, and records its loss.
func (n *Needed) look(f *neededFile) error {
	err := f.Check(n.fsys)
	if err == nil {
		return nil
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.files[f.path] != f { // the owner has forgotten it, and may have removed it
		return nil
	}
	n.lost = f
	return err
}
