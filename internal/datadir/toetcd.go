package datadir

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"go.etcd.io/etcd/api/v3/version"
	"go.etcd.io/etcd/server/v3/etcdserver/api/snap"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/site"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// A conversion to etcd gives the data directory of a stopped Dolmen member back to etcd. It is the
// reverse of the conversion in frometcd.go. ConvertToEtcd does it in five steps. A crash may come
// after each:
//
//  1. The raft log gets a snapshot record at the engine's applied index, from which etcd will read
//     the log. Dolmen can read the log from there too.
//  2. member/export/snap gets etcd's database file, made from the engine, and etcd's file of the
//     membership. After a crash, the next start of Dolmen or the next call of ConvertToEtcd removes
//     these files.
//  3. member/export/snap is renamed to member/snap. If FORMAT still exists at the next start of
//     Dolmen, that start renames it to member/snap.etcd.
//  4. FORMAT is renamed to FORMAT.back. From here on the directory belongs to etcd.
//  5. The engine is removed, then FORMAT.back. After a crash, the next call completes this step. So
//     does a start of Dolmen, which then converts the directory again.

// convertedFile is FORMAT.back, the name that FORMAT gets in step 4. If it exists and FORMAT does
// not, the directory belongs to etcd, but step 5 is not complete.
const convertedFile = formatFile + ".back"

// ErrBelongsToEtcd is the error of ConvertToEtcd for a directory that needs no conversion.
var ErrBelongsToEtcd = errors.New("already belongs to etcd")

// errStaysSealed refuses to give a member of a sealed cluster back to etcd.
var errStaysSealed = fmt.Errorf(
	"%w: other members may send it data that etcd cannot read; save a snapshot of the cluster and restore it with etcdutl",
	ErrSealed)

// errStaysSite refuses to give a member of a standby or another site to etcd.
var errStaysSite = fmt.Errorf("%w: it is or was one of two sites, and etcd can neither read its log nor keep its role; "+
	"save a snapshot of the cluster and restore it with etcdutl", ErrSealed)

// errSpansVersions refuses a directory on which no version of etcd would start.
var errSpansVersions = errors.New("the raft log has requests of etcd 3.5 that are not applied, and then needs etcd 3.7, " +
	"which cannot apply them; start Dolmen on the directory, stop it with SIGTERM, and repeat this command")

// errForceInterrupted refuses a member that has only begun to leave its cluster.
var errForceInterrupted = errors.New(
	"a start with --force-new-cluster was interrupted: etcd could rejoin the old cluster with a conflicting log; " +
		"start the member with the flag again first, or replace it")

// ConvertOptions are the options of ConvertToEtcd.
type ConvertOptions struct {
	// Progress is called from time to time, and may be nil. done and total are in bytes; total is
	// an estimate.
	Progress func(step string, done, total int64)
}

// EtcdData describes the data from which etcd starts.
type EtcdData struct {
	*etcdfile.Contents // of etcd's database

	// Ahead is the number of requests that are in the raft log but not in the database, after a
	// crash or because they were in flight when the member stopped. Etcd applies the committed ones
	// when it starts.
	Ahead int

	// NeededVersion is the oldest version of etcd that starts on the directory, such as "3.7.0". It
	// is the storage version, unless the raft log raises the cluster's version further. It is empty
	// if etcd 3.5 suffices.
	NeededVersion string

	// NeededQuota is a --quota-backend-bytes with which etcd accepts writes.
	NeededQuota int64
}

// OldestEtcd returns NeededVersion as a release, such as "3.7". It is never empty.
func (d *EtcdData) OldestEtcd() string { return cmp.Or(version.Cluster(d.NeededVersion), "3.5") }

