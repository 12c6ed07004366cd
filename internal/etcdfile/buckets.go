package etcdfile

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"

	"github.com/coreos/go-semver/semver"
	"go.etcd.io/bbolt"
	"go.etcd.io/etcd/api/v3/authpb"
	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/server/v3/lease/leasepb"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state/lease"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// bucket is a bucket of etcd's file, with the engine table that holds the same records. Its check
// function returns an error for an invalid record. The text of the error continues a sentence that
// begins with the record's key: "key 00ff is 2 bytes long, want 8".
type bucket struct {
	name  string
	table byte // 0 for the revisions, which have no table
	check func(key, value []byte) error
}

const (
	bucketKey  = "key"
	bucketMeta = "meta"
)

// allBuckets returns all buckets in the order of their names, which is also their order in a file.
func allBuckets() []bucket {
	return []bucket{
		{"alarm", engine.TableAlarm, checkAlarm},
		{"auth", engine.TableAuth, checkAuth},
		{"authRoles", engine.TableAuthRole, checkAccount(engine.TableAuthRole, "role")},
		{"authUsers", engine.TableAuthUser, checkAccount(engine.TableAuthUser, "user")},
		{"cluster", engine.TableCluster, checkCluster},
		{bucketKey, 0, checkRevision},
		{"lease", engine.TableLease, checkLease},
		{"members", engine.TableMember, checkMember},
		{"members_removed", engine.TableMemberRemoved, checkRemoved},
		{bucketMeta, engine.TableMeta, checkMeta},
	}
}

// engineRange returns the limits of the engine keys that hold the records of a bucket.
func (b bucket) engineRange() (lo, hi []byte) {
	if b.table == 0 {
		return nil, engine.RevisionsEnd
	}
	return engine.TableRange(b.table)
}

// engineKey returns the engine key of a record, which does not share memory with key.
func (b bucket) engineKey(key []byte) []byte {
	if b.table == 0 {
		return append([]byte(nil), key...)
	}
	return engine.TableKey(b.table, key)
}

// fileKey returns the key that a record has in a file. bbolt limits keys to 32 KiB (v1.5.0,
// bucket.go: Bucket.Put). Names of users and roles can be longer if they were added before
// auth.MaxNameBytes existed. fileKey replaces the end of a longer name by a checksum. That loses
// nothing, because the value has the name too: wholeKey and etcd read it there.
func fileKey(key []byte) []byte {
	if len(key) <= bbolt.MaxKeySize {
		return key
	}
	sum := sha256.Sum256(key)
	return append(bytes.Clone(key[:keptKeyBytes]), sum[:]...)
}

// keptKeyBytes is the number of bytes that fileKey keeps of a key that is too long.
const keptKeyBytes = bbolt.MaxKeySize - sha256.Size

// fileSorter replaces the keys of an engine by those of a file, and passes the records to fn in the
// order of the new keys. Keys that fileKey shortens can change places, but only among keys that
// share their first keptKeyBytes. So fileSorter buffers such records until a key with another
// prefix follows, and then sorts them.
type fileSorter struct {
	fn   func(key, value []byte) error
	held []record // the buffered records; all keys share their first keptKeyBytes
}

// add accepts the next record, in the order of the engine's keys. The caller must call flush after
// the last record.
func (s *fileSorter) add(key, value []byte) error {
	if len(s.held) > 0 && !bytes.HasPrefix(key, s.held[0].key[:keptKeyBytes]) {
		if err := s.flush(); err != nil {
			return err
		}
	}

	if len(key) < keptKeyBytes {
		return s.fn(key, value)
	}
	s.held = append(s.held, record{bytes.Clone(fileKey(key)), bytes.Clone(value)})
	return nil
}

// flush sorts the buffered records and passes them to fn.
func (s *fileSorter) flush() error {
	slices.SortFunc(s.held, func(a, b record) int { return bytes.Compare(a.key, b.key) })
	for _, r := range s.held {
		if err := s.fn(r.key, r.value); err != nil {
			return err
		}
	}
	s.held = nil
	return nil
}

// wholeKey returns the original key of a record that was read from a file. It is the reverse of
// fileKey: a key that may have been shortened, which only happens to users and roles, is replaced
// by the name in the value. The record was checked before.
func (b bucket) wholeKey(key, value []byte) []byte {
	if len(key) < bbolt.MaxKeySize || b.table != engine.TableAuthUser && b.table != engine.TableAuthRole {
		return key
	}
	account, _ := decodeAccount(b.table, value)
	return account.GetName()
}

// account is a user or a role.
type account interface {
	proto.Message
	GetName() []byte
}

// decodeAccount decodes a value of TableAuthRole as a role, and any other as a user.
func decodeAccount(table byte, value []byte) (account, error) {
	var a account = &authpb.User{}
	if table == engine.TableAuthRole {
		a = &authpb.Role{}
	}
	return a, proto.Unmarshal(value, a)
}

