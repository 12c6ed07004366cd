package etcdfile

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"os"
	"slices"

	"github.com/coreos/go-semver/semver"
	"go.etcd.io/etcd/server/v3/lease/leasepb"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/base/bulk"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// record is a key and its value in a bucket of etcd's file.
type record struct{ key, value []byte }

// defaultVersion is the storage version of etcd 3.7. An exported file gets it if the version of the
// cluster cannot be used (see StorageVersion).
const defaultVersion = "3.7.0"

// lastUnversioned is the last version of etcd that stores no storage version in its file. It would
// keep one that it finds, and etcd 3.6 would then refuse the file at the upgrade.
var lastUnversioned = semver.Version{Major: 3, Minor: 5}

// A scanner checks its context each time it has read checkEvery bytes of records. For a scanner and
// an exporter, each record counts recordCost bytes in addition to its size, because many small
// records take long too.
const (
	checkEvery = 1 << 20
	recordCost = 100
)

// exporter reads the records of etcd's file from a view of an engine.
type exporter struct {
	ctx context.Context
	sn  engine.Snapshot

	// pacer rests between records, and checks ctx.
	pacer bulk.Pacer

	// packed says that the output is a packed file, which only members of Dolmen read. Such a file
	// includes records that etcd does not know.
	packed bool

	// shouldPause, if set, is called after each record from the engine, except while records with
	// long keys are held back for sorting. If it returns true, exportBucket returns early.
	shouldPause func() bool

	// resumeKey is the engine key at which the next call of exportBucket continues. It is nil
	// unless exportBucket has paused.
	resumeKey []byte
}

// exportBucket calls fn for each record of a bucket, in the order of the file: first those that the
// engine stores, then those that are made for etcd. key and value are valid only until fn returns.
//
// If e.shouldPause asks for a pause, exportBucket returns early, and complete is false. The next
// call must be for the same bucket, and continues with the following record.
func (e *exporter) exportBucket(b bucket, fn func(key, value []byte) error) (complete bool, err error) {
	// The table of the bucket "meta" is not scanned, because all records of that bucket come from
	// extraRecords, below.
	if b.name != bucketMeta {
		if err := e.exportTable(b, fn); err != nil {
			return false, err
		}
		if paused := e.resumeKey != nil; paused {
			return false, nil
		}
	}

	extra, err := e.extraRecords(b)
	if err != nil {
		return false, err
	}
	for _, r := range extra {
		if err := fn(r.key, r.value); err != nil {
			return false, err
		}
	}
	return true, nil
}

// exportTable reads the records of bucket b from the engine, and passes them to fn in the form that
// they have in the file. exportRecord does the conversion, and may leave a record out.
//
// If e.shouldPause asks for a pause, exportTable sets e.resumeKey and returns nil. The next call
// continues at that key.
func (e *exporter) exportTable(b bucket, fn func(key, value []byte) error) error {
	// An engine key begins with the byte of its table, which the key in the file lacks.
	prefixLen := 1
	lo, hi := b.engineRange()
	if b.table == 0 { // the keys of revisions have no such byte
		prefixLen = 0
		var err error
		// The engine may already hold a part of the next raft entry, which does not belong to the
		// file.
		if hi, err = state.AppliedRevisionsEnd(e.sn); err != nil {
			return err
		}
	}

	if e.resumeKey != nil {
		lo, e.resumeKey = e.resumeKey, nil
	}

	// Keys that are too long for bbolt are shortened, which can change their order. So the sorter
	// holds records with long keys back, and sorts them before it passes them to fn.
	sorter := fileSorter{fn: fn}
	var stopErr error // the error of ctx or fn that has ended the scan
	const reverse = false
	err := e.sn.Scan(lo, hi, reverse, func(engineKey, value []byte) bool {
		if stopErr = e.pacer.Add(e.ctx, recordCost+len(engineKey)+len(value)); stopErr != nil {
			return false
		}

		if stopErr = e.exportRecord(b, engineKey[prefixLen:], value, &sorter); stopErr != nil {
			return false
		}

		// Pause only while the sorter holds no record back, because the next call has a new sorter.
		if len(sorter.held) == 0 && e.shouldPause != nil && e.shouldPause() {
			e.resumeKey = append(bytes.Clone(engineKey), 0) // the next possible key
			return false
		}
		return true
	})

	if err = errors.Join(err, stopErr); err != nil {
		return err
	}
	return sorter.flush()
}

