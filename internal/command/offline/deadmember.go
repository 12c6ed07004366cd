package offline

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/files"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// findMemberData returns the data directory that a path stands for: the directory itself, its
// subdirectory member, or member/snap/db of a Dolmen member, which has no such database.
func findMemberData(path string) (dir string, found bool) {
	if dir, ours := databaseDataDir(filepath.Clean(path)); ours {
		return dir, true
	}
	dir = filepath.Clean(path)
	if parent := filepath.Dir(dir); datadir.MemberDir(parent) == dir && !fileExists(datadir.MemberDir(dir)) {
		dir = parent
	}
	at := datadir.NewLayout(files.OS(), dir, "")
	return dir, fileExists(at.Format) || fileExists(at.EtcdDatabase)
}

// exportMember writes the data of a stopped Dolmen member to a snapshot file without a checksum.
//
// After a crash, the last writes are only in the raft log. So exportMember recovers the member as a
// start would. It does so on a copy in the directory scratch, which leaves the original unchanged.
func exportMember(ctx context.Context, at datadir.Layout, scratch, file string) (err error) {
	format, err := datadir.ReadFormat(files.OS(), at.Format)
	if err != nil {
		return err
	}
	if !wal.Exist(files.OS(), at.WAL) {
		return fmt.Errorf("there is no raft log in %s, and the last writes are only in the log; "+
			"if the member had --wal-dir, make this path a link to that directory", at.WAL)
	}
	unlock, err := lockAll(at)
	if err != nil {
		return err
	}
	defer unlock()

	if err := os.RemoveAll(scratch); err != nil { // left by an interrupted restore
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(scratch)) }()
	if err := copyTree(ctx, at.Member, datadir.MemberDir(scratch)); err != nil {
		return err
	}

	// Recover the copy: open it as a start does, and bring its engine up to the end of its log.
	const defaultWALDir = ""
	o := datadir.OfflineOptions(scratch, defaultWALDir, format.Engine)
	d, err := datadir.Open(ctx, o)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, d.Close()) }()
	eng, err := d.OpenEngine(nil) // no callback for fatal errors; calls of the engine return them
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, eng.Close()) }()

	applied, err := state.DurableApplied(eng)
	if err != nil {
		return err
	}
	unapplied, err := readUnapplied(d, applied.Index)
	if err != nil {
		return err
	}
	return applyAndExport(ctx, d, eng, unapplied, file)
}

// readUnapplied returns the entries of the raft log after an index. Like --force-new-cluster, it
// includes entries that are not known to be committed, because a majority may have acknowledged
// them.
func readUnapplied(d *datadir.Directory, applied uint64) ([]state.Entry, error) {
	// OpenLog reads the entries into memory, so the log can be closed at once.
	log, restored, err := d.OpenLog(applied)
	if err != nil {
		return nil, err
	}
	if err := log.Close(); err != nil {
		return nil, err
	}

	var unapplied []state.Entry
	for _, e := range restored.Entries {
		if e.GetIndex() <= applied {
			continue
		}
		entry := state.Entry{Index: e.GetIndex(), Term: e.GetTerm(), Data: e.GetData()}
		if e.GetType() == raftpb.EntryConfChange {
			entry.Data, entry.ConfChange = nil, &raftpb.ConfChange{}
			if err := proto.Unmarshal(e.GetData(), entry.ConfChange); err != nil {
				return nil, fmt.Errorf("decode entry %d of the raft log: %w", e.GetIndex(), err)
			}
		}
		unapplied = append(unapplied, entry)
	}
	return unapplied, nil
}

// applyAndExport applies entries to an engine, and writes the result to a snapshot file.
func applyAndExport(
	ctx context.Context, d *datadir.Directory, eng engine.Engine, unapplied []state.Entry, file string,
) error {
	st, err := openState(eng)
	if err != nil {
		return err
	}
	defer st.Close()

	for len(unapplied) > 0 && ctx.Err() == nil {
		if next := &unapplied[0]; st.InstallsCopy(next) { // a standby goes on in a new engine
			copied, err := d.OpenStaged(next.Index, nil)
			if err != nil {
				return err
			}
			if err = st.WriteCopy(copied, next); err == nil {
				err = applyAndExport(ctx, d, copied, unapplied[1:], file)
			}
			return errors.Join(err, copied.Close())
		}

		// Apply accepts a membership change only as the last entry of a call.
		end := len(unapplied)
		if i := slices.IndexFunc(unapplied, func(e state.Entry) bool { return e.ConfChange != nil }); i >= 0 {
			end = i + 1
		}
		result, err := st.Apply(unapplied[:end])
		if err != nil {
			return err
		}
		unapplied = unapplied[result.AppliedEntries:] // Apply stops early if its batch becomes too large
	}
	if err := ctx.Err(); err != nil {
		return err
	}

	sn, err := eng.Snapshot()
	if err != nil {
		return err
	}
	_, err = etcdfile.Export(ctx, sn, file)
	return errors.Join(err, sn.Close())
}

// copyTree copies a file or directory. It follows links, so that no change of the copy reaches the
// original.
//
// It preserves the modification times of files, so that the copy of a crashed member still counts
// as a crashed member. Without these times, package datadir would assume that the files were copied
// while the member ran (see Layout.ReadCondition). It would then repair damage instead of reporting
// it.
func copyTree(ctx context.Context, from, to string) error {
	info, err := os.Stat(from)
	if err = cmp.Or(err, ctx.Err()); err != nil {
		return err
	}
	if !info.IsDir() {
		// Chtimes also runs after a failed copy. That is harmless: the caller discards the copy.
		return errors.Join(copyFile(from, to), os.Chtimes(to, info.ModTime(), info.ModTime()))
	}

	// Likewise, the new directory is created even if ReadDir fails. The first error is returned.
	entries, err := os.ReadDir(from)
	if err = cmp.Or(err, files.MkdirAllOwned(to, files.DirMode)); err != nil {
		return err
	}
	for _, e := range entries {
		if err := copyTree(ctx, filepath.Join(from, e.Name()), filepath.Join(to, e.Name())); err != nil {
			return err
		}
	}
	return nil
}

func copyFile(from, to string) (err error) {
	in, err := os.Open(from)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, in.Close()) }()
	out, err := os.OpenFile(to, os.O_WRONLY|os.O_CREATE|os.O_EXCL, files.FileMode)
	if err != nil {
		return err
	}
	_, err = io.Copy(out, in)
	return errors.Join(err, out.Close())
}