// checkAccount returns the check function for a bucket of users or roles. kind names them in
// errors. The key of a record must be the name of the user or role, or its shortened form, which
// fileKey returns for a long name.
func checkAccount(table byte, kind string) func(key, value []byte) error {
	return func(key, value []byte) error {
		a, err := decodeAccount(table, value)
		switch {
		case err != nil:
			return fmt.Errorf("holds no %s: %w", kind, err)
		case len(key) == 0 || !bytes.Equal(key, a.GetName()) && !bytes.Equal(key, fileKey(a.GetName())):
			return fmt.Errorf("holds %s %q", kind, a.GetName())
		}
		return nil
	}
}

// Keys in the buckets auth, cluster and meta.
const (
	authEnabledKey  = "authEnabled"
	authRevisionKey = "authRevision"

	clusterVersionKey = "clusterVersion"
	downgradeKey      = "downgrade"
	sealKey           = "sealed" // Dolmen's own

	indexKey          = "consistent_index"
	termKey           = "term"
	confStateKey      = "confState"
	storageVersionKey = "storageVersion"
	scheduledKey      = "scheduledCompactRev"
	finishedKey       = "finishedCompactRev"
)

// errUnknownRecord refuses a record that a later version may have written. Dropping the record
// could break a promise to a client.
var errUnknownRecord = errors.New("is a record this version does not know")

// checkRevision checks a record of the bucket "key". Such a record is a put of one key, a delete of
// one key (tombstone), or an empty record that only raises the revision.
func checkRevision(key, value []byte) error {
	rev, tombstone, err := mvcc.ParseEngineKey(key)
	if err != nil {
		return err
	}

	kv, err := mvcc.DecodeKeyValue(value)
	if err != nil {
		return err
	}

	// A delete needs only the key that it deletes.
	if tombstone {
		if len(kv.Key) == 0 {
			return errors.New("is a delete of no key")
		}
		return nil
	}

	// "snapshot restore --bump-revision" adds a record without a value, to raise the revision.
	if len(value) == 0 {
		return nil
	}

	// All other records are puts. A put needs a key, and revisions that agree with the record's.
	if len(kv.Key) == 0 {
		return errors.New("holds no key")
	}
	validCreateRevision := kv.CreateRevision > 0 && kv.CreateRevision <= kv.ModRevision
	if kv.ModRevision != rev.Main || kv.Version <= 0 || !validCreateRevision {
		return fmt.Errorf("holds key %q modified at %d, created at %d, version %d", kv.Key, kv.ModRevision,
			kv.CreateRevision, kv.Version)
	}
	return nil
}

// checkLease checks a record of the bucket "lease", whose key is the lease's ID.
func checkLease(key, value []byte) error {
	if len(key) != 8 {
		return fmt.Errorf("is %d bytes long, want 8", len(key))
	}

	id := int64(binary.BigEndian.Uint64(key))
	var l leasepb.Lease
	if err := proto.Unmarshal(value, &l); err != nil {
		return fmt.Errorf("holds no lease: %w", err)
	}

	// The ID must not be 0, which stands for "no lease", and must be the same in key and value. A
	// time to live above MaxTTL cannot have been granted.
	if id == 0 || l.GetID() != id || l.GetTTL() > lease.MaxTTL {
		return fmt.Errorf("holds lease %016x with a time to live of %d s", uint64(l.GetID()), l.GetTTL())
	}
	return nil
}

// checkAlarm checks a record of the bucket "alarm". Its key is the whole alarm; the value is empty.
func checkAlarm(key, value []byte) error {
	var a etcdserverpb.AlarmMember
	if err := proto.Unmarshal(key, &a); err != nil {
		return fmt.Errorf("is no alarm: %w", err)
	}
	if a.GetAlarm() == etcdserverpb.AlarmType_NONE || len(value) != 0 {
		return fmt.Errorf("is no raised alarm: type %v with a value of %d bytes", a.GetAlarm(), len(value))
	}
	return nil
}

// checkAuth checks a record of the bucket "auth", which has the settings of authentication.
func checkAuth(key, value []byte) error {
	switch string(key) {
	case authEnabledKey:
		if len(value) != 1 || value[0] > 1 {
			return fmt.Errorf("is %x, neither 00 nor 01", value)
		}
	case authRevisionKey:
		return checkNumber(value)
	default:
		return errUnknownRecord
	}
	return nil
}

// checkNumber returns an error if a value is not a number of 64 bits.
func checkNumber(value []byte) error {
	if len(value) != 8 {
		return fmt.Errorf("is %d bytes long, want 8", len(value))
	}
	return nil
}