// exportRecord adapts a record of the bucket b for etcd, and passes it on: through the sorter if
// its key may be too long, otherwise directly to the sorter's function.
func (e *exporter) exportRecord(b bucket, key, value []byte, sorter *fileSorter) error {
	switch {
	case e.packed: // only Dolmen reads a packed file, so no record has to be adapted
		return sorter.fn(key, value)
	case b.table == engine.TableLease: // etcd would never update a stored remaining time
		return sorter.fn(key, withFullTTL(value))
	case b.table == engine.TableCluster && string(key) == sealKey:
		return nil // the record is left out, because etcd does not know Dolmen's seal
	case b.table == engine.TableCluster && isChunk(key):
		return nil // only other members need an unfinished copy
	case b.table == engine.TableCluster && string(key) == site.RecordKey && !isForArchive(e.sn):
		return nil // etcd would carry the role into another cluster
	}
	return sorter.add(key, value)
}

// archiveView is the result of ForArchive.
type archiveView struct{ engine.Snapshot }

// ForArchive returns a view whose database file has the record of the site, which a replay of later
// log entries needs. All other database files lack that record.
func ForArchive(sn engine.Snapshot) engine.Snapshot { return archiveView{sn} }

func isForArchive(sn engine.Snapshot) bool {
	_, is := sn.(archiveView)
	return is
}

// withFullTTL returns an encoded lease without its remaining time to live. By default etcd does not
// store remaining times, and so never updates or removes one that it finds. After each renewal,
// etcd would let the lease expire after that time instead of after its full time to live.
func withFullTTL(value []byte) []byte {
	var l leasepb.Lease
	if err := proto.Unmarshal(value, &l); err != nil || l.RemainingTTL == 0 {
		return value // a damaged lease is copied unchanged, and reported when the file is read
	}

	l.RemainingTTL = 0
	whole, err := proto.Marshal(&l)
	if err != nil {
		return value
	}
	return whole
}

// extraRecords returns the records that etcd needs in a bucket and that the engine does not store,
// or stores in another form. They follow the records of the bucket's table.
func (e *exporter) extraRecords(b bucket) ([]record, error) {
	switch b.name {
	case bucketMeta:
		return e.metaRecords()
	case "auth":
		// A new cluster has auth revision 1. Etcd stores it at once, an engine only after the first
		// change of users or roles.
		_, err := e.sn.Get(engine.TableKey(b.table, []byte(authRevisionKey)))
		if errors.Is(err, engine.ErrNotFound) {
			return []record{{[]byte(authRevisionKey), binary.BigEndian.AppendUint64(nil, 1)}}, nil
		}
		return nil, err // err is nil if the table has the record
	}
	return nil, nil
}

// metaRecords returns the records of etcd's bucket "meta", in the order of their keys: the position
// in the raft log, the raft configuration, the version of the format and the compaction marks.
func (e *exporter) metaRecords() ([]record, error) {
	at, err := state.SnapshotApplied(e.sn)
	if err != nil {
		return nil, err
	}
	conf, err := json.Marshal(at.ConfState)
	if err != nil {
		return nil, fmt.Errorf("encode the configuration: %w", err)
	}
	version, err := StorageVersion(e.sn)
	if err != nil {
		return nil, err
	}

	out := []record{
		{[]byte(confStateKey), conf},
		{[]byte(indexKey), binary.BigEndian.AppendUint64(nil, at.Index)},
		{[]byte(termKey), binary.BigEndian.AppendUint64(nil, at.Term)},
	}
	if version != "" {
		out = append(out, record{[]byte(storageVersionKey), []byte(version)})
	}

	// The compaction marks are copied from the engine. They are missing before a first compaction.
	for _, key := range []string{finishedKey, scheduledKey} {
		value, err := e.sn.Get(engine.TableKey(engine.TableMeta, []byte(key)))
		if errors.Is(err, engine.ErrNotFound) {
			continue
		}
		if err != nil {
			return nil, err
		}
		out = append(out, record{[]byte(key), value})
	}

	slices.SortFunc(out, func(a, b record) int { return bytes.Compare(a.key, b.key) })
	return out, nil
}

