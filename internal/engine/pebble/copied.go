package pebble

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/record"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/engine"
)

// A program that copies the directory of a running engine lists the names first, and reads the
// files later. The copy has all tables that were in use when the names were listed, because removed
// tables are retained for a while. But the manifest was read later, and may name newer tables that
// the copy lacks. Each record of the manifest leads to a state that the engine had after a flush or
// a compaction. So the copy is opened in the newest of these states for which it has all tables.

// copiedFS is a file system that shows the directory of a copied engine as it was at an earlier
// record of the manifest.
type copiedFS struct {
	vfs.FS
	dir string

	// hiddenMarkers are the markers of newer manifests.
	hiddenMarkers []string

	// manifest is the path of the manifest, of which only the first manifestBytes bytes are
	// visible. It is empty if the directory has no manifest or only empty ones. The view then shows
	// the directory unchanged, and only FS is set.
	manifest      string
	manifestBytes int64
}

// maxCopyAttempts is the number of states of a manifest that are tried. A copy takes at most
// files.RetainFor, and an engine under load makes some hundred flushes and compactions in that
// time. The longer the manifest, the longer an attempt takes.
const maxCopyAttempts = 2000

// manifestMarker is the prefix of the names of markers. An increasing number and the name of the
// manifest in use follow.
const manifestMarker = markerPrefix + "manifest."

// parseMarker returns the number of a marker and the name of its manifest. An invalid number is not
// reported here, because Pebble refuses such a marker.
func parseMarker(marker string) (number uint64, manifest string) {
	digits, manifest, _ := strings.Cut(strings.TrimPrefix(marker, manifestMarker), ".")
	number, _ = strconv.ParseUint(digits, 10, 64)
	return number, manifest
}

// findCompleteState returns a file system (a view) that shows the copy in dir in the newest state
// for which it has all files. If no state can be opened, the error wraps engine.ErrCorrupt. If
// there is no state to try, because the directory has no manifest or only empty ones, the view
// shows the directory unchanged.
func (o Options) findCompleteState(fs vfs.FS, dir string) (copiedFS, error) {
	names, err := fs.List(dir)
	if err != nil {
		return copiedFS{}, err
	}

	// A marker is an empty file whose name says which manifest is in use. Pebble follows the newest
	// marker, so the view of an older manifest must hide the newer markers.
	markers := slices.DeleteFunc(names, func(name string) bool { return !strings.HasPrefix(name, manifestMarker) })
	slices.SortFunc(markers, func(a, b string) int {
		numberA, _ := parseMarker(a)
		numberB, _ := parseMarker(b)
		return cmp.Compare(numberB, numberA) // the newest comes first
	})

	// Each record of a manifest leads to a state of the engine. Try the manifests from the newest
	// to the oldest. Within each, try at most maxCopyAttempts records, from the last one backwards.
	var firstErr error // why the newest state cannot be opened; nil until an attempt has failed
	for i, marker := range markers {
		_, manifest := parseMarker(marker)
		view := copiedFS{FS: fs, dir: dir, hiddenMarkers: markers[:i], manifest: fs.PathJoin(dir, manifest)}
		ends, err := recordEnds(fs, view.manifest)
		if len(ends) == 0 { // the manifest is unreadable (err says why) or empty (err is nil)
			firstErr = cmp.Or(firstErr, err)
			continue
		}

		newestEnds := ends[max(0, len(ends)-maxCopyAttempts):]
		for _, end := range slices.Backward(newestEnds) {
			view.manifestBytes = end
			if err = o.tryOpen(view); err == nil {
				return view, nil
			}
			firstErr = cmp.Or(firstErr, err)
		}
	}

	if firstErr != nil {
		return copiedFS{}, fmt.Errorf("%w: a copy that was made while the engine was in use lacks files: %w",
			engine.ErrCorrupt, firstErr)
	}
	return copiedFS{FS: fs}, nil
}

// recordEnds returns the offsets at which the records of a manifest end. It stops without an error
// at the first invalid record, because a copied manifest may end in the middle of a record.
func recordEnds(fs vfs.FS, name string) (ends []int64, err error) {
	f, err := fs.Open(name)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, f.Close()) }()

	records := record.NewReader(f, 0) // 0 is the log number, which manifests do not use
	for {
		r, err := records.Next()
		if err == nil {
			_, err = io.Copy(io.Discard, r) // advance to the end of the record
		}
		if errors.Is(err, io.EOF) || record.IsInvalidRecord(err) {
			return ends, nil
		}
		if err != nil {
			return nil, err
		}
		ends = append(ends, records.Offset())
	}
}

// tryOpen opens a view in the same way as Open, which checks that all tables exist with the right
// size. It changes nothing.
func (o Options) tryOpen(view copiedFS) error {
	popts := o.pebbleOptions(newEventHandler(nil, nil))
	popts.FS, popts.ReadOnly = readOnlyFS{view}, true
	db, err := pebble.Open(view.dir, popts)
	if err != nil {
		return err
	}
	return db.Close()
}

// materialize changes the files on disk to match what c shows, so that the copy can be opened
// without c. It truncates the manifest to c.manifestBytes, and removes the markers of newer
// manifests.
func (c copiedFS) materialize() error {
	if c.manifest == "" { // the directory has no manifest or only empty ones, so c hides nothing
		return nil
	}

	info, err := c.FS.Stat(c.manifest)
	if err != nil {
		return err
	}
	if info.Size() > c.manifestBytes {
		if err := c.truncateManifest(); err != nil {
			return fmt.Errorf("cut the manifest %s: %w", c.manifest, err)
		}
	}

	for _, name := range c.hiddenMarkers {
		if err := c.FS.Remove(c.PathJoin(c.dir, name)); err != nil {
			return err
		}
	}

	d, err := c.OpenDir(c.dir)
	if err != nil {
		return err
	}
	return errors.Join(d.Sync(), d.Close())
}

