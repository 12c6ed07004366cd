package online

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// statusInterval is the time between two pages of --watch.
const statusInterval = 2 * time.Second

// statusCall is a call of "status".
type statusCall struct {
	*command.Process
	form  command.Format
	watch bool

	// security and accepted are the flags --security and --accept.
	security bool
	accepted []string
	// dialTimeout and commandTimeout are the flags of these names, 0 if they are not given.
	dialTimeout, commandTimeout time.Duration

	client  *remote.Client
	options remote.SurveyOptions
	flags   string // the TLS and user flags for suggested commands, quoted for a shell
}

// StatusCommand returns the command "status".
func StatusCommand(p *command.Process) *cobra.Command {
	c := &statusCall{Process: p}
	cmd := &cobra.Command{
		Use:   "status",
		Short: "Show the members of a running cluster, what is wrong, and what to do",
		Long: `Shows a table of the members, the cluster's failure tolerance, and any problems. Each problem comes
with a command that fixes it or checks your fix. The command tries a linearizable read at each
member, and changes nothing.

Any one member is enough as the endpoint. The cluster may include etcd members. While authentication
is on, you must log in to see all members, and be an administrator to see their settings and busy
clients. The connection flags and environment variables are the same as etcdctl's.

Columns (a dash means unknown):
  LAG     how many raft log entries the member is behind
  FREE    free disk space
  CERT    time until the first of the member's certificates expires
  CLOCK   how far the member's clock is ahead of the other members' clocks
  BACKUP  age of the oldest change that is not in the backup yet
  RTT     round-trip time to the leader; in the leader's row, round-trip time to a majority

If there are more than five learners and read replicas, the table shows only those with a problem.
--json lists all of them.

The exit status is 1 if something is wrong or could not be checked. Notes, such as a recent restart
or election, do not affect the exit status. In a cluster of one or two members, a failure tolerance
of 0 does not affect it either.

With --json, each problem is an object. If a member does not answer, that object can suggest two
commands. The field "first_command" starts the member, and is present if the member's systemd unit
is known. The field "command" replaces the member, if a replacement is possible.

With --security, the command instead lists security gaps, and the settings that close them. This
report needs an administrator. The exit status is 1 if the command finds a gap. If it finds none,
the exit status is 0, or 3 if a check could not be made.`,
		Example: "  dolmen status\n  dolmen status --endpoints 10.0.0.1:2379 --watch\n  dolmen status --json | jq .problems\n" +
			"  dolmen status --security --user=root",
		Args: command.OnlyFlags("endpoints"),
		RunE: func(cmd *cobra.Command, _ []string) error { return c.execute(cmd) },
	}

	// The command has timeouts of its own. It ignores etcdctl's variables for them, which may be
	// set to minutes for a defragmentation.
	addAccessFlags(cmd.Flags(), accessFlagsWithoutTimeouts()...)
	cmd.Flags().DurationVar(&c.dialTimeout, "dial-timeout", 0, "time for each member to answer (default 2.5s)")
	cmd.Flags().DurationVar(&c.commandTimeout, "command-timeout", 0,
		"same meaning as --dial-timeout; if both are given, their sum applies")
	command.SetSection(cmd.Flags(), command.ConnectionFlags, "dial-timeout", "command-timeout")
	for _, name := range []string{"dial-timeout", "command-timeout"} {
		cmd.Flags().Lookup(name).Annotations[noVariableAnnotation] = []string{"true"}
	}

	c.form.AddFlags(cmd, command.FormatSimple, command.FormatTable, command.FormatJSON)
	cmd.Flags().BoolVar(&c.watch, "watch", false,
		"refresh until q or Ctrl-C; print once if the output is not a terminal")
	cmd.Flags().BoolVar(&c.security, "security", false,
		"list security gaps, and the settings that close them")
	cmd.Flags().StringSliceVar(&c.accepted, "accept", nil,
		"with --security: checks whose findings you accept, as in metrics-tls")
	return cmd
}

