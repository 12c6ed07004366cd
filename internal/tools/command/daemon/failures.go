package daemon

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"syscall"

	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"

	"github.com/dolmen-io/dolmen/internal/base/errs"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/server"
	"github.com/dolmen-io/dolmen/internal/server/listeners"
	"github.com/dolmen-io/dolmen/internal/server/selfrepair"
	"github.com/dolmen-io/dolmen/internal/server/start"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// statusConfigError tells systemd that the same start would fail again. It is sysexits.h's
// EX_CONFIG, which systemd has a name for.
const statusConfigError = 78

// restartPreventEnv is an environment variable that Dolmen's systemd unit sets. It says that
// systemd does not restart the program after statusConfigError. Without the variable, the program
// exits with etcd's statuses, which other units may handle: the unit of the first release does not
// restart it after status 2.
const restartPreventEnv = "RESTART_PREVENT_EXIT_STATUS=78"

// permanentFailureStatus returns the exit status of a start that fails until an operator changes
// something. It is statusConfigError if the service manager knows it, otherwise status, which is
// etcd's.
func (p *program) permanentFailureStatus(status int) int {
	if slices.Contains(p.Environ, restartPreventEnv) {
		return statusConfigError
	}
	return status
}

// logError says that the log could not be opened.
type logError struct{ error }

func (e *logError) Unwrap() error { return e.error }

// setupFailureStatus returns the exit status of a start that failed before a member was opened. A
// wrong configuration or data directory is a permanent failure, and so is a missing configuration
// file. Other errors of the operating system, and errors from opening the log, may pass with time:
// openFailureStatus decides about them.
func (p *program) setupFailureStatus(err error) int {
	var (
		log    *logError
		system syscall.Errno
	)
	if errors.As(err, &log) || errors.As(err, &system) && !errors.Is(err, fs.ErrNotExist) {
		return p.openFailureStatus(err)
	}
	return p.permanentFailureStatus(command.StatusFailed)
}

// openFailureStatus returns the exit status of a start whose member could not be opened. Only the
// errors below are permanent failures. All others may pass with time, such as a port that is in
// use, a name that is not resolved or a full disk.
func (p *program) openFailureStatus(err error) int {
	refused := errs.IsAny(err, config.ErrNameNotListed, datadir.ErrForeign, datadir.ErrMismatch, fs.ErrPermission,
		start.ErrRegistryFull, start.ErrBehindBackup, start.ErrForceInterrupted, listeners.ErrNotSocket,
		wal.ErrOccupied,
		config.ErrUnprotected, start.ErrNeedsInsecure, start.ErrWouldAdmitAll, start.ErrWouldLockOut,
		config.ErrDuplicateKey, start.ErrDataElsewhere, start.ErrLostJoin, start.ErrWouldAdmitMore,
		start.ErrWouldOpen, files.ErrDamaged, etcdfile.ErrDamaged, etcdfile.ErrVersion)
	if refused || isUnusableCertificate(err) {
		return p.permanentFailureStatus(command.StatusFailed)
	}
	return p.memberFailureStatus(err)
}

// memberFailureStatus returns the exit status of a member that has failed. The failure is permanent
// if its data is damaged, outdated, or too new for this program.
func (p *program) memberFailureStatus(err error) int {
	_, logMisfits := errors.AsType[*consensus.ConfigError](err)
	unusable := logMisfits || errs.IsAny(err, wal.ErrCorrupt, wal.ErrNoCheckpoint, engine.ErrCorrupt, mvcc.ErrCorrupt,
		consensus.ErrLostEntries, state.ErrUnknownRequest, member.ErrDowngrade, datadir.ErrOutvoted)

	// Data that the disk has failed to read may be intact, and the next start may repair an engine.
	if unusable && !errs.IsAny(err, syscall.EIO, selfrepair.ErrDue) {
		return p.permanentFailureStatus(command.StatusFailed)
	}
	return command.StatusFailed
}

// isUnusableCertificate reports whether the TLS settings or the content of a TLS file were refused.
// A missing or empty file does not count, because another service may be about to provide it.
func isUnusableCertificate(err error) bool {
	failed, found := errors.AsType[*server.StartError](err)
	_, ofSystem := errors.AsType[syscall.Errno](err)
	return found && failed.Part == server.PartCertificates && !ofSystem && !errors.Is(err, certs.ErrEmptyFile)
}

