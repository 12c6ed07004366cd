package online

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/dolmen-io/dolmen/internal/command"
	"github.com/dolmen-io/dolmen/internal/command/offline"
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
	isValidCall := err == nil && len(args) == 1 && len(a.endpoints) == 1 // one file and one member
	if !isValidCall {
		return // the command itself reports the mistake
	}
	if cmd.Flags().Changed("discovery-srv") {
		return // the member comes from DNS, and not from a.endpoints
	}
	if err := checkCurrent(a); err != nil {
		fmt.Fprintf(p.Stderr, "Warning: the member at %s cannot confirm that it has the last writes (%s), "+
			"so a snapshot from it may lack them\n", a.endpoints[0], explainReadError(err))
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

// checkCurrent returns an error if the member at a's endpoint may have outdated data: it answers a
// serializable read, but no linearizable one. It returns nil for a learner, which never serves
// linearizable reads. It also returns nil if it cannot connect or the member answers neither read,
// because that says nothing about the member's data.
func checkCurrent(a *access) error {
	client, err := a.withoutUser().connect(nil, nil)
	if err != nil {
		return nil //nolint:nilerr // "snapshot save" connects too, and reports the error
	}
	defer func() { _ = client.Close() }() // no request is in flight
	conn := client.ActiveConnection()

	ctx, cancel := context.WithTimeout(context.Background(), a.dialTimeout)
	defer cancel()
	_, err = pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{
		Key:          []byte(probeKey),
		CountOnly:    true,
		Serializable: true,
	})
	// The client has not logged in, so a refusal for lack of permissions counts as an answer too.
	answers := err == nil || isRefusal(err)
	if !answers {
		return nil
	}

	// Unlike the first read, that of tryRead is linearizable.
	ctx, cancel = context.WithTimeout(context.Background(), statusTimeout)
	defer cancel()
	err = tryRead(ctx, conn)
	if errors.Is(err, rpctypes.ErrGRPCNotSupportedForLearner) {
		return nil
	}
	return err
}
