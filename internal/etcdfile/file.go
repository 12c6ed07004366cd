// Package etcdfile converts a member's engine to etcd's database file, and back. It is used for
// backups, for converting the directory of an etcd member, and for snapshots that members of
// Dolmen and etcd send each other.
//
// The file is a bbolt database with ten buckets. An engine stores the same records in tables, byte
// for byte. So the package copies records and converts few of them:
//
//	bucket            engine                  record
//	key               revisions, as they are  revision -> mvccpb.KeyValue
//	lease             TableLease              ID -> leasepb.Lease
//	auth              TableAuth               authEnabled, authRevision
//	authUsers         TableAuthUser           name -> authpb.User
//	authRoles         TableAuthRole           name -> authpb.Role
//	members           TableMember             ID -> JSON
//	members_removed   TableMemberRemoved      ID -> "removed"
//	cluster           TableCluster            clusterVersion, downgrade
//	alarm             TableAlarm              AlarmMember -> nothing
//	meta              TableMeta, in part      how far compaction has come
//
// Only the bucket meta differs. An engine stores the applied index, its term and the raft
// configuration in one record, etcd in three. Etcd also stores the version of its format.
//
// A file can come from anywhere, and can be damaged. bbolt has no checksums of its pages, and a
// wrong reference between pages can crash the process. So pages.go follows every reference before
// bbolt reads the file, and buckets.go checks every record before it is used.
package etcdfile

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"runtime/debug"
	"syscall"
	"time"

	"go.etcd.io/bbolt"
	bbolterrors "go.etcd.io/bbolt/errors"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

var (
	// ErrDamaged says that a file is not a valid database of etcd. The wrapping error says where.
	ErrDamaged = errors.New("the file is damaged, use another copy or snapshot")
	// ErrLocked says that another process holds bbolt's lock on the file. A writer blocks Open, and
	// a reader or a writer blocks Defragment.
	ErrLocked = errors.New("the file is in use by another process, which may be an etcd member; stop it first")
	// ErrVersion says that the file is from a version of etcd that cannot be read.
	ErrVersion = errors.New("the file is from a version of etcd that cannot be read")

	// errPacked refuses a packed file where only a database of etcd is accepted.
	errPacked = fmt.Errorf("%w: it is a packed snapshot, which only Dolmen members exchange", ErrVersion)
)

// File is an opened database file of etcd. It is the database of a member, or a snapshot, which has
// a trailer:
//
//	+-----------------------------------+-----------------------------+
//	| bbolt file, pages of 4 KiB mostly | SHA-256 of the file, 32 B   |
//	+-----------------------------------+-----------------------------+
//
// Snapshots that Dolmen members send each other can also be packed files, see packed.go. These have
// no pages.
//
// A File is read only. While it is open, a process that respects bbolt's locks does not write to
// it.
type File struct {
	path string
	f    *os.File
	db   *bbolt.DB // nil for a packed file

	// length is the length of the whole file in bytes, before Open waited for bbolt's lock. It is
	// used only to read packed files, which are not locked.
	length int64

	// size is the length without the trailer. For a packed file it is the size of all records.
	size int64

	trailer int64 // the length of the trailer, 0 if there is none
}

// sectorSize divides the size of every bbolt file, whatever its page size. A remainder therefore
// reveals the trailer.
const sectorSize = 512

// lockPoll is the interval at which opening a locked file is retried.
const lockPoll = 100 * time.Millisecond

// Open opens a database file of etcd, or a packed file, for reading. If another process has the
// file open for writing, Open waits until that process closes the file. When ctx ends first, the
// error is ErrLocked. With a ctx that has already ended, Open tries once.
func Open(ctx context.Context, path string) (_ *File, err error) {
	defer func() { err = wrapPath(path, err) }()
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, f.Close())
		}
	}()

	info, err := f.Stat()
	if err != nil {
		return nil, err
	}
	if !info.Mode().IsRegular() {
		return nil, errors.New("it is not a file")
	}
	if info.Size() == 0 {
		return nil, fmt.Errorf("%w: it is empty", ErrDamaged)
	}

	file := &File{path: path, f: f, length: info.Size()}
	if size, packed := packedSize(f); packed {
		file.size = size
		return file, nil
	}

	if file.db, err = openDB(ctx, path, &bbolt.Options{ReadOnly: true}); err != nil {
		return nil, err
	}

	// A writer may have extended the file while openDB waited for the lock. So file.size comes from
	// a new Stat, and not from file.length.
	if info, err = f.Stat(); err != nil {
		return nil, errors.Join(err, file.db.Close())
	}
	file.size = info.Size()
	// A snapshot ends with a trailer, the SHA-256 of its pages. The pages fill whole sectors, so a
	// remainder of the size of a checksum is such a trailer.
	if file.size%sectorSize == sha256.Size {
		file.size, file.trailer = file.size-sha256.Size, sha256.Size
	}
	return file, nil
}