// execute runs "dolmen status", with or without --security. Each error that it returns carries the
// exit status of the process.
func (c *statusCall) execute(cmd *cobra.Command) error {
	if err := c.checkSecurityFlags(); err != nil {
		return command.NewExitError(command.StatusUsage, err)
	}
	run, exitOnError := c.run, command.StatusFailed
	if c.security {
		run, exitOnError = c.runSecurity, statusUnchecked
	}

	given := max(c.dialTimeout, 0) + max(c.commandTimeout, 0)
	c.options.Timeout, c.options.ComparesRevisions = cmp.Or(given, remote.StatusTimeout), true
	var err error
	if c.client, c.flags, err = newSurveyClient(cmd, c.Process, given); err != nil {
		return command.NewExitError(exitOnError, err)
	}
	exit := command.StatusOK
	err = c.RunInterruptible(cmd.Context(), func(ctx context.Context) (err error) {
		exit, err = run(ctx)
		return err
	})

	switch {
	case err != nil:
		return command.NewExitError(exitOnError, err)
	case exit != command.StatusOK:
		return command.NewExitError(exit, nil) // run has printed the findings
	}
	return nil
}

// newSurveyClient reads the flags and, if needed, the password. It does not log in, because a login
// is a write and needs a majority. Unless timeout is 0, it bounds both a login and a request. flags
// repeats the operator's flags for TLS and the user, for suggested commands.
func newSurveyClient(
	cmd *cobra.Command, p *command.Process, timeout time.Duration,
) (client *remote.Client, flags string, err error) {
	a, err := readAccess(cmd.Flags(), p.Environ)
	if err != nil {
		return nil, "", err
	}
	if err := separateCredentials(a, cmd.InOrStdin(), p.Stderr); err != nil {
		return nil, "", err
	}

	a.Timeout = remote.LoginTimeout
	if timeout > 0 {
		a.DialTimeout, a.Timeout = 0, timeout // clients add the two
	}
	if client, err = remote.NewClient(a); err != nil {
		return nil, "", err
	}
	client.HTTP.Timeout = a.DialTimeout + cmp.Or(timeout, remote.StatusTimeout)

	flags = repeatLoginFlags(cmd.Flags(), a.User)
	return client, flags, nil
}

// surveyOnce asks the members. A wrong password is an error, and other failed logins get a warning.
func (c *statusCall) surveyOnce(ctx context.Context) (*remote.Survey, error) {
	survey := c.client.Survey(ctx, c.options)
	// After a signal, the survey has healthy members as not answering.
	if err := cmp.Or(ctx.Err(), survey.CheckPassword()); err != nil {
		return nil, err
	}
	if survey.LoginErr != nil {
		fmt.Fprintln(c.Stderr, "Without a login, less is shown:", command.PrintableLines(survey.LoginErr.Error()))
	}
	return survey, nil
}

// run prints the members and the problems of the cluster, and returns the exit status. Any problem
// except a note makes it StatusFailed. If err is not nil, the caller must ignore exit.
//
// With --watch on a terminal, run instead refreshes the page until the user ends it or the password
// proves wrong. Problems then do not affect the exit status. --watch is ignored for JSON.
func (c *statusCall) run(ctx context.Context) (exit int, err error) {
	if window := command.WindowOf(c.Stdout); window != nil && c.watch && c.form != command.FormatJSON {
		return command.StatusOK, refreshWindow(ctx, window, statusInterval,
			func(ctx context.Context, width, _ int) (string, error) {
				survey := c.client.Survey(ctx, c.options)
				return describeStatus(survey.Report(c.flags), withoutAdvice, width), survey.CheckPassword()
			})
	}

	survey, err := c.surveyOnce(ctx)
	if err != nil {
		return command.StatusFailed, err
	}

	report := survey.Report(c.flags)
	exit = command.StatusOK
	if slices.ContainsFunc(report.Problems, func(p diagnosis.Reported) bool { return p.Severity != diagnosis.Note }) {
		exit = command.StatusFailed
	}
	return exit, c.form.Print(c.Stdout, struct {
		*diagnosis.Cluster
		Tolerance *diagnosis.Tolerance `json:"failure_tolerance"`
		Problems  []diagnosis.Reported `json:"problems"`
	}{report.Cluster, report.Tolerance, report.ForScripts()}, describeStatus(report, withAdvice, widthOf(c.Stdout)))
}

// widthOf returns statusWidth, or the width of a narrower terminal.
func widthOf(out io.Writer) int {
	if window := command.WindowOf(out); window != nil {
		width, _ := window.Size()
		return min(width, statusWidth)
	}
	return statusWidth
}

// The values of the argument advise of describeStatus.
const withAdvice, withoutAdvice = true, false