// newEtcdData describes a database and the entries of the raft log that follow it.
func newEtcdData(database *etcdfile.Contents, ahead logAhead) *EtcdData {
	data := &EtcdData{
		Contents: database, Ahead: ahead.requests, NeededVersion: database.Version,
		NeededQuota: etcdfile.QuotaFor(database.Size + ahead.bytes),
	}
	if ahead.version != "" && !membership.VersionsCompatible(database.Version, ahead.version) {
		data.NeededVersion = ahead.version
	}
	return data
}

// ConvertToEtcd converts the data directory of a stopped member to one from which etcd starts, as
// the same member of the same cluster. The steps are listed at the top of this file. o.Engine is
// not used: the FORMAT file names the engine.
//
// After an error or a crash, either the directory is still that of a Dolmen member, or it belongs
// to etcd. In the second case, another call completes the clean-up.
func ConvertToEtcd(ctx context.Context, o Options, opts ConvertOptions) (_ *EtcdData, err error) {
	d := newDirectory(o)
	if err := CheckAccess(o.Files, o.DataDir, o.WALDir); err != nil {
		return nil, err
	}
	if err := d.checkConvertible(); err != nil {
		return nil, err
	}

	if err := d.tryLock(); errors.Is(err, files.ErrLocked) {
		return nil, fmt.Errorf("%s: %w", d.memberDir, ErrRunning)
	} else if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, d.Close()) }()

	if d.has(convertedFile) && !d.has(formatFile) {
		// An earlier call has given the directory to etcd, but was interrupted during the clean-up.
		return d.resumeConversionToEtcd(ctx)
	}

	format, err := ReadFormat(d.Files, d.memberPath(formatFile))
	if err != nil {
		return nil, err
	}
	if err := d.Engines.Check(format.Engine); err != nil {
		return nil, fmt.Errorf("%w: %s was written by an engine that is not built in: %w",
			ErrMismatch, d.memberDir, err)
	}
	d.Engine = format.Engine

	// As a start of the member does, first complete the operations that a crash has interrupted.
	if err := d.prepare(ctx); err != nil {
		return nil, err
	}

	// The conversion must fail if writes are missing at the end of the raft log. Opening the log
	// checks that against Reached, an index that the log or the engine must have.
	//
	// The other fields of the condition stay unset on purpose. They would allow repairs of a
	// directory that was copied from a running member. If such a copy needs repairs, the conversion
	// fails, and the operator must first start Dolmen on it.
	condition, err := NewLayout(o.Files, o.DataDir, o.WALDir).ReadCondition(o.Files)
	if err != nil {
		return nil, err
	}
	d.condition.Reached = condition.Reached

	conversion := &etcdConversion{Directory: d, opts: opts}
	data, err := conversion.buildFiles(ctx)
	if err != nil {
		// The unfinished files are in member/export, which removeExports removes as a whole.
		return nil, errors.Join(fmt.Errorf("give %s back to etcd, which is unchanged: %w", d.memberDir, err),
			d.removeExports())
	}

	if err := conversion.commit(); err != nil {
		return nil, fmt.Errorf("give %s back to etcd: %w", d.memberDir, err)
	}
	return data, nil
}

// checkConvertible returns an error unless the directory belongs to a Dolmen member, or an earlier
// call of ConvertToEtcd was interrupted. It writes nothing, so that an unsuitable
// directory is not changed.
func (d *Directory) checkConvertible() error {
	forcedStart, err := ReadForceRecord(d.Files, d.memberDir)
	if err != nil {
		return err
	}
	if forcedStart.Interrupted() {
		return errForceInterrupted
	}

	_, err = ReadFormat(d.Files, d.memberPath(formatFile))
	switch {
	case err == nil:
		return nil
	case d.has(convertedFile): // an earlier call was interrupted after it had renamed FORMAT
		return nil
	case !errors.Is(err, fs.ErrNotExist):
		return err
	}

	// There is no FORMAT file. The other files only decide which error the operator gets.
	switch {
	case d.has(etcdDatabase) && !d.has(engineDir):
		return fmt.Errorf("%w: %s %w; start etcd on it", ErrForeign, d.memberDir, ErrBelongsToEtcd)
	case d.has(engineDir) || wal.Exist(d.Files, d.logDir):
		return fmt.Errorf(
			"%w: %s has no %s file; restore the file, or restore the member from a backup",
			ErrForeign, d.memberDir, formatFile)
	}
	return fmt.Errorf("%w: there is no member in %s; give the --data-dir that it had",
		ErrForeign, filepath.Dir(d.memberDir))
}

