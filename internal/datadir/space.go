package datadir

import (
	"cmp"
	"errors"
	"fmt"
	"path/filepath"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/units"
	"github.com/dolmen-io/dolmen/internal/engine"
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

	// flushShare divides the size of a segment. A flush of the engine needs less than half a
	// segment, because memtables are smaller.
	flushShare = 2
)

// segmentBytes returns the size of the log's segments on a volume.
func segmentBytes(volume int64) int64 {
	return min(max(volume/segmentShare, minSegmentBytes), wal.DefaultSegmentBytes)
}

// volume has the size and the free space of a volume, in bytes.
type volume struct{ size, free int64 }

// unlimitedBytes stands for the size and the free space of a volume that reports neither.
const unlimitedBytes = 1 << 61

// readVolumes measures the volumes of the engine and of the raft log. If only one of them reports
// its size, the other counts as unlimited. If neither does, the error is errors.ErrUnsupported.
func (o Options) readVolumes() (data, log volume, err error) {
	var dataErr, logErr error
	data.size, data.free, dataErr = o.Files.Space(MemberDir(o.DataDir))
	log.size, log.free, logErr = o.Files.Space(WALDir(o.DataDir, o.WALDir))

	unlimited := volume{unlimitedBytes, unlimitedBytes}
	switch {
	case errors.Is(dataErr, errors.ErrUnsupported):
		return unlimited, log, logErr
	case errors.Is(logErr, errors.ErrUnsupported):
		return data, unlimited, dataErr
	}
	return data, log, cmp.Or(dataErr, logErr)
}

// Space returns the free disk space for the engine and the raft log, and the reserve that must stay
// free. If the two are on different volumes, the result describes the volume that has less left
// above its reserve. The error is errors.ErrUnsupported if neither volume reports its size.
func (o Options) Space() (files.Space, error) { return o.spaceAfter(0) }

// spaceAfter returns the result of Space after the raft log has grown by a number of bytes, which
// may be negative.
func (o Options) spaceAfter(logGrowth int64) (files.Space, error) {
	dataDir, logDir := MemberDir(o.DataDir), WALDir(o.DataDir, o.WALDir)
	dataVolume, logVolume, err := o.readVolumes()
	if err != nil {
		return files.Space{}, err
	}
	dataSize, dataFree := dataVolume.size, dataVolume.free
	logSize, logFree := logVolume.size, logVolume.free

	// The directories count as one volume if they report the same size, and also the same free
	// space or the same device. Each of these two tests can miss a shared volume: a write between
	// the measurements changes the free space, and subvolumes of btrfs are different devices.
	// Directories whose quotas give them different sizes count as two volumes.
	oneVolume := dataSize == logSize && (dataFree == logFree || o.onSameDevice(dataDir, logDir))
	logFree -= logGrowth
	if oneVolume {
		dataFree -= logGrowth
	}

	// Old segments of the log can be deleted only after a flush of the engine. So a flush is due
	// each time the log has grown by one segment, as sized for the smaller volume.
	flushBytes := min(segmentBytes(dataSize), segmentBytes(logSize))

	// The engine's volume counts as full if a flush may not fit.
	roomForFlush := segmentBytes(dataSize) / flushShare
	dataFull := dataFree < roomForFlush

	// Describe the two directories separately. The engine reserves the size of one segment for its
	// flushes. Only data has ExportBytes: exports (files that are being sent to members or clients)
	// are in the data directory, so their removal frees no space on a separate volume of the log.
	data := files.Space{
		Free:        dataFree,
		Reserve:     segmentBytes(dataSize),
		ExportBytes: o.exportBytes(),
		FlushBytes:  flushBytes,
		DataFull:    dataFull,
	}
	log := files.Space{
		Free:       logFree,
		Reserve:    reservedSegments * segmentBytes(logSize),
		FlushBytes: flushBytes,
		DataFull:   dataFull,
	}

	if oneVolume {
		data.Free = min(dataFree, logFree)
		data.Reserve += log.Reserve
		data.DataLow = data.IsLow()
		return data, nil
	}

	// The volumes differ. DataLow describes the engine's volume, whichever result is returned.
	data.DataLow = data.IsLow()
	log.DataLow = data.DataLow

	// Return the volume with less room above its reserve. Exports will soon be removed, so their
	// space counts as free.
	logAboveReserve := log.Free - log.Reserve
	dataAboveReserve := data.Free + data.ExportBytes - data.Reserve
	if logAboveReserve < dataAboveReserve {
		log.DataFree, log.DataReserve = data.Free, data.Reserve
		return log, nil
	}
	return data, nil
}