// truncateManifest replaces the manifest file by a copy of its first c.manifestBytes bytes.
func (c copiedFS) truncateManifest() error {
	// c.Open returns a file that ends after c.manifestBytes.
	from, err := c.Open(c.manifest)
	if err != nil {
		return err
	}

	// Both files must be closed even if a step fails. Syncing an incomplete copy is harmless,
	// because only a complete one is renamed.
	tempName := c.manifest + ".tmp"
	to, err := c.Create(tempName, vfs.WriteCategoryUnspecified)
	if err == nil {
		_, err = io.Copy(to, from)
		err = errors.Join(err, to.Sync(), to.Close())
	}
	if err = errors.Join(err, from.Close()); err != nil {
		return err
	}

	return c.Rename(tempName, c.manifest)
}

// List implements vfs.FS.
func (c copiedFS) List(dir string) ([]string, error) {
	names, err := c.FS.List(dir)
	return slices.DeleteFunc(names, func(name string) bool { return slices.Contains(c.hiddenMarkers, name) }), err
}

// Open implements vfs.FS.
func (c copiedFS) Open(name string, opts ...vfs.OpenOption) (vfs.File, error) {
	f, err := c.FS.Open(name, opts...)
	if err != nil || name != c.manifest {
		return f, err
	}
	return prefixFile{f, io.LimitReader(f, c.manifestBytes)}, nil
}

// Unwrap implements vfs.FS.
func (c copiedFS) Unwrap() vfs.FS { return c.FS }

// prefixFile is a file of which only the first bytes are visible.
type prefixFile struct {
	vfs.File
	prefix io.Reader
}

// Read implements vfs.File.
func (f prefixFile) Read(p []byte) (int, error) { return f.prefix.Read(p) }

// checkFiles looks for damage that Pebble does not detect, or for which Pebble's error does not
// name the file.
func checkFiles(fs vfs.FS, dir string) error {
	desc, err := pebble.Peek(dir, fs)
	if err != nil {
		return err
	}
	if !desc.Exists {
		return checkMissingMarker(fs, dir)
	}
	if err := checkManifest(fs, desc.ManifestFilename); err != nil || desc.OptionsFilename == "" {
		return err
	}
	return checkOptions(fs, dir, desc.OptionsFilename)
}

// checkMissingMarker returns engine.ErrCorrupt if dir has tables, although pebble.Peek has found no
// database there. The directory has then lost its marker, the file whose name tells which manifest
// is in use. Pebble would create a new database and remove the tables (v2.1.7, version_set.go:
// findCurrentManifest, and open.go: Open). Call it only after Peek has found no database.
//
// The marker is an empty file, which some copying programs leave out. A crash cannot be the reason,
// because the first marker is durable before the first table is written.
func checkMissingMarker(fs vfs.FS, dir string) error {
	names, err := fs.List(dir)
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("list %s: %w", dir, err)
	}

	for _, name := range names {
		if strings.HasSuffix(name, ".sst") {
			return fmt.Errorf(
				"%w: %s has tables, and no file %smanifest.* that says which are in use; if the directory is a copy, copy "+
					"that file too, it is empty; else, %s",
				engine.ErrCorrupt, dir, markerPrefix, files.ReplaceAdvice)
		}
	}
	return nil
}

// readFile returns the content of a file. Its error names the file.
func readFile(fs vfs.FS, name string) ([]byte, error) {
	f, err := fs.Open(name)
	if err != nil {
		return nil, err
	}
	content, err := io.ReadAll(f)
	if err = errors.Join(err, f.Close()); err != nil {
		return nil, fmt.Errorf("read %s: %w", name, err)
	}
	return content, nil
}

// checkOptions refuses an engine whose OPTIONS file is damaged. Some of Pebble's options must never
// change for a database. They are the same in all versions of Dolmen, so another value in the file
// means damage.
func checkOptions(fs vfs.FS, dir, name string) error {
	content, err := readFile(fs, name)
	if err != nil {
		return err
	}
	var opts pebble.Options
	opts.EnsureDefaults()
	if err := opts.CheckCompatibility(dir, string(content)); err != nil {
		return fmt.Errorf("%w: the file %s: %w", engine.ErrCorrupt, name, err)
	}
	return nil
}

// checkManifest refuses a manifest that has further records after a corrupt chunk.
//
// Pebble ignores a manifest from the first corrupt chunk on, because it assumes that a power cut
// has torn the last record. That is harmless if the chunk really belongs to the last record. After
// damage in the middle, Pebble would silently return to an old state and remove all newer tables.
func checkManifest(fs vfs.FS, name string) error {
	f, err := fs.Open(name)
	if err != nil {
		return err
	}

	found, err := engine.FindManifestCorruption(f)
	if err = errors.Join(err, f.Close()); err != nil {
		return fmt.Errorf("read %s: %w", name, err)
	}

	if found.RecordsAfter > 0 {
		return fmt.Errorf("%w: the manifest %s at offset %d", engine.ErrCorrupt, name, found.CorruptOffset)
	}
	return nil
}
