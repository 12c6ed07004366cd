// Package archive is the format of a continuous backup. It defines the names and the content of the
// objects, the states that can be restored from them, and the objects that retention removes.
// docs/internals/formats.md describes the format.
//
// An archive consists of timelines, which are stored below "lines/". A timeline is
// one continuous history of a cluster: a restored cluster begins a new one. It consists of
// segments, which hold applied raft entries, and of full snapshots. Several clusters can share an
// archive.
//
// Members cannot decrypt an encrypted archive. So the names of the objects must suffice to decide
// which objects to write, restore or remove.
//
// The package reads no clock and starts no goroutine.
package archive

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"math"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"
)

// ClockTolerance is the largest accepted difference between the clocks of a cluster's members. A
// clock may also be set back by this much without effect on the times in an archive. A larger
// difference means that a clock is wrong.
const ClockTolerance = 5 * time.Minute

// Errors of a [Target] wrap one of these where it applies.
var (
	// ErrExists says that an object of this name exists.
	ErrExists = errors.New("the object exists")

	// ErrNotFound says that there is no object of this name.
	ErrNotFound = errors.New("the object does not exist")

	// ErrForbidden says that the credentials, or the mode of a directory, do not permit the
	// operation.
	ErrForbidden = errors.New("permission denied")

	// ErrUnavailable says that the target cannot be reached or used at present. A later attempt may
	// succeed.
	ErrUnavailable = errors.New("the backup target is not available")

	// ErrNoKey says that an object is encrypted, and no key was given.
	ErrNoKey = errors.New(
		"the backup is encrypted; add --identity with the file of its private key, which age-keygen has written")

	// ErrOtherKey says that an object is encrypted for another key than the given ones.
	ErrOtherKey = errors.New("the backup is not encrypted for any key in the given file")

	// ErrUnsorted says that a listing has skipped objects, because the server does not sort them.
	// The target sorts further listings itself.
	ErrUnsorted = fmt.Errorf("%w: the server does not list objects in the order of their names", ErrUnavailable)
)

// ErrDamaged says that an object differs from the one that a member has written: it was truncated
// or altered, or it is another file.
var ErrDamaged = errors.New("damaged")

// Target stores objects. Names are relative, with slashes, and consist of a-z, 0-9, '.', '/' and
// '-'. Its methods may be called from several goroutines.
type Target interface {
	// Create stores a new object, whole or not at all. If an object of this name exists, it stays,
	// and the error is ErrExists. An earlier attempt may have stored it without getting an answer.
	Create(ctx context.Context, name string, r io.Reader) error

	// Open returns the content of an object. The error may be ErrNotFound.
	Open(ctx context.Context, name string) (io.ReadCloser, error)

	// List calls fn for each object whose name begins with prefix and is greater than after, in
	// ascending order of names.
	List(ctx context.Context, prefix, after string, fn func(Object) error) error

	// Remove removes an object. The error is ErrForbidden without permission.
	Remove(ctx context.Context, name string) error

	// Clock returns the time of the server that stores the objects, exact to a few seconds. A
	// directory on a disk of this machine has the machine's time. The error is
	// errors.ErrUnsupported if the target has none.
	Clock(ctx context.Context) (time.Time, error)

	// String returns the URL without secrets.
	String() string
}

// Object is an entry in the listing of a [Target].
type Object struct {
	Name string
	Size int64 // as it is stored, in bytes

	IsEncrypted bool
}

// Position describes a raft entry of a timeline. The Position of an archived object is that of its
// last entry.
type Position struct {
	Index, Term uint64

	// Revision is the revision of the store after the entry. It is 0 if it is unknown, because the
	// entry was recovered from the raft log.
	Revision int64

	Time time.Time // when the entry was applied
}

// Extend returns the position to, which follows p. If its revision or its time is unknown, it gets
// that of p.
func (p Position) Extend(to Position) Position {
	to.Revision, to.Time = max(to.Revision, p.Revision), later(to.Time, p.Time)
	return to
}

