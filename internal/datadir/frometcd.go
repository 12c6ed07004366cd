package datadir

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// The data directory of a stopped etcd member, or one that "etcdutl snapshot restore" has written,
// contains:
//
//	<data-dir>/member/snap/db    the applied data, up to some raft index
//	<data-dir>/member/snap/*     other files of etcd, such as the membership, which db has too
//	<data-dir>/member/wal/       the raft log, in the format that Dolmen uses too
//
// The first start of Dolmen on such a directory converts it in five steps. A crash may come after
// each step:
//
//  1. db is copied into the new engine member/engine.import. As long as there is no FORMAT file,
//     the next start repeats this step.
//  2. FORMAT is written. From here on the directory belongs to Dolmen.
//  3. member/engine.import is renamed to member/engine.
//  4. member/snap is renamed to member/snap.etcd. The operator may remove it.
//  5. The newest file *.snap is copied back to member/snap, see stopOlderEtcd.
//
// The log stays where it is. When the member opens it, it applies the entries that are newer than
// db. A starting member defers the steps 2, 4 and 5, see pending.go.
const (
	snapDir      = "snap"
	importDir    = "engine.import"
	oldSnapDir   = "snap.etcd"
	etcdDatabase = snapDir + "/db"
)

// ProgressLogInterval is the time between two log lines about an import.
const ProgressLogInterval = 5 * time.Second

// convertFromEtcd converts the data directory of an etcd member. It does steps 1 and 2 of the list
// at the top of this file, and finishConversionFromEtcd does steps 3 and 4. In other directories it
// does nothing.
func (d *Directory) convertFromEtcd(ctx context.Context) error {
	if d.has(formatFile) || !d.has(etcdDatabase) {
		return nil
	}
	err := d.importEtcd(ctx)
	if err == nil && d.DeferConversion && d.has(importDir) { // an empty database is not imported
		if err = d.beginPendingConversion(); err == nil {
			err = d.checkRoomToServe()
		}
	}
	if err != nil {
		return fmt.Errorf("convert the directory of an etcd member, which is unchanged: %w", err)
	}
	if d.IsConversionPending() {
		return nil
	}
	return d.loadFormat() // writes the FORMAT file, because there is none yet
}

// finishConversionFromEtcd completes the conversion of an etcd member's directory. It renames
// member/engine.import to member/engine (step 3 of a conversion), and etcd's member/snap to
// member/snap.etcd (step 4). It skips a step that an earlier start has done. If an etcd member has
// run on the directory after an earlier conversion, its newer data is imported before step 4.
func (d *Directory) finishConversionFromEtcd(ctx context.Context) error {
	// Step 3 is due only if there is no engine yet: member/engine does not exist, and FORMAT names
	// no other directory. If there is an engine, member/engine.import is left from an interrupted
	// importNewerEtcd.
	importAwaitsRename := d.has(importDir) && !d.has(engineDir) && d.engineDirName() == engineDir
	if importAwaitsRename {
		if err := files.RenameDurably(d.Files, d.memberPath(importDir), d.memberPath(engineDir)); err != nil {
			return fmt.Errorf("move the imported engine into place: %w", err)
		}
	}

	if !d.has(etcdDatabase) {
		return nil // step 4 is done, or the directory never belonged to etcd
	}
	if err := d.importNewerEtcd(ctx); err != nil {
		return fmt.Errorf("convert what an etcd member has written since: %w", err)
	}
	return d.putEtcdAside()
}

// guardEtcdFiles keeps etcd and operators from using the outdated data after a conversion.
func (d *Directory) guardEtcdFiles() error {
	if err := d.stopOlderEtcd(); err != nil {
		return fmt.Errorf("protect the directory from a start of etcd 3.5 or 3.6: %w", err)
	}
	d.markOldDatabases()
	return nil
}

// putEtcdAside is step 4 of a conversion.
func (d *Directory) putEtcdAside() error {
	aside, err := d.renameEtcdFiles()
	if err != nil {
		return fmt.Errorf("put etcd's files aside: %w", err)
	}

	d.Logger.Info("etcd's files were put aside; they are not needed any more and can be removed",
		zap.String("path", aside))
	return nil
}

