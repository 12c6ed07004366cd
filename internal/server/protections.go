package server

import (
	"context"
	"errors"
	"fmt"
	"io/fs"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/machine"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/server/listeners"
	"github.com/dolmen-io/dolmen/internal/server/start"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// CheckSettings returns the error with which a start would refuse a completed configuration, or the
// files that it names. It changes nothing and uses no network. The member may be running, and its
// data directory may be missing.
func CheckSettings(ctx context.Context, cfg *config.Config) error {
	if err := CheckValues(ctx, cfg); err != nil {
		return err
	}
	if _, err := newUsers(cfg, zap.NewNop()); err != nil {
		return err
	}
	return listeners.CheckCertificates(cfg)
}

// CheckValues is CheckSettings without the certificates and the keys of tokens.
func CheckValues(ctx context.Context, cfg *config.Config) error {
	if err := CheckProtections(ctx, cfg); err != nil {
		return err
	}
	_, err := checkedLiveSettings(cfg)
	return err
}

// CheckProtections returns an error if a member would lack a protection that its settings ask for,
// would lose one unasked, or would gain one that locks its clients out. It is the first step of a
// start, and only reads, so an older release still starts on the directory after a refusal.
func CheckProtections(ctx context.Context, cfg *config.Config) error {
	if err := cfg.CheckProtections(); err != nil {
		return err
	}
	return start.CheckPast(cfg, start.Past{
		Files:             files.OS(),
		HasAuthentication: func() (bool, error) { return hasAuthentication(ctx, cfg) },
	})
}

// hasAuthentication reports whether authentication is on in the data of a Dolmen or etcd member,
// which may be running.
func hasAuthentication(ctx context.Context, cfg *config.Config) (isOn bool, err error) {
	switch dir, err := datadir.InspectEtcd(ctx, dataDirOptions(cfg, machine.Budget{}, zap.NewNop(), nil)); {
	case err == nil:
		return dir.Accounts != nil && dir.Accounts.Enabled(), nil
	case !errors.Is(err, datadir.ErrBelongsToDolmen):
		return false, err
	}

	at := datadir.NewLayout(files.OS(), cfg.DataDir, cfg.WALDir)
	isOn, applied, err := readAuthentication(at)
	if err != nil {
		return false, err
	}

	// The last change may be only in the log. The end of a log that is being written looks like
	// that of a copy.
	_, err = wal.Scan(at.WAL, wal.Options{Files: files.OS(), Copied: true}, func(r wal.Record) error {
		if r.Entry.GetIndex() <= applied {
			return nil
		}
		if req, err := state.DecodeRequest(r.Entry.GetData()); err == nil { // else it is no request
			isOn = (isOn || req.GetAuthEnable() != nil) && req.GetAuthDisable() == nil
		}
		return nil
	})
	return isOn, err
}

// readAuthentication reports whether authentication is on in the files of an engine, and returns
// the index of the last entry that they reflect.
func readAuthentication(at datadir.Layout) (isOn bool, applied uint64, err error) {
	format, err := datadir.ReadFormat(files.OS(), at.Format)
	if err != nil {
		return false, 0, err
	}
	const mayBeInUse = true
	eng, err := engines.OpenReadOnly(format.Engine, at.Engine, mayBeInUse)
	if errors.Is(err, fs.ErrNotExist) { // the engine has not been flushed yet
		return false, 0, nil
	}
	if err != nil {
		return false, 0, fmt.Errorf("open the engine for reading: %w", err)
	}
	defer func() { err = errors.Join(err, eng.Close()) }()

	last, err := state.DurableApplied(eng)
	if err != nil {
		return false, 0, err
	}
	sn, err := eng.Snapshot()
	if err != nil {
		return false, 0, err
	}
	defer func() { err = errors.Join(err, sn.Close()) }()
	users, err := auth.Load(sn)
	if err != nil {
		return false, 0, err
	}
	return users.CurrentView().Enabled(), last.Index, nil
}
