package datadir

import (
	"bytes"
	"path/filepath"
	"strings"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

// stopOlderEtcd makes sure that etcd 3.5 and 3.6 do not start on a directory that was converted.
//
// etcd 3.7 refuses to start, because the raft log has a checkpoint for which it finds no database.
// But the older versions ignore a checkpoint without a file *.snap, and build a new database from
// the log. If the cluster was once restored, the log lacks the restored keys, and etcd would serve
// without them. So stopOlderEtcd copies the newest of etcd's files *.snap back to member/snap. These
// versions then notice the checkpoint, and refuse to start too.
func (d *Directory) stopOlderEtcd() error {
	dir, newest, err := d.findNewestSnapFile()
	if err != nil {
		return err
	}
	if newest == "" || dir == snapDir {
		return nil // there is no such file, or it is in place already
	}

	content, err := files.ReadFile(d.Files, filepath.Join(d.memberPath(dir), newest))
	if err != nil {
		return err
	}
	if err := files.MkdirAllDurably(d.Files, d.memberPath(snapDir)); err != nil {
		return err
	}
	return files.WriteFrom(d.Files, filepath.Join(d.memberPath(snapDir), newest), bytes.NewReader(content))
}

// findNewestSnapFile returns the name of etcd's newest file *.snap, and that of its directory below
// the member's directory. Both are empty if there is no such file. It searches member/snap, and the
// directories to which conversions have moved etcd's files.
func (d *Directory) findNewestSnapFile() (dir, newest string, err error) {
	entries, err := d.Files.ReadDir(d.memberDir)
	if err != nil {
		return "", "", err
	}

	for _, e := range entries {
		if e.Name() != snapDir && !strings.HasPrefix(e.Name(), oldSnapDir) {
			continue
		}

		// The error is ignored, because e may be a file with such a name, for example an archive
		// that the operator has made of snap.etcd.
		snapshots, _ := d.Files.ReadDir(d.memberPath(e.Name()))
		for _, s := range snapshots {
			// The names begin with term and index, so the greatest name is the newest file. If two
			// directories have the same file, the first one wins. That is member/snap if it has the
			// file, because ReadDir sorts "snap" before "snap.etcd".
			if strings.HasSuffix(s.Name(), ".snap") && s.Name() > newest {
				dir, newest = e.Name(), s.Name()
			}
		}
	}
	return dir, newest, nil
}
