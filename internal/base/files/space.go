package files

import "errors"

// ErrNoRoom says that the disk is too full for a copy of the data.
var ErrNoRoom = errors.New("the disk is too full for a copy of the data")

// FullShare divides the reserve. A disk is full if less than half of the reserve is free, because
// the next segment of the raft log and a flush may then not fit. A temporary copy of the data must
// also leave half of the reserve free.
const FullShare = 2

// Space describes the free disk space for a member's data. Sizes are in bytes.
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

	// FreeInodes is the number of files that the fuller volume can still hold, and InodeReserve the
	// number that must stay free. Both are 0 if no volume has such a limit.
	FreeInodes, InodeReserve int64

	// Obstacle keeps the member from storing data, however much is free. It is nil, or wraps
	// ErrGone or ErrUnwritable.
	Obstacle error
}

// LacksInodes reports whether fewer inodes than their reserve are free.
func (s Space) LacksInodes() bool { return s.FreeInodes < s.InodeReserve }

// IsLow reports whether less than the reserve is free. Another member should then lead, because a
// member stops if it cannot write its raft log.
func (s Space) IsLow() bool { return s.Free+s.ExportBytes < s.Reserve || s.LacksInodes() || s.IsFull() }

// IsFull reports whether the next segment of the raft log and a flush may not fit. The member then
// accepts no more data.
func (s Space) IsFull() bool {
	return s.Free < s.Reserve/FullShare || s.FreeInodes < s.InodeReserve/FullShare || s.Obstacle != nil
}

// FitsData reports whether the given number of bytes can be written to the data directory without
// filling a volume. It is false if the volume of the raft log is full already.
func (s Space) FitsData(bytes int64) bool { return !s.IsFull() && bytes <= s.DataRoom() }

// DataRoom returns the number of bytes after which the volume of the data directory is full. It is
// negative if the volume is full already.
func (s Space) DataRoom() int64 {
	if s.DataReserve > 0 {
		return s.DataFree - s.DataReserve/FullShare
	}
	return s.Free - s.Reserve/FullShare
}
