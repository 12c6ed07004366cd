package etcdfile

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"hash"
	"hash/crc32"
	"slices"
	"strconv"

	"github.com/coreos/go-semver/semver"
	"go.etcd.io/bbolt"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// Contents describes a file. It is the result of a scan.
type Contents struct {
	Checksums
	Inventory

	// EtcdKeys is the number of keys as etcdutl counts them. A restore with --bump-revision adds a
	// revision without a key, which etcdutl counts too.
	EtcdKeys int

	// Revision is the revision of the newest change. Scheduled is the revision of the last
	// requested compaction, and Finished that of the last completed one. Each is 0 if there was
	// none.
	Revision, Scheduled, Finished int64

	// Size is the size of the file in bytes, without unused pages at its end and without a trailer.
	// Bytes is the size of all records.
	Size, Bytes int64

	// Version is the storage version, which is etcd's term for the version of the file's format. It
	// is empty before etcd 3.6, which was the first to write it.
	Version string

	// ClusterVersion is the version of the cluster, empty if the members had not agreed on one yet.
	ClusterVersion string

	// Index and Term are those of the last raft entry that is applied in the file, 0 if the file
	// does not contain them.
	Index, Term uint64

	// Conf is the raft configuration, made from the list of members. Like etcd, Dolmen ignores the
	// configuration in the file, because a restore leaves the old one there.
	Conf *raftpb.ConfState

	// MemberList has the members of the cluster in which the file was written.
	MemberList []membership.Member

	// RemovedIDs are the IDs of former members.
	RemovedIDs []uint64
}

// Checksums are CRC-32C checksums over the names of buckets, their keys and values.
type Checksums struct {
	// Hash is etcd's checksum over all buckets.
	Hash uint32

	// StateHash leaves out the position in the raft log and the version of the format. The function
	// Hash returns the same checksum for an engine with the same data.
	StateHash uint32

	// TablesHash also leaves out the revisions of keys and the compaction marks. HashTables returns
	// the same checksum for an engine with the same data.
	TablesHash uint32
}

// Inventory has the numbers of records in a file. Its JSON is part of the results of commands.
type Inventory struct {
	Keys        int      `json:"keys"`
	Revisions   int      `json:"stored_revisions"`
	Leases      int      `json:"leases"`
	Users       int      `json:"users"`
	Roles       int      `json:"roles"`
	AuthEnabled bool     `json:"authentication"`
	Members     int      `json:"members"`
	Removed     int      `json:"removed_members"`
	Alarms      int      `json:"alarms"`
	AlarmTypes  []string `json:"alarm_types,omitempty"` // those that any member has raised, such as NOSPACE
}

var (
	// newestVersion is the newest version of etcd whose records are all known.
	newestVersion = semver.Version{Major: 3, Minor: 7}
	// nextVersion is the newest storage version that can be read. A file of this version is refused
	// if it contains anything that newestVersion does not know, see checkFields.
	nextVersion = semver.Version{Major: 3, Minor: 8}
)

// isNewer reports whether a version is newer than newestVersion. It ignores the patch number.
func isNewer(version string) bool {
	v, err := semver.NewVersion(version)
	return err == nil && newestVersion.LessThan(semver.Version{Major: v.Major, Minor: v.Minor})
}

// isOlder reports whether a version is before etcd 3.5.
func isOlder(version string) bool {
	v, err := semver.NewVersion(version)
	return err == nil && v.LessThan(semver.Version{Major: 3, Minor: 5})
}

