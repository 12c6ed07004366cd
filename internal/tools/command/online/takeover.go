package online

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// takeOverCall is a call of "cluster take-over".
type takeOverCall struct {
	siteCall
	cancels     bool
	drillWrites string
}

func takeOverCommand(p *command.Process) *cobra.Command {
	c := &takeOverCall{siteCall: siteCall{Process: p, method: protocol.SiteTakeOver}}
	cmd := c.addFlags(&cobra.Command{
		Use:   "take-over",
		Short: "Make a standby the site that accepts writes",
		Long: `Makes a standby the primary, which is the site that accepts writes. Run the command at the standby.
The old primary stops accepting writes, and the standby takes over once it has received all earlier
writes. If the old primary runs Dolmen, it becomes the standby. To switch back, run the same command
there. If the command is interrupted, run it again.

--cancel makes the old primary writable again, even if it runs etcd. Run it at the site that was to
take over. You can cancel only until that site has accepted its first write. If that site cannot
reach an old primary that runs Dolmen, the command prints a receipt. Then run --cancel with
--receipt at the old primary.

If the primary is lost, add --accept-data-loss. The command first says which writes may be lost.

--drill rehearses a failover: the standby accepts writes of its own, and the primary is not
affected.`,
		Example: "  dolmen cluster take-over\n  dolmen cluster take-over --accept-data-loss",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := c.completeOrder(command.IsTerminal(cmd.InOrStdin())); err != nil {
				return err
			}
			return c.run(cmd, c.planAndConfirm)
		},
	})

	flags := cmd.Flags()
	flags.BoolVar(&c.order.AcceptsLoss, "accept-data-loss", false,
		"take over although the primary does not answer")
	flags.StringVar(&c.drillWrites, "drill-writes", "",
		"with --accept-data-loss during a drill: \"keep\" or \"discard\" the drill's writes; required without a "+
			"terminal, and with --yes")
	flags.BoolVar(&c.order.IsDrill, "drill", false,
		"rehearse a failover: the standby accepts writes, and the primary keeps running")
	flags.BoolVar(&c.cancels, "cancel", false,
		"cancel the switchover, and let the old primary accept writes again")
	flags.StringVar(&c.order.Receipt, "receipt", "",
		"with --cancel at the old primary: the receipt that --cancel printed when it could not reach the old primary")
	cmd.MarkFlagsMutuallyExclusive("accept-data-loss", "drill", "cancel")
	return cmd
}

// completeOrder checks the flags, and puts them into the order.
func (c *takeOverCall) completeOrder(isTerminal bool) error {
	switch {
	case c.order.Receipt != "" && !c.cancels:
		return errors.New("--receipt needs --cancel")
	case c.cancels && c.drillWrites == "":
		c.method = protocol.SiteCancel
	case c.drillWrites == "":
		c.asksAboutDrill = isTerminal && !c.yes
	case !c.order.AcceptsLoss:
		return errors.New("--drill-writes needs --accept-data-loss")
	case !c.chooseDrillWrites(c.drillWrites):
		return fmt.Errorf("--drill-writes is %q; write keep or discard", c.drillWrites)
	}
	return nil
}

// chooseDrillWrites puts "keep" or "discard" into the order, and returns false for any other word.
func (c *siteCall) chooseDrillWrites(word string) bool {
	switch strings.ToLower(strings.TrimSpace(word)) {
	case "keep":
		c.keepsDrill = true
	case "discard":
		c.order.AcceptsLoss, c.order.DiscardsDrill = false, true
	default:
		return false
	}
	return true
}

var errDrillUndecided = errors.New("nothing was changed, because this site has the writes of a drill; add " +
	"--drill-writes=discard to take over with the data from before the drill, or --drill-writes=keep")

// askAboutDrill has no default, because either answer drops data. It fails if it cannot ask.
func (c *siteCall) askAboutDrill(ctx context.Context) error {
	if !c.asksAboutDrill {
		return errDrillUndecided
	}

	fmt.Fprintf(c.Stderr, `This site has the writes of a drill. With which data shall %s take over?
  discard   the source's data from before the drill
  keep      the present data, with the drill's writes and deletions
Type discard or keep: `, c.access.NameCluster())

	lines := bufio.NewReader(c.in)
	answer := make(chan string, 1)
	go func() { // abandoned after a signal
		word, _ := lines.ReadString('\n') // the end of the input is no valid answer
		answer <- word
	}()
	select {
	case <-ctx.Done():
		return ctx.Err()
	case word := <-answer:
		if !c.chooseDrillWrites(word) {
			return errors.New("nothing was changed; answer discard or keep, or add --drill-writes")
		}
	}
	return nil
}