// IsSpaceScarce reports whether either volume is known to have less than twice its reserve.
func (o Options) IsSpaceScarce() bool {
	space, spaceErr := o.Space() // it has the sum of both reserves if there is one volume
	data, log, err := o.readVolumes()
	return spaceErr == nil && err == nil && (space.Free < 2*space.Reserve ||
		data.free < 2*segmentBytes(data.size) || log.free < 2*reservedSegments*segmentBytes(log.size))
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
	bytes, _ = o.DirSize(ExportDir(o.DataDir)) // 0 if it cannot be read
	return bytes
}

// CheckRoom returns files.ErrNoRoom if a temporary copy of the data in dir would not leave enough
// space for writes. recordBytes is the size of the records in the copy.
func CheckRoom(fsys files.System, dir string, recordBytes int64) error {
	size, free, err := fsys.Space(dir)
	if errors.Is(err, errors.ErrUnsupported) {
		return nil // the free space is unknown, so let the caller try
	}
	if err != nil {
		return err
	}

	// The file is a little larger than its records, because its pages are not completely filled.
	if need := recordBytes + recordBytes/4 + (1+reservedSegments)*segmentBytes(size)/files.FullShare; free < need {
		return fmt.Errorf(
			"%w: %s has %s free, and the copy needs %s more; make room, have the member compact its "+
				"history first, or take the copy from another member", files.ErrNoRoom, filepath.Clean(dir),
			units.FormatBytes(free), units.FormatBytes(need-free))
	}
	return nil
}

// LimitToRoom returns a view of an empty engine for filling it with a copy of the data. Before each
// commit it calls checkRoom with the bytes that must still be written, and returns its error. So a
// copy gives up before the volume is full, but needs only the space that it takes when compressed.
func LimitToRoom(eng engine.Engine, checkRoom func(bytes int64) error) engine.Engine {
	stable, ok := eng.(engine.StableScanner)
	return &limitedEngine{Engine: eng, checkRoom: checkRoom, writesAtFlush: ok && stable.StableScan()}
}

// limitedEngine is the result of LimitToRoom.
type limitedEngine struct {
	engine.Engine
	checkRoom func(bytes int64) error

	// writesAtFlush is true if the engine keeps all batches in memory. unwritten is then their
	// size.
	writesAtFlush bool
	unwritten     int64
}

// BeginLoad implements engine.Loader.
func (e *limitedEngine) BeginLoad() engine.Load {
	if load := engine.BeginLoad(e.Engine); load != nil {
		return &limitedLoad{Load: load, checkRoom: e.checkRoom}
	}
	return nil
}

// loadCheckBytes is the size of the records for which a load checks the room at a time.
const loadCheckBytes = 4 << 20

// limitedLoad is the load of a limitedEngine.
type limitedLoad struct {
	engine.Load
	checkRoom func(bytes int64) error
	unchecked int64 // the size of the records since the last check
}

// Put implements engine.Load.
func (l *limitedLoad) Put(key, value []byte) error {
	if l.unchecked += int64(len(key) + len(value)); l.unchecked >= loadCheckBytes {
		if err := l.checkRoom(l.unchecked); err != nil {
			return err
		}
		l.unchecked = 0
	}
	return l.Load.Put(key, value)
}

// Commit implements engine.Engine.
func (e *limitedEngine) Commit(b *engine.Batch) error {
	bytes := e.unwritten + int64(b.DataSize())
	if err := e.checkRoom(bytes); err != nil {
		return err
	}
	if e.writesAtFlush {
		e.unwritten = bytes
	}
	return e.Engine.Commit(b)
}