// StorageVersion returns the storage version (etcd's version of the file format) for a file that is
// exported from sn. It is the version of the cluster, so that after a downgrade an older etcd
// accepts the file. It is empty for 3.5, whose files have none. If the cluster has no version yet,
// or one outside 3.5 to 3.7, it is defaultVersion.
func StorageVersion(sn engine.Snapshot) (string, error) {
	value, err := sn.Get(engine.TableKey(engine.TableCluster, []byte(clusterVersionKey)))
	if errors.Is(err, engine.ErrNotFound) {
		return defaultVersion, nil
	}
	if err != nil {
		return "", err
	}

	v, err := semver.NewVersion(string(value))
	if err != nil {
		return "", fmt.Errorf("the cluster's version %q: %w: %w", value, engine.ErrCorrupt, err)
	}

	// A storage version has no patch number. Etcd before 3.6 has no storage version at all, and
	// this program cannot write a format that is newer than newestVersion.
	v.Patch = 0
	if v.Equal(lastUnversioned) {
		return "", nil
	}
	if v.LessThan(lastUnversioned) || isNewer(v.String()) {
		return defaultVersion, nil
	}
	return v.String(), nil
}

// Hash returns etcd's checksum over all buckets of the file that would be made from this view. Like
// etcd, it leaves out the position in the raft log and the storage version. It writes no file.
func Hash(ctx context.Context, sn engine.Snapshot) (uint32, error) {
	return hashBuckets(ctx, sn, allBuckets())
}

// HashTables returns a checksum over all buckets except "key" and "meta". It is equal to
// Checksums.TablesHash of a file that is made from ForArchive(sn). Unlike Hash, it does not depend
// on how much of a compaction is done.
func HashTables(ctx context.Context, sn engine.Snapshot) (uint32, error) {
	return hashBuckets(ctx, sn, slices.DeleteFunc(allBuckets(), func(b bucket) bool { return !isTable(b.name) }))
}

// isTable reports whether a bucket is one of those that HashTables covers.
func isTable(name string) bool { return name != bucketKey && name != bucketMeta }

// hashBuckets returns a CRC-32C over the names and the records of some buckets. It leaves out the
// position in the raft log and the storage version, which are not part of the state.
func hashBuckets(ctx context.Context, sn engine.Snapshot, buckets []bucket) (uint32, error) {
	e := &exporter{ctx: ctx, sn: ForArchive(sn)} // members and replays must agree on the site too
	h := crc32.New(crc32.MakeTable(crc32.Castagnoli))
	for _, b := range buckets {
		_, _ = h.Write([]byte(b.name))

		// e has no shouldPause, so one call exports the whole bucket.
		_, err := e.exportBucket(b, func(key, value []byte) error {
			if isPosition(b.name, string(key)) {
				return nil
			}
			_, _ = h.Write(key)
			_, _ = h.Write(value)
			return nil
		})
		if err != nil {
			return 0, fmt.Errorf("compute the checksum of bucket %q: %w", b.name, err)
		}
	}
	return h.Sum32(), nil
}

// isPosition reports whether a record holds the position in the raft log or the storage version,
// and so is not part of the state.
func isPosition(bucket, key string) bool {
	return bucket == bucketMeta && (key == indexKey || key == termKey || key == storageVersionKey)
}

// Export writes the data of sn as etcd's database file to path, and returns the size in bytes. It
// fails if path exists. The file is not synced. If writing fails, Export removes the file.
func Export(ctx context.Context, sn engine.Snapshot, path string) (size int64, err error) {
	f, err := files.OS().OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, files.FileMode)
	if errors.Is(err, os.ErrExist) {
		return 0, fmt.Errorf("%s exists already; choose another name", path)
	}
	if err != nil {
		return 0, err
	}
	defer func() {
		if err = errors.Join(err, f.Close()); err != nil {
			size, err = 0, errors.Join(fmt.Errorf("write the database file %s: %w", path, err), os.Remove(path))
		}
	}()

	d, err := NewDatabase(ctx, sn)
	if err != nil {
		return 0, err
	}
	return io.Copy(f, d.Reader())
}