// TryOpen is Open, but returns ErrLocked at once if a running etcd member has the file open.
func TryOpen(path string) (*File, error) {
	ended, cancel := context.WithCancel(context.Background())
	cancel()
	return Open(ended, path)
}

// isPacked reports whether the file has Dolmen's packed format (see packed.go), and not bbolt's.
func (f *File) isPacked() bool { return f.db == nil }

// openDB opens an existing file with bbolt, and waits for the file's lock until ctx ends. It sets
// o.Timeout, so that bbolt returns regularly while it waits.
func openDB(ctx context.Context, path string, o *bbolt.Options) (*bbolt.DB, error) {
	o.Timeout = lockPoll
	for {
		db, err := bbolt.Open(path, 0o400, o)
		switch {
		case err == nil:
			return db, nil
		case errors.As(err, new(syscall.Errno)): // such as a missing permission, which is no damage
			return nil, err
		case !errors.Is(err, bbolterrors.ErrTimeout): // bbolt refuses the content of the file
			return nil, fmt.Errorf("%w: %w", ErrDamaged, err)
		case ctx.Err() != nil:
			return nil, fmt.Errorf("%w: %w", ErrLocked, ctx.Err())
		}
		// bbolt has timed out waiting for the lock, and ctx has not ended. Try again.
	}
}

// wrapPath adds the path of the file to an error.
func wrapPath(path string, err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%s: %w", path, err)
}

// Close closes the file.
func (f *File) Close() error {
	if f.isPacked() {
		return f.f.Close()
	}
	return errors.Join(f.db.Close(), f.f.Close())
}

// Path returns the file's path as given.
func (f *File) Path() string { return f.path }

// Size returns the file's size in bytes without the trailer. For a packed file it is the size of
// all records.
func (f *File) Size() int64 { return f.size }

// HasTrailer reports whether the file ends with a checksum of its content.
func (f *File) HasTrailer() bool { return f.trailer != 0 }

// CheckLength returns an error if the file is shorter than its header says, such as after an
// incomplete copy. It reads only the header.
func (f *File) CheckLength() error {
	if f.isPacked() {
		return nil // the header of a packed file does not have its length; a missing end is found when the file is read
	}
	_, _, _, err := (&pageChecker{r: f.f, size: f.size, pageSize: int64(f.db.Info().PageSize)}).readLayout()
	return wrapPath(f.path, err)
}

// VerifyTrailer reads the whole file and compares it with the checksum at its end. It returns
// ErrDamaged if they differ or if there is no checksum. After each read it calls progress, which
// may be nil, with the number of bytes so far.
func (f *File) VerifyTrailer(ctx context.Context, progress func(bytes int64)) error {
	if f.trailer == 0 {
		return wrapPath(f.path,
			fmt.Errorf("%w: there is no checksum at its end, so it is not what was saved as a snapshot, "+
				"or its end is missing; a copy of a member's own file has none and is read with --skip-hash-check",
				ErrDamaged))
	}

	want := make([]byte, f.trailer)
	if _, err := f.f.ReadAt(want, f.size); err != nil {
		return wrapPath(f.path, err)
	}

	h := sha256.New()
	src := &progressReader{ctx: ctx, r: io.NewSectionReader(f.f, 0, f.size), progress: progress}
	if _, err := io.Copy(h, src); err != nil {
		return wrapPath(f.path, err)
	}
	if got := h.Sum(nil); string(got) != string(want) {
		return wrapPath(f.path,
			fmt.Errorf("%w: its SHA-256 is %x, its checksum says %x; take another copy of the snapshot",
				ErrDamaged, got, want))
	}
	return nil
}

// progressReader counts the bytes that are read, and fails when ctx ends.
type progressReader struct {
	ctx      context.Context
	r        io.Reader
	n        int64
	progress func(int64)
}

// Read implements io.Reader.
func (r *progressReader) Read(b []byte) (int, error) {
	if err := r.ctx.Err(); err != nil {
		return 0, err
	}
	n, err := r.r.Read(b)
	r.n += int64(n)
	if r.progress != nil {
		r.progress(r.n)
	}
	return n, err
}

// verifyPages checks all pages of a file that is not packed.
func (f *File) verifyPages() error {
	_, err := checkPages(f.f, f.size, f.db.Info().PageSize, visitor{})
	return err
}

// errFoundRecord ends the iteration of IsEmpty at the first record.
var errFoundRecord = errors.New("there is a record")

// IsEmpty reports whether the file holds no record. etcd leaves such a database if it has found no
// cluster to start or join.
func (f *File) IsEmpty() (bool, error) {
	if f.isPacked() {
		return false, nil // members pack only databases that have records
	}

	err := f.viewUnchecked(func(tx *bbolt.Tx) error {
		return tx.ForEach(func(_ []byte, b *bbolt.Bucket) error {
			return b.ForEach(func(_, _ []byte) error { return errFoundRecord })
		})
	})
	if errors.Is(err, errFoundRecord) {
		return false, nil
	}
	return err == nil, err
}

