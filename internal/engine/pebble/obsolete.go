package pebble

import (
	"errors"
	"strings"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
)

// isShortOfSpace reports whether the disk may have no room for the manifest and the options that
// pebble.Open writes. The size of a table is ample for them.
func (o Options) isShortOfSpace() bool { return o.hasLessFreeThan(tableBytes) }

// hasLessFreeThan reports whether the volume is known to have less free space than size bytes.
func (o Options) hasLessFreeThan(size int64) bool {
	if o.Free == nil {
		return false
	}
	free, err := o.Free()
	return err == nil && free < size
}

// removeObsoleteTables removes the tables that the manifest does not name, and needs no free space.
// pebble.Open removes them only after it has written new files. The caller has locked dir.
func (o Options) removeObsoleteTables(fs vfs.FS, dir string) error {
	desc, err := pebble.Peek(dir, fs)
	if err != nil || !desc.Exists {
		return err
	}
	live, err := o.findLiveTables(fs, dir)
	if err != nil {
		return err
	}

	// A killed process may not have synced the change that has made a table obsolete.
	for _, path := range []string{desc.ManifestFilename, dir} {
		f, err := fs.Open(path)
		if err != nil {
			return err
		}
		if err := errors.Join(f.Sync(), f.Close()); err != nil {
			return err
		}
	}

	names, err := fs.List(dir)
	for _, name := range names {
		if number, isTable := strings.CutSuffix(name, ".sst"); isTable && !live[number] {
			err = errors.Join(err, fs.Remove(fs.PathJoin(dir, name)))
		}
	}
	return err
}

// findLiveTables returns the file names, without their suffix, of the tables in use.
func (o Options) findLiveTables(fs vfs.FS, dir string) (map[string]bool, error) {
	popts := o.pebbleOptions(newEventHandler(nil, nil))
	popts.FS, popts.ReadOnly = readOnlyFS{fs}, true
	db, err := pebble.Open(dir, popts)
	if err != nil {
		return nil, err
	}

	live := map[string]bool{}
	levels, err := db.SSTables()
	for _, level := range levels {
		for i := range level {
			live[level[i].BackingSSTNum.String()] = true
		}
	}
	return live, errors.Join(err, db.Close())
}
