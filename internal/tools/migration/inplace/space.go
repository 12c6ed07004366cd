package inplace

import (
	"errors"
	"slices"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/units"
	"github.com/dolmen-io/dolmen/internal/datadir"
)

func isNoRoom(err error) bool { return errors.Is(err, files.ErrNoRoom) }

// recordSpace compares the free space with the most that a conversion needs.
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
