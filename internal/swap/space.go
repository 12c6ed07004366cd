package swap

import (
	"errors"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/files"
	"github.com/dolmen-io/dolmen/internal/units"
)

func isNoRoom(err error) bool { return errors.Is(err, files.ErrNoRoom) }

// recordSpace compares the free space with the most that a takeover needs.
func (r *Report) recordSpace(dir *datadir.EtcdDirectory) {
	free, needed := units.FormatBytes(dir.FreeBytes), units.FormatBytes(dir.NeededBytes)
	switch {
	case slices.ContainsFunc(dir.Problems, isNoRoom): // that problem has the figures
	case dir.FreeBytes < 0:
		r.record(checkSpace, Unchecked, "the free space is unknown; make sure that a copy of the database (%s) fits",
			units.FormatBytes(dir.DatabaseBytes))
	case dir.FreeBytes < dir.NeededBytes:
		r.record(checkSpace, Unchecked, "%s are free, and the swap needs up to %s, depending on how well the data "+
			"compresses; free more space", free, needed)
	default:
		r.record(checkSpace, OK, "%s are free, and the swap needs up to %s", free, needed)
	}
}

// mayHaveRoomAfterStop reports whether a full disk may no longer be full when etcd has stopped.
// etcd preallocates its next log segment, and deletes that file at a clean stop.
func mayHaveRoomAfterStop(o datadir.Options) bool {
	freed := freedDisk{System: o.Files}
	entries, _ := o.Files.ReadDir(datadir.WALDir(o.DataDir, o.WALDir)) // after an error, nothing counts
	for _, e := range entries {
		if info, err := e.Info(); err == nil && strings.HasSuffix(e.Name(), ".tmp") {
			freed.bytes += info.Size()
		}
	}

	o.Files = freed
	space, err := o.Space()
	return err == nil && space.Free >= datadir.RoomToServe(space)
}

// freedDisk is a file system that reports more free space than it has.
type freedDisk struct {
	files.System
	bytes int64
}

// Space implements files.System.
func (d freedDisk) Space(dir string) (size, free int64, err error) {
	size, free, err = d.System.Space(dir)
	return size, free + d.bytes, err
}