// importNewerEtcd replaces the engine with etcd's database if the database has applied a later raft
// entry, and the engine cannot catch up from the raft log. This happens if an etcd member has run on
// the directory after Dolmen converted it. The error is ErrMismatch if engine and database have
// different histories.
func (d *Directory) importNewerEtcd(ctx context.Context) error {
	engineAt, err := d.enginePosition()
	if err != nil {
		return err
	}

	etcdIndex, etcdTerm, err := d.etcdPosition(ctx)
	if err != nil {
		return err
	}

	engineHasAll := etcdIndex <= engineAt.Index && etcdTerm <= engineAt.Term
	if engineHasAll {
		return nil
	}

	// Within one history, a later entry has a higher index and at least the same term.
	databaseIsAhead := etcdIndex > engineAt.Index && etcdTerm >= engineAt.Term
	if !databaseIsAhead {
		return fmt.Errorf(
			"%w: %s is at index %d of term %d, and the engine beside it at %d of %d, so they have different histories: move "+
				"away the one that does not belong to this member", ErrMismatch, d.memberPath(etcdDatabase),
			etcdIndex, etcdTerm, engineAt.Index, engineAt.Term)
	}

	// Keep the engine if the log has all entries after the engine's index: the member then catches
	// up by applying them. That is safer than an import, because etcd 3.5 and 3.6 may have rebuilt
	// their database from the log alone. If the cluster began with a restored snapshot, such a
	// database lacks the snapshot's data.
	logContinuesEngine := wal.Verify(d.Files, d.logDir, engineAt.Index) == nil
	if logContinuesEngine {
		return nil
	}

	if err := d.importEtcd(ctx); err != nil {
		return err
	}

	// The imported engine becomes the engine in use in the same way as a snapshot of another
	// member, see staged.go.
	if err := d.RemoveStaged(etcdIndex); err != nil {
		return err
	}
	stagedPath := d.memberPath(stagedName(etcdIndex))
	if err := files.RenameDurably(d.Files, d.memberPath(importDir), stagedPath); err != nil {
		return err
	}
	_, err = d.SwitchToStaged(etcdIndex) // OpenEngine removes the previous engine
	return err
}

// enginePosition returns the last raft entry that the engine has applied.
func (d *Directory) enginePosition() (state.Applied, error) {
	eng, err := d.openEngineIn(d.engineDirName(), nil)
	if err != nil {
		return state.Applied{}, err
	}
	at, err := state.DurableApplied(eng)
	return at, errors.Join(err, eng.Close())
}

// etcdPosition returns the index and the term of the last raft entry that etcd's database has
// applied, both 0 if it is empty.
func (d *Directory) etcdPosition(ctx context.Context) (index, term uint64, err error) {
	file, err := d.openEtcd(ctx)
	if file == nil {
		return 0, 0, err
	}
	index, term, err = file.Position()
	return index, term, errors.Join(err, file.Close())
}

// renameEtcdFiles renames the directory of etcd's files to the first free name of snap.etcd,
// snap.etcd.2 and so on. It returns the new path.
func (d *Directory) renameEtcdFiles() (string, error) {
	name := oldSnapDir
	for n := 2; d.has(name); n++ {
		name = oldSnapDir + "." + strconv.Itoa(n)
	}
	return d.memberPath(name), files.RenameDurably(d.Files, d.memberPath(snapDir), d.memberPath(name))
}

// importEtcd copies etcd's database into the new engine member/engine.import, and checks that the
// raft log fits the data. It does not change etcd's data. If the database is empty, it creates no
// engine: the member then begins with an empty one.
func (d *Directory) importEtcd(ctx context.Context) (err error) {
	start := time.Now()
	target := d.memberPath(importDir)

	// An interrupted import may have left an incomplete engine.
	if err := d.Files.RemoveAll(target); err != nil {
		return err
	}

	file, err := d.openEtcd(ctx) // file is nil if the database is empty
	switch {
	case err != nil:
		return err
	case file == nil && d.HasLog():
		// All data is in the log, so the log must reach back to its first entry.
		return wal.Verify(d.Files, d.logDir, 0)
	case file == nil:
		return nil // etcd had neither founded nor joined a cluster
	}
	defer func() { err = errors.Join(err, file.Close()) }()

	d.Logger.Info("converting the directory of an etcd member",
		zap.String("path", file.Path()), zap.Int64("bytes", file.Size()), zap.String("engine", d.Engine))
	defer func() {
		if err != nil {
			err = errors.Join(err, d.Files.RemoveAll(target))
		}
	}()

	// The open database shows that etcd has ended, so it no longer needs its spare segments.
	if err := d.removeSpareSegments(); err != nil {
		return err
	}

	// The list of members in a database of etcd 3.5 can be wrong, so the import replaces it. For
	// later versions, members is nil.
	members, err := EtcdMembers(d.Logger, d.Files, NewLayout(d.Files, d.DataDir, d.WALDir), file)
	if err != nil {
		return err
	}
	eng, err := d.openEngineIn(importDir, nil)
	if err != nil {
		return err
	}
	contents, err := d.copyInto(ctx, file, eng, members)
	if err = errors.Join(err, eng.Close()); err != nil {
		return err
	}

	if err := contents.CheckClusterVersion(); err != nil {
		return fmt.Errorf("%s: %w", file.Path(), err)
	}
	if err := d.checkEtcdLog(contents); err != nil {
		return err
	}

	// The engine has synced its files, but not the name of its directory.
	if err := errors.Join(d.Files.SyncDir(target), d.Files.SyncDir(d.memberDir)); err != nil {
		return err
	}

	d.importedIndex = contents.Index
	d.Logger.Info("converted the directory of an etcd member",
		append(ContentFields(contents), zap.String("path", file.Path()), zap.Duration("took", time.Since(start)))...)
	return nil
}