// Full is a full snapshot, as its name describes it.
type Full struct {
	Timeline string
	Position
	Compacted int64 // the revision up to which the store is compacted

	// Checksum is the checksum of the entry at the snapshot's index, see EntryChecksum. It is 0 if
	// the writer no longer had the entry.
	Checksum uint32

	Member uint64 // the writer
	Size   int64  // as it is stored; not in the name
}

// Segment is a run of applied entries, as its name describes it. Its Position is that of the last
// entry.
type Segment struct {
	Timeline string
	First    uint64 // index of the first entry
	Position
	Checksum uint32 // of the last entry, see EntryChecksum
	Member   uint64 // the writer
	Size     int64  // as it is stored; not in the name
	fold     fold   // in an outline, a Segment may stand for several
}

// Check is a checksum of the key space that a live member computed, as HashKV returns it. It is an
// object without content.
type Check struct {
	Timeline  string
	Index     uint64
	Revision  int64
	Compacted int64 // the revision up to which the store was compacted, which the hash depends on
	Hash      uint32
	Member    uint64
}

// End says that the timeline ended at the entry Index at the time Time, and that everything up to
// this entry was archived. If the segments end earlier, the last ones are missing. If they do not,
// the state did not change until Time. An End is an object without content.
type End struct {
	Timeline string
	Index    uint64
	Revision int64
	Time     time.Time
	Member   uint64 // the writer
}

// Origin says to which cluster a timeline belongs, and where it branches off from another one. The
// name of its object holds these fields. The content is JSON with the cluster's members, which only
// helps people to recognize the cluster.
type Origin struct {
	Timeline string

	// Cluster is the ID of the timeline with which the cluster began. It is random, unlike the ID
	// that raft uses.
	Cluster string

	Raft uint64 // the ID that raft uses, which follows from URLs and token

	// From is the last state that the timeline shares with the one from which it branches off. It
	// is zero if the cluster began with this timeline.
	From PointID

	// IsRestored says that a restore began the timeline. Otherwise the same members continue the
	// raft log of the timeline before.
	IsRestored bool
}

// Label is the name of a cluster for people. It is an object without content, and the newest one
// counts.
type Label struct {
	Cluster string
	Time    time.Time
	Text    string // at most MaxLabel bytes of UTF-8
}

// MaxLabel is the maximum length of a label in bytes. File names have at most 255 bytes.
const MaxLabel = 100

// timelinesDir contains all objects of an archive, so that listings leave out other files in the
// same bucket or volume.
const timelinesDir = "lines/"

const (
	fullDir, fullEnd       = "full", ".db.zst"
	segmentDir, segmentEnd = "log", ".zst"
	checkDir               = "check"
	endDir                 = "end"
	originDir              = "origin"
	labelDir               = "label"
)

// Name returns the name of the object.
func (f Full) Name() string {
	return timelinesDir + f.Timeline + "/" + fullDir + "/" + joinNumbers(
		f.Index, f.Term, uint64(f.Revision), uint64(f.Compacted), milliseconds(f.Time), uint64(f.Checksum), f.Member,
	) + fullEnd
}

// Name returns the name of the object.
func (s Segment) Name() string {
	numbers := joinNumbers(s.Index, s.First, s.Term, uint64(s.Revision), milliseconds(s.Time),
		uint64(s.Checksum), s.Member)
	return timelinesDir + s.Timeline + "/" + segmentDir + "/" + groupSegments(numbers) + numbers + segmentEnd
}

// Name returns the name of the object.
func (c Check) Name() string {
	return timelinesDir + c.Timeline + "/" + checkDir + "/" +
		joinNumbers(c.Index, uint64(c.Revision), uint64(c.Compacted), uint64(c.Hash), c.Member)
}

// Name returns the name of the object.
func (e End) Name() string {
	return timelinesDir + e.Timeline + "/" + endDir + "/" +
		joinNumbers(e.Index, uint64(e.Revision), milliseconds(e.Time), e.Member)
}

