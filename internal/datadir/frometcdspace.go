package datadir

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"strings"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/units"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// spaceAfterConversion returns the space that is left when a member has begun to write to etcd's
// raft log, and by how many bytes the log has grown by then. It does not count a future import.
func (d *Directory) spaceAfterConversion() (space files.Space, logGrowth int64, err error) {
	// The member prepares a spare segment in place of etcd's.
	segment := d.logOptions().SegmentBytes
	logGrowth = segment + d.measureFirstCut(segment)
	for _, spare := range d.findSpareSegments() {
		logGrowth -= spare.Size()
	}
	space, err = d.spaceAfter(logGrowth)
	return space, logGrowth, err
}

// measureFirstCut returns the bytes that the raft log gains if the first write begins a new
// segment, and otherwise 0. That happens on a small volume, where etcd's segments are larger than
// Dolmen's.
func (d *Directory) measureFirstCut(segmentBytes int64) int64 {
	if segmentBytes >= wal.DefaultSegmentBytes {
		return 0
	}

	// The import reports a damaged log. The end of a log that is being written looks like that of a
	// copy.
	var last wal.Record
	_, _ = wal.Scan(d.logDir, wal.Options{Files: d.Files, Copied: true}, func(r wal.Record) error {
		last = r
		return nil
	})
	end := last.Offset + int64(last.Bytes)
	info, err := d.Files.Stat(last.Path)
	if err != nil || end < segmentBytes {
		return 0
	}
	return segmentBytes - (info.Size() - end) // the unused rest of the old segment is freed
}

// findSpareSegments returns the files that etcd has allocated for its next segment. etcd removes
// them only at a clean stop. The result is empty if the directory cannot be read.
func (d *Directory) findSpareSegments() (spares []fs.FileInfo) {
	entries, _ := d.Files.ReadDir(d.logDir)
	for _, e := range entries {
		if info, err := e.Info(); err == nil && info.Mode().IsRegular() && strings.HasSuffix(e.Name(), ".tmp") {
			spares = append(spares, info)
		}
	}
	return spares
}

// removeSpareSegments frees the space of the spare segments of an etcd member that has ended.
func (d *Directory) removeSpareSegments() (err error) {
	for _, spare := range d.findSpareSegments() {
		err = errors.Join(err, d.Files.Remove(filepath.Join(d.logDir, spare.Name())))
	}
	return err
}

// checkRoomToServe returns files.ErrNoRoom if the member would refuse writes after the conversion.
func (d *Directory) checkRoomToServe() error {
	if space, _, err := d.spaceAfterConversion(); err == nil && space.IsLow() {
		return d.noRoomError()
	}
	return nil
}

// checkRoomToImport returns files.ErrNoRoom if further bytes of the import would fill the volume.
// It demands less than checkRoomToServe, because compactions take space for a moment.
func (d *Directory) checkRoomToImport(bytes int64) error {
	if space, err := d.Options.Space(); err == nil && !space.FitsData(bytes) {
		return d.noRoomError()
	}
	return nil
}

func (d *Directory) noRoomError() error {
	space, _ := d.Options.Space() // the caller has just read it
	return fmt.Errorf("%w: the member in %s needs room for a copy of etcd's database, and %s more to accept writes; "+
		"enlarge the volume, or compact and defragment etcd first", files.ErrNoRoom, d.DataDir,
		units.FormatBytes(space.Reserve+d.logOptions().SegmentBytes))
}
