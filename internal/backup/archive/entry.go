package archive

import (
	"bytes"
	"encoding/binary"
	"hash/crc32"
	"slices"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// Entry is an applied raft entry without login tokens and passwords.
type Entry struct {
	Index, Term uint64
	Type        raftpb.EntryType // EntryNormal or EntryConfChange
	Data        []byte

	// Revision is that of the store after this entry. It is 0 if it is not known: the entry was
	// recovered from the raft log after a crash.
	Revision int64

	// Time is when the entry was applied, to the millisecond. It never runs backwards in a
	// timeline. For an entry that is applied again after a crash, it can be the time at which the
	// raft log was last written before the crash.
	Time time.Time
}

// Fields of etcd's InternalRaftRequest.
const (
	fieldAlarm          = 10
	fieldAuthenticate   = 1012
	fieldUserAdd        = 1100
	fieldChangePassword = 1103
)

// Scrub returns the data of a normal entry without secrets, so that it may leave the member. A
// login becomes an entry without data, which does nothing. Hashes of passwords stay, because a
// restored cluster needs them. The result may share the memory of data.
//
// The chunks of a standby's copy lose their data too, because a full snapshot takes their place.
func Scrub(data []byte) []byte {
	if site.IsEntry(data) && decodeSiteEntry(data).Kind == site.Chunk {
		return nil
	}
	if !hasField(data, fieldAuthenticate, fieldUserAdd, fieldChangePassword) {
		return data
	}

	var request pb.InternalRaftRequest
	if err := proto.Unmarshal(data, &request); err != nil {
		return data // an entry of etcd 2, which has no users
	}
	if request.Authenticate != nil {
		return nil
	}

	// Old versions of etcd wrote passwords into the log. The state machine uses only the hashes.
	if request.GetAuthUserAdd().GetPassword() == "" && request.GetAuthUserChangePassword().GetPassword() == "" {
		return data
	}
	if request.AuthUserAdd != nil {
		request.AuthUserAdd.Password = ""
	}
	if request.AuthUserChangePassword != nil {
		request.AuthUserChangePassword.Password = ""
	}

	scrubbed, err := proto.Marshal(&request)
	if err != nil {
		return nil // this cannot happen, because the request was decoded before
	}
	return scrubbed
}

// hasField reports whether an encoded request has one of the given fields.
// It reads only the field numbers, so that the frequent writes of keys need not be decoded. It
// returns false if it meets malformed data before it finds one of these fields.
func hasField(data []byte, fields ...protowire.Number) bool {
	for len(data) > 0 {
		number, kind, tagBytes := protowire.ConsumeTag(data)
		if tagBytes < 0 {
			return false
		}
		if slices.Contains(fields, number) {
			return true
		}

		valueBytes := protowire.ConsumeFieldValue(number, kind, data[tagBytes:])
		if valueBytes < 0 {
			return false
		}
		data = data[tagBytes+valueBytes:]
	}
	return false
}

// decodeSiteEntry returns the zero entry for other data.
func decodeSiteEntry(data []byte) site.Entry {
	e, _ := site.DecodeEntry(data)
	return e
}

// InstallsCopy reports whether the entry may replace all data of a standby. It cannot be replayed.
func (e *Entry) InstallsCopy() bool {
	return site.IsEntry(e.Data) && decodeSiteEntry(e.Data).Kind == site.Install
}

// IsChange reports whether the entry may change the result of a restore. Entries without data do
// not. Nor does the record in which even an idle standby keeps marking the position of its source.
func (e *Entry) IsChange() bool {
	// Only a standby has a mark. Thousands of records may wait, so they are not decoded.
	s := decodeSiteEntry(e.Data)
	isMark := s.Kind == site.SetRecord && bytes.Contains(s.Body, []byte(`"mark":{`))
	return len(e.Data) > 0 && !isMark
}

// Mark returns the position of a standby's source that the entry records, or zero.
func (e *Entry) Mark() site.Mark {
	if s := decodeSiteEntry(e.Data); s.Kind == site.SetRecord {
		if r, err := site.DecodeRecord(s.Body); err == nil {
			return r.Following.Mark
		}
	}
	return site.Mark{}
}

// Position returns the position after the entry.
func (e *Entry) Position() Position {
	return Position{Index: e.Index, Term: e.Term, Revision: e.Revision, Time: e.Time}
}

// EntryChecksum returns the CRC-32C of index, term, type and data of an entry. It identifies the
// entry on each member, also after a restart.
func EntryChecksum(e *Entry) uint32 {
	var fixed [17]byte
	binary.LittleEndian.PutUint64(fixed[:], e.Index)
	binary.LittleEndian.PutUint64(fixed[8:], e.Term)
	fixed[16] = byte(e.Type)
	return crc32.Update(crc32.Checksum(fixed[:], castagnoli), castagnoli, e.Data)
}

// IsUnique reports whether no other cluster has an entry with this checksum. Members give each
// request and each membership change an ID. Entries without an ID can be equal in several clusters:
// the empty entry with which a leader begins its term, logins, which are archived without data, and
// the membership changes with which a cluster begins.
func (e *Entry) IsUnique() bool {
	entry, err := state.NewEntry(e.Index, e.Term, e.Type, e.Data)
	return err == nil && len(e.Data) > 0 && (entry.ConfChange == nil || entry.ConfChange.GetId() != 0)
}

// castagnoli is read only.
var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// fixedBytes is the size of an encoded entry without its data.
const fixedBytes = 4*8 + 1

// decode decodes b, the body of a record, into the entry. The entry's data shares the memory of b.
// decode returns false if b is too short.
func (e *Entry) decode(b []byte) bool {
	if len(b) < fixedBytes {
		return false
	}
	number := func(i int) uint64 { return binary.LittleEndian.Uint64(b[8*i:]) }
	*e = Entry{
		Index: number(0), Term: number(1), Revision: int64(number(2)), Time: time.UnixMilli(int64(number(3))).UTC(),
		Type: raftpb.EntryType(b[fixedBytes-1]), Data: b[fixedBytes:],
	}
	return true
}

const (
	// prefixBytes is the size of the prefix of each record: its length and its CRC-32C, 4 bytes
	// each.
	prefixBytes = 8

	// RecordBytes is the size of an entry's record without the data of the entry.
	RecordBytes = prefixBytes + fixedBytes
)

// AppendRecord appends the record of an entry to b: length and checksum of the encoded entry, and
// then the encoded entry. Segments and the spools of members consist of such records.
func AppendRecord(b []byte, e *Entry) []byte {
	begin := len(b)
	b = append(b, make([]byte, prefixBytes)...)
	for _, n := range [...]uint64{e.Index, e.Term, uint64(e.Revision), uint64(e.Time.UnixMilli())} {
		b = binary.LittleEndian.AppendUint64(b, n)
	}
	b = append(append(b, byte(e.Type)), e.Data...)
	sealRecord(b[begin:])
	return b
}

// AppendRecords appends the records of entries.
func AppendRecords(b []byte, entries []Entry) []byte {
	for i := range entries {
		b = AppendRecord(b, &entries[i])
	}
	return b
}

// sealRecord sets the prefix of a record.
func sealRecord(record []byte) {
	body := record[prefixBytes:]
	binary.LittleEndian.PutUint32(record, uint32(len(body)))
	binary.LittleEndian.PutUint32(record[4:], crc32.Checksum(body, castagnoli))
}

// RecordSize returns the size of the entry's record.
func (e *Entry) RecordSize() int { return RecordBytes + len(e.Data) }

// DecodeRecord decodes the first record of b, whose memory the entry shares. size is 0 if there is
// no valid record.
func DecodeRecord(b []byte) (e Entry, size int) {
	e, size = SplitRecord(b)
	if size == 0 || crc32.Checksum(b[prefixBytes:size], castagnoli) != binary.LittleEndian.Uint32(b[4:]) {
		return Entry{}, 0
	}
	return e, size
}

// SplitRecord is DecodeRecord without the verification of the checksum. It is for records that were
// not read from a file.
func SplitRecord(b []byte) (e Entry, size int) {
	if len(b) < RecordBytes {
		return e, 0
	}
	length := int64(binary.LittleEndian.Uint32(b))
	if length < fixedBytes || length > int64(len(b)-prefixBytes) {
		return e, 0
	}
	size = prefixBytes + int(length)
	e.decode(b[prefixBytes:size:size])
	return e, size
}