// resumeConversionToEtcd completes a call of ConvertToEtcd that was interrupted after it had given
// the directory to etcd. It removes Dolmen's remaining files, and then reads etcd's database and
// the raft log to describe them in the result. The result is valid only if err is nil.
func (d *Directory) resumeConversionToEtcd(ctx context.Context) (_ *EtcdData, err error) {
	if err := d.finishConversionToEtcd(); err != nil {
		return nil, err
	}

	file, err := etcdfile.TryOpen(d.memberPath(etcdDatabase))
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	contents, err := file.Scan(ctx, nil, nil)
	if err != nil {
		return nil, err
	}

	// Entries that a later leader has replaced count too, which can only overestimate the needs.
	var ahead logAhead
	_, err = wal.Scan(d.logDir, wal.Options{Files: d.Files}, func(r wal.Record) error {
		if r.Entry.GetIndex() > contents.Index {
			ahead.add(r.Entry)
		}
		return nil
	})
	return newEtcdData(contents, ahead), err
}

// finishConversionToEtcd removes Dolmen's files from a directory that was given back to etcd (step
// 5 of the list at the top of this file). It does nothing in other directories, so a start can
// always call it.
//
// The TLSRecord stays. etcd ignores it, and it protects the data after a later return to Dolmen.
func (d *Directory) finishConversionToEtcd() error {
	// The conversion gives the directory back by renaming FORMAT to FORMAT.back (convertedFile).
	wasGivenBack := !d.has(formatFile) && d.has(convertedFile)
	if !wasGivenBack {
		return nil
	}

	d.condition = Condition{} // it describes the files that are removed here
	formatBackPath := d.memberPath(convertedFile)
	if err := d.removeLogID(formatBackPath); err != nil {
		return err
	}

	// A refusal of --force-new-cluster must outlast the pending conversion that it has ended.
	// Otherwise a restart would obey the flag as soon as the other members cannot be reached.
	force, err := ReadForceRecord(d.Files, d.memberDir)
	if err != nil {
		return err
	}

	entries, err := d.Files.ReadDir(d.memberDir)
	if err != nil {
		return err
	}
	for _, e := range entries {
		if e.Name() == forcedFile && force.IsRefusal() {
			continue
		}
		_, isStagedEngine := stagedIndex(e.Name())
		_, isKeyIndex := engineOfKeyIndex(e.Name())
		isOurs := slices.Contains([]string{
			engineDir, importDir, exportDir, backupDir, ReceivedDir, forcedFile, firstRunFile, progressFile, TimesFile,
			WritersFile, restoredFile, AuditFile, foundingFile, passwordFile, MovedFile, StandbysFile, settingsFile,
			QuotaFile,
			NoSpaceFile, votersFile, repairsFile, incomingDir, damagedDir,
		}, e.Name())
		if isStagedEngine || isKeyIndex || isOurs {
			if err := d.Files.RemoveAll(d.memberPath(e.Name())); err != nil {
				return fmt.Errorf("remove the engine of a directory that was given back to etcd: %w", err)
			}
		}
	}

	// FORMAT.back is removed last. Without it, the next start would not know that the remaining
	// files of Dolmen are obsolete.
	err = d.Files.SyncDir(d.memberDir)
	if err == nil {
		err = errors.Join(d.Files.Remove(formatBackPath), d.Files.SyncDir(d.memberDir))
	}
	if err != nil {
		return fmt.Errorf("remove what is left of a directory that was given back to etcd: %w", err)
	}
	return nil
}

