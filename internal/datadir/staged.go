package datadir

import (
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// A member that lags receives a snapshot: all data of another member at a raft index. It writes the
// snapshot into a second engine, the staged engine, which then replaces the engine in use:
//
//  1. The snapshot is written to member/engine.<index> and synced.
//  2. The raft log records that the snapshot replaces all entries up to index.
//  3. The FORMAT file names engine.<index> as the engine in use. The previous engine is removed.
//
// If a crash comes after step 2, the next start completes step 3. If it comes earlier, the next
// start removes the staged engine.

// stagedName returns the directory name of the staged engine for the snapshot at an index.
func stagedName(index uint64) string { return engineDir + "." + strconv.FormatUint(index, 10) }

// stagedIndex reports whether a name is the directory name of a staged engine, and returns the
// index in it.
func stagedIndex(name string) (uint64, bool) {
	text, found := strings.CutPrefix(name, engineDir+".")
	index, err := strconv.ParseUint(text, 10, 64)
	return index, found && err == nil && stagedName(index) == name
}

// engineDirOf returns the name of the engine's directory according to FORMAT.
func engineDirOf(f Format) (string, error) {
	if f.Directory == "" {
		return engineDir, nil
	}
	if _, ok := stagedIndex(f.Directory); !ok {
		return "", fmt.Errorf("%w: the FORMAT file names %.80q as the engine's directory", ErrForeign, f.Directory)
	}
	return f.Directory, nil
}

// OpenStaged creates an empty staged engine for the snapshot at an index.
func (d *Directory) OpenStaged(index uint64, fatal func(error)) (engine.Engine, error) {
	if err := d.RemoveStaged(index); err != nil { // an earlier attempt to remove it may have failed
		return nil, err
	}
	return d.openEngineIn(stagedName(index), fatal)
}

// SyncStaged makes the directory of a staged engine durable. The engine syncs its files, but not
// the directory entries above them.
func (d *Directory) SyncStaged(index uint64) error {
	return errors.Join(d.Files.SyncDir(d.memberPath(stagedName(index))), d.Files.SyncDir(d.memberDir))
}

// RemoveStaged removes a staged engine, which must be closed.
func (d *Directory) RemoveStaged(index uint64) error {
	return d.Files.RemoveAll(d.memberPath(stagedName(index)))
}

// SwitchToStaged records in FORMAT that the staged engine of an index is now the engine in use. The
// next start opens it. remove deletes the files of the previous engine; the caller must close that
// engine first.
func (d *Directory) SwitchToStaged(index uint64) (remove func() error, err error) {
	previous := d.engineDirName()
	f := d.format
	f.Directory, f.Format = stagedName(index), max(f.Format, stagedFormat)
	if err := d.writeFormat(f); err != nil {
		return nil, err
	}

	return func() error {
		return errors.Join(d.removeLater(previous), d.removeLater(previous+indexSuffix))
	}, nil
}

// OpenEngine opens the engine in use. If there is a raft log, it also removes all other engines.
// The engine calls fatal after an error from which it cannot recover.
//
// The engine in use is the one that FORMAT names, with one exception. A crash may have interrupted
// the installation of another member's snapshot after the raft log recorded it, but before FORMAT
// was written. OpenEngine then opens the staged engine and names it in FORMAT, provided that it has
// the whole snapshot.
func (d *Directory) OpenEngine(fatal func(error)) (engine.Engine, error) {
	if err := d.makeRoom(); err != nil {
		return nil, err
	}
	stagedIndexes, err := d.otherStaged()
	if err != nil {
		return nil, err
	}

	eng, err := d.openEngineIn(d.engineDirName(), fatal)
	if err != nil {
		return nil, err
	}
	applied, err := state.DurableApplied(eng)
	if err != nil {
		return nil, errors.Join(err, eng.Close())
	}

	// The raft log must belong to this engine. Usually an ID in FORMAT has shown that already. If
	// FORMAT has no such ID yet, compare the log with the engine's data.
	if err := d.checkUnidentifiedLog(eng, applied.Index); err != nil {
		return nil, errors.Join(err, eng.Close())
	}

	// Complete the installation of a snapshot that a crash has interrupted.
	snapshotIndex, interrupted, err := d.recordedInstall(stagedIndexes, applied.Index)
	if err != nil {
		return nil, errors.Join(err, eng.Close())
	}
	if interrupted {
		if err := eng.Close(); err != nil {
			return nil, err
		}
		eng, err = d.finishInstall(snapshotIndex, fatal)
		if errors.Is(err, errStagedIncomplete) {
			// Fall back to the engine that FORMAT names, which is still complete.
			eng, err = d.openEngineIn(d.engineDirName(), fatal)
		}
		if err != nil {
			return nil, err
		}
	}

	// Other engines are removed only now, because until here one of them could still replace the
	// engine in use.
	if err := d.removeUnusedEngines(); err != nil {
		return nil, errors.Join(err, eng.Close())
	}

	// If the directory was copied while a member ran on it, OpenLog may have to repair the log. It
	// needs the engine's last applied entry for that.
	if d.condition.Copied {
		if d.copiedApplied, err = state.DurableApplied(eng); err != nil {
			return nil, errors.Join(err, eng.Close())
		}
	}
	return eng, nil
}

// errStagedIncomplete says that a staged engine does not contain the whole snapshot.
var errStagedIncomplete = errors.New("the staged engine was not completed")

// finishInstall completes the installation of a snapshot that the raft log has recorded, but FORMAT
// has not. It returns the staged engine, which is now in use.
//
// It fails with errStagedIncomplete if the staged engine has not reached the snapshot's index. Only
// older versions of Dolmen can leave this state, and it takes two crashes:
//   - After the first, the log has the record of the snapshot, but not yet the commit index that
//     makes the record valid. So the member ignores the record, and receives the same snapshot
//     again.
//   - The second crash interrupts that transfer, and leaves a partly written staged engine.
func (d *Directory) finishInstall(index uint64, fatal func(error)) (engine.Engine, error) {
	eng, err := d.openEngineIn(stagedName(index), fatal)
	if err != nil {
		return nil, err
	}

	at, err := state.DurableApplied(eng)
	if err != nil {
		return nil, errors.Join(err, eng.Close())
	}
	if at.Index != index {
		err := fmt.Errorf("%w: %s is at index %d", errStagedIncomplete, d.memberPath(stagedName(index)), at.Index)
		return nil, errors.Join(err, eng.Close())
	}

	// SwitchToStaged returns a function that removes the previous engine. It is not needed here,
	// because OpenEngine removes all unused engines.
	if _, err := d.SwitchToStaged(index); err != nil {
		return nil, errors.Join(err, eng.Close())
	}

	d.Logger.Info("installed a snapshot from another member, which the last stop had interrupted",
		zap.Uint64("snapshot-index", index))
	return eng, nil
}

// otherStaged returns the indexes of all staged engines that are not in use.
func (d *Directory) otherStaged() (staged []uint64, err error) {
	entries, err := d.Files.ReadDir(d.memberDir)
	if err != nil {
		return nil, err
	}
	for _, e := range entries {
		if index, ok := stagedIndex(e.Name()); ok && e.Name() != d.engineDirName() {
			staged = append(staged, index)
		}
	}
	return staged, nil
}

// recordedInstall returns the index of the staged engine that must replace the engine in use: the
// newest one whose snapshot the raft log has recorded. staged has the indexes of the staged engines
// that are not in use. applied is the index that the engine in use has applied.
//
// The log records a snapshot as a checkpoint. Flushes of the engine write checkpoints too, but
// never above applied. So a checkpoint above applied is that of a snapshot.
func (d *Directory) recordedInstall(staged []uint64, applied uint64) (index uint64, found bool, err error) {
	// The log is read only if a staged engine is ahead of the engine in use.
	if !d.HasLog() || !slices.ContainsFunc(staged, func(i uint64) bool { return i > applied }) {
		return 0, false, nil
	}

	checkpoints, err := wal.Checkpoints(d.logDir, wal.Options{Files: d.Files, Copied: d.condition.LogCopied})
	if err != nil {
		return 0, false, err
	}
	for _, c := range checkpoints {
		isSnapshot := c.Index > applied
		if isSnapshot && slices.Contains(staged, c.Index) {
			index, found = max(index, c.Index), true
		}
	}
	return index, found, nil
}

// removeUnusedEngines removes all engines except the one in use, with their key indexes. Without a
// raft log it removes nothing, because only the log shows which staged engine has to replace the
// engine in use.
func (d *Directory) removeUnusedEngines() error {
	if !d.HasLog() {
		return nil
	}

	entries, err := d.Files.ReadDir(d.memberDir)
	if err != nil {
		return err
	}

	current := d.engineDirName()
	for _, e := range entries {
		_, isStaged := stagedIndex(e.Name())
		isUnusedEngine := (isStaged || e.Name() == engineDir) && e.Name() != current
		indexedEngine, isKeyIndex := engineOfKeyIndex(e.Name())
		isUnusedKeyIndex := isKeyIndex && indexedEngine != current
		if isUnusedEngine || isUnusedKeyIndex {
			if err := d.Files.RemoveAll(filepath.Join(d.memberDir, e.Name())); err != nil {
				return fmt.Errorf("remove an engine that is not in use: %w", err)
			}
		}
	}
	return nil
}
