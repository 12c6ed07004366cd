package offline

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"path/filepath"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// findMemberData returns the data directory that a path stands for: the directory itself, its
// subdirectory member, or member/snap/db of a Dolmen member, which has no such database. A path
// that this process may not look into is no member's, because it may be an archive.
func findMemberData(path string) (dir string, found bool) {
	if dir, ours := databaseDataDir(filepath.Clean(path)); ours {
		return dir, true
	}
	dir = filepath.Clean(path)
	if parent := filepath.Dir(dir); datadir.MemberDir(parent) == dir && !fileExists(datadir.MemberDir(dir)) {
		dir = parent
	}
	return dir, datadir.HoldsMember(dir)
}

// exportMember writes the data of a stopped Dolmen member to a snapshot file without a checksum.
//
// After a crash, the last writes are only in the raft log. So exportMember recovers the member as a
// start would. It does so on a copy in the directory scratch, which leaves the original unchanged.
// ownMinTTL is the shortest lease of the restored member.
func exportMember(ctx context.Context, at datadir.Layout, scratch, file string, ownMinTTL int64) (err error) {
	format, err := datadir.ReadFormat(files.OS(), at.Format)
	if err != nil {
		return err
	}
	if err := datadir.CheckNotOutvoted(files.OS(), at.Member); err != nil { // Open would name the copy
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

	settings, err := datadir.ReadLogSettings(files.OS(), at.Member)
	if err != nil {
		return err
	}
	if settings == (datadir.LogSettings{}) {
		// Older versions record nothing. Members check the limit of learners before they propose
		// one, so the log is applied without a limit.
		settings = datadir.LogSettings{MinTTL: ownMinTTL, MaxLearners: math.MaxInt}
	}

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
	opened, err := d.OpenEngine(nil) // no callback for fatal errors; calls of the engine return them
	if err != nil {
		return err
	}
	eng := engine.NewSwappable(opened, engine.NopObserver{})
	defer func() { err = errors.Join(err, eng.Close()) }()

	applied, err := state.DurableApplied(eng)
	if err != nil {
		return err
	}
	unapplied, err := readUnapplied(d, applied.Index)
	if err != nil {
		return err
	}
	if err := applyLog(ctx, d, eng, settings, unapplied); err != nil {
		return err
	}

	sn, err := eng.Snapshot()
	if err != nil {
		return err
	}
	_, err = etcdfile.Export(ctx, sn, file)
	return errors.Join(err, sn.Close())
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
		entry, err := state.NewEntry(e.GetIndex(), e.GetTerm(), e.GetType(), e.GetData())
		if err != nil {
			return nil, fmt.Errorf("read the raft log: %w", err)
		}
		unapplied = append(unapplied, entry)
	}
	return unapplied, nil
}

// applyLog applies entries to the engine of a member, as the member does with these settings.
func applyLog(
	ctx context.Context, d *datadir.Directory, eng *engine.Swappable, s datadir.LogSettings, entries []state.Entry,
) error {
	st, err := state.Open(eng, state.Config{
		MinTTL: s.MinTTL, MaxLearners: s.MaxLearners, LoadOptions: mvcc.LoadOptions{MaxValueBytes: noValues},
	})
	if err != nil {
		return err
	}
	defer st.Close()

	return st.ApplyLog(entries, state.LogSteps{
		EndTurn: func([]state.Entry, *state.ApplyResult) error { return ctx.Err() },
		InstallCopy: func(rest []state.Entry) error {
			copied, err := d.OpenStaged(rest[0].Index, nil)
			if err != nil {
				return err
			}
			if err := st.WriteCopy(copied, &rest[0]); err != nil {
				return errors.Join(err, copied.Close())
			}
			eng.Replace(copied, func(error) {}) // the replaced engine is only a scratch copy
			_, err = st.Reload()
			return err
		},
	})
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
