package datadir

import (
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
)

// outdatedNote is a file beside etcd's old database. etcd's own tools ignore the mark in the
// database, so the name of this file warns an operator who lists the directory.
const outdatedNote = "db-is-OUTDATED-do-not-restore.txt"

// markOldDatabases marks the databases that conversions have put aside, so that an operator does
// not mistake one for the member's data. The member does not need them, so a failure is only
// logged.
func (d *Directory) markOldDatabases() {
	entries, err := d.Files.ReadDir(d.memberDir)
	for _, e := range entries {
		if e.IsDir() && strings.HasPrefix(e.Name(), oldSnapDir) {
			err = errors.Join(err, markOldDatabase(d.Files, d.memberPath(e.Name())))
		}
	}
	if err != nil {
		d.Logger.Warn("failed to mark etcd's old database as outdated; remove it, so that it is not restored by mistake",
			zap.Error(err))
	}
}

// markOldDatabase marks the database in dir, if there is one, and writes outdatedNote.
func markOldDatabase(fsys files.System, dir string) error {
	database, note := filepath.Join(dir, filepath.Base(etcdDatabase)), filepath.Join(dir, outdatedNote)
	if !files.Exists(fsys, database) {
		return nil
	}
	if err := etcdfile.MarkOutdated(fsys, database); err != nil {
		return err
	}

	warning := DescribeOutdated(fsys, database)
	if warning == "" || files.Exists(fsys, note) {
		return nil
	}
	return files.WriteFrom(fsys, note, strings.NewReader(warning+"\n"))
}

// DescribeOutdated returns a warning if path is a database that a conversion has put aside, or a
// copy of one. Otherwise it returns "".
func DescribeOutdated(fsys files.System, path string) string {
	since, isOutdated := etcdfile.OutdatedSince(fsys, path)
	if !isOutdated {
		return ""
	}
	return fmt.Sprintf("%s is outdated: it is etcd's database from before Dolmen converted the member, and lacks "+
		"all writes since %s. For the current data, save a snapshot of the running cluster, or give the stopped "+
		`member's whole data directory to "dolmen snapshot restore --skip-hash-check" or "dolmen migrate back".`,
		path, since.Format(time.RFC3339))
}