// removeLogID removes the ID file from the raft log of a directory that was given back to etcd.
// That file ties the log to the data that ConvertToEtcd removes. If it stayed, a later conversion
// by Dolmen would refuse the log.
//
// The file is removed only if it has the ID that FORMAT.back (at formatBackPath) records for the
// log. If FORMAT.back records an ID but d.logDir has no log, removeLogID fails, because the log may
// be elsewhere and still have its ID file.
func (d *Directory) removeLogID(formatBackPath string) error {
	format, err := ReadFormat(d.Files, formatBackPath)
	if err != nil {
		return err
	}
	if format.Log == "" {
		return nil // FORMAT.back records no ID
	}

	if !d.HasLog() {
		return fmt.Errorf("%w: there is no raft log in %s; mount its disk, or give the --wal-dir that the member had",
			ErrMismatch, d.logDir)
	}

	id, err := readLogID(d.Files, d.logDir)
	if err != nil {
		return err
	}
	// The IDs differ if an earlier call has already removed the file, or if the log belongs to
	// other data and must not be changed.
	if id != format.Log {
		return nil
	}
	return errors.Join(d.Files.Remove(filepath.Join(d.logDir, idFile)), d.Files.SyncDir(d.logDir))
}

// etcdConversion is a locked directory that is being given back to etcd.
type etcdConversion struct {
	*Directory
	opts ConvertOptions
	at   state.Applied // the last entry that the engine, and so etcd's database, has applied
}

// buildDir returns the directory in which etcd's files are built. If they are not completed, the
// next start of Dolmen removes it.
func (e *etcdConversion) buildDir() string { return filepath.Join(e.memberPath(exportDir), snapDir) }

// buildFiles writes the checkpoint from which etcd will read the raft log, and builds etcd's files
// in buildDir. It sets e.at to the engine's last applied entry. The engine stays, and the directory
// still belongs to Dolmen. buildFiles fails with ErrSealed if the cluster is sealed. data is valid
// only if err is nil.
func (e *etcdConversion) buildFiles(ctx context.Context) (data *EtcdData, err error) {
	eng, err := e.OpenEngine(nil)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, eng.Close()) }()

	sn, err := eng.Snapshot()
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, sn.Close()) }()

	if e.at, err = state.SnapshotApplied(sn); err != nil {
		return nil, err
	}

	switch record, err := site.Load(sn); {
	case err != nil:
		return nil, err
	case record.Exists():
		return nil, errStaysSite
	}

	// The table is only read, so the limit for learners does not matter.
	table, err := membership.Load(sn, 0)
	if err != nil {
		return nil, err
	}
	if table.CurrentView().Sealed() {
		return nil, errStaysSealed
	}

	ahead, err := e.markLog()
	if err != nil {
		return nil, err
	}
	contents, err := e.exportDatabase(ctx, sn, eng.Stats().DiskBytes)
	if err != nil {
		return nil, err
	}
	return newEtcdData(contents, ahead), nil
}

// markLog writes a checkpoint to the raft log, for the last entry that etcd's database will
// contain. Etcd calls this a snapshot record, and reads the log from there on. If no entry was ever
// applied, etcd reads the log from its beginning and needs no checkpoint.
//
// ahead describes the requests in the log that the database will not contain, and is valid only if
// err is nil. If etcd could not apply them, markLog writes no checkpoint and fails.
func (e *etcdConversion) markLog() (ahead logAhead, err error) {
	if !e.HasLog() {
		return ahead, fmt.Errorf("%w: there is no raft log in %s; give the --wal-dir that the member had",
			ErrMismatch, e.logDir)
	}

	// Open may change the log, by cutting off a torn record. So first check, without writing, that
	// the log is readable and reaches the engine's applied index.
	if err := wal.Verify(e.Files, e.logDir, e.at.Index); err != nil {
		return ahead, err
	}

	log, restored, err := wal.Open(e.Logger, e.logDir, e.at.Index, e.logOptions())
	if err != nil {
		return ahead, err
	}
	for _, entry := range restored.Entries {
		if entry.GetIndex() > e.at.Index {
			ahead.add(entry)
		}
	}
	switch {
	case slices.ContainsFunc(restored.Entries, func(e *raftpb.Entry) bool { return site.IsEntry(e.GetData()) }):
		err = errStaysSite
	case ahead.seals:
		err = errStaysSealed
	case ahead.hasV2 && membership.VersionsCompatible(ahead.version, "3.7.0"):
		err = errSpansVersions
	case e.at.Index > 0:
		err = log.Checkpoint(e.at.Index, e.at.Term, e.at.ConfState)
	}
	return ahead, errors.Join(err, log.Close())
}

