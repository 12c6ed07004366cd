package daemon

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"strings"

	"github.com/spf13/cobra"
	"go.etcd.io/etcd/pkg/v3/netutil"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/errs"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/server"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/migration/inplace/launch"
)

// CheckConfigCommand returns the command "check-config".
func CheckConfigCommand(p *command.Process) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "check-config [MEMBER FLAGS | --unit NAME]",
		Short: "Check whether a member would accept its settings, without starting it",
		Long: `Checks flags, environment variables and the configuration file as a starting member does. The
command also loads the certificates, and compares the settings with the protections that the data
directory has recorded. It changes nothing and uses no network, so the member may be running.

Give it the member's flags and variables, and run it in the member's working directory. Without a
data directory, as in CI, it checks the settings for a new member.

With --unit, the command takes the settings from a running systemd service instead: the variables
from the unit and its environment files, and the flags from its process.

Exit status:
  0  the member would accept the settings
  1  the member would refuse them, and the error says what to change
  2  the command line is invalid
  3  the check is incomplete: a file is missing or cannot be read`,
		Example: "  dolmen check-config --config-file dolmen.yaml\n  dolmen check-config --unit dolmen\n" +
			"  dolmen check-config --join=10.0.0.1 --cluster-key=cluster.key",
		DisableFlagParsing: true, // package config parses them
		RunE: func(cmd *cobra.Command, args []string) error {
			spec := &launch.Spec{Args: args, Environ: p.Environ}
			if unit, found := cutUnitFlag(args); found {
				var err error
				if spec, err = enterUnit(cmd.Context(), unit); err != nil {
					return command.NewExitError(statusUnchecked, err)
				}
			}

			verdict, err := checkConfig(cmd.Context(), spec)
			if errors.Is(err, config.ErrHelp) {
				return cmd.Help()
			}
			if err != nil {
				return command.NewExitError(checkStatus(err), err)
			}
			_, err = fmt.Fprintln(p.Stdout, verdict)
			return command.Failure(err)
		},
	}
	cmd.Flags().String("unit", "", "the systemd service whose settings to check") // for the help
	return cmd
}

// cutUnitFlag returns the value of --unit, if the arguments consist of that flag.
func cutUnitFlag(args []string) (unit string, found bool) {
	unit, found = strings.CutPrefix(strings.Join(args, "="), "--unit=")
	return unit, found && !strings.Contains(unit, "=")
}

// enterUnit returns the settings of a systemd service, and changes to its working directory.
func enterUnit(ctx context.Context, unit string) (*launch.Spec, error) {
	spec, dir, err := launch.ReadUnit(ctx, unit)
	if err != nil {
		return nil, err
	}
	return spec, os.Chdir(dir)
}

// checkConfig takes the steps of program.run that only read. It returns the text for a success.
func checkConfig(ctx context.Context, spec *launch.Spec) (verdict string, err error) {
	cfg, _, err := config.Parse(spec.Args, spec.Environ, engines.DescribeAll())
	if shadowed, ok := errors.AsType[*config.ShadowedError](err); ok {
		return "", fmt.Errorf("%s differs from its flag; remove one of them", shadowed.Variable)
	}
	if err != nil {
		return "", err
	}

	asRead := *cfg
	cfg.Complete(netutil.GetDefaultHost)
	if err := checkDataDir(&asRead, cfg.DataDir, zap.NewNop()); err != nil {
		return "", err
	}
	if err := server.CheckSettings(ctx, cfg); err != nil {
		return "", err
	}

	if !datadir.HoldsMember(cfg.DataDir) {
		return fmt.Sprintf("A new member would accept the settings. %s has no data.", cfg.DataDir), nil
	}
	return fmt.Sprintf("The member in %s would accept the settings.", cfg.DataDir), nil
}

// checkStatus returns the exit status for an error of checkConfig.
func checkStatus(err error) int {
	if _, isUsage := errors.AsType[*config.UsageError](err); isUsage {
		return command.StatusUsage
	}
	if errs.IsAny(err, fs.ErrNotExist, fs.ErrPermission) {
		return statusUnchecked
	}
	return command.StatusFailed
}
