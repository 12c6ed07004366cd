package etcdfile

import (
	"bytes"
	"encoding/binary"
	"errors"
	"io"
	"os"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

// The database that a conversion leaves behind is valid, but lacks all later writes. It gets a mark
// inside the file, so that copies have the mark too.
//
// The mark is a line of text in the second sector of the first meta page, which bbolt fills with
// zeros and never reads. So the file keeps its size and its hash, and a torn write cannot damage
// it. If etcd runs on the file again, bbolt rewrites that page, which removes the mark.
const (
	outdatedOffset = sectorSize
	outdatedPrefix = "outdated: Dolmen has replaced this database, which was last written at "
)

// MarkOutdated marks the database at path as replaced by an engine. It leaves the file alone if it
// is marked already, or is not a member's database.
func MarkOutdated(fsys files.System, path string) (err error) {
	info, err := fsys.Stat(path)
	if err != nil {
		return err
	}
	head, err := readHead(fsys, path)
	if err != nil || head == nil {
		return err
	}
	hasTrailer := info.Size()%sectorSize != 0 // the mark would invalidate a snapshot's checksum
	if hasTrailer || len(bytes.Trim(head[outdatedOffset:], "\x00")) > 0 {
		return nil
	}

	f, err := fsys.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	mark := outdatedPrefix + info.ModTime().UTC().Format(time.RFC3339) + "\n"
	if _, err := f.WriteAt([]byte(mark), outdatedOffset); err != nil {
		return err
	}
	return errors.Join(f.SetModTime(info.ModTime()), f.Sync())
}

// OutdatedSince reports whether path is a readable file that MarkOutdated has marked, and when etcd
// last wrote to it.
func OutdatedSince(fsys files.System, path string) (since time.Time, isOutdated bool) {
	head, err := readHead(fsys, path)
	if err != nil || head == nil {
		return time.Time{}, false
	}
	line, _, _ := bytes.Cut(head[outdatedOffset:], []byte("\n"))
	text, hasPrefix := bytes.CutPrefix(line, []byte(outdatedPrefix))
	since, err = time.Parse(time.RFC3339, string(text))
	return since, hasPrefix && err == nil
}

// readHead returns a file's bytes up to the end of the sector for the mark, or nil if the file is not
// bbolt's.
func readHead(fsys files.System, path string) (_ []byte, err error) {
	head := make([]byte, outdatedOffset+sectorSize)
	info, err := fsys.Stat(path)
	if err != nil || !info.Mode().IsRegular() || info.Size() < int64(len(head)) {
		return nil, err
	}

	f, err := fsys.OpenFile(path, os.O_RDONLY, 0)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	if _, err := io.ReadFull(f, head); err != nil || binary.NativeEndian.Uint32(head[pageHeader:]) != metaMagic {
		return nil, err
	}
	return head, nil
}
