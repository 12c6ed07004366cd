package etcdfile

import (
	"bytes"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/release"
	"github.com/dolmen-io/dolmen/internal/engine"
)

// A snapshot that a client saves from a running member names the member's version, in the sector
// after the mark of an outdated database. As with that mark, bbolt never reads it, no hash of the
// data covers it, and it is gone when etcd has run on the file.
const (
	savedOffset = outdatedOffset + sectorSize
	savedPrefix = "saved from Dolmen "
)

// clientView is the result of ForClient.
type clientView struct{ engine.Snapshot }

// ForClient returns a view whose database file names the version of this program, see SavedFrom. sn
// must have the present data of a running member.
func ForClient(sn engine.Snapshot) engine.Snapshot { return clientView{sn} }

// markSaved writes the version into the first page of a file, if view is from ForClient.
func markSaved(page []byte, view engine.Snapshot) {
	if _, isForClient := view.(clientView); isForClient {
		copy(page[savedOffset:], savedPrefix+release.Number+"\n")
	}
}

// SavedFrom returns the version of the member from which the snapshot at path was saved. It is
// empty for etcd, for builds before 1.0, and for all other or unreadable files.
func SavedFrom(fsys files.System, path string) string {
	head, err := readHead(fsys, path)
	if err != nil || head == nil {
		return ""
	}
	line, _, _ := bytes.Cut(head[savedOffset:], []byte("\n"))
	if version, isMarked := bytes.CutPrefix(line, []byte(savedPrefix)); isMarked {
		return string(version)
	}
	return ""
}