// logConfigError logs why the configuration is refused. The log lines are etcd's, because tools
// look for them.
func logConfigError(lg *zap.Logger, err error) {
	if shadowed, ok := errors.AsType[*config.ShadowedError](err); ok {
		logFatal(lg, shadowed.Error(), zap.String("environment-variable", shadowed.Variable))
		return
	}
	lg.Warn("failed to verify flags", zap.Error(err))
	if errors.Is(err, config.ErrAdvertiseClientURLs) {
		lg.Warn("advertise client URLs are not set", zap.Error(err))
	}
}

// summarizeFailure returns a short text for the reason why a member could not be opened.
func summarizeFailure(err error) string {
	var (
		discovery *start.DiscoveryError
		failed    *server.StartError
	)
	switch {
	case errors.As(err, &discovery):
		return discoveryFailed
	case !errors.As(err, &failed):
		return "the member cannot start"
	case failed.Part == server.PartListeners:
		return "the member cannot listen on its addresses"
	case failed.Part == server.PartCertificates:
		return "the certificates cannot be loaded"
	}
	return dataDirUnusable // server.PartData is the only other part
}

const (
	dataDirUnusable = "data directory cannot be used"
	discoveryFailed = "discovery failed"
)

// logStartError logs why the member could not be opened. A discovery token that is used up gets
// etcd's two warnings. Any other reason gets a fatal line.
//
// etcd's fatal line says "discovery failed" whatever the reason, and some tools look for this text.
// Under the name etcd, the program therefore uses that text too, after a line with the real reason.
func (p *program) logStartError(lg *zap.Logger, cfg *config.Config, err error) {
	err = files.ExplainAccess(err)
	if errors.Is(err, files.ErrDamaged) {
		err = fmt.Errorf("%w; %s", err, files.ReplaceAdvice)
	}
	if errors.Is(err, start.ErrRegistryFull) {
		lg.Warn("failed to bootstrap; discovery token was already used",
			zap.String("discovery-token", cfg.Discovery.Token),
			zap.Strings("discovery-endpoints", cfg.Discovery.Endpoints), zap.Error(err))
		lg.Warn("do not reuse discovery token; generate a new one to bootstrap a cluster")
		return
	}

	summary := summarizeFailure(err)
	if p.Name == command.EtcdName && summary != discoveryFailed {
		withoutStackTrace := zap.AddStacktrace(zapcore.InvalidLevel)
		lg.WithOptions(withoutStackTrace).Error(summary, zap.Error(err))
		summary = discoveryFailed
	}
	logFatal(lg, summary, zap.Error(err))
}

// inspectDataDir logs what the data directory holds, in etcd's words. It returns an error if the
// directory holds data of etcd's former proxy for the API v2, because no member can start from it.
// A missing directory counts as empty.
func inspectDataDir(dir string, lg *zap.Logger) error {
	entries, err := os.ReadDir(dir)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return files.ExplainAccess(err)
	}

	var hasMember, hasProxy bool
	for _, entry := range entries {
		switch entry.Name() {
		case "member":
			hasMember = true
		case "proxy":
			hasProxy = true
		case "fixtures": // generated certificates
		case datadir.FirstRemovedDir, datadir.NewestRemovedDir:
		default:
			lg.Warn("found invalid file under data directory",
				zap.String("filename", entry.Name()), zap.String("data-dir", dir))
		}
		if hasMember && hasProxy {
			return errors.New("invalid datadir; both member and proxy directories exist")
		}
	}

	switch {
	case hasProxy:
		return fmt.Errorf("v2 http proxy has already been deprecated in 3.6; %s is its data, choose another --data-dir",
			filepath.Join(dir, "proxy"))
	case hasMember:
		lg.Info("server has already been initialized", zap.String("data-dir", dir), zap.String("dir-type", "member"))
	default:
		lg.Info("Initialize and start etcd server", zap.String("data-dir", dir), zap.String("dir-type", "empty"))
	}
	return nil
}
