package enginetest

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// Fault describes which operations of a file system fail.
type Fault struct {
	// Err is the error of a failing operation. The operation has no effect.
	Err error
	// From is the number of operations that succeed before the first one fails.
	From int
	// Once says that only one operation fails.
	Once bool
	// Reads says that read operations are counted and fail, instead of those that change something.
	Reads bool
}

// Injector decides which operations of a file system fail. The zero value lets all of them work.
type Injector struct {
	mu struct {
		sync.Mutex
		fault Fault
		seen  int
		met   []string
	}
}

// Inject makes operations fail from now on. The zero Fault ends that.
func (i *Injector) Inject(f Fault) {
	i.mu.Lock()
	defer i.mu.Unlock()
	i.mu.fault, i.mu.seen, i.mu.met = f, 0, nil
}

// FailedFiles returns the names of the files with which operations have failed since Inject.
func (i *Injector) FailedFiles() []string {
	i.mu.Lock()
	defer i.mu.Unlock()
	return slices.Clone(i.mu.met)
}

// CheckOp is called before an operation and returns the error with which it must fail, or nil.
func (i *Injector) CheckOp(reads bool, name string) error {
	i.mu.Lock()
	defer i.mu.Unlock()
	f := i.mu.fault
	if f.Err == nil || f.Reads != reads {
		return nil
	}
	n := i.mu.seen
	i.mu.seen++
	if n < f.From || f.Once && n > f.From {
		return nil
	}
	i.mu.met = append(i.mu.met, name)
	return f.Err
}

// FailingDisk is a Disk whose file system can be made to fail.
type FailingDisk interface {
	Disk
	// Faults returns the injector of the disk's file system. Disks that Crash and CrashAt return do
	// not fail.
	Faults() *Injector
}

// maxLifeOps limits the number of file system operations in one life of an engine.
const maxLifeOps = 3000

// quietLives is after how many lives in a row that no failure has reached RunFaults ends: engines
// work in the background, so a life may take a few operations more or less.
const quietLives = 3

// RunFaults lets the operations on the file system fail in turn over a whole life of an engine,
// from its opening to its close: the first, the second, and so forth, and with each of them all
// that follow, or it alone. Calls that meet the failure return it, with the file's name, and with
// advice if the disk is full; only a failed read may be called damage. Whatever happened, the engine
// opens with a prefix of the batches that reaches to the last flush that succeeded: when the process
// has ended, and after a power cut. largeBatch is Harness.LargeBatch.
func RunFaults(t *testing.T, newDisk func() FailingDisk, largeBatch int) {
	for _, test := range []struct {
		name  string
		fault Fault
	}{
		{"writes fail", Fault{Err: syscall.EIO}},
		{"a write fails", Fault{Err: syscall.EIO, Once: true}},
		{"the disk is full", Fault{Err: syscall.ENOSPC}},
		{"reads fail", Fault{Err: syscall.EIO, Reads: true}},
		{"a read fails", Fault{Err: syscall.EIO, Reads: true, Once: true}},
	} {
		t.Run(test.name, func(t *testing.T) {
			told, quiet := 0, 0
			for test.fault.From = 0; test.fault.From < maxLifeOps; test.fault.From++ {
				l := &faultyLife{disk: newDisk(), fault: test.fault, history: &history{large: largeBatch}}
				l.rng = rand.New(rand.NewPCG(uint64(test.fault.From), 7))
				require.NoError(t, l.run(), "from operation %d", test.fault.From)
				if l.reported {
					told++
				}
				if quiet++; len(l.failedFiles) > 0 {
					quiet = 0
				}
				if quiet == quietLives {
					t.Logf("of %d lives %d met an error", test.fault.From+1-quiet, told)
					require.Greater(t, told, 3, "a life takes some operations")
					return
				}
			}
			t.Fatalf("a life takes more than %d file system operations", maxLifeOps)
		})
	}
}

