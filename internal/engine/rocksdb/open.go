//go:build rocksdb

package rocksdb

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"unsafe"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/engine"
)

/*
#include "bridge.h"
*/
import "C"

// Open opens the engine in dir. It creates dir if necessary, and locks it against other processes.
// The error wraps engine.ErrCorrupt if the data that Open reads is damaged.
func Open(dir string, opts Options) (*Engine, error) {
	if err := files.MkdirAllDurably(files.OS(), dir); err != nil {
		return nil, fmt.Errorf("rocksdb: create %s: %w", dir, err)
	}
	if err := checkCurrent(dir); err != nil {
		return nil, fmt.Errorf("rocksdb: open %s: %w", dir, err)
	}

	var retained *retainedFiles
	if opts.Retain {
		retained = newRetainedFiles(dir, opts)
	}
	db, err := openUntorn(dir, opts, retained)
	if err != nil {
		retained.close()
		return nil, err
	}
	e := newEngine(dir, db, opts)
	e.files = retained

	// GetDurable must ignore memtables, because they are not on disk. But RocksDB ignores them only
	// once it has seen a commit that bypasses its write-ahead log. So a GetDurable during the very
	// first commit might return that commit's data. checkStopped prevents this, because it commits
	// an empty batch.
	if err := e.checkStopped("open " + dir); err != nil {
		e.freeObjects()
		return nil, err
	}

	files.InheritOwners(dir)
	e.failure.MarkServing()
	go e.watchFailures()
	return e, nil
}

// OpenReadOnly opens the engine in dir for reading. It changes nothing in dir and takes no lock, so
// the caller must know that no other process writes to dir. Commit and Flush fail. The error wraps
// fs.ErrNotExist if there is no engine in dir, and engine.ErrCorrupt if the data that it reads is
// damaged.
func OpenReadOnly(dir string, opts Options) (*Engine, error) {
	// checkCurrent accepts a directory without any database, but OpenReadOnly needs one.
	err := checkCurrent(dir)
	if err == nil {
		_, err = os.Stat(filepath.Join(dir, currentFile))
	}
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil, fmt.Errorf("rocksdb: there is no engine in %s: %w", dir, err)
	case err != nil:
		return nil, fmt.Errorf("rocksdb: look at %s: %w", dir, err)
	}

	db, linkDir, err := openUntornReadOnly(dir, opts)
	if err != nil {
		return nil, err
	}

	e := newEngine(dir, db, opts)
	e.readOnly, e.linkDir = true, linkDir
	e.failure.MarkServing()
	close(e.watchEnded) // watchFailures does not run, so Close must not wait for it
	return e, nil
}

// openWith opens a database with the first of the given compressions that RocksDB's library
// supports.
func openWith(
	dir string, opts Options, retained *retainedFiles, readOnly bool, compressions ...string,
) (*C.rocksdb_t, error) {
	for _, compression := range compressions {
		db, err := openDB(dir, rocksOptions(opts, compression), readOnly, retained)
		if err != nil && strings.Contains(err.Error(), "not linked with the binary") {
			if opts.Logger != nil {
				opts.Logger.Warn("RocksDB's library was built without a compression", zap.Error(err))
			}
			continue
		}
		return db, err
	}
	return nil, errors.New("rocksdb: the library has no compression that could be used")
}

// openDB opens the database in dir. optionsText has the form of RocksDB's OPTIONS files. retained
// may be nil.
func openDB(dir, optionsText string, readOnly bool, retained *retainedFiles) (*C.rocksdb_t, error) {
	defaults, options := C.rocksdb_options_create(), C.rocksdb_options_create()
	defer C.rocksdb_options_destroy(defaults)
	defer C.rocksdb_options_destroy(options)
	name, settings := C.CString(dir), C.CString(optionsText)
	defer C.free(unsafe.Pointer(name))
	defer C.free(unsafe.Pointer(settings))

	var cerr *C.char
	C.rocksdb_get_options_from_string(defaults, settings, options, &cerr)
	if cerr != nil {
		return nil, translateError(dir, "options", takeErrorText(cerr))
	}

	retained.attachTo(options) // files that RocksDB removes are then retained for a while
	var db *C.rocksdb_t
	if readOnly {
		const errorIfWALExists = 0
		db = C.rocksdb_open_for_read_only(options, name, errorIfWALExists, &cerr)
	} else {
		db = C.rocksdb_open(options, name, &cerr)
	}
	if cerr != nil {
		return nil, translateOpenError(dir, takeErrorText(cerr))
	}
	return db, nil
}

