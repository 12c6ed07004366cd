package datadir

import (
	"fmt"
	"path/filepath"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

// If a new image fails, an installer starts etcd again, but cannot convert the directory back. So a
// conversion is pending until the member has to store an entry or a snapshot, which shows that it
// has reached its cluster.
//
// Meanwhile the member runs on the imported engine, etcd's files stay in place, and FORMAT has the
// name FORMAT.back. An interrupted conversion to etcd leaves the same state (toetcd.go). So etcd
// starts on the directory even after a kill, and a start of Dolmen discards the engine and imports
// the database again.

// beginPendingConversion puts the imported engine in its place, and leaves the directory to etcd.
func (d *Directory) beginPendingConversion() error {
	id, err := newLogID()
	if err != nil {
		return err
	}

	// FORMAT.back comes first, because it lets finishConversionToEtcd remove the log's ID and the
	// engine.
	d.pending.Store(true)
	if err := d.writeFormat(Format{Product: product, Format: firstFormat, Engine: d.Engine, Log: id}); err != nil {
		return err
	}
	if err := d.writeLogID(id); err != nil {
		return err
	}
	return files.RenameDurably(d.Files, d.memberPath(importDir), d.memberPath(engineDir))
}

// IsConversionPending reports whether etcd can still start on the directory. While it can, the
// caller may write only hard states to the raft log. Any goroutine may call it.
func (d *Directory) IsConversionPending() bool { return d.pending.Load() }

// CommitConversion ends a pending conversion, if there is one. The directory then belongs to
// Dolmen. Only the writer of the raft log may call it.
func (d *Directory) CommitConversion() error {
	if !d.IsConversionPending() {
		return nil
	}
	if err := files.RenameDurably(d.Files, d.memberPath(convertedFile), d.memberPath(formatFile)); err != nil {
		return fmt.Errorf("complete the conversion of etcd's directory: %w", err)
	}
	d.pending.Store(false)

	if err := d.putEtcdAside(); err != nil {
		return err
	}
	return d.guardEtcdFiles()
}

// cancelConversion removes the files of a pending conversion. The engine and the log must be
// closed.
func (d *Directory) cancelConversion() error {
	if !d.IsConversionPending() {
		return nil
	}
	d.Logger.Info("the conversion was not completed; etcd or Dolmen can start on the data directory",
		zap.String("data-dir", d.DataDir))
	if err := d.Files.RemoveAll(d.memberPath(importDir)); err != nil {
		return err
	}
	return d.finishConversionToEtcd()
}

// WasConverted reports whether a data directory belongs to Dolmen, and still has the files of the
// etcd member that it has replaced. It returns false if this process cannot look.
func WasConverted(fsys files.System, dataDir string) bool {
	finds := func(name string) bool {
		_, err := fsys.Stat(filepath.Join(MemberDir(dataDir), name))
		return err == nil
	}
	return finds(formatFile) && (finds(oldSnapDir) || finds(etcdDatabase))
}
