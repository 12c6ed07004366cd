package etcdfile

import (
	"bytes"
	"context"
	"errors"
	"fmt"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// ErrNotEmpty says that the target engine of an import already holds data.
var ErrNotEmpty = errors.New("the engine holds data already")

// importBatch is the number of bytes of records that are committed at a time.
const importBatch = 4 << 20

// ImportOptions are the options of Import.
type ImportOptions struct {
	// Position, if set, replaces the position in the raft log that the file contains. It is for a
	// restore, which begins a new log.
	Position *state.Applied

	// NewCluster leaves out the members, the removed members and the seal: the data begins a new
	// cluster.
	NewCluster bool

	// FromArchive is true for a full snapshot of the continuous backup, on which later entries of
	// the same raft log are replayed. See File.hasOwnRecords.
	FromArchive bool

	// Members, if set, replaces the members, the removed members and the cluster version of the
	// file. It is for files of etcd 3.5, see DecodeMembers.
	Members *membership.View

	// ChooseBump, which may be nil, is called when the whole file is read. Its result raises the
	// revision, and all earlier revisions are marked as compacted unless it is 0. So clients never
	// see a lower revision after a restore than before it. Its error fails the import.
	ChooseBump func(*Contents) (int64, error)

	// Progress, which may be nil, is called about once per MiB with the bytes of the records so
	// far.
	Progress func(bytes int64)
}

// Import copies the content of the file into an engine, which must be empty, and makes it durable.
// After an error the engine holds a part of the content and must be discarded.
//
// Import copies leases unchanged. If the time to live of a lease is below the minimum of this
// member, the member raises it when it loads the lease. A compaction that was requested but not
// completed continues when the engine is opened.
//
// Unlike an export, it does not rest under a CPU quota. That would double the time in which a member
// has only outdated data.
func (f *File) Import(ctx context.Context, eng engine.Engine, opts ImportOptions) (*Contents, error) {
	if err := requireEmpty(eng); err != nil {
		return nil, wrapPath(f.path, err)
	}

	in := &importer{eng: eng, newCluster: opts.NewCluster, keepsOwn: f.hasOwnRecords(opts), members: opts.Members}
	contents, err := in.copyRecords(ctx, f, opts.Progress)
	if err != nil {
		return nil, err
	}
	if opts.Members != nil {
		contents.SetMembers(opts.Members)
	}

	var bump int64
	if opts.ChooseBump != nil {
		if bump, err = opts.ChooseBump(contents); err != nil {
			return nil, err
		}
	}
	if err := in.finish(contents, bump, opts); err != nil {
		return nil, wrapPath(f.path, err)
	}
	if err := eng.Flush(); err != nil {
		return nil, wrapPath(f.path, fmt.Errorf("flush the imported records: %w", err))
	}
	return contents, nil
}

// hasOwnRecords reports whether Dolmen's private records in the file, the seal and the role of a
// site, belong to the cluster that imports it. Etcd keeps unknown records through a restore, so a
// database file can have those of any cluster. A site is sealed, and so sends only packed files.
func (f *File) hasOwnRecords(opts ImportOptions) bool {
	return !opts.NewCluster && (f.isPacked() || opts.FromArchive)
}

// requireEmpty returns ErrNotEmpty if the engine holds any record.
func requireEmpty(eng engine.Engine) (err error) {
	sn, err := eng.Snapshot()
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, sn.Close()) }()

	// Scan all keys, but stop at the first record.
	const reverse = false
	hasRecord := false
	if err := sn.Scan(nil, nil, reverse, func(_, _ []byte) (more bool) {
		hasRecord = true
		return false
	}); err != nil {
		return err
	}
	if hasRecord {
		return ErrNotEmpty
	}
	return nil
}

// importer writes the records of a file to an engine, in batches of about importBatch bytes. The
// revisions, which are nearly all data, go to a load instead if the engine has one.
type importer struct {
	eng        engine.Engine
	batch      engine.Batch
	revisions  engine.Load      // may be nil
	newCluster bool             // see ImportOptions.NewCluster
	keepsOwn   bool             // see File.hasOwnRecords
	members    *membership.View // see ImportOptions.Members
}

// copyRecords passes all records of a file to the engine. The last batch is not committed yet.
func (in *importer) copyRecords(ctx context.Context, f *File, progress func(int64)) (*Contents, error) {
	in.revisions = engine.BeginLoad(in.eng)
	contents, err := f.Scan(ctx, progress, in.add)
	if in.revisions == nil {
		return contents, err
	}

	if err == nil {
		err = wrapPath(f.path, in.revisions.Finish())
	}
	return contents, errors.Join(err, in.revisions.Close())
}