// Scan reads the whole file and checks each page and each record. It calls fn, which may be nil,
// for each record in the order of the file. table is the record's table in an engine, 0 for a
// revision. key and value are valid only within the call. Scan calls progress, which may be nil,
// about once per MiB with the bytes of all records so far. Errors wrap ErrDamaged or ErrVersion, or
// come from fn, ctx or the file system.
func (f *File) Scan(
	ctx context.Context, progress func(bytes int64), fn func(table byte, key, value []byte) error,
) (_ *Contents, err error) {
	defer func() { err = wrapPath(f.path, err) }()

	s := newScanner(ctx, f.size) // scanPages replaces the size
	s.fn, s.progress = fn, progress
	if f.isPacked() {
		err = s.scanPacked(f.f, f.length)
	} else {
		err = s.scanPages(f)
	}
	if err != nil {
		return nil, err
	}

	c := &s.contents
	c.Checksums = Checksums{s.crc.Sum32(), s.stateCRC.Sum32(), s.tablesCRC.Sum32()}
	c.EtcdKeys = len(s.liveKeys)
	// A restore with --bump-revision adds a revision with an empty key. Only EtcdKeys counts it.
	delete(s.liveKeys, "")
	c.Keys = len(s.liveKeys)

	// Sort the IDs of the members by number. The file orders them as hexadecimal text without
	// leading zeros, so that 111 comes before 22.
	slices.Sort(c.Conf.Voters)
	slices.Sort(c.Conf.Learners)

	if err := c.checkFormatVersion(); err != nil {
		return nil, err
	}
	return c, nil
}

// WayFromEtcd34 says how the data of etcd 3.4 gets into Dolmen.
const WayFromEtcd34 = "save a snapshot with `ETCDCTL_API=3 etcdctl snapshot save`, and restore it into a new " +
	"directory with `dolmen snapshot restore`; keys of the API v2 do not come along"

// IsBeforeEtcd35 reports whether the file has data, but neither the version that etcd 3.6 writes
// nor the term that etcd 3.5 writes. A file without data looks the same in every version.
func (c *Contents) IsBeforeEtcd35() bool {
	return c.Version == "" && c.Term == 0 && (c.Index != 0 || c.Revisions > 0)
}

// checkPosition returns ErrVersion if a member cannot continue the raft log of the file. A restore
// begins a new log, and so does not need this.
func (c *Contents) checkPosition() error {
	if !c.IsBeforeEtcd35() {
		return nil
	}
	return fmt.Errorf("%w in place: it says neither its version nor its term, as before etcd 3.5; %s",
		ErrVersion, WayFromEtcd34)
}

// checkFormatVersion returns ErrVersion if the storage version (c.Version) is above nextVersion. It
// ignores the patch number. It returns ErrDamaged if the version cannot be parsed.
func (c *Contents) checkFormatVersion() error {
	if c.Version == "" { // as before etcd 3.6
		return nil
	}

	v, err := semver.NewVersion(c.Version)
	if err != nil {
		return fmt.Errorf("%w: version %q: %w", ErrDamaged, c.Version, err)
	}
	if nextVersion.LessThan(semver.Version{Major: v.Major, Minor: v.Minor}) {
		return fmt.Errorf(
			"%w: it says version %s, this program reads up to %d.%d; use a newer one, or let etcd downgrade first",
			ErrVersion, c.Version, nextVersion.Major, nextVersion.Minor)
	}
	return nil
}

// CheckClusterVersion returns ErrVersion if the cluster of the file has a newer version than this
// program, so that a member cannot start with it.
func (c *Contents) CheckClusterVersion() error {
	if !isNewer(c.ClusterVersion) {
		return nil
	}
	return fmt.Errorf(
		"%w: the cluster has version %s; use a newer program, or first run `etcdctl downgrade enable %d.%d`",
		ErrVersion, c.ClusterVersion, newestVersion.Major, newestVersion.Minor)
}

// IsOfEtcd35 reports whether etcd 3.5 may have run on the file, and so has a v2 store beside it.
// That version writes no storage version, but keeps the one of a restored snapshot.
func (c *Contents) IsOfEtcd35() bool {
	return c.Version == "" || membership.WritesV2Requests("", c.ClusterVersion)
}

// SetMembers replaces the members, the removed members and the cluster version in the contents.
func (c *Contents) SetMembers(v *membership.View) {
	c.Members, c.Removed, c.RemovedIDs, c.ClusterVersion = 0, len(v.RemovedIDs()), v.RemovedIDs(), v.ClusterVersion()
	c.Conf.Voters, c.Conf.Learners = nil, nil
	c.MemberList = nil
	for _, m := range v.Members() {
		c.addMember(m)
	}
}

// addMember adds a member to the contents.
func (c *Contents) addMember(m membership.Member) {
	c.Members++
	c.MemberList = append(c.MemberList, m)
	if m.IsLearner {
		c.Conf.Learners = append(c.Conf.Learners, m.ID)
	} else {
		c.Conf.Voters = append(c.Conf.Voters, m.ID)
	}
}