// Name returns the name of the object.
func (o Origin) Name() string { return timelinesDir + o.Timeline + "/" + originDir + "/" + o.String() }

// String returns the last part of the object's name. It is CLUSTER.RAFT for the first timeline of a
// cluster. For a timeline that branches off after the entry INDEX of another one, .TIMELINE.INDEX
// follows. If a restore began the timeline, .BUMP is last: by how much the restore raised the
// revisions.
func (o Origin) String() string {
	text := fmt.Sprintf("%s.%016x", o.Cluster, o.Raft)
	switch {
	case o.From.Timeline == "":
		return text
	case o.IsRestored:
		return text + "." + o.From.String()
	}
	return fmt.Sprintf("%s.%s.%d", text, o.From.Timeline, o.From.Index)
}

// Name returns the name of the object.
func (l Label) Name() string {
	return fmt.Sprintf("%s%s/%s/%016x-%x", timelinesDir, l.Cluster, labelDir, milliseconds(l.Time), l.Text)
}

// groupBytes is the length of the result of groupSegments.
const groupBytes = len("0000000/000/000/")

// groupSegments returns the directories of a segment: the first 13 digits of its last index in
// groups of 7, 3 and 3. So a directory has at most 4096 entries, however long the timeline is. Only
// the first level may have more, and gets one for 69 billion raft entries.
func groupSegments(numbers string) string {
	return numbers[:7] + "/" + numbers[7:10] + "/" + numbers[10:13] + "/"
}

// milliseconds returns a time since 1970, which is not negative.
func milliseconds(t time.Time) uint64 { return uint64(max(t.UnixMilli(), 0)) }

// joinNumbers writes numbers with 16 hexadecimal digits each, so that names are in the order of
// their first numbers.
func joinNumbers(numbers ...uint64) string {
	var b strings.Builder
	for i, n := range numbers {
		if i > 0 {
			b.WriteByte('-')
		}
		fmt.Fprintf(&b, "%016x", n)
	}
	return b.String()
}

// splitName is the reverse of joinNumbers. It parses text, the last part of a name, and stores the
// result in numbers, which the caller must pass zeroed. It returns false unless text consists of
// len(numbers) hexadecimal numbers with dashes between them, followed by suffix.
func splitName(text, suffix string, numbers []uint64) bool {
	const digits = 16
	const stride = digits + len("-")
	text, found := strings.CutSuffix(text, suffix)
	if !found || len(text) != stride*len(numbers)-1 { // no dash follows the last number
		return false
	}

	for i := range numbers {
		begin := stride * i
		for _, digit := range []byte(text[begin : begin+digits]) {
			switch {
			case '0' <= digit && digit <= '9':
				digit -= '0'
			case 'a' <= digit && digit <= 'f':
				digit -= 'a' - 10
			default:
				return false
			}
			numbers[i] = numbers[i]<<4 | uint64(digit)
		}
		if i > 0 && text[begin-1] != '-' {
			return false
		}
	}
	return true
}

// maxTime is the end of the year 9999 in milliseconds: no clock is later.
const maxTime = 253402300799999

// parseFull parses text, the name of a full snapshot without its timeline and directory. The
// numbers are in the order of Full.Name. ok is false for any other text.
func parseFull(timeline, text string) (f Full, ok bool) {
	var n [7]uint64
	if !splitName(text, fullEnd, n[:]) || n[2] > math.MaxInt64 || n[3] > math.MaxInt64 || n[4] > maxTime ||
		n[5] > math.MaxUint32 {
		return f, false
	}

	return Full{
		Timeline:  timeline,
		Position:  Position{Index: n[0], Term: n[1], Revision: int64(n[2]), Time: time.UnixMilli(int64(n[4])).UTC()},
		Compacted: int64(n[3]), Checksum: uint32(n[5]), Member: n[6],
	}, true
}

