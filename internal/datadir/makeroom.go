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

// makeRoom removes obsolete files if a volume is full, because the engine and the log must write to
// start. A copy is left alone, because it has not been repaired yet.
//
// It fails if the log does not continue the engine. The engine must then stay closed: if its
// manifest has lost its end, it would remove needed tables to make room.
func (d *Directory) makeRoom() error {
	_, able := d.Engines.(readOnlyOpener)
	if !able || d.condition.Copied || d.IsConversionPending() || !d.HasLog() || !d.lacksSegmentRoom() {
		return nil
	}

	switch err := d.removeObsolete(); {
	case errors.Is(err, wal.ErrNoCheckpoint), errors.Is(err, wal.ErrCorrupt):
		return err
	case err != nil:
		// The start may succeed all the same. If the engine is damaged, opening it says so.
		d.Logger.Info("could not remove obsolete files before opening the engine on a full disk", zap.Error(err))
	}
	return nil
}

// lacksSegmentRoom reports whether either volume has less free space than a segment takes.
func (d *Directory) lacksSegmentRoom() bool {
	data, log, err := d.readVolumes()
	return err == nil && (data.free < segmentBytes(data.size) || log.free < segmentBytes(log.size))
}

// removeObsolete removes a partly received snapshot, the released segments of the raft log, and the
// engines that are not in use. It needs no free space.
func (d *Directory) removeObsolete() error {
	if err := errors.Join(d.Files.RemoveAll(d.memberPath(ReceivedDir)), d.RemoveIncoming()); err != nil {
		return err
	}

	eng, err := d.openReadOnly(d.engineDirName())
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