// scanner reads a file once, from its beginning to its end.
type scanner struct {
	ctx      context.Context
	fn       func(table byte, key, value []byte) error
	progress func(int64)

	// crc, stateCRC and tablesCRC become the three Checksums of the contents.
	crc, stateCRC, tablesCRC hash.Hash32

	liveKeys map[string]struct{} // the keys that exist at the revision of the last record

	// isFromNewerEtcd says that the file has a newer version than newestVersion, so that its
	// records can have unknown fields.
	isFromNewerEtcd bool

	// unchecked is the number of bytes that were read since ctx was last checked and progress
	// reported, see recordCost.
	unchecked int

	contents Contents
	expected []bucket // the buckets that have not been found yet
}

// newScanner returns a scanner for a file with size bytes in use.
func newScanner(ctx context.Context, size int64) *scanner {
	// The scanner checks ctx each time its count of unchecked bytes reaches checkEvery. The count
	// begins at this limit, so that ctx is already checked at the first record.
	//
	// The scanner adds the members to Conf. AutoLeave is false and not nil, as in the
	// configurations that raft itself returns.
	return &scanner{
		ctx:       ctx,
		unchecked: checkEvery,
		liveKeys:  map[string]struct{}{},
		expected:  allBuckets(),
		crc:       crc32.New(crc32.MakeTable(crc32.Castagnoli)),
		stateCRC:  crc32.New(crc32.MakeTable(crc32.Castagnoli)),
		tablesCRC: crc32.New(crc32.MakeTable(crc32.Castagnoli)),
		contents:  Contents{Size: size, Conf: &raftpb.ConfState{AutoLeave: new(bool)}},
	}
}

// scanPages checks and reads all buckets of a bbolt file.
func (s *scanner) scanPages(f *File) (err error) {
	// Read the storage version in advance. It decides how records are checked, but the walk below
	// reaches the bucket "meta" last. bbolt must not read it, because no page is checked yet.
	s.contents.Size, err = checkPages(f.f, f.size, f.db.Info().PageSize, visitor{
		bucket: func(name []byte) error {
			if string(name) != bucketMeta {
				return errSkipBucket
			}
			return nil
		},
		record: func(key, value []byte) error {
			s.isFromNewerEtcd = s.isFromNewerEtcd || (string(key) == storageVersionKey && isNewer(string(value)))
			return nil
		},
	})
	if err != nil {
		return err
	}

	var kind bucket
	_, err = checkPages(f.f, f.size, f.db.Info().PageSize, visitor{
		bucket: func(name []byte) (err error) {
			kind, err = s.beginBucket(name)
			return err
		},
		record: func(key, value []byte) error { return s.scanRecord(kind, key, value) },
	})
	if err != nil {
		return err
	}
	return s.checkComplete()
}

// beginBucket returns the description of the next bucket in the file. A file must have exactly the
// buckets of allBuckets, so the error is ErrDamaged if one is missing, and ErrVersion if there is
// an unknown one. The caller passes all buckets in the order of their names, and then calls
// checkComplete.
func (s *scanner) beginBucket(name []byte) (bucket, error) {
	// s.expected is sorted, so its first bucket must come next. If name sorts after that bucket,
	// the file has skipped it.
	if len(s.expected) > 0 && s.expected[0].name < string(name) {
		return bucket{}, missingBucketError(s.expected[0].name)
	}
	isExpected := len(s.expected) > 0 && s.expected[0].name == string(name)
	if !isExpected {
		return bucket{}, fmt.Errorf("%w: bucket %q %w; use a newer version", ErrVersion, name, errUnknownRecord)
	}

	kind := s.expected[0]
	s.expected = s.expected[1:]

	// The checksums cover the names of buckets too, see Checksums.
	_, _ = s.crc.Write(name)
	_, _ = s.stateCRC.Write(name)
	if isTable(kind.name) {
		_, _ = s.tablesCRC.Write(name)
	}
	return kind, nil
}

// checkComplete returns an error if a bucket is missing at the end of the file.
func (s *scanner) checkComplete() error {
	if len(s.expected) > 0 {
		return missingBucketError(s.expected[0].name)
	}
	return nil
}

