package daemon

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"strings"
	"syscall"

	"github.com/spf13/cobra"
	"go.etcd.io/etcd/pkg/v3/netutil"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/base/errs"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/server"
	"github.com/dolmen-io/dolmen/internal/server/recorders"
	"github.com/dolmen-io/dolmen/internal/server/start"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

const (
	// statusSlips is the exit status if the member would start, but probably not as it is meant to.
	statusSlips = 4

	skipFilesFlag = "--skip-files"

	// inUnitFlag is for the process that checkUnit starts. It prints a checkResult as JSON.
	inUnitFlag = "--in-unit"
)

// CheckConfigCommand returns the command "check-config".
func CheckConfigCommand(p *command.Process) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "check-config [--skip-files] [MEMBER FLAGS | --unit NAME]",
		Short: "Check whether a member would accept its settings, without starting it",
		Long: `Makes the checks of a starting member that need no network: of flags, environment variables, the
configuration file, certificates and the data directory. It prints the warnings that the start would
log. It changes nothing, so the member may be running.

Give it the member's flags and variables, and run it as the member's user in its working directory.
Without a data directory, as in CI, it checks the settings for a new member.

With --unit, systemd runs the check with the arguments, user, sandbox, directory and variables of a
service. If the service starts a wrapper script, the flags come from its running process.

Exit status:
  0  the member would accept the settings
  1  the member would refuse them, or all writes because its quota falls below its data; the error
     says what to change
  2  the command line is invalid
  3  the check is incomplete: a file is missing or cannot be read
  4  the member would start, but a key is unknown or given twice, or its backup or audit log would
     end. With --unit, the status is 0 instead, so that a rolling restart goes on`,
		Example: "  dolmen check-config --skip-files --config-file dolmen.yaml\n  dolmen check-config --unit dolmen\n" +
			"  dolmen check-config --join=10.0.0.1 --cluster-key=cluster.key",
		DisableFlagParsing: true, // package config parses them
		RunE: func(cmd *cobra.Command, args []string) error {
			c := configCheck{environ: p.Environ}
			args, c.skipsFiles = cutFlag(args, skipFilesFlag)
			c.args, c.isInUnit = cutFlag(args, inUnitFlag)

			var result checkResult
			var err error
			if unit, found := cutUnitFlag(c.args); found && !c.isInUnit {
				result, err = checkUnit(cmd.Context(), unit, c.skipsFiles)
			} else {
				result, err = c.run(cmd.Context())
			}

			switch {
			case errors.Is(err, config.ErrHelp):
				return cmd.Help()
			case errors.Is(err, errUnitFails):
				return command.Failure(err)
			case err != nil:
				return command.NewExitError(statusUnchecked, err)
			case c.isInUnit:
				return command.Failure(json.NewEncoder(p.Stdout).Encode(result))
			}
			return result.print(p)
		},
	}

	// These are only for the help.
	cmd.Flags().String("unit", "", "the systemd service whose settings to check")
	cmd.Flags().Bool("skip-files", false, "do not look at the certificates, keys and logs that the settings name")
	return cmd
}

// cutFlag returns the arguments without a flag that takes no value, and whether they had it.
func cutFlag(args []string, flag string) (rest []string, found bool) {
	rest = slices.DeleteFunc(slices.Clone(args), func(arg string) bool { return arg == flag })
	return rest, len(rest) < len(args)
}

// cutUnitFlag returns the value of --unit, if the arguments consist of that flag.
func cutUnitFlag(args []string) (unit string, found bool) {
	unit, found = strings.CutPrefix(strings.Join(args, "="), "--unit=")
	return unit, found && !strings.Contains(unit, "=")
}

// checkResult is the outcome of check-config.
type checkResult struct {
	Warnings []string
	Verdict  string
	Status   int
}