// translateOpenError converts the text with which RocksDB has failed to open dir to an error. It
// explains why dir could not be locked, and corrects two misleading reports. The error wraps
// engine.ErrCorrupt if data is damaged or the manifest is missing.
func translateOpenError(dir, text string) error {
	switch {
	case strings.Contains(text, "While lock file") && strings.Contains(text, "Permission denied"):
		return engine.WithAdvice(fmt.Errorf("rocksdb: lock %s: %w", dir, fs.ErrPermission))
	case strings.Contains(text, "While lock file") || strings.Contains(text, "lock hold by current process"):
		return fmt.Errorf("rocksdb: lock %s: it is in use by another process, stop it first: %s", dir, text)
	case strings.Contains(text, "Direct I/O is not supported"):
		// The text is misleading: the engine does not request direct I/O. RocksDB opens the file
		// CURRENT twice, and returns this error if only the first attempt fails.
		return engine.WithAdvice(fmt.Errorf("rocksdb: open %s: open the file %s at first: %w", dir,
			currentFile, syscall.EIO))
	case strings.HasPrefix(text, "IO error: No such file"):
		// The directory exists, so the missing file is the manifest. That is damage, but RocksDB
		// does not report it as such. Prepend "Corruption: ", so that translateError wraps
		// engine.ErrCorrupt.
		text = corruption + text
	}
	return translateError(dir, "open "+dir, text)
}

// currentFile names the manifest. It exists as soon as a new database is complete.
const currentFile = "CURRENT"

// checkCurrent refuses a directory that has tables but no CURRENT file, because RocksDB would
// create a new database in it.
func checkCurrent(dir string) error {
	if _, err := os.Stat(filepath.Join(dir, currentFile)); !errors.Is(err, fs.ErrNotExist) {
		return err // nil if the file exists
	}

	entries, err := os.ReadDir(dir)
	if err != nil {
		return err
	}
	for _, entry := range entries {
		if filepath.Ext(entry.Name()) == ".sst" {
			return fmt.Errorf("%w: the file %s is missing", engine.ErrCorrupt, filepath.Join(dir, currentFile))
		}
	}
	return nil
}

// After a power cut, any part of the last change of the manifest may be lost, because it was not
// synced. If the manifest ends in the middle of a record, RocksDB ignores this record. But if a
// part in the middle is lost, or the beginning of a record at the end of a block, RocksDB may
// report a damaged manifest (db/log_reader.cc at 073c1f1e: Reader::ReadRecord). The functions below
// then open the database without the last change.

// maxTornRecords is the maximum number of records that can follow a lost record in the same change.
// A flush writes two records, and RocksDB writes changes that wait for each other together.
const maxTornRecords = 3

// notTorn is the offset that checkManifest returns if it has found no torn change.
const notTorn = -1

// checkManifest returns the path of the manifest, and the offset at which a power cut has torn its
// last change, or notTorn. If the manifest is damaged before its last change, the error wraps
// engine.ErrCorrupt. RocksDB does not always notice such damage: after zeros, it silently skips the
// remaining records of a block.
//
// It is no error if the manifest cannot be found or opened. RocksDB reports that when it opens the
// database. The caller needs path only for a torn manifest; otherwise it may be empty.
func checkManifest(dir string) (path string, tornAt int64, err error) {
	current, err := os.ReadFile(filepath.Join(dir, currentFile))
	if err != nil {
		return "", notTorn, nil //nolint:nilerr // RocksDB creates a database or reports the error
	}
	name := strings.TrimSpace(string(current))
	if !strings.HasPrefix(name, "MANIFEST-") || filepath.Base(name) != name {
		return "", notTorn, nil // RocksDB reports the invalid name
	}

	path = filepath.Join(dir, name)
	var found engine.ManifestResult
	// A record that another process is just writing looks corrupt. So a manifest counts as corrupt
	// only if a second reading confirms it.
	for range 2 {
		f, err := os.Open(path)
		if err != nil {
			return path, notTorn, nil //nolint:nilerr // RocksDB reports the error
		}
		found, err = engine.FindManifestCorruption(f)
		if err = errors.Join(err, f.Close()); err != nil {
			return path, notTorn, fmt.Errorf("read %s: %w", path, err)
		}
		if found.CorruptOffset < 0 { // the manifest is intact
			return path, notTorn, nil
		}
	}

	// Both readings have found a corrupt chunk (a record is stored as one or more chunks). A power
	// cut explains it in two cases: no record begins after it, or it begins with zeros and so few
	// records follow that they can belong to the same change. Anything else is damage.
	tornAtEnd := found.RecordsAfter == 0
	tornWithinChange := found.StartsWithZeros && found.RecordsAfter <= maxTornRecords
	if !tornAtEnd && !tornWithinChange {
		return path, notTorn, fmt.Errorf("%w: the manifest %s at offset %d",
			engine.ErrCorrupt, path, found.CorruptOffset)
	}
	return path, found.CorruptOffset, nil
}