func missingBucketError(name string) error {
	return fmt.Errorf("%w: bucket %q is missing; the file is not of an etcd member, or was cut", ErrDamaged, name)
}

// scanRecord checks a record, adds it to the checksums and the contents, and passes it to fn. After
// each checkEvery bytes it also checks ctx and reports the progress.
func (s *scanner) scanRecord(kind bucket, key, value []byte) error {
	if s.unchecked += recordCost + len(key) + len(value); s.unchecked >= checkEvery {
		s.unchecked = 0
		if err := s.ctx.Err(); err != nil {
			return err
		}
		if s.progress != nil {
			s.progress(s.contents.Bytes)
		}
	}

	// Check that the record is well formed. If a newer etcd has written the file, also refuse a
	// record with fields that this program does not know.
	err := kind.check(key, value)
	if err == nil && s.isFromNewerEtcd {
		err = checkFields(kind.name, key, value)
	}
	if err != nil {
		cause := ErrDamaged
		if errors.Is(err, errUnknownRecord) {
			cause = ErrVersion
		}
		return fmt.Errorf("%w: bucket %q: key %s %w", cause, kind.name, formatKey(key), err)
	}

	// crc covers all records. The other two checksums leave some out, see Checksums.
	_, _ = s.crc.Write(key)
	_, _ = s.crc.Write(value)
	if !isPosition(kind.name, string(key)) {
		_, _ = s.stateCRC.Write(key)
		_, _ = s.stateCRC.Write(value)
	}
	if isTable(kind.name) {
		_, _ = s.tablesCRC.Write(key)
		_, _ = s.tablesCRC.Write(value)
	}

	s.contents.Bytes += int64(len(key) + len(value))
	s.countRecord(kind.name, key, value)
	if s.fn == nil {
		return nil
	}
	// The file has very long names of users and roles in a shortened form. fn gets the full name.
	return s.fn(kind.table, kind.wholeKey(key, value), value)
}

// formatKey formats a key for an error text.
func formatKey(key []byte) string {
	for _, c := range key {
		if c < ' ' || c > '~' {
			return fmt.Sprintf("%x", key)
		}
	}
	return fmt.Sprintf("%q", key)
}

// countRecord adds a record to the contents. It ignores errors of decoding, because the record was
// checked before.
func (s *scanner) countRecord(bucket string, key, value []byte) {
	c := &s.contents
	switch bucket {
	case bucketKey:
		s.countRevision(key, value)
	case bucketMeta:
		c.setMeta(string(key), value)
	case "lease":
		c.Leases++
	case "alarm":
		c.Alarms++
		var raised pb.AlarmMember
		_ = proto.Unmarshal(key, &raised)
		if name := raised.GetAlarm().String(); !slices.Contains(c.AlarmTypes, name) {
			c.AlarmTypes = append(c.AlarmTypes, name)
		}
	case "authUsers":
		c.Users++
	case "authRoles":
		c.Roles++
	case "cluster":
		if string(key) == clusterVersionKey {
			c.ClusterVersion = string(value)
		}
	case "auth":
		if string(key) == authEnabledKey {
			c.AuthEnabled = value[0] == 1
		}
	case "members":
		var m membership.Member
		_ = json.Unmarshal(value, &m)
		c.addMember(m)
	case "members_removed":
		c.Removed++
		id, _ := strconv.ParseUint(string(key), 16, 64)
		c.RemovedIDs = append(c.RemovedIDs, id)
	}
}

// countRevision adds a record of the bucket "key" to the contents: a put, or a delete (tombstone).
// Records come in the order of revisions.
func (s *scanner) countRevision(key, value []byte) {
	rev, tombstone, _ := mvcc.ParseEngineKey(key) // scanRecord has checked key and value
	kv, _ := mvcc.DecodeKeyValue(value)
	s.contents.Revision = rev.Main
	s.contents.Revisions++
	if tombstone {
		delete(s.liveKeys, string(kv.Key))
	} else {
		s.liveKeys[string(kv.Key)] = struct{}{}
	}
}

