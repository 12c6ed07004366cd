package online

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/repair"
)

// ClusterCommand returns the command "cluster".
func ClusterCommand(p *command.Process) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "cluster COMMAND",
		Short: "Replace or remove members, ask whether one may stop, or switch between two sites",
		Long: `Replaces or removes members, checks whether a member may stop, or switches between two sites.

A site is one of two clusters that hold the same data. The primary site accepts writes, and the
standby site replicates them (see --standby-of). In a drill, the standby accepts writes of its own
to rehearse a failover.`,
		Example: "  dolmen cluster replace c\n  dolmen cluster remove d e\n  dolmen cluster take-over",
		Args:    cobra.NoArgs,
		RunE: func(*cobra.Command, []string) error {
			return errors.New("a command is missing, such as replace, remove or take-over")
		},
	}
	cmd.AddCommand(replaceCommand(p), removeCommand(p), mayStopCommand(p))
	cmd.AddCommand(takeOverCommand(p), followCommand(p), fenceCommand(p), forgetCommand(p), lostWritesCommand(p))
	return cmd
}

// replaceCall is a call of "cluster replace".
type replaceCall struct {
	*command.Process
	options repair.ReplaceOptions
	form    command.Format
	bar     *command.ProgressBar
}

// replaceCommand returns the command "cluster replace".
func replaceCommand(p *command.Process) *cobra.Command {
	c := &replaceCall{Process: p, bar: p.ProgressBar()}
	cmd := &cobra.Command{
		Use:   "replace MEMBER",
		Short: "Replace a member whose data or machine is lost",
		Long: `Replaces a member that has lost its data or its machine. The command prints the command line that
starts the new member, and waits until the new member has caught up. The new member then becomes a
voter in place of the lost member.

MEMBER is the name, the ID or an address of the lost member. A majority of the members must be
healthy. If the lost member comes back before the new member has caught up, it keeps its place. A
member that has only stopped needs no replacement: start it again. In a terminal, the command asks
for confirmation before it begins.

You can interrupt the command and run it again to continue. The command fails if someone else
removes the new member meanwhile. An earlier run with a different --address may have left a learner
that has not started. The command asks before it removes that learner.`,
		Example: "  dolmen cluster replace c\n  dolmen cluster replace c --address 10.0.0.9      the new member is on another machine",
		Args:    command.OneArgument("member"),
		RunE:    func(cmd *cobra.Command, args []string) error { return c.run(cmd, args[0]) },
	}
	// The flags for timeouts are left out, because the command has its own.
	addAccessFlags(cmd.Flags(), accessFlagsWithoutTimeouts()...)
	c.form.AddFlags(cmd, command.FormatSimple, command.FormatJSON)
	cmd.Flags().StringVar(&c.options.Address, "address", "",
		"peer address of the new member (default: the lost member's address)")
	cmd.Flags().BoolVarP(&c.options.IsConfirmed, "yes", "y", false,
		"do not ask before the replacement begins, or before a learner at another address is removed")
	return cmd
}

// run replaces the named member.
func (c *replaceCall) run(cmd *cobra.Command, name string) (err error) {
	o := c.options
	if o.Client, o.Flags, err = newSurveyClient(cmd, c.Process, 0); err != nil {
		return command.Failure(err)
	}
	o.OnEvent = c.printEvent
	if show := c.bar.ProgressFunc(); show != nil {
		o.OnProgress = func(done, total int64, inEntries bool) {
			c.bar.Entries = inEntries
			show("new member", done, total)
		}
	}
	if in := cmd.InOrStdin(); command.IsTerminal(in) {
		o.Confirm = func(ctx context.Context, warning string) error {
			fmt.Fprintln(c.Stderr, command.PrintableLines(warning))
			return awaitConfirmation(ctx, c.Stderr, in, o.Client.Access)
		}
	}

	defer c.bar.Clear()
	return c.RunOrExplain(cmd.Context(), command.InterruptedHalfway, func(ctx context.Context) error {
		return repair.Replace(ctx, name, o)
	})
}

// printEvent prints a message. In JSON, each is an object on a line of its own.
func (c *replaceCall) printEvent(e repair.Event) {
	c.bar.Clear()
	_ = c.form.Print(c.Stdout, e, e.String()) // a closed output must not end the replacement
}

// awaitConfirmation is askConfirmation, but gives up when ctx ends.
func awaitConfirmation(ctx context.Context, out io.Writer, in io.Reader, cluster *remote.Access) error {
	answer := make(chan error, 1)
	go func() { answer <- askConfirmation(out, in, cluster) }() // abandoned after a signal
	select {
	case <-ctx.Done():
		return ctx.Err()
	case err := <-answer:
		return err
	}
}

// ifNeededVariable stands for the flag --if-needed. The Helm chart sets it instead of the flag,
// because older programs ignore a variable.
const ifNeededVariable = "ETCDCTL_IF_NEEDED"