// ContentFields returns the fields of a log line that describe the contents of an etcd database.
func ContentFields(c *etcdfile.Contents) []zap.Field {
	return []zap.Field{
		zap.Int("keys", c.Keys), zap.Int("revisions", c.Revisions), zap.Int64("current-revision", c.Revision),
		zap.Int("leases", c.Leases), zap.Int("users", c.Users), zap.Int("roles", c.Roles),
		zap.Int("members", c.Members), zap.Int("alarms", c.Alarms), zap.Int64("bytes", c.Bytes),
		zap.Uint64("applied-index", c.Index), zap.Uint64("applied-term", c.Term),
		zap.String("storage-version", c.Version),
	}
}

// openEtcd opens etcd's database. If an etcd member has the database open, openEtcd waits until
// that member ends, or ctx does. It returns nil and no error if the database is empty: if its file
// has no bytes, or is a valid database without data. Otherwise the caller must close the result.
func (d *Directory) openEtcd(ctx context.Context) (*etcdfile.File, error) {
	info, err := d.Files.Stat(d.memberPath(etcdDatabase))
	if err != nil || info.Size() == 0 {
		return nil, err
	}

	file, err := d.waitForEtcd(ctx)
	if err != nil {
		return nil, err
	}
	if empty, err := file.IsEmpty(); err != nil || empty {
		return nil, errors.Join(err, file.Close())
	}
	return file, nil
}

// waitForEtcd opens etcd's database. If an etcd member has it locked, waitForEtcd waits until the
// lock is free or ctx ends. It logs when the wait begins, and warns once after lockWarnAfter.
func (d *Directory) waitForEtcd(ctx context.Context) (*etcdfile.File, error) {
	path := d.memberPath(etcdDatabase)

	file, err := etcdfile.TryOpen(path)
	if !errors.Is(err, etcdfile.ErrLocked) || ctx.Err() != nil {
		return file, err
	}

	d.Logger.Info("waiting for an etcd member to release the data directory; stop it, or start with another --data-dir",
		zap.String("path", path))
	untilWarning, cancel := context.WithTimeout(ctx, lockWarnAfter)
	defer cancel()
	file, err = etcdfile.Open(untilWarning, path)
	if !errors.Is(err, etcdfile.ErrLocked) || ctx.Err() != nil {
		return file, err
	}

	d.Logger.Warn("the data directory is still in use by an etcd member; stop it, or start with another --data-dir",
		zap.String("path", path))
	return etcdfile.Open(ctx, path)
}

// copyInto imports etcd's database into an engine. members is the result of EtcdMembers. copyInto
// logs the progress every ProgressLogInterval.
func (d *Directory) copyInto(
	ctx context.Context, file *etcdfile.File, eng engine.Engine, members *membership.View,
) (*etcdfile.Contents, error) {
	start := time.Now()
	last := start
	if d.DeferConversion {
		eng = LimitToRoom(eng, d.checkRoomToImport)
	}

	return file.Import(ctx, eng, etcdfile.ImportOptions{Members: members, Progress: func(bytes int64) {
		if time.Since(last) < ProgressLogInterval {
			return
		}
		last = time.Now()
		d.Logger.Info("reading etcd's database", zap.Int64("bytes", bytes), zap.Int64("of", file.Size()),
			zap.Duration("took", last.Sub(start)))
	}})
}

// checkEtcdLog returns an error if the raft log does not fit etcd's database. After such an error
// etcd can still start on the directory, because the conversion has not changed etcd's files yet.
func (d *Directory) checkEtcdLog(database *etcdfile.Contents) error {
	if !d.HasLog() {
		return fmt.Errorf("%w: there is no raft log in %s; give the --wal-dir that the etcd member had, "+
			`or make a new member of %s alone with "dolmen snapshot restore --skip-hash-check"`, ErrMismatch, d.logDir,
			d.memberPath(etcdDatabase))
	}

	// etcd stores a snapshot from its leader in a file, and replaces its database with that file
	// later. If it has stopped in between, the database is out of date.
	receivedIndex, err := d.receivedSnapshot()
	if err != nil {
		return err
	}
	if receivedIndex > database.Index {
		return fmt.Errorf(
			"%w: etcd was stopped while it installed a snapshot from its leader: %s is at index %d, the snapshot at %d; "+
				"start etcd once more and stop it", ErrMismatch, d.memberPath(etcdDatabase), database.Index,
			receivedIndex)
	}

	if err := wal.Verify(d.Files, d.logDir, database.Index); err != nil {
		return err
	}
	return d.checkLogOrigin(database.Index, database.Revision)
}

// receivedSnapshot returns the index of the newest snapshot that etcd has received from a leader
// but not installed yet, 0 if there is none. Etcd stores such a snapshot as snap/<index>.snap.db.
func (d *Directory) receivedSnapshot() (newest uint64, err error) {
	entries, err := d.Files.ReadDir(d.memberPath(snapDir))
	if err != nil {
		return 0, err
	}

	for _, e := range entries {
		text, found := strings.CutSuffix(e.Name(), ".snap.db")
		if index, err := strconv.ParseUint(text, 16, 64); found && err == nil {
			newest = max(newest, index)
		}
	}
	return newest, nil
}