// print shows the result, and returns the error for its status.
func (r checkResult) print(p *command.Process) error {
	for _, warning := range r.Warnings {
		fmt.Fprintln(p.Stderr, "Warning:", display.ReplaceUnprintable(warning))
	}
	if r.Status != command.StatusOK {
		return command.NewExitError(r.Status, errors.New(r.Verdict))
	}
	_, err := fmt.Fprintln(p.Stdout, r.Verdict)
	return command.Failure(err)
}

// configCheck has the process of a member whose start is predicted.
type configCheck struct {
	args, environ        []string
	skipsFiles, isInUnit bool
}

// run predicts the start. The only error is config.ErrHelp.
func (c configCheck) run(ctx context.Context) (r checkResult, err error) {
	lg := config.NewWarningLogger(func(warning string) { r.Warnings = append(r.Warnings, warning) })
	cfg, err := c.check(ctx, lg)
	if errors.Is(err, config.ErrHelp) {
		return r, err
	}
	if err != nil {
		r.Verdict, r.Status = err.Error(), checkStatus(err)
		return r, nil
	}

	slips := slices.Concat(cfg.Slips(), recorders.FindLost(cfg).Describe())
	switch {
	case len(slips) > 0:
		r.Verdict = display.ReplaceUnprintable("the member would start, but " +
			strings.Join(slices.Compact(slips), ", and "))
		if !c.isInUnit {
			r.Status = statusSlips
		}
	case datadir.HoldsMember(cfg.DataDir):
		r.Verdict = fmt.Sprintf("The member in %s would accept the settings.", cfg.DataDir)
	default:
		r.Verdict = fmt.Sprintf("A new member would accept the settings. %s has no data.", cfg.DataDir)
	}
	return r, nil
}

// check takes the steps of program.run that only read, and returns the completed configuration.
func (c configCheck) check(ctx context.Context, lg *zap.Logger) (*config.Config, error) {
	cfg, notices, err := config.Parse(c.args, c.environ, engines.DescribeAll())
	notices.Log(lg)
	if shadowed, ok := errors.AsType[*config.ShadowedError](err); ok {
		return nil, fmt.Errorf("%s differs from its flag; remove one of them", shadowed.Variable)
	}
	if err != nil {
		return nil, err
	}

	cfg.Complete(netutil.GetDefaultHost).Log(lg)
	if err := inspectDataDir(cfg.DataDir, lg); err != nil {
		return nil, err
	}
	err = server.Check(ctx, cfg, server.CheckOptions{
		Logger: lg, SkipsFiles: c.skipsFiles,
		ReadStored: func() (*start.Stored, error) {
			if isLargeInMemory(cfg) {
				return nil, errors.New("the memory engine would have to be loaded beside the member")
			}
			return server.ReadStored(ctx, cfg)
		},
	})

	// The settings of a new member are usually checked on another machine, or as another user.
	isForbidden := errors.Is(err, server.ErrUnwritable) && errs.IsAny(err, fs.ErrPermission, syscall.EROFS)
	if isForbidden && !c.isInUnit && !datadir.HoldsMember(cfg.DataDir) {
		lg.Warn("if it runs here and as this user, " + err.Error())
		return cfg, nil
	}
	return cfg, cmp.Or(err, server.CheckQuota(cfg))
}

// isLargeInMemory reports whether reading the member's data could leave the member without memory.
func isLargeInMemory(cfg *config.Config) bool {
	const harmlessBytes = 64 << 20
	entries, _ := os.ReadDir(datadir.NewLayout(files.OS(), cfg.DataDir, cfg.WALDir).Engine) // reading reports it
	return cfg.StorageEngine == config.EngineMemory && slices.ContainsFunc(entries, func(e fs.DirEntry) bool {
		info, err := e.Info()
		return err == nil && info.Size() > harmlessBytes
	})
}

// checkStatus returns the exit status for an error of configCheck.check.
func checkStatus(err error) int {
	if _, isUsage := errors.AsType[*config.UsageError](err); isUsage {
		return command.StatusUsage
	}
	if errs.IsAny(err, fs.ErrNotExist, fs.ErrPermission) {
		return statusUnchecked
	}
	return command.StatusFailed
}