// checkMember checks a record of the bucket "members", whose key is the member's ID.
func checkMember(key, value []byte) error {
	id, err := memberID(key)
	if err != nil {
		return err
	}
	var m membership.Member
	if err := json.Unmarshal(value, &m); err != nil {
		return fmt.Errorf("holds no member: %w", err)
	}
	if m.ID != id {
		return fmt.Errorf("holds member %x", m.ID)
	}
	return nil
}

// memberID decodes a key of the buckets "members" and "members_removed".
func memberID(key []byte) (uint64, error) {
	id, err := strconv.ParseUint(string(key), 16, 64)
	if err != nil || strconv.FormatUint(id, 16) != string(key) {
		return 0, errors.New("is not a member's ID: hexadecimal, lower case, without zeros in front")
	}
	return id, nil
}

func checkRemoved(key, _ []byte) error {
	_, err := memberID(key)
	return err
}

// checkCluster checks a record of the bucket "cluster": the version of the cluster, the state of a
// downgrade, or Dolmen's seal, which excludes members of etcd from the cluster.
func checkCluster(key, value []byte) error {
	switch string(key) {
	case clusterVersionKey:
		return checkVersion(value)
	case downgradeKey:
		var d membership.Downgrade
		if err := json.Unmarshal(value, &d); err != nil {
			return fmt.Errorf("holds no downgrade: %w", err)
		}
		if d.Enabled {
			return checkVersion([]byte(d.TargetVersion))
		}
		return nil
	case sealKey: // any value is valid, because only the existence of the record matters
		return nil
	case site.RecordKey:
		_, err := site.DecodeRecord(value)
		return err
	}
	if isChunk(key) {
		return nil
	}
	return errUnknownRecord
}

// isChunk reports whether a key of the bucket "cluster" holds a part of a standby's next copy.
func isChunk(key []byte) bool { return bytes.HasPrefix(key, []byte(site.ChunkPrefix)) }

func checkVersion(value []byte) error {
	if _, err := semver.NewVersion(string(value)); err != nil {
		return fmt.Errorf("holds no version: %w", err)
	}
	return nil
}

// checkMeta checks a record of the bucket "meta": the position in the raft log, the storage version
// or a compaction mark.
func checkMeta(key, value []byte) error {
	switch string(key) {
	case indexKey, termKey:
		return checkNumber(value)
	case confStateKey:
		_, err := decodeConfState(value)
		return err
	case storageVersionKey:
		return checkVersion(value)
	case scheduledKey, finishedKey:
		// The value is the revision of a compaction. It is encoded like the key of a revision, but
		// never has the mark of a delete.
		_, tombstone, err := mvcc.ParseEngineKey(value)
		if err == nil && tombstone {
			err = errors.New("is the revision of a delete")
		}
		return err
	}
	return errUnknownRecord
}

// checkFields returns errUnknownRecord if a record has fields that this program does not know. Only
// a newer etcd writes such fields. The record must have passed the check function of its bucket.
func checkFields(bucket string, key, value []byte) error {
	var m proto.Message
	switch {
	case bucket == bucketKey:
		m = &mvccpb.KeyValue{}
	case bucket == "lease":
		m = &leasepb.Lease{}
	case bucket == "authUsers":
		m = &authpb.User{}
	case bucket == "authRoles":
		m = &authpb.Role{}
	case bucket == "alarm":
		m, value = &etcdserverpb.AlarmMember{}, key // an alarm is encoded in the key of its record
	case bucket == "members":
		return checkJSONFields(value, &membership.Member{})
	case string(key) == downgradeKey: // of the remaining buckets, only "cluster" allows this key
		return checkJSONFields(value, &membership.Downgrade{})
	default: // the other records have no fields, except the raft configuration, which is not used
		return nil
	}

	if err := proto.Unmarshal(value, m); err != nil {
		return err
	}
	if hasUnknownFields(m.ProtoReflect()) {
		return errUnknownRecord
	}
	return nil
}

// checkJSONFields returns errUnknownRecord if a valid JSON object has fields that v does not have.
func checkJSONFields(value []byte, v any) error {
	d := json.NewDecoder(bytes.NewReader(value))
	d.DisallowUnknownFields()
	if d.Decode(v) != nil {
		return errUnknownRecord
	}
	return nil
}

// hasUnknownFields reports whether a message, or one inside it, has fields that its type does not
// have.
func hasUnknownFields(m protoreflect.Message) bool {
	found := len(m.GetUnknown()) > 0
	m.Range(func(d protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		switch {
		case d.Message() == nil: // a scalar field contains no further fields
		case d.IsList():
			for i := range v.List().Len() {
				found = found || hasUnknownFields(v.List().Get(i).Message())
			}
		default:
			found = found || hasUnknownFields(v.Message())
		}
		return !found
	})
	return found
}