// parseSegment parses the name of a segment of the given timeline. text is the part of the name
// below segmentDir: the three directories from groupSegments, and then the file name. The numbers
// in the file name are in the order of Segment.Name.
func parseSegment(timeline, text string) (s Segment, ok bool) {
	if len(text) < groupBytes {
		return s, false
	}

	// The directories before the file name must be those that follow from its first number.
	var n [7]uint64
	dirs, file := text[:groupBytes], text[groupBytes:]
	if !splitName(file, segmentEnd, n[:]) || dirs != groupSegments(file) {
		return s, false
	}

	last, first, term, revision, millis, checksum, member := n[0], n[1], n[2], n[3], n[4], n[5], n[6]
	hasValidIndexes := 0 < first && first <= last // raft's indexes begin at 1
	fitsFields := revision <= math.MaxInt64 && millis <= maxTime && checksum <= math.MaxUint32
	if !hasValidIndexes || !fitsFields {
		return s, false
	}

	at := Position{Index: last, Term: term, Revision: int64(revision), Time: time.UnixMilli(int64(millis)).UTC()}
	return Segment{Timeline: timeline, First: first, Position: at, Checksum: uint32(checksum), Member: member}, true
}

// ParseSegment parses the whole name of a segment. ok is false for any other name.
func ParseSegment(name string) (s Segment, ok bool) {
	timeline, text, _ := strings.Cut(strings.TrimPrefix(name, timelinesDir), "/")
	text, ok = strings.CutPrefix(text, segmentDir+"/")
	if !ok {
		return s, false
	}
	s, ok = parseSegment(timeline, text)
	return s, ok && s.Name() == name
}

// parseCheck parses the name of a Check of the given timeline, as Check.Name writes it. text is the
// last part of that name, which has only the numbers.
func parseCheck(timeline, text string) (c Check, ok bool) {
	var n [5]uint64
	if !splitName(text, "", n[:]) {
		return c, false
	}
	index, revision, compacted, sum, member := n[0], n[1], n[2], n[3], n[4]
	if revision > math.MaxInt64 || compacted > math.MaxInt64 || sum > math.MaxUint32 {
		return c, false
	}

	return Check{
		Timeline:  timeline,
		Index:     index,
		Revision:  int64(revision),
		Compacted: int64(compacted),
		Hash:      uint32(sum),
		Member:    member,
	}, true
}

// parseEnd parses text, the name of an End without its timeline and directory. The numbers are in
// the order of End.Name.
func parseEnd(timeline, text string) (e End, ok bool) {
	var n [4]uint64
	if !splitName(text, "", n[:]) || n[1] > math.MaxInt64 || n[2] > maxTime {
		return e, false
	}
	return End{
		Timeline: timeline,
		Index:    n[0],
		Revision: int64(n[1]),
		Time:     time.UnixMilli(int64(n[2])).UTC(),
		Member:   n[3],
	}, true
}

// parseOrigin parses text, the result of Origin.String for the given timeline. The text has one of
// three forms. CLUSTER is the ID of the cluster's first timeline, and RAFT is the raft cluster ID.
// The parts after RAFT are the PointID at which the timeline branches off:
//
//	CLUSTER.RAFT                      the timeline branches off from no other
//	CLUSTER.RAFT.TIMELINE.INDEX       it continues the raft log of TIMELINE
//	CLUSTER.RAFT.TIMELINE.INDEX.BUMP  it was restored from TIMELINE
func parseOrigin(timeline, text string) (o Origin, ok bool) {
	cluster, rest, _ := strings.Cut(text, ".")
	raftText, point, isBranch := strings.Cut(rest, ".")
	var raftID [1]uint64
	_, isValidCluster := parseTimelineID(cluster) // a cluster has the ID of its first timeline
	if !isValidCluster || !splitName(raftText, "", raftID[:]) {
		return o, false
	}

	o = Origin{Timeline: timeline, Cluster: cluster, Raft: raftID[0]}
	if !isBranch {
		return o, true
	}

	hasBump := strings.Count(point, ".") == 2
	if !hasBump {
		point += ".0" // ParsePointID requires a BUMP
	}
	from, err := ParsePointID(point)
	o.From, o.IsRestored = from, hasBump
	return o, err == nil
}

