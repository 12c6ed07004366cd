package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/machine"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/server/listeners"
	"github.com/dolmen-io/dolmen/internal/server/start"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/telemetry"
)

// ErrUnwritable means that this process may not write where the member would.
var ErrUnwritable = errors.New("the member cannot write")

// CheckOptions adapt Check to its caller.
type CheckOptions struct {
	// Logger gets the warnings that a start would log. It may be nil.
	Logger *zap.Logger

	// SkipsFiles leaves out the certificates, keys and logs that the settings name, and whether the
	// data directory can be written.
	SkipsFiles bool

	// ReadStored returns what the member has stored. It is nil at a start, which applies the same
	// rules to the data as soon as it has opened it, and so reads the data only once.
	ReadStored func() (*start.Stored, error)
}

// Check returns the error with which a start would refuse a completed configuration. It holds every
// check that needs no network, and is the first step of a start. It only reads, so the member may
// be running, and an older release still starts on the directory after a refusal.
func Check(ctx context.Context, cfg *config.Config, o CheckOptions) error {
	lg := cmp.Or(o.Logger, zap.NewNop())
	starter := start.Starter{Config: cfg, Logger: lg, Disk: unopenedDisk{}}

	// The settings by themselves.
	if err := cfg.CheckProtections(); err != nil {
		return err
	}
	if _, err := checkedLiveSettings(cfg); err != nil {
		return err
	}
	if _, err := auth.ParseTokenOptions(cfg.Auth.Token); err != nil {
		return err
	}

	// The settings against the data directory.
	if err := start.CheckNoNewStore(cfg, lg); err != nil {
		return asStartError(PartData, err)
	}
	past := start.Past{Files: files.OS(), HasAuthentication: func() (bool, error) {
		stored, err := ReadStored(ctx, cfg)
		return err == nil && stored.HasAuthentication, err
	}}
	if err := start.CheckPast(cfg, past); err != nil {
		return err
	}
	if err := checkDirectory(ctx, cfg, lg); err != nil {
		return asStartError(PartData, files.ExplainAccess(err))
	}
	err := starter.CheckOffline(ctx, o.ReadStored)
	if _, isOfFile := errors.AsType[*fs.PathError](err); isOfFile {
		return asStartError(PartData, err)
	}
	if err != nil || o.SkipsFiles {
		return asDataError(err)
	}
	return checkNamedFiles(cfg, lg)
}

// checkDirectory returns an error if the member cannot use or convert its data directory.
func checkDirectory(ctx context.Context, cfg *config.Config, lg *zap.Logger) error {
	options := dataDirOptions(cfg, machine.Budget{}, lg, nil)
	if err := options.Check(); err != nil {
		return err
	}

	// If etcd's files cannot be read, the conversion says why. It holds the locks.
	if dir, err := datadir.InspectEtcd(ctx, options); err == nil && len(dir.Problems) > 0 {
		return newConversionError(dir.Problems)
	}
	return nil
}

// checkNamedFiles returns an error if the member cannot read its keys and certificates, or cannot
// write its logs and data.
func checkNamedFiles(cfg *config.Config, lg *zap.Logger) error {
	if _, err := newUsers(cfg, lg); err != nil {
		return err
	}
	err := cmp.Or(listeners.CheckCertificates(cfg), start.CheckKeyIsPrivate(cfg, machine.IsInContainer()))
	if err != nil {
		return asStartError(PartCertificates, err)
	}

	// A rotated log that cannot be written only loses its lines, as in etcd.
	if err := telemetry.CheckOutputs(cfg.Log.Outputs); err != nil && !cfg.Log.Rotate && !cfg.IsEmbedded {
		return fmt.Errorf("%w its log: %w", ErrUnwritable, err)
	}

	const createsParents = true
	if cfg.Audit.IsOn() && cfg.Audit.Path != config.AuditStdout {
		if err := files.CheckAppendable(cfg.Audit.Path, createsParents); err != nil {
			return fmt.Errorf("%w its audit log: %w", ErrUnwritable, err)
		}
	}
	for _, dir := range []string{memberDirectory(cfg), walDirectory(cfg)} {
		if err := files.CheckWritable(dir, createsParents); err != nil {
			return asStartError(PartData, fmt.Errorf("%w its data: %w", ErrUnwritable, err))
		}
	}
	return nil
}

// CheckRestart is Check for the next start of this running member with cfg.
func (m *Member) CheckRestart(ctx context.Context, cfg *config.Config) error {
	var o CheckOptions
	if currentWorkDir().resolve(cfg.DataDir) == currentWorkDir().resolve(m.cfg.DataDir) {
		o.ReadStored = func() (*start.Stored, error) {
			return &start.Stored{Identity: m.id, Members: m.Membership()}, nil
		}
	} else if cfg.DataDirOmitted && !datadir.HoldsMember(cfg.DataDir) {
		return fmt.Errorf("%w in %s; set data-dir to %s again", start.ErrDataElsewhere, cfg.DataDir, m.cfg.DataDir)
	}
	return Check(ctx, cfg, o)
}

// ReadStored is start.ReadStored for the data of a Dolmen or etcd member, which may be running.
func ReadStored(ctx context.Context, cfg *config.Config) (*start.Stored, error) {
	dir, err := datadir.InspectEtcd(ctx, dataDirOptions(cfg, machine.Budget{}, zap.NewNop(), nil))
	if errors.Is(err, datadir.ErrBelongsToDolmen) {
		return start.ReadStored(cfg)
	}
	if err != nil {
		return nil, err
	}
	return storedOfEtcd(cfg, dir)
}

// storedOfEtcd returns what the member of an etcd directory has stored.
func storedOfEtcd(cfg *config.Config, dir *datadir.EtcdDirectory) (*start.Stored, error) {
	members, err := membership.NewTable(cfg.MaxLearners, dir.Members, dir.RemovedIDs, "")
	if err != nil {
		return nil, err
	}
	return &start.Stored{
		Identity: start.Identity{Member: dir.MemberID, Cluster: dir.ClusterID}, Members: members.CurrentView(),
		HasAuthentication: dir.Accounts != nil && dir.Accounts.Enabled(),
	}, nil
}
