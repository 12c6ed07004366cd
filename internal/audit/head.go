package audit

import (
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"strings"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

// Saved is what a member keeps about its audit log in its data directory. With it the chain goes on
// if the log cannot be read back, and lines that are removed while the member is stopped leave a
// gap.
type Saved struct {
	// Head is the last line that was written, in the form of Head.String. Unless Closed is set,
	// the log may have later lines that were written just before a crash.
	Head string `json:"head"`
	// Path is the file of the log, "" for standard output.
	Path string `json:"path"`
	// Closed says that the member has closed the log, and Off that it recorded nothing then.
	Closed bool `json:"closed"`
	Off    bool `json:"off"`
}

// resumeChain decides where the hash chain continues when a member opens its audit log. It returns
// the line to which the first new line links, and the marks by which that new line reports a crash
// of the previous run.
//
// There are two sources. saved is the record in the data directory. last is the last line found in
// the log's output, zero if there is none or the output cannot be read.
func resumeChain(saved Saved, last Head) (Head, marks) {
	head, err := ParseHead(saved.Head)
	hasSavedHead, hasLastLine := err == nil, last.Sequence != 0
	switch {
	case !hasSavedHead && !hasLastLine:
		// There is no earlier line, so a new chain begins.
		return Head{Chain: fmt.Sprintf("%0*x", chainDigits, rand.Uint64())}, marks{}
	case !hasSavedHead:
		// The data directory is new, and the log has outlived the old one.
		return last, marks{}
	case last.Chain != head.Chain:
		// The output ends in another chain, is empty, or cannot be read back. So only the saved
		// head is known. After a crash it may be some lines too old, and their numbers then repeat.
		return head, marks{AfterCrash: !saved.Closed, MayRepeat: !saved.Closed}
	case last.Sequence > head.Sequence:
		// The output has newer lines than the saved head, so the run before has crashed.
		return last, marks{AfterCrash: true}
	}

	// Usually the saved head is the last line of the output. Otherwise the output has lost its last
	// lines. Continuing from the saved head then leaves a gap in the numbers, which shows the loss.
	return head, marks{AfterCrash: !saved.Closed}
}

// headFile is the file with a Saved. The log overwrites it after each write, without a sync. So it
// survives a kill, and may be out of date after a power cut.
type headFile struct {
	fsys files.System // nil if the head is not saved
	path string
	file files.File // nil before the first save
	size int        // the length of the file; after a failed write, the file may be shorter
}

// save replaces the content of the file. It creates the file if necessary, and does not sync it.
func (h *headFile) save(s Saved) error {
	if h.fsys == nil { // this log does not save its head
		return nil
	}
	if h.file == nil {
		file, err := h.fsys.OpenFile(h.path, os.O_WRONLY|os.O_CREATE, files.FileMode)
		if err != nil {
			return err
		}
		info, err := file.Stat()
		if err != nil {
			return errors.Join(err, file.Close())
		}
		h.file, h.size = file, int(info.Size())
	}

	// If the old content is longer, the new one is padded with spaces. So a single write replaces
	// all of it, and the file need not be truncated. h.size is set even if the write fails, because
	// a partial write may have made the file longer.
	content, _ := json.Marshal(s) // strings always encode
	content = append(content, strings.Repeat(" ", max(h.size-len(content), 0))...)
	h.size = len(content)
	_, err := h.file.WriteAt(content, 0)
	return err
}

// close makes the file durable and closes it.
func (h *headFile) close() error {
	if h.file == nil {
		return nil
	}
	return errors.Join(h.file.Sync(), h.file.Close())
}
