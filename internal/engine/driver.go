package engine

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"
	"syscall"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

// Driver describes and opens one implementation of Engine. The package of each implementation has a
// function Driver that returns it; internal/engine/engines lists them.
type Driver struct {
	Description

	// Open opens the engine in dir. It creates dir if necessary, and locks it against other
	// processes. The error wraps ErrCorrupt if the data that Open reads is damaged.
	Open func(dir string, o Options) (Engine, error)

	// OpenReadOnly opens the engine in dir for reading. It writes nothing and takes no lock. Commit
	// and Flush fail with ErrReadOnly. The error wraps fs.ErrNotExist if there is no engine in dir.
	OpenReadOnly func(dir string, o Options) (Engine, error)

	// FileFormat names the files of another member that Open accepts, and VerifyTable checks them.
	// Both are zero unless the engine is a FileHolder.
	FileFormat  string
	VerifyTable TableVerifier
}

// NewDriver returns the driver of an engine with these functions to open it.
func NewDriver[E Engine](d Description, open, openReadOnly func(dir string, o Options) (E, error)) Driver {
	opener := func(open func(string, Options) (E, error)) func(string, Options) (Engine, error) {
		return func(dir string, o Options) (Engine, error) {
			eng, err := open(dir, o)
			if err != nil {
				return nil, err // not eng: a nil pointer in an interface is not a nil Engine
			}
			return eng, nil
		}
	}
	return Driver{Description: d, Open: opener(open), OpenReadOnly: opener(openReadOnly)}
}

// Options are the engine options of a member. An engine ignores those that do not apply to it.
type Options struct {
	// Logger gets the messages of the engine; nil discards them.
	Logger *zap.Logger

	// BlockCache and MemTables bound the memory for blocks of files and for unflushed data, in
	// bytes. 0 is the engine's default.
	BlockCache, MemTables int64

	// Files is the file system that holds the engine's directory; nil means that of the operating
	// system. Pebble only omits its syncs for files.Unsynced, and RocksDB ignores this field.
	Files files.System

	// Fatal is called once, from any goroutine, if the engine must stop because of an error, such
	// as a failed flush. From then on every call of the engine returns this error.
	// Fatal must end the process soon, and must not call the engine. It may be nil.
	Fatal func(error)

	// Damage lets a FileHolder go on after it has met a damaged table: only the read fails. If it is
	// nil, and in other engines, damage stops the engine.
	Damage DamageRecord

	// Retain keeps obsolete files for programs that copy the directory while the engine runs.
	// Copies detects such programs, and may be nil. See files.Retainer.
	Retain bool
	Copies *files.CopyDetector

	// Free returns the free space on the directory's volume, in bytes. If it is nil, the engine
	// assumes that there is enough.
	Free func() (int64, error)

	// AwaitLog, if not nil, blocks until the raft log has the entries of all batches so far. An engine
	// with Description.AwaitsLog calls it after it has chosen the batches of a flush, and before any
	// of them can survive a crash. An error fails the flush.
	AwaitLog func() error

	// Copied says that the directory was copied while its engine was running. The engine opens in
	// the newest state for which the copy has all files.
	Copied bool
}

// DamageRecord keeps what is known about damage to engines, by their directories. Any goroutine may
// use it, and it must not call an engine.
type DamageRecord interface {
	// ReportDamageIn is called for each read that meets damage.
	ReportDamageIn(dir string, err error)

	// HasDamageIn reports whether damage is known.
	HasDamageIn(dir string) bool
}

// NewRetainer starts the retainer of an engine's obsolete files. remove removes one of them.
func (o Options) NewRetainer(remove func(path string) error) *files.Retainer {
	return files.NewRetainer(files.Retention{
		Logger: cmp.Or(o.Logger, zap.NewNop()), Remove: remove, Free: o.Free, Copies: o.Copies,
	})
}

// Description describes an engine that is not open.
type Description struct {
	// Name is the value of --storage-engine that selects the engine. It is also recorded in the
	// FORMAT file of a data directory.
	Name string

	// Storage says in the help text where the data is, as in "on disk".
	Storage string

	// BuildTag is the build tag that adds the engine to a program, empty if every program has it.
	BuildTag string

	// Missing is set if the program was built without the engine. It says how to build one with it.
	Missing error

	// InMemory says that the engine holds all data in Go's heap. It has no block cache and no
	// memtables. It reads all data when it opens, so a key index file would not speed up a start.
	InMemory bool

	// UsesMalloc is true if the block cache and the memtables are outside Go's heap.
	UsesMalloc bool

	// AwaitsLog is true if every flush calls Options.AwaitLog, also one that the engine begins by
	// itself. Only then may a member apply entries before they are in its raft log.
	AwaitsLog bool
}

// Descriptions are the engines that an operator can choose from, the default first. Some may be
// missing in this program.
type Descriptions []Description

// Names returns the names of all engines.
func (d Descriptions) Names() []string {
	names := make([]string, len(d))
	for i := range d {
		names[i] = d[i].Name
	}
	return names
}

// CheckAvailable returns an error if the engine is unknown or is not part of this program.
func (d Descriptions) CheckAvailable(name string) error {
	i := slices.Index(d.Names(), name)
	switch {
	case i < 0:
		return fmt.Errorf("--storage-engine=%s is not an engine; give one of %s", name, strings.Join(d.Names(), ", "))
	case d[i].Missing != nil:
		return fmt.Errorf("--storage-engine=%s: %w", name, d[i].Missing)
	}
	return nil
}

// advisedError marks an error that already has advice for the operator.
type advisedError struct{ error }

func (a advisedError) Unwrap() error { return a.error }

// WithAdvice adds advice for the operator to an error. It returns the error unchanged if it has
// advice already, or if there is none for this kind of error.
func WithAdvice(err error) error {
	if errors.As(err, new(advisedError)) {
		return err
	}
	if with := addAdvice(err); with != err { //nolint:errorlint // whether there is advice
		return advisedError{with}
	}
	return err
}

// WithoutAdvice returns the first error in the tree of err to which WithAdvice has added advice,
// or err if there is none. The advice is meant for a running member, and a restore has none.
func WithoutAdvice(err error) error {
	if advised, ok := errors.AsType[advisedError](err); ok {
		return errors.Unwrap(advised.error)
	}
	return err
}

// corruptionLead precedes the advice for ErrCorrupt.
const corruptionLead = "; what this member has on disk is damaged: "

// CutAdvice returns the text of an error without the advice to replace the member.
func CutAdvice(text string) string {
	text, _, _ = strings.Cut(text, corruptionLead)
	text, _, _ = strings.Cut(text, files.ReplaceAdvice)
	return strings.TrimRight(text, ";: ")
}

// addAdvice wraps err with advice for the operator, or returns err unchanged if there is no advice
// for its kind. Unlike WithAdvice, it does not check whether err has advice already.
func addAdvice(err error) error {
	switch {
	case errors.Is(err, ErrCorrupt):
		return fmt.Errorf("%w%s%s", err, corruptionLead, files.ReplaceAdvice)
	case errors.Is(err, syscall.ENOSPC), errors.Is(err, syscall.EDQUOT):
		return fmt.Errorf(
			"%w; the disk is full: make room on it and start the member again, nothing that was acknowledged is lost",
			err)
	case errors.Is(err, syscall.EIO):
		return fmt.Errorf(
			"%w; the disk reports errors: check the log of the machine, and start the member again when the disk works",
			err)
	case errors.Is(err, fs.ErrPermission):
		return fmt.Errorf("%w; start the member as the user that owns the files, or change their owner with chown -R",
			err)
	default:
		return err
	}
}
