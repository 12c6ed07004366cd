package datadir

import (
	"errors"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// readOnlyOpener is an optional interface of Engines. It opens an engine without writing.
type readOnlyOpener interface {
	OpenReadOnly(name, path string) (engine.Engine, error)
}

// makeRoom removes obsolete files if the engine's volume is full, because an engine must write to
// open. A copy is left alone, because it has not been repaired yet.
func (d *Directory) makeRoom() {
	engines, able := d.Engines.(readOnlyOpener)
	if !able || d.condition.Copied || !d.HasLog() {
		return
	}
	if space, err := d.Space(); err != nil || !space.DataFull {
		return
	}

	// The start may succeed all the same. If the data is damaged, it says so in its usual words.
	if err := d.removeObsolete(engines); err != nil {
		d.Logger.Info("could not remove obsolete files before opening the engine on a full disk", zap.Error(err))
	}
}

// removeObsolete removes a partly received snapshot, the released segments of the raft log, and the
// engines that are not in use. It needs no free space.
func (d *Directory) removeObsolete(engines readOnlyOpener) error {
	if err := d.Files.RemoveAll(d.memberPath(ReceivedDir)); err != nil {
		return err
	}

	eng, err := engines.OpenReadOnly(d.Engine, d.memberPath(d.engineDirName()))
	if err != nil {
		return err
	}
	applied, err := state.DurableApplied(eng)
	if err == nil {
		err = d.checkUnidentifiedLog(eng, applied.Index)
	}
	if err = errors.Join(err, eng.Close()); err != nil {
		return err
	}

	// If a staged engine has to replace this one, OpenEngine decides what is obsolete.
	staged, err := d.otherStaged()
	if err != nil {
		return err
	}
	if _, interrupted, err := d.recordedInstall(staged, applied.Index); err != nil || interrupted {
		return err
	}

	// Starting matters more than the spare segments of --max-wals. 0 still keeps all.
	o := d.logOptions()
	o.MaxWALs = min(o.MaxWALs, 1)
	if err := wal.Purge(d.Logger, d.logDir, applied.Index, o); err != nil {
		return err
	}

	// FORMAT says which engine is in use. A killed process may not have synced its name.
	if err := d.Files.SyncDir(d.memberDir); err != nil {
		return err
	}
	return d.removeUnusedEngines()
}
