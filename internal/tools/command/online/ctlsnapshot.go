package online

import (
	"fmt"
	"slices"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/command/offline"
)

// addOlderSnapshotCommands adds "snapshot restore" and "snapshot status" of etcd 3.5, which
// recovery scripts still call. A command is added only if an argument names it. So the help stays
// that of etcd 3.7, and "snapshot s" still means "save".
func addOlderSnapshotCommands(p *command.Process, root *cobra.Command) {
	groups := root.Commands()
	snapshot := groups[slices.IndexFunc(groups, func(c *cobra.Command) bool { return c.Name() == "snapshot" })]
	for _, cmd := range offline.EtcdctlSnapshotCommands(p) {
		if slices.Contains(p.Args, cmd.Name()) {
			snapshot.AddCommand(cmd)
		}
	}
}

// warnOutdatedSnapshot makes "snapshot save" warn if its member serves no linearizable reads. Such
// a member, for example one without a majority, still sends a snapshot, which may lack the last
// writes. The response has no field for a warning, so the command checks the member beforehand.
func warnOutdatedSnapshot(p *command.Process, root *cobra.Command) {
	for _, group := range root.Commands() {
		for _, cmd := range group.Commands() {
			if group.Name() == "snapshot" && cmd.Name() == "save" {
				cmd.PreRun = func(cmd *cobra.Command, args []string) { checkSnapshotSource(p, cmd, args) }
			}
		}
	}
}

// checkSnapshotSource prints a warning if the member that a call of "snapshot save" names may have
// outdated data.
func checkSnapshotSource(p *command.Process, cmd *cobra.Command, args []string) {
	a, err := readAccess(copyAccessFlags(cmd.Flags()), p.Environ)
	isValidCall := err == nil && len(args) == 1 && len(a.Endpoints) == 1 // one file and one member
	if !isValidCall {
		return // the command itself reports the mistake
	}
	if cmd.Flags().Changed("discovery-srv") {
		return // the member comes from DNS, and not from a.Endpoints
	}
	if err := a.CheckCurrent(); err != nil {
		fmt.Fprintf(p.Stderr, "Warning: the member at %s cannot confirm that it has the last writes (%s), "+
			"so a snapshot from it may lack them\n", a.Endpoints[0], err)
	}
}

// copyAccessFlags returns new flags for the access to a cluster, with the values that were given.
// etcdctl's commands apply the environment to their flags themselves, and would get each endpoint
// twice.
func copyAccessFlags(given *pflag.FlagSet) *pflag.FlagSet {
	own := pflag.NewFlagSet("", pflag.ContinueOnError)
	addAccessFlags(own, accessFlags()...)
	own.VisitAll(func(f *pflag.Flag) {
		if g := given.Lookup(f.Name); g != nil && g.Changed {
			f.Value, f.Changed = g.Value, true
		}
	})
	return own
}