// IsLabel reports whether a text can be the label of a cluster: it is short enough, and has only
// characters that can be printed.
func IsLabel(text string) bool {
	return len(text) <= MaxLabel && utf8.ValidString(text) && !strings.ContainsFunc(text, func(r rune) bool {
		return !unicode.IsPrint(r)
	})
}

// parseLabel parses text, the name of a label without its cluster and directory: a time, and the
// label's text in hexadecimal digits.
func parseLabel(cluster, text string) (l Label, ok bool) {
	at, name, _ := strings.Cut(text, "-")
	var n [1]uint64
	label, err := hex.DecodeString(name)
	if !splitName(at, "", n[:]) || n[0] > maxTime || err != nil || !IsLabel(string(label)) {
		return l, false
	}
	return Label{Cluster: cluster, Time: time.UnixMilli(int64(n[0])).UTC(), Text: string(label)}, true
}

// timelineLayout is the time in the name of a timeline. Names of timelines are in the order in
// which the timelines began.
const timelineLayout = "20060102t150405z"

// NewTimelineID names a timeline that begins at a time. The random bits distinguish timelines that
// begin in the same second.
func NewTimelineID(began time.Time, random uint32) string {
	return fmt.Sprintf("%s-%08x", began.UTC().Format(timelineLayout), random)
}

// parseTimelineID returns when a timeline began, which its ID says. ok is false if the text is not
// such an ID.
func parseTimelineID(id string) (began time.Time, ok bool) {
	at, bits, _ := strings.Cut(id, "-")
	began, err := time.Parse(timelineLayout, at)
	return began, err == nil && len(at) == len(timelineLayout) && len(bits) == 8 &&
		strings.Trim(bits, "0123456789abcdef") == ""
}

// PointID identifies one state in an archive. A restore prints it, so that the other members can
// restore the same state.
type PointID struct {
	Timeline string
	Index    uint64
	Bump     int64 // by how much the restore raises the revisions
}

// String returns the ID as TIMELINE.INDEX.BUMP, which no shell and no URL changes.
func (p PointID) String() string { return fmt.Sprintf("%s.%d.%d", p.Timeline, p.Index, p.Bump) }

// ParsePointID parses the result of PointID.String.
func ParsePointID(text string) (PointID, error) {
	parts := strings.Split(text, ".")
	if len(parts) == 3 {
		index, indexErr := strconv.ParseUint(parts[1], 10, 64)
		bump, bumpErr := strconv.ParseInt(parts[2], 10, 64)
		p := PointID{Timeline: parts[0], Index: index, Bump: bump}
		_, isTimeline := parseTimelineID(p.Timeline)
		hasValidNumbers := indexErr == nil && bumpErr == nil && index > 0 && bump >= 0
		// The comparison with String rejects other spellings of a number, such as 007 or +7.
		if isTimeline && hasValidNumbers && p.String() == text {
			return p, nil
		}
	}

	return PointID{}, fmt.Errorf(
		"%q is not a point ID; copy the whole ID that the restore of another member has printed, "+
			"such as 20261220t143000z-9f3a1c02.48213.1000000000", text)
}

// RestoreNote is a file that a restore leaves in the new member's data directory. It tells the
// member's backup from which state the new timeline branches off.
type RestoreNote struct {
	// Cluster is the ID of the cluster in that archive, and Point that of the state.
	Cluster string `json:"cluster"`
	Point   string `json:"point"`
}

// RestoreNoteFile is the name of the file with a RestoreNote in the member's directory for its
// backup.
const RestoreNoteFile = "restored.json"

// RevocationsFile is the name of a file beside RestoreNoteFile. It lists the revocations of
// certificates that came after the restored state, until the member has added them to its cluster.
const RevocationsFile = "revocations.json"