// openUntorn opens a database. If RocksDB reports damage, and a power cut has torn the last change
// of the manifest, openUntorn cuts this change off and tries again.
func openUntorn(dir string, opts Options, retained *retainedFiles) (*C.rocksdb_t, error) {
	// Refuse a manifest with damage that RocksDB might not notice. A torn change passes this check.
	// RocksDB may skip the torn change by itself, so the first attempt uses the manifest as it is.
	if _, _, err := checkManifest(dir); err != nil {
		return nil, engine.WithAdvice(fmt.Errorf("rocksdb: open %s: %w", dir, err))
	}

	const readOnly = false
	db, err := openWith(dir, opts, retained, readOnly, compressedTables, uncompressedTables)
	if !errors.Is(err, engine.ErrCorrupt) {
		return db, err
	}

	// RocksDB has reported damage. If the last change is torn, cut it off and try again. No other
	// process is writing that change: RocksDB would then have failed to lock dir, before it read
	// the manifest.
	manifest, tornAt, _ := checkManifest(dir) // after an error, tornAt is notTorn
	if !hasEarlierState(tornAt) {
		return nil, err // nothing is torn, or nothing would remain of the manifest
	}
	tail, truncateErr := truncateFile(manifest, tornAt)
	if truncateErr != nil {
		return nil, errors.Join(err, truncateErr)
	}

	db, retryErr := openWith(dir, opts, retained, readOnly, compressedTables, uncompressedTables)
	if retryErr != nil {
		// The torn change was not the only problem. Restore the manifest, and return the first
		// error.
		return nil, errors.Join(err, appendFile(manifest, tail))
	}

	if opts.Logger != nil {
		opts.Logger.Warn("a power cut has torn the last change of the engine's manifest, which was not in use yet",
			zap.String("file", manifest))
	}
	return db, nil
}

// hasEarlierState reports whether a manifest is torn and has records before the torn change. torn
// is the offset that checkManifest has returned.
func hasEarlierState(torn int64) bool { return torn != notTorn && torn != 0 }

// truncateFile truncates a file at an offset and returns the bytes that it has removed.
func truncateFile(path string, at int64) (tail []byte, err error) {
	f, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		return nil, err
	}
	if _, err = f.Seek(at, io.SeekStart); err == nil {
		tail, err = io.ReadAll(f)
	}
	if err == nil {
		err = f.Truncate(at)
	}
	return tail, errors.Join(err, f.Close())
}

// appendFile appends the bytes that truncateFile has removed.
func appendFile(path string, tail []byte) error {
	f, err := os.OpenFile(path, os.O_WRONLY|os.O_APPEND, 0)
	if err != nil {
		return err
	}
	_, err = f.Write(tail)
	return errors.Join(err, f.Close())
}

// openUntornReadOnly opens a database for reading, even if a power cut has torn the last change of
// its manifest. It changes nothing in dir. If RocksDB reports damage and that change is torn, it
// opens a temporary directory instead. That directory has a copy of the manifest without the torn
// change, and symbolic links to all other files.
//
// linkDir is the path of the temporary directory, or empty if there is none. The caller must remove
// that directory after closing the database.
func openUntornReadOnly(dir string, opts Options) (db *C.rocksdb_t, linkDir string, err error) {
	manifest, tornAt, err := checkManifest(dir)
	if err != nil {
		return nil, "", engine.WithAdvice(fmt.Errorf("rocksdb: open %s: %w", dir, err))
	}

	const readOnly = true
	db, err = openWith(dir, opts, nil, readOnly, compressedTables, uncompressedTables)
	if !errors.Is(err, engine.ErrCorrupt) {
		return db, "", err
	}
	if !hasEarlierState(tornAt) {
		return nil, "", err // nothing is torn, or nothing would remain of the manifest
	}

	// Try again without the torn change. If that fails too, the caller gets the first error, which
	// names the original files.
	linkDir, retryErr := linkTruncated(dir, manifest, tornAt)
	if retryErr == nil {
		db, retryErr = openWith(linkDir, opts, nil, readOnly, compressedTables, uncompressedTables)
	}
	if retryErr != nil {
		return nil, "", errors.Join(err, os.RemoveAll(linkDir))
	}
	return db, linkDir, nil
}

// linkTruncated creates a temporary directory with symbolic links to the files in dir. The file at
// path is the exception: it is copied, up to the offset end. linkDir is the path of the new
// directory, which the caller must remove, also after an error.
func linkTruncated(dir, path string, end int64) (linkDir string, err error) {
	if dir, err = filepath.Abs(dir); err != nil {
		return "", err
	}
	if linkDir, err = os.MkdirTemp("", "dolmen-rocksdb-"); err != nil {
		return "", err
	}

	entries, err := os.ReadDir(dir)
	if err != nil {
		return linkDir, err
	}
	for _, entry := range entries {
		name := entry.Name()
		if name == filepath.Base(path) {
			continue // this file is copied below
		}
		if err := os.Symlink(filepath.Join(dir, name), filepath.Join(linkDir, name)); err != nil {
			return linkDir, err
		}
	}

	from, err := os.Open(path)
	if err != nil {
		return linkDir, err
	}
	to, err := os.Create(filepath.Join(linkDir, filepath.Base(path)))
	if err == nil {
		_, err = io.CopyN(to, from, end)
		err = errors.Join(err, to.Close())
	}
	return linkDir, errors.Join(err, from.Close())
}