// faultyLife is one life of an engine, from its opening to its close, in which a file system
// operation fails.
type faultyLife struct {
	disk        FailingDisk
	fault       Fault
	rng         *rand.Rand
	history     *history
	reaches     int      // the batch up to which a flush has succeeded
	failedFiles []string // the files with which something failed
	reported    bool     // a call returned the error
}

func (l *faultyLife) commit(e engine.Engine) error { return commitSome(e, l.history, l.rng, 4) }

func (l *faultyLife) flush(e engine.Engine) error {
	upTo := len(l.history.batches)
	if err := e.Flush(); err != nil {
		return fmt.Errorf("flush: %w", err)
	}
	l.reaches = upTo
	return nil
}

func (l *faultyLife) read(e engine.Engine) error {
	_, err := l.history.checkPrefix(e, l.reaches)
	return err
}

func (l *faultyLife) compact(e engine.Engine) error {
	if c, ok := e.(engine.Compactor); ok {
		return c.Compact()
	}
	return nil
}

// run runs the life. The engine first runs without faults, so that there is data to read.
func (l *faultyLife) run() error {
	e, err := l.disk.Open()
	if err == nil {
		err = errors.Join(l.commit(e), l.flush(e), l.commit(e), l.flush(e), e.Close())
	}
	if err != nil {
		return fmt.Errorf("before anything fails: %w", err)
	}
	l.disk.Faults().Inject(l.fault)
	err = l.runWithFault()
	l.failedFiles = l.disk.Faults().FailedFiles()
	l.disk.Faults().Inject(Fault{})
	if err != nil {
		return err
	}
	for _, keep := range []int{100, 50, 0} {
		if err := l.reopen(l.disk.Crash(l.rng, keep)); err != nil {
			return fmt.Errorf("opened with %d%% of what was not synced: %w", keep, err)
		}
	}
	return nil
}

// runWithFault uses the engine until an operation fails. Nothing is written to the engine after
// that.
func (l *faultyLife) runWithFault() error {
	e, err := l.disk.Open()
	if err != nil {
		return l.checkError(fmt.Errorf("open: %w", err))
	}
	for _, do := range []func(engine.Engine) error{
		l.read, l.commit, l.flush, l.read, l.commit, l.flush, l.compact, l.read, l.commit,
	} {
		if err = do(e); err != nil {
			break
		}
	}
	err = errors.Join(l.checkError(err), l.reopen(l.disk.Crash(l.rng, 50)))
	upTo := len(l.history.batches)
	switch cerr := e.Close(); {
	case cerr != nil:
		err = errors.Join(err, l.checkError(cerr))
	case !l.reported:
		l.reaches = upTo
	}
	return err
}

// checkError checks that err is the injected error, and that it names the file and gives advice
// where it should.
func (l *faultyLife) checkError(err error) error {
	if err == nil {
		return nil
	}
	l.reported = true
	text := err.Error()
	named := slices.ContainsFunc(l.disk.Faults().FailedFiles(), func(name string) bool {
		return strings.Contains(text, path.Base(name))
	})
	switch {
	case !errors.Is(err, l.fault.Err):
		return fmt.Errorf("it is not the error that was injected: %w", err)
	case errors.Is(err, engine.ErrCorrupt) && !l.fault.Reads:
		return fmt.Errorf("a failed write is no damage: %w", err)
	case !named:
		return fmt.Errorf("it names none of %v: %w", l.disk.Faults().FailedFiles(), err)
	case errors.Is(l.fault.Err, syscall.ENOSPC) && !strings.Contains(text, "make room"):
		return fmt.Errorf("it does not say what to do: %w", err)
	}
	return nil
}

func (l *faultyLife) reopen(d Disk) error {
	e, err := d.Open()
	if err != nil {
		return err
	}
	_, err = l.history.checkPrefix(e, l.reaches)
	return errors.Join(err, e.Close())
}