// setMeta adds a record of the bucket "meta" to the contents.
func (c *Contents) setMeta(key string, value []byte) {
	switch key {
	case indexKey:
		c.Index = binary.BigEndian.Uint64(value)
	case termKey:
		c.Term = binary.BigEndian.Uint64(value)
	case storageVersionKey:
		c.Version = string(value)
	case scheduledKey:
		rev, _, _ := mvcc.ParseEngineKey(value)
		c.Scheduled = rev.Main
	case finishedKey:
		rev, _, _ := mvcc.ParseEngineKey(value)
		c.Finished = rev.Main
	}
}

// decodeConfState decodes a raft configuration from etcd's JSON.
func decodeConfState(value []byte) (*raftpb.ConfState, error) {
	cs := &raftpb.ConfState{}
	if err := json.Unmarshal(value, cs); err != nil {
		return nil, fmt.Errorf("holds no configuration of raft: %w", err)
	}
	return cs, nil
}

// HashKV returns the checksum over the file's history up to a revision, or up to the newest one if
// revision is 0. Members return the same checksum for the same history, so a file can be compared
// with a cluster.
//
// HashKV checks all pages first. It needs as much memory as the key index of a member with the same
// data. Errors: mvcc.ErrCompacted, mvcc.ErrFuture, ErrDamaged, ErrVersion for a packed file, those
// of the file system.
func (f *File) HashKV(revision int64) (hash mvcc.Hash, err error) {
	defer func() {
		// These errors concern the revision, not the file.
		if !errors.Is(err, mvcc.ErrCompacted) && !errors.Is(err, mvcc.ErrFuture) {
			err = wrapPath(f.path, err)
		}
	}()

	if f.isPacked() {
		return hash, errPacked
	}
	if err := f.verifyPages(); err != nil {
		return hash, err
	}

	err = f.db.View(func(tx *bbolt.Tx) error {
		for _, name := range []string{bucketKey, bucketMeta} {
			if tx.Bucket([]byte(name)) == nil {
				return missingBucketError(name)
			}
		}

		// Build a key index over the file, as a member does over its engine. The values must stay
		// in the file, so the cache for them gets the smallest limit: 0 would mean no limit.
		store, err := mvcc.Load(history{tx: tx}, mvcc.LoadOptions{MaxValueBytes: 1})
		if err != nil {
			return err
		}
		hash, err = store.Publish().HashByRev(revision)
		return err
	})
	return hash, err
}

// history presents a file to package mvcc as an engine with revisions and compaction marks. It
// implements only Snapshot, because mvcc.Load and View.HashByRev call no other method of an engine.
type history struct {
	engine.Engine // nil
	tx            *bbolt.Tx
}

// Snapshot implements engine.Engine. All snapshots share the transaction of the file.
func (h history) Snapshot() (engine.Snapshot, error) { return historySnapshot{h.tx}, nil }

type historySnapshot struct{ tx *bbolt.Tx }

// Get implements engine.Snapshot, for revisions and compaction marks.
func (s historySnapshot) Get(key []byte) ([]byte, error) {
	bucket := s.tx.Bucket([]byte(bucketKey))
	if name, found := bytes.CutPrefix(key, engine.TableKey(engine.TableMeta, nil)); found {
		bucket, key = s.tx.Bucket([]byte(bucketMeta)), name
	}
	value := bucket.Get(key)
	if value == nil {
		return nil, engine.ErrNotFound
	}
	return bytes.Clone(value), nil
}

// Scan implements engine.Snapshot, for ranges of revisions.
func (s historySnapshot) Scan(lo, hi []byte, reverse bool, fn func(key, value []byte) bool) error {
	c := s.tx.Bucket([]byte(bucketKey)).Cursor()
	if !reverse {
		for key, value := c.Seek(lo); key != nil && bytes.Compare(key, hi) < 0; key, value = c.Next() {
			if !fn(key, value) {
				return nil
			}
		}
		return nil
	}

	// hi is excluded, so the scan begins at the last key below it.
	var key, value []byte
	if atOrAboveHi, _ := c.Seek(hi); atOrAboveHi == nil {
		key, value = c.Last()
	} else {
		key, value = c.Prev()
	}
	for ; key != nil && bytes.Compare(key, lo) >= 0; key, value = c.Prev() {
		if !fn(key, value) {
			return nil
		}
	}
	return nil
}

// Close implements engine.Snapshot. HashKV itself ends the transaction.
func (historySnapshot) Close() error { return nil }
