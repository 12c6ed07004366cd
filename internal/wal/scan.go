package wal

import (
	"errors"
	"fmt"
	"path/filepath"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

// Record is one record of a log on disk. Its type determines which of the pointers is set. None is
// set for the checksum record with which a segment begins.
type Record struct {
	Path   string // of the segment
	Offset int64  // in the segment, at which the record begins
	Bytes  int    // the size of the content

	Metadata   *Metadata
	Checkpoint *Checkpoint
	HardState  *raftpb.HardState
	Entry      *raftpb.Entry

	// Checksum is the content of a checksum record: the running checksum of the log before this
	// segment.
	Checksum uint32
}

// TypeName returns the type of the record, in etcd's words.
func (r Record) TypeName() string {
	switch {
	case r.Metadata != nil:
		return "metadata"
	case r.Checkpoint != nil:
		return "snapshot"
	case r.HardState != nil:
		return "state"
	case r.Entry != nil:
		return "entry"
	}
	return "crc"
}

// String describes the record and its position, for error texts.
func (r Record) String() string {
	name := r.TypeName()
	switch {
	case r.Entry != nil:
		name = fmt.Sprintf("entry %d of term %d", r.Entry.GetIndex(), r.Entry.GetTerm())
	case r.Checkpoint != nil:
		name = fmt.Sprintf("snapshot record of index %d", r.Checkpoint.Index)
	case r.HardState != nil:
		name = fmt.Sprintf("state with commit index %d", r.HardState.GetCommit())
	}
	return fmt.Sprintf("%s at offset %d of %s", name, r.Offset, filepath.Base(r.Path))
}

// SegmentFile is a segment of a log.
type SegmentFile struct {
	Path  string
	Bytes int64
}

// SegmentFiles returns the segments of the log in dir, oldest first.
func SegmentFiles(fsys files.System, dir string) ([]SegmentFile, error) {
	all, err := findFilledSegments(fsys, dir)
	if err != nil {
		return nil, err
	}

	found := make([]SegmentFile, 0, len(all))
	for _, s := range all {
		path := filepath.Join(dir, s.name)
		info, err := fsys.Stat(path)
		if err != nil {
			return nil, err
		}
		found = append(found, SegmentFile{Path: path, Bytes: info.Size()})
	}
	return found, nil
}

// Scan reads the log in dir from its beginning and calls fn for each record, until fn returns an
// error. It writes nothing, takes no lock, and has one record at a time in memory. If a crash has
// cut a write short, torn is the place where the valid records end. Scan uses only the options
// Files and Copied.
//
// Errors: *CorruptionError, which wraps ErrCorrupt, for the first damaged record; the error of fn;
// those of the file system. A log that is being written to may look damaged at its end.
func Scan(dir string, opts Options, fn func(Record) error) (torn *TornWrite, err error) {
	opts = Options{Files: opts.Files, Copied: opts.Copied}.withDefaults()
	all, err := listSegments(opts.Files, dir)
	if err != nil {
		return nil, err
	}

	w := newWalker(dir, all, opts)
	var fnErr error
	var hasMetadata, hasCheckpoint bool
	end, err := w.walk(func(at recordPos, rec record) error {
		r, err := decodeRecord(w.segmentPath(int(at.segment)), at.offset, rec)
		if err != nil {
			return err
		}
		hasMetadata, hasCheckpoint = hasMetadata || r.Metadata != nil, hasCheckpoint || r.Checkpoint != nil
		fnErr = fn(r)
		return fnErr
	})

	// fnErr comes first, because walk reports an error of its callback as damage.
	switch {
	case fnErr != nil:
		return nil, fnErr
	case err != nil:
		return nil, err
	case !hasMetadata || !hasCheckpoint:
		// An intact log has its metadata and a checkpoint, even after a crash: the first segment
		// gets its name only after both were synced, and the log keeps them when it deletes
		// segments.
		return nil, w.corruptionError(len(all)-1, end.offset,
			errors.New("the log ends without the metadata of its member, or without a snapshot record to read from"))
	case end.torn:
		return &TornWrite{Path: end.path, Offset: end.offset}, nil
	}
	return nil, nil
}

// decodeRecord decodes the content of a record. The result shares no memory with rec.
func decodeRecord(path string, offset int64, rec record) (Record, error) {
	r := Record{Path: path, Offset: offset, Bytes: len(rec.data)}
	var err error
	switch rec.kind {
	case crcType:
		r.Checksum = rec.crc
	case metadataType:
		var md Metadata
		md, err = decodeMetadata(rec.data)
		r.Metadata = &md
	case snapshotType:
		var checkpoint Checkpoint
		checkpoint, err = decodeCheckpoint(rec.data)
		r.Checkpoint = &checkpoint
	case stateType:
		r.HardState = &raftpb.HardState{}
		err = proto.Unmarshal(rec.data, r.HardState)
	case entryType:
		r.Entry, err = decodeEntry(rec.data)
	default:
		return Record{}, fmt.Errorf("the record is of type %d, which is not known", rec.kind)
	}
	if err != nil {
		return Record{}, fmt.Errorf("the checksum is right but the content cannot be read: %w", err)
	}
	return r, nil
}

func decodeMetadata(data []byte) (Metadata, error) {
	var md etcdserverpb.Metadata
	err := proto.Unmarshal(data, &md)
	return Metadata{NodeID: md.GetNodeID(), ClusterID: md.GetClusterID()}, err
}

// decodeCheckpoint decodes a checkpoint from its protobuf form, a walpb.Snapshot.
func decodeCheckpoint(data []byte) (m Checkpoint, err error) {
	err = decodeFields(data, []*uint64{1: &m.Index, 2: &m.Term}, 0, nil)
	return m, err
}

// decodeEntry decodes an entry and copies its data. It does not use package proto, because a start
// may decode hundreds of thousands of entries. decodeEntry allocates twice for each, package proto
// five times. After an error, the returned entry is incomplete and must not be used.
func decodeEntry(data []byte) (*raftpb.Entry, error) {
	e := &struct { // the entry together with the values to which its fields point
		raftpb.Entry
		kind        raftpb.EntryType
		term, index uint64
	}{}

	// The fields of raftpb.Entry are 1 for the type, 2 for the term, 3 for the index and 4 for the
	// data.
	for b := data; len(b) > 0; {
		num, typ, tagLen := protowire.ConsumeTag(b)
		n := -1 // the length of the field's value; negative if the field is unknown or damaged
		switch {
		case tagLen < 0: // the tag is damaged
		case num == 1 && typ == protowire.VarintType:
			var v uint64
			v, n = protowire.ConsumeVarint(b[tagLen:])
			e.kind = raftpb.EntryType(v)
			e.Type = &e.kind
		case num == 2 && typ == protowire.VarintType:
			e.term, n = protowire.ConsumeVarint(b[tagLen:])
			e.Term = &e.term
		case num == 3 && typ == protowire.VarintType:
			e.index, n = protowire.ConsumeVarint(b[tagLen:])
			e.Index = &e.index
		case num == 4 && typ == protowire.BytesType:
			var v []byte
			v, n = protowire.ConsumeBytes(b[tagLen:])
			e.Data = append(make([]byte, 0, len(v)), v...)
		}

		// If the field is unknown or damaged, decode the whole entry again with package proto. It
		// accepts unknown fields, which a later version may have written, and reports damage.
		if n < 0 {
			var other raftpb.Entry
			return &other, proto.Unmarshal(data, &other)
		}
		b = b[tagLen+n:]
	}
	return &e.Entry, nil
}