// viewUnchecked calls read, which reads a few records, without checking all pages of the file
// first. If bbolt meets a damaged page, it panics or reads beyond the file; viewUnchecked then
// returns ErrDamaged.
func (f *File) viewUnchecked(read func(*bbolt.Tx) error) (err error) {
	if err := f.CheckLength(); err != nil {
		return err
	}
	// bbolt maps the file into memory. Reading beyond the file would end the process; with this
	// setting it is a panic.
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		if p := recover(); p != nil {
			err = wrapPath(f.path, fmt.Errorf("%w: %v", ErrDamaged, p))
		}
	}()
	return wrapPath(f.path, f.db.View(read))
}

// Position returns the index and the term of the last raft entry that is applied in the database of
// an etcd member, 0 if they are unknown. It does not check the whole file.
func (f *File) Position() (index, term uint64, err error) {
	c, err := f.readMeta()
	return c.Index, c.Term, err
}

// CheckPosition returns ErrVersion if the file is too old for a member to continue its raft log.
func (f *File) CheckPosition() error {
	c, err := f.readMeta()
	if err != nil {
		return err
	}
	return wrapPath(f.path, c.checkPosition())
}

// IsOfEtcd35 is Contents.IsOfEtcd35. It does not check the whole file.
func (f *File) IsOfEtcd35() (bool, error) {
	c, err := f.readMeta()
	return c.IsOfEtcd35(), err
}

// readMeta returns Contents that have only the position in the raft log and the versions. It does
// not check the whole file. The result is empty for a packed file.
func (f *File) readMeta() (c Contents, err error) {
	if f.isPacked() {
		return c, nil // a packed file is no member's database
	}

	err = f.viewUnchecked(func(tx *bbolt.Tx) error {
		if cluster := tx.Bucket([]byte("cluster")); cluster != nil {
			c.ClusterVersion = string(cluster.Get([]byte(clusterVersionKey)))
		}
		meta := tx.Bucket([]byte(bucketMeta))
		if meta == nil {
			return nil
		}
		for _, key := range []string{indexKey, termKey} {
			// setMeta needs 8 bytes, but the file may be damaged. A value of another length is
			// ignored, so its field stays 0.
			if value := meta.Get([]byte(key)); len(value) == 8 {
				c.setMeta(key, value)
			}
		}
		c.Version = string(meta.Get([]byte(storageVersionKey)))
		return nil
	})
	return c, err
}

// defragmentBytes is the number of bytes that one transaction copies.
const defragmentBytes = 64 << 20

// Defragment replaces the database of a stopped etcd member by a copy without unused pages. If
// another process has the file open, Defragment waits until ctx ends. After an error the records are
// unchanged. Errors: ErrLocked, ErrDamaged, ErrVersion for a packed file, those of the file system.
func Defragment(ctx context.Context, path string) (err error) {
	defer func() { err = wrapPath(path, err) }()

	if err := checkDatabase(ctx, path); err != nil {
		return err
	}

	// Opening the original for writing takes bbolt's exclusive lock, which keeps other processes
	// out until the copy has replaced the file. bbolt may add a list of free pages, but changes no
	// record.
	from, err := openDB(ctx, path, &bbolt.Options{})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, from.Close()) }()

	// Create an empty file for the copy. If this process crashes, the next start of etcd removes
	// files whose names begin with db.tmp.
	f, err := os.CreateTemp(filepath.Dir(path), "db.tmp.*")
	if err != nil {
		return err
	}
	files.InheritOwner(f.Name())
	defer func() {
		if err != nil {
			_ = os.Remove(f.Name()) // the caller gets the first error
		}
	}()

	// f is closed unused, because copyDatabase opens the file by its name. copyDatabase also syncs
	// the copy, so the copy is durable before it replaces the original.
	if err := errors.Join(f.Close(), copyDatabase(f.Name(), from)); err != nil {
		return err
	}
	return files.RenameDurably(files.OS(), f.Name(), path)
}

// checkDatabase returns an error if the file is damaged or has no pages that can be defragmented.
func checkDatabase(ctx context.Context, path string) error {
	file, err := Open(ctx, path)
	if err != nil {
		return err
	}
	if file.isPacked() {
		err = errPacked
	} else {
		err = file.verifyPages()
	}
	return errors.Join(err, file.Close())
}

// copyDatabase copies the records of a database to the empty file at path, and makes the copy
// durable.
func copyDatabase(path string, from *bbolt.DB) error {
	to, err := bbolt.Open(path, 0o600,
		&bbolt.Options{NoSync: true, NoFreelistSync: true, FreelistType: bbolt.FreelistMapType})
	if err != nil {
		return err
	}
	return errors.Join(bbolt.Compact(to, from, defragmentBytes), to.Sync(), to.Close())
}