// logAhead describes the requests of the raft log that etcd's database lacks. It includes those
// that are not known to be committed, because they may be.
type logAhead struct {
	requests int
	bytes    int64
	version  string // the highest cluster version above 3.5 that a request sets, or ""
	seals    bool   // a request seals the cluster
	hasV2    bool   // a request has the form of etcd 3.5's v2 store
}

func (a *logAhead) add(e *raftpb.Entry) {
	if len(e.GetData()) == 0 { // a new leader's first entry
		return
	}
	a.requests++
	a.bytes += int64(len(e.GetData()))
	if e.GetType() != raftpb.EntryNormal {
		return
	}

	if _, err := state.ParseV2Request(e.GetData()); err == nil {
		a.hasV2 = true
	}
	req, _ := state.DecodeRequest(e.GetData()) // nil for requests that set nothing below
	a.seals = a.seals || req.GetDowngradeInfoSet().GetVer() == membership.SealMark
	if set := req.GetClusterVersionSet().GetVer(); membership.VersionsCompatible(set, cmp.Or(a.version, "3.6.0")) {
		a.version = set
	}
}

// exportDatabase writes etcd's database and membership file to buildDir, from a snapshot of the
// engine. It checks the database against the engine, syncs it, and returns a summary of its
// contents. estimate is the approximate size of the data in bytes, for progress reports.
//
// After an error, the summary must not be used, and buildDir is left for ConvertToEtcd to remove.
func (e *etcdConversion) exportDatabase(
	ctx context.Context, sn engine.Snapshot, estimate int64,
) (*etcdfile.Contents, error) {
	// The first pass computes the checksum. It also measures the data, for the check of the free
	// space.
	counter := &countingSnapshot{Snapshot: sn, report: e.progressFunc("reading", estimate)}
	sum, err := etcdfile.Hash(ctx, counter)
	if err != nil {
		return nil, err
	}
	dataBytes := counter.bytes

	if err := e.Files.MkdirAll(e.buildDir(), files.DirMode); err != nil {
		return nil, err
	}
	if err := CheckRoom(e.Files, e.memberDir, dataBytes); err != nil {
		return nil, err
	}

	path := filepath.Join(e.buildDir(), filepath.Base(etcdDatabase))
	reportWritten := e.progressFunc("writing", dataBytes)
	// Export reads all records twice, so only half of the bytes that it reads count as progress.
	reportRead := func(bytes int64) { reportWritten(bytes / 2) }
	if _, err := etcdfile.Export(ctx, &countingSnapshot{Snapshot: sn, report: reportRead}, path); err != nil {
		return nil, err
	}
	if err := e.saveMembers(sn); err != nil {
		return nil, err
	}

	// The syncs also run if the check has failed. They are needless then, but harmless.
	contents, err := e.verifyDatabase(ctx, path, sum, dataBytes)
	return contents, errors.Join(err, e.syncFile(path), e.Files.SyncDir(e.buildDir()))
}

// progressFunc returns a function that reports the progress of one step.
func (e *etcdConversion) progressFunc(name string, total int64) func(int64) {
	if e.opts.Progress == nil {
		return func(int64) {}
	}
	return func(done int64) { e.opts.Progress(name, done, max(done, total)) }
}

