package online

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/migration/inplace/launch"
)

// SwapChecker checks whether Dolmen can take the place of an etcd member, and returns the report
// and the exit status. The program supplies it, because this package does not depend on the server.
type SwapChecker func(context.Context, launch.Sources) (report fmt.Stringer, status int)

// swapFlags are the flags with which "migrate plan" checks the swap of one member.
type swapFlags struct {
	check   SwapChecker
	sources launch.Sources
	volumes []string
}

func (f *swapFlags) addFlags(cmd *cobra.Command) {
	flags := cmd.Flags()
	flags.StringVar(&f.sources.Manifest, "manifest", "", "etcd's pod manifest")
	flags.StringVar(&f.sources.ConfigFile, "config-file", "", "etcd's configuration file")
	flags.StringArrayVar(&f.sources.EnvFiles, "env-file", nil, "etcd's environment file; can be repeated")
	flags.BoolVar(&f.sources.InheritsEnviron, "env", false, "read etcd's settings from this command's environment")
	flags.StringArrayVar(&f.volumes, "volume", nil,
		"a mount of etcd's container, as HOST-PATH:CONTAINER-PATH; can be repeated")
}

// asksForSwap reports whether the command line of "migrate plan" has settings of etcd.
func asksForSwap(cmd *cobra.Command, args []string) bool {
	names := []string{"manifest", "config-file", "env-file", "env", "volume"}
	return cmd.ArgsLenAtDash() == 0 && len(args) > 0 || slices.ContainsFunc(names, cmd.Flags().Changed)
}

// checkArgs refuses a command line that mixes the uses of "migrate plan".
func (f *swapFlags) checkArgs(cmd *cobra.Command, args []string) error {
	if !asksForSwap(cmd, args) {
		return command.OnlyFlags("file")(cmd, args)
	}
	for _, name := range []string{"file", "endpoints", "cacert", "cert", "key", "user", "password"} {
		if cmd.Flags().Changed(name) {
			return fmt.Errorf("the swap check needs only etcd's own settings; leave out --%s", name)
		}
	}
	for _, name := range []string{"manifest", "config-file"} {
		if flag := cmd.Flag(name); flag.Changed && flag.Value.String() == "" {
			return fmt.Errorf("--%s is empty; give the path of the file", name)
		}
	}

	switch {
	case len(args) > 0 && cmd.ArgsLenAtDash() != 0:
		return errors.New("put etcd's flags after --, and give a file with --manifest, --config-file or --env-file")
	case f.sources.Manifest != "" && (len(args) > 0 || f.sources.ConfigFile != ""):
		return errors.New("the manifest has etcd's command line; leave out --config-file and the flags after --")
	}
	return nil
}

// printReport checks the swap of the member whose flags are args, and prints the result.
func (f *swapFlags) printReport(ctx context.Context, p *command.Process, format command.Format, args []string) error {
	from := f.sources
	from.Args, from.Environ = args, p.Environ
	for _, volume := range f.volumes {
		mount, err := launch.ParseMount(volume)
		if err != nil {
			return fmt.Errorf("--volume: %w", err)
		}
		from.Mounts = append(from.Mounts, mount)
	}

	report, status := f.check(ctx, from)
	if err := format.Print(p.Stdout, report, report.String()); err != nil {
		return command.Failure(err)
	}
	if status != command.StatusOK {
		return command.NewExitError(status, nil)
	}
	return nil
}