// removeCommand returns the command "cluster remove".
func removeCommand(p *command.Process) *cobra.Command {
	var form command.Format
	var ifNeeded, yes bool
	cmd := &cobra.Command{
		Use:   "remove MEMBER...",
		Short: "Remove members, provided that all others respond",
		Long: `Removes members, one after the other. MEMBER is the name, the ID or an address of a member. The
command ignores members that do not exist, so you can repeat it. In a terminal, it asks before it
removes a voter, unless you give --yes or --if-needed.

The command refuses in these cases:
  - A remaining voter does not answer. The smaller cluster would then tolerate fewer failures, or
    none. If you remove only learners, it is enough that a majority of the voters answers.
  - A MEMBER matches several members. The command lists their IDs.
  - You remove a voter with intact data, while a remaining voter is known to have different data.
  - You remove a healthy voter, and too few healthy voters would remain for a quorum.
  - You remove a voter while no majority of the voters has the same data. The voter that you remove
    may hold the only intact copy. In this state, the cluster has a CORRUPT alarm for member ID 0.

--if-needed (or ETCDCTL_IF_NEEDED=true) is for scripts, and changes three things:
  - The command needs a healthy cluster and a login only if there is a member to remove.
  - A MEMBER that is a URL counts as already removed if the cluster does not answer and the URL's
    host name does not exist. If that is true of every MEMBER, the command succeeds.
  - If a lost member and its replacement share a peer URL, that URL selects both members.`,
		Example: "  dolmen cluster remove d e\n  dolmen cluster remove 10.0.0.4",
		Args:    cobra.MinimumNArgs(1),
		RunE: func(cmd *cobra.Command, names []string) error {
			const noSuchMember = "There is no such member\n"

			// With --if-needed, first find out whether there is a member to remove. Unlike the
			// login below, that works without a healthy cluster.
			ifNeeded = ifNeeded || command.Getenv(p.Environ, ifNeededVariable) == "true"
			if ifNeeded {
				needed, err := needsRemoval(cmd, p, names)
				if err != nil {
					return command.Failure(err)
				}
				if !needed {
					return form.Print(p.Stdout, map[string][]string{"removed": {}}, noSuchMember)
				}
			}

			a, err := readLogin(cmd, p)
			if err != nil {
				return err
			}
			client, err := a.Connect()
			if err != nil {
				return command.Failure(a.ExplainFailure(cmd.Context(), err))
			}
			defer func() { _ = client.Close() }() // no request is in flight

			if !yes && !ifNeeded {
				if err := confirmShrink(cmd, p, a, client, names); err != nil {
					return command.Failure(err)
				}
			}

			members, err := remote.NewClient(a)
			if err != nil {
				return err
			}
			defer members.Close()
			survey := func(ctx context.Context) *diagnosis.Cluster {
				options := remote.SurveyOptions{Timeout: remote.StatusTimeout, SkipsReplicas: true}
				return members.Survey(ctx, options).Cluster
			}

			var removed []string
			var hasAlarm bool
			const interrupted = "Interrupted. A member may have been removed. Run the same command again to continue."
			err = p.RunOrExplain(cmd.Context(), interrupted, func(ctx context.Context) (err error) {
				removed, err = repair.Remove(ctx, client, survey, a.Timeout, names, ifNeeded)
				hasAlarm = err == nil && len(removed) > 0 && repair.HasAlarm(ctx, client, a.Timeout)
				return a.ExplainFailure(ctx, err)
			})

			text := noSuchMember
			if len(removed) > 0 {
				text = "Removed " + strings.Join(removed, ", ") + "\n"
			}
			// After an error, the result is printed only if some members were removed before it.
			if err != nil && len(removed) == 0 {
				return err
			}
			list := append([]string{}, removed...) // in JSON, an empty list instead of null
			err = errors.Join(err, form.Print(p.Stdout, map[string][]string{"removed": list}, text))
			if hasAlarm {
				fmt.Fprintln(p.Stderr, a.Aim("An alarm still refuses writes. `dolmen status` says how to end it."))
			}
			return err
		},
	}
	addAccessFlags(cmd.Flags(), accessFlags()...)
	cmd.Flags().BoolVarP(&yes, "yes", "y", false, "do not ask before a voter is removed")
	cmd.Flags().BoolVar(&ifNeeded, "if-needed", false,
		"for scripts: if there is no member to remove, succeed without a login or a healthy cluster")
	form.AddFlags(cmd, command.FormatSimple, command.FormatJSON)
	return cmd
}

// confirmShrink asks before voters are removed. It asks only if both the input and the output are a
// terminal, because a script often inherits one of them.
func confirmShrink(
	cmd *cobra.Command, p *command.Process, a *remote.Access, cluster clientv3.Cluster, names []string,
) error {
	if !command.IsTerminal(cmd.InOrStdin()) || command.WindowOf(p.Stdout) == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(cmd.Context(), a.Timeout)
	defer cancel()
	list, err := cluster.MemberList(ctx)
	if err != nil {
		return a.ExplainFailure(cmd.Context(), fmt.Errorf("list the members: %w", err))
	}

	warning := repair.DescribeShrink(list.Members, names)
	if warning == "" {
		return nil
	}
	fmt.Fprintln(p.Stdout, command.PrintableLines(warning))
	return askConfirmation(p.Stdout, cmd.InOrStdin(), a)
}

// needsRemoval reports whether one of the names may be that of a member. Flags that are unusable
// matter only if it may.
func needsRemoval(cmd *cobra.Command, p *command.Process, names []string) (bool, error) {
	client, _, err := newSurveyClient(cmd, p, 0)
	if err != nil {
		return false, repair.CheckAbsent(cmd.Context(), names, func() error { return err })
	}
	return repair.NeedsRemoval(cmd.Context(), client, names)
}