// add writes a record of the file to the engine, unless skipsRecord excludes it.
func (in *importer) add(table byte, key, value []byte) error {
	if in.skipsRecord(table, key, value) {
		return nil
	}
	if table == 0 && in.revisions != nil {
		return in.revisions.Put(key, value)
	}

	in.batch.Put(bucket{table: table}.engineKey(key), bytes.Clone(value))
	if in.batch.ByteSize() < importBatch {
		return nil
	}
	return in.commit()
}

// skipsRecord reports whether the import leaves out a record of the file.
func (in *importer) skipsRecord(table byte, key, value []byte) bool {
	// With ImportOptions.Members, finish writes the membership and the cluster version.
	replacesMembers := in.members != nil

	switch table {
	case engine.TableMember, engine.TableMemberRemoved:
		return in.newCluster || replacesMembers
	case engine.TableCluster:
		if string(key) == site.RecordKey || string(key) == sealKey || isChunk(key) {
			return !in.keepsOwn
		}
		if string(key) == clusterVersionKey {
			// A new cluster does not inherit a version with which this program could not start.
			return replacesMembers || in.newCluster && (isNewer(string(value)) || isOlder(string(value)))
		}
	case engine.TableMeta:
		// Only the compaction marks are copied. finish writes the position in the raft log, and an
		// engine does not store the version of etcd's format.
		return !isCompactionMark(key)
	}
	return false
}

func isCompactionMark(key []byte) bool {
	return string(key) == scheduledKey || string(key) == finishedKey
}

// ScanData is Scan for the records that a standby shares with its source: revisions, compactions,
// leases and users. fn gets the keys of an engine.
func (f *File) ScanData(ctx context.Context, fn func(key, value []byte) error) (*Contents, error) {
	return f.Scan(ctx, nil, func(table byte, key, value []byte) error {
		engineKey := bucket{table: table}.engineKey(key)
		isMark := table == engine.TableMeta && isCompactionMark(key)
		if table == 0 || table == engine.TableLease || isMark || auth.IsRecord(engineKey) {
			return fn(engineKey, value)
		}
		return nil
	})
}

// commit writes the batch to the engine and begins another one.
func (in *importer) commit() error {
	err := in.eng.Commit(&in.batch)
	in.batch.Reset()
	if err != nil {
		return fmt.Errorf("write the imported records: %w", err)
	}
	return nil
}

// finish writes the remaining records: those for ImportOptions.ChooseBump and
// ImportOptions.Members, and the position in the raft log. The position is in the last batch, so
// that the engine of an interrupted import does not claim to have applied any raft entry.
//
// c is the result of the file's scan. finish updates c if it raises the revision.
func (in *importer) finish(c *Contents, bump int64, opts ImportOptions) error {
	at := opts.Position
	if at == nil { // this is no restore, so the engine gets the position of the file
		if err := c.checkPosition(); err != nil {
			return err
		}
		if c.Index != 0 && len(c.Conf.GetVoters()) == 0 {
			return fmt.Errorf("%w: it has applied entries up to %d but knows no voting member", ErrDamaged, c.Index)
		}
		at = &state.Applied{Index: c.Index, Term: c.Term, ConfState: c.Conf}
	}

	if bump > 0 {
		bumped := mvcc.Revision{Main: c.Revision + bump}
		if bumped.Main < c.Revision { // the sum has overflowed
			return fmt.Errorf("revision %d cannot be raised by %d: the sum is too large", c.Revision, bump)
		}

		// As in etcd, two records raise the revision. The first is the new revision itself, with an
		// empty value that changes no key. The second schedules a compaction at that revision.
		// EngineKey(false) encodes the revision without the mark of a delete.
		in.batch.Put(bumped.EngineKey(false), []byte{})
		in.batch.Put(engine.TableKey(engine.TableMeta, []byte(scheduledKey)), bumped.EngineKey(false))
		c.Revision, c.Scheduled = bumped.Main, bumped.Main
		c.Revisions++
	}

	if opts.Members != nil {
		if err := opts.Members.WriteToBatch(&in.batch); err != nil {
			return err
		}
	}

	// Index 0 means that no entry is applied. An engine in that state stores no position.
	if at.Index != 0 {
		if err := at.WriteToBatch(&in.batch); err != nil {
			return err
		}
	}
	return in.commit()
}
