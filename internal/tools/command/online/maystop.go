package online

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/repair"
)

// statusOutage is the exit status of "cluster may-stop" for repair.StopOutage.
const statusOutage = 3

// mayStopCall is a call of "cluster may-stop".
type mayStopCall struct {
	*command.Process
	form command.Format
	wait time.Duration
}

// mayStopCommand returns the command "cluster may-stop".
func mayStopCommand(p *command.Process) *cobra.Command {
	c := &mayStopCall{Process: p}
	cmd := &cobra.Command{
		Use:   "may-stop [MEMBER]",
		Short: "Ask whether writes go on if a member is stopped now",
		Long: `Checks whether the cluster can still accept writes if MEMBER stops now. The command checks the other
members' lag, disks and certificates, and the network links between them. A check that cannot be
made counts as failed. The command changes nothing and takes no lock, so check and stop one member
at a time.

MEMBER is a name, an ID or an address. The default is the member at the endpoint.

The answer is always no if the stop may destroy the last copy of the data. It is also no if the
member is healthy now, but its certificate or configuration file would prevent a restart.

Exit status:
  0  yes; the command takes six seconds to confirm this answer
  1  no
  3  the cluster has only one or two voters, so any stop is an outage; --wait has no effect`,
		Example: "  dolmen cluster may-stop --wait=5m && systemctl restart dolmen\n  dolmen cluster may-stop c --json",
		Args:    cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) > 0 && args[0] == "" { // as from a shell variable that is not set
				return command.NewExitError(command.StatusUsage, errors.New("MEMBER must not be empty"))
			}
			return c.run(cmd, cmp.Or(args...))
		},
	}
	addAccessFlags(cmd.Flags(), accessFlagsWithoutTimeouts()...)
	c.form.AddFlags(cmd, command.FormatSimple, command.FormatJSON)
	cmd.Flags().DurationVar(&c.wait, "wait", 0, "how long to wait for a yes, as in 5m")
	return cmd
}

// run asks about the named member, and prints the answer.
func (c *mayStopCall) run(cmd *cobra.Command, name string) error {
	if c.wait < 0 {
		return command.NewExitError(command.StatusUsage, errors.New("--wait must not be negative"))
	}
	client, flags, err := newSurveyClient(cmd, c.Process, 0)
	if err != nil {
		return command.Failure(err)
	}

	question := repair.StopQuestion{
		Member: name, Wait: c.wait,
		Survey: func(ctx context.Context) (*diagnosis.Cluster, error) {
			options := remote.SurveyOptions{Timeout: remote.StatusTimeout, SkipsReplicas: true}
			survey := client.Survey(ctx, options)
			if repair.NamesReplica(survey.Cluster, name) {
				options.SkipsReplicas = false
				survey = client.Survey(ctx, options)
			}
			return survey.Cluster, cmp.Or(ctx.Err(), survey.CheckPassword())
		},
		OnWait: func(v repair.StopVerdict) { fmt.Fprintln(c.Stderr, command.PrintableLines(v.Text+". Waiting.")) },
	}
	var verdict repair.StopVerdict
	if err := c.RunInterruptible(cmd.Context(), func(ctx context.Context) (err error) {
		verdict, err = repair.AwaitMayStop(ctx, question)
		return err
	}); err != nil {
		return command.NewExitError(command.StatusFailed, err)
	}

	text, exit := command.PrintableLines(verdict.Text)+".\n", command.StatusOK
	switch verdict.Answer {
	case repair.StopNo:
		text += "See what to do:\n    " + client.Access.CommandLine("status", flags) + "\n"
		exit = command.StatusFailed
	case repair.StopOutage:
		exit = statusOutage
	}
	if err := c.form.Print(c.Stdout, verdict, text); err != nil || exit == command.StatusOK {
		return command.Failure(err)
	}
	return command.NewExitError(exit, nil)
}