// saveMembers writes a raft snapshot file, which has the raft index of the database and the list of
// members. Etcd 3.6 needs this file. Later versions read both from the database, but still write
// such files.
func (e *etcdConversion) saveMembers(sn engine.Snapshot) error {
	table, err := membership.Load(sn, 0) // only read, so the limit for learners does not matter
	if err != nil {
		return err
	}

	var noSum [sha256.Size]byte // only a snapshot that is sent to a member needs a checksum
	data, err := etcdfile.EncodeMembers(table.CurrentView(), noSum)
	if err != nil {
		return err
	}

	defer files.InheritOwners(e.buildDir())
	return snap.New(e.Logger, e.buildDir()).SaveSnap(&raftpb.Snapshot{Data: data, Metadata: &raftpb.SnapshotMetadata{
		Index:     &e.at.Index,
		Term:      &e.at.Term,
		ConfState: e.at.ConfState,
	}})
}

// verifyDatabase reads the exported database at path back, and returns a summary of its contents.
// It fails unless the database has the same data and applied entry as the engine, which will be
// removed afterwards. engineSum is the checksum of the engine's data. dataBytes is the size of that
// data, and serves only as the total in progress reports.
func (e *etcdConversion) verifyDatabase(
	ctx context.Context, path string, engineSum uint32, dataBytes int64,
) (_ *etcdfile.Contents, err error) {
	file, err := etcdfile.Open(ctx, path)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, file.Close()) }()

	c, err := file.Scan(ctx, e.progressFunc("checking", dataBytes), nil)
	if err != nil {
		return nil, err
	}

	if c.StateHash != engineSum || c.Index != e.at.Index || c.Term != e.at.Term {
		return nil, fmt.Errorf(
			"%w: it reads back with checksum %08x at index %d of term %d, the engine has %08x at %d of %d; "+
				"the disk or the memory of this machine is faulty", etcdfile.ErrDamaged, c.StateHash, c.Index, c.Term,
			engineSum, e.at.Index, e.at.Term)
	}
	return c, nil
}

// commit gives the directory to etcd (steps 3 to 5).
func (e *etcdConversion) commit() error {
	if err := e.placeFiles(); err != nil {
		return err
	}
	if err := files.RenameDurably(e.Files, e.memberPath(formatFile), e.memberPath(convertedFile)); err != nil {
		return err
	}
	return errors.Join(e.Files.RemoveAll(e.memberPath(forcedFile)), e.finishConversionToEtcd())
}

// placeFiles moves the files of buildFiles to member/snap (step 3).
func (e *etcdConversion) placeFiles() error {
	target := e.memberPath(snapDir)
	if e.has(snapDir) {
		// It is left from a conversion from etcd (stopOlderEtcd), or from an etcd that has tried to
		// start. There is no database in it, because prepare renames member/snap if it has one.
		if _, err := e.renameEtcdFiles(); err != nil {
			return err
		}
	}
	return files.RenameDurably(e.Files, e.buildDir(), target)
}

// countingSnapshot reports how many bytes were read from a snapshot. Only one goroutine may read.
type countingSnapshot struct {
	engine.Snapshot
	report  func(bytes int64)
	bytes   int64
	records int
}

// reportRecords is the number of records between two progress reports.
const reportRecords = 1000

// Scan implements engine.Snapshot.
func (s *countingSnapshot) Scan(lo, hi []byte, reverse bool, fn func(key, value []byte) bool) error {
	return s.Snapshot.Scan(lo, hi, reverse, func(key, value []byte) bool {
		s.bytes += int64(len(key) + len(value))
		if s.records++; s.records%reportRecords == 0 {
			s.report(s.bytes)
		}
		return fn(key, value)
	})
}

// syncFile syncs a file that was written and closed before.
func (d *Directory) syncFile(path string) error {
	f, err := d.Files.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	return errors.Join(f.Sync(), f.Close())
}