// describeStatus returns the table of the members, the failure tolerance and the problems. If
// advise is set, each problem has its advice and its command. Only commands are longer than width,
// so that they can be copied.
func describeStatus(report *diagnosis.Report, advise bool, width int) string {
	width = min(width, statusWidth)
	r := report.Summarize()
	var text strings.Builder
	writeMembers(&text, r.Listed, width)
	if unlisted := r.DescribeUnlisted(); unlisted != "" {
		fmt.Fprintf(&text, "\n%s\n", wrapText("", unlisted, width))
	}
	fmt.Fprintf(&text, "\n%s\n", wrapText("", r.Tolerance.String(), width))
	if site := report.Cluster.Site; site != nil {
		text.WriteString("\n")
		for _, line := range diagnosis.DescribeSites(site) {
			if line = display.ReplaceUnprintable(line); width < statusWidth {
				line = wrapText("", line, width)
			}
			fmt.Fprintln(&text, line)
		}
	}

	if len(r.Problems) == 0 {
		text.WriteString("\nNothing is wrong.\n")
	}
	for _, p := range r.Problems {
		fmt.Fprintf(&text, "\n%s\n", wrapText("", p.Headline()+".", width))
		if !advise { // the window of --watch would cut off long commands
			continue
		}

		// "dolmen status" solves nothing. It only shows whether the advice has helped.
		check := ""
		if strings.HasPrefix(p.Command, "dolmen status ") {
			check = " Then check:"
		}
		fmt.Fprintf(&text, "%s\n    %s\n", wrapText("  ", p.Advice+"."+check, width), p.Command)
		if p.IfLost != "" {
			fmt.Fprintf(&text, "%s\n    %s\n", wrapText("  ", p.IfLostAdvice+":", width), p.IfLost)
		}
	}

	if !advise && len(r.Problems) > 0 {
		fmt.Fprintf(&text, "\n%s\n", wrapText("", "Without --watch, the command also shows what to do.", width))
	}
	return text.String()
}

// wrapText breaks and indents a text.
func wrapText(indent, text string, width int) string {
	var lines []string
	line := indent
	for _, word := range strings.Fields(text) {
		if line != indent && len(line)+len(word) > width {
			lines = append(lines, line[:len(line)-1])
			line = indent
		}
		line += word + " "
	}
	return strings.Join(append(lines, strings.TrimSuffix(line, " ")), "\n")
}

// statusWidth is the greatest width of the table and of the texts below it.
const statusWidth = 120

// columnGap is the number of spaces between two columns.
const columnGap = 2

// writeMembers writes two tables with a line for each member. If one is wider than width, the
// columns that do not fit follow in further tables, each with the names again.
func writeMembers(out io.Writer, members []*diagnosis.Member, width int) {
	const name, address = 0, 1 // the indexes of these columns
	rows := diagnosis.Tabulate(members)
	widths, total := make([]int, len(rows[0])), 0
	for column := range widths {
		for _, row := range rows {
			widths[column] = max(widths[column], utf8.RuneCountInString(row[column]))
		}
		if column < diagnosis.IDColumn {
			total += widths[column] + columnGap
		}
	}

	// Only the address is cut, but not below minName characters. In a narrow terminal, it needs to
	// fit only beside the name.
	room := width - widths[name] - columnGap
	if width >= statusWidth {
		room = width - (total - widths[address])
	}
	widths[address] = min(widths[address], max(room, minName))
	for _, row := range rows {
		row[address] = display.CutText(row[address], widths[address])
	}

	columns, used := []int{name}, widths[name]
	for column := address; column < len(widths); column++ {
		isFull := width < statusWidth && len(columns) > 1 && used+columnGap+widths[column] > width
		if isFull || column == diagnosis.IDColumn {
			writeColumns(out, rows, columns, widths)
			fmt.Fprintln(out)
			columns, used = []int{name}, widths[name]
		}
		columns, used = append(columns, column), used+columnGap+widths[column]
	}
	writeColumns(out, rows, columns, widths)
}

// writeColumns writes some columns of a table.
func writeColumns(out io.Writer, rows [][]string, columns, widths []int) {
	for _, row := range rows {
		line := ""
		for _, column := range columns {
			line += fmt.Sprintf("%-*s", widths[column]+columnGap, row[column])
		}
		fmt.Fprintln(out, strings.TrimRight(line, " "))
	}
}