// FileKind is a kind of an engine's files.
type FileKind struct {
	// Pattern is that of their names, as filepath.Match takes it.
	Pattern string
	// Step is the number of bytes between two flips, except in the last 200 bytes of a file, where
	// every byte is tried.
	Step int
	// Harmless is how many flips may go unnoticed, with everything reading as before.
	Harmless int
	// Torn is the number of flips that may read like a flush that a power cut has undone. The
	// engine then holds its content from before the flush. This needs keys that were written in
	// ascending order.
	Torn int
	// Misnamed is the number of flips whose error may name another file.
	Misnamed int
}

// RunBitFlips flips single bits throughout the files of a closed engine in dir. Each flip must
// either be found, as engine.ErrCorrupt with the file's name, or leave everything readable as
// before. Every file must match one of the kinds. open opens the engine for reading. RunBitFlips
// reads all its data, and calls Verify if the engine has that method.
func RunBitFlips[E engine.Engine](t *testing.T, dir string, kinds []FileKind, open func(dir string) (E, error)) {
	t.Helper()
	read := func(dir string) ([]string, error) {
		e, err := open(dir)
		if err != nil {
			return nil, err
		}
		defer func() { _ = e.Close() }()
		if v, ok := any(e).(interface{ Verify() error }); ok {
			if err := v.Verify(); err != nil {
				return nil, err
			}
		}
		return Contents(e)
	}
	want, err := read(dir)
	require.NoError(t, err)
	entries, err := os.ReadDir(dir)
	require.NoError(t, err)
	for _, entry := range entries {
		known := slices.ContainsFunc(kinds, func(k FileKind) bool {
			matches, err := filepath.Match(k.Pattern, entry.Name())
			require.NoError(t, err)
			return matches
		})
		info, err := entry.Info()
		require.NoError(t, err)
		require.True(t, known || info.Size() == 0, "a file of no kind: %s", entry.Name())
	}
	for _, kind := range kinds {
		names, err := filepath.Glob(filepath.Join(dir, kind.Pattern))
		require.NoError(t, err)
		require.NotEmpty(t, names, kind.Pattern)
		flips, harmless, torn, misnamed := 0, 0, 0, 0
		for _, name := range names {
			sound, err := os.ReadFile(name)
			require.NoError(t, err)
			for at := 0; at < len(sound); at++ {
				if at%kind.Step != 0 && at < len(sound)-200 {
					continue
				}
				flips++
				damaged := bytes.Clone(sound)
				damaged[at] ^= 1 << (at % 8)
				require.NoError(t, os.WriteFile(name, damaged, 0o600))
				switch got, err := read(dir); {
				case err != nil:
					require.ErrorIs(t, err, engine.ErrCorrupt, "%s, byte %d", name, at)
					require.ErrorContains(t, err, dir, "%s, byte %d", name, at)
					if !strings.Contains(err.Error(), filepath.Base(name)) {
						t.Log(name, "is called", err)
						misnamed++
					}
				case slices.Equal(got, want):
					harmless++
				default:
					require.Less(t, len(got), len(want), "%s, byte %d", name, at)
					require.Equal(t, want[:len(got)], append([]string{}, got...), "%s, byte %d", name, at)
					torn++
				}
			}
			require.NoError(t, os.WriteFile(name, sound, 0o600))
		}
		t.Logf("%s: of %d flips %d are without effect, %d read as torn", kind.Pattern, flips, harmless, torn)
		require.LessOrEqual(t, harmless, kind.Harmless, kind.Pattern)
		require.LessOrEqual(t, torn, kind.Torn, kind.Pattern)
		require.LessOrEqual(t, misnamed, kind.Misnamed, kind.Pattern)
	}
}

// Contents returns all that an engine holds, as "key=value".
func Contents(e engine.Engine) (all []string, err error) {
	s, err := e.Snapshot()
	if err != nil {
		return nil, err
	}
	err = s.Scan(nil, nil, false, func(k, v []byte) bool {
		all = append(all, string(k)+"="+string(v))
		return true
	})
	if cerr := s.Close(); err == nil {
		err = cerr
	}
	return all, err
}
