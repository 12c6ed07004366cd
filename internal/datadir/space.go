package datadir

import (
	"fmt"
	"path/filepath"

	"github.com/dolmen-io/dolmen/internal/files"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// The reserve is the disk space that should stay free for the raft log and for flushes of the
// engine. Usually it is 192 MB: two log segments of 64 MB each, and the size of one segment for
// flushes. A volume below one GiB has smaller segments and a smaller reserve.
const (
	// segmentShare limits a segment to a sixteenth of its volume. A log usually has about seven
	// segments.
	segmentShare    = 16
	minSegmentBytes = 1 << 20

	// reservedSegments is the number of segments for which the volume of the raft log must have
	// room: the next one, and one for the entries that arrive before the member refuses writes.
	reservedSegments = 2

	// fullShare divides the reserve. A disk is full if less than half of the reserve is free,
	// because the next segment and a flush may then not fit. A temporary copy of the data must also
	// leave half of the reserve free.
	fullShare = 2

	// flushShare divides the size of a segment. A flush of the engine needs less than half a
	// segment, because memtables are smaller.
	flushShare = 2
)

// Space describes the free disk space for the data. Sizes are in bytes.
type Space struct {
	// Free is the free space, and Reserve the space that must stay free. If the engine and the raft
	// log are on different volumes, both values are those of the volume that has less left above
	// its reserve.
	Free, Reserve int64

	// DataFree and DataReserve are the values of the engine's volume if Free and Reserve are those
	// of the raft log's volume. Otherwise they are 0.
	DataFree, DataReserve int64

	// DataLow says that IsLow is true for the volume of the engine, even if Free and Reserve are
	// those of the raft log's volume.
	DataLow bool

	// DataFull says that the volume of the engine may have no room for a flush.
	DataFull bool

	// ExportBytes is the size of the temporary files that are being sent to members or clients.
	// They will soon be removed.
	ExportBytes int64

	// FlushBytes is the size of a segment. The engine must be flushed each time the log has grown
	// by this many bytes, because old segments can be deleted only after a flush.
	FlushBytes int64
}

// IsLow reports whether less than the reserve is free. Another member should then lead, because a
// member stops if it cannot write its raft log.
func (s Space) IsLow() bool { return s.Free+s.ExportBytes < s.Reserve || s.IsFull() }

// IsFull reports whether the next segment of the raft log and a flush may not fit. The member then
// accepts no more data.
func (s Space) IsFull() bool { return s.Free < s.Reserve/fullShare }

// FitsData reports whether the given number of bytes can be written to the data directory without
// filling a volume. It is false if the volume of the raft log is full already.
func (s Space) FitsData(bytes int64) bool {
	data := Space{Free: s.Free - bytes, Reserve: s.Reserve}
	if s.DataReserve > 0 {
		data = Space{Free: s.DataFree - bytes, Reserve: s.DataReserve}
	}
	return !s.IsFull() && !data.IsFull()
}

// segmentBytes returns the size of the log's segments on a volume.
func segmentBytes(volume int64) int64 {
	return min(max(volume/segmentShare, minSegmentBytes), wal.DefaultSegmentBytes)
}

// Space returns the free space for the engine and the raft log, which may be on different volumes.
// The error is errors.ErrUnsupported on systems that do not report the free space.
func (o Options) Space() (Space, error) {
	dataDir, logDir := MemberDir(o.DataDir), WALDir(o.DataDir, o.WALDir)
	size, free, err := o.Files.Space(dataDir)
	if err != nil {
		return Space{}, err
	}
	logSize, logFree, err := o.Files.Space(logDir)
	if err != nil {
		return Space{}, err
	}

	flushBytes := min(segmentBytes(size), segmentBytes(logSize))
	dataFull := free < segmentBytes(size)/flushShare
	data := Space{
		Free:        free,
		Reserve:     segmentBytes(size),
		ExportBytes: o.exportBytes(),
		FlushBytes:  flushBytes,
		DataFull:    dataFull,
	}
	log := Space{
		Free:       logFree,
		Reserve:    reservedSegments * segmentBytes(logSize),
		FlushBytes: flushBytes,
		DataFull:   dataFull,
	}

	// Both directories are on one volume if the sizes are equal, and either the free space or the
	// device is equal too. The device can differ, because subvolumes of btrfs are different
	// devices. The free space can differ, because something was written between the two
	// measurements. Quotas can give directories of one device different sizes; they then count as
	// two volumes.
	if size == logSize && (free == logFree || o.onSameDevice(dataDir, logDir)) {
		data.Free = min(free, logFree)
		data.Reserve += log.Reserve
		data.DataLow = data.IsLow()
		return data, nil
	}

	// Of two volumes, report the one that has less left above its reserve.
	data.DataLow = data.IsLow()
	log.DataLow = data.DataLow
	if log.Free-log.Reserve < data.Free+data.ExportBytes-data.Reserve {
		log.DataFree, log.DataReserve = data.Free, data.Reserve
		return log, nil
	}
	return data, nil
}

// onSameDevice reports whether two directories are on the same device. It is false if that is not
// known.
func (o Options) onSameDevice(a, b string) bool {
	first, err := o.Files.Stat(a)
	if err != nil {
		return false
	}
	second, err := o.Files.Stat(b)
	return err == nil && files.OnSameDevice(first, second)
}

// exportBytes returns the total size of the temporary files that are being sent.
func (o Options) exportBytes() (bytes int64) {
	entries, err := o.Files.ReadDir(ExportDir(o.DataDir))
	if err != nil {
		return 0 // there are none
	}
	for _, e := range entries {
		if info, err := e.Info(); err == nil {
			bytes += info.Size()
		}
	}
	return bytes
}

// CheckRoom returns ErrNoRoom if a temporary copy of the data in dir would not leave enough space
// for writes. recordBytes is the size of the records in the copy.
func CheckRoom(fsys files.System, dir string, recordBytes int64) error {
	size, free, err := fsys.Space(dir)
	if err != nil {
		return err
	}

	// The file is a little larger than its records, because its pages are not completely filled.
	if need := recordBytes + recordBytes/4 + (1+reservedSegments)*segmentBytes(size)/fullShare; free < need {
		return fmt.Errorf(
			"%w: %s has %d bytes free, the copy takes %d with what must stay free; make room, have the member compact its "+
				"history first, or take the copy from another member", ErrNoRoom, filepath.Clean(dir), free, need)
	}
	return nil
}
