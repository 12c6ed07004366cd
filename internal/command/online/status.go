package online

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"math"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/command"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/telemetry"
	"github.com/dolmen-io/dolmen/internal/units"
)

const (
	// statusTimeout bounds the requests to one member, so that the command ends within three
	// seconds even if members hang. surveyTimeout is that of the console. statusLoginTimeout bounds
	// each of two attempts to log in.
	statusTimeout, surveyTimeout, statusLoginTimeout = 2500 * time.Millisecond, 1700 * time.Millisecond,
		900 * time.Millisecond
	// statusInterval is the time between two pages of --watch.
	statusInterval = 2 * time.Second
)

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

	access  *access
	client  *memberClient
	timeout time.Duration // of the requests to one member
	flags   string        // the TLS and user flags for suggested commands, quoted for a shell

	// prefersToken says that all requests carry the token that the client has already. The audit
	// log then names the user of a console in each line.
	prefersToken bool

	// query follows the path of a member's status page.
	query string

	// skipped has the URLs that a survey does not ask, each with the error that it would get.
	skipped map[string]string

	// loginErr says why the last survey could not use the user.
	loginErr error
}

// StatusCommand returns the command "status".
func StatusCommand(p *command.Process) *cobra.Command {
	c := &statusCall{Process: p}
	cmd := &cobra.Command{
		Use:   "status",
		Short: "Show the members of a running cluster, what is wrong, and what to do",
		Long: "Shows each member on one line. Below it shows what is wrong, and the command that solves it or " +
			"checks your solution.\n" +
			"It tries a linearizable read at each member, and changes nothing.\n" +
			"Any member is enough as the endpoint. Members of etcd can be among them; a dash stands for what " +
			"is not known.\n" +
			"While authentication is on, only users see all members, and only administrators see their " +
			"settings and busy clients.\n" +
			"Flags and environment are etcdctl's.\n\n" +
			"LAG is in entries of the log, FREE the space on the disk, CERT the time until a certificate " +
			"expires, CLOCK how far the\n" +
			"clock is ahead of the others, and BACKUP the age of the oldest change that is not in the backup yet.\n\n" +
			"The exit status is 1 if something is wrong or could not be checked. Notes, such as an upgrade " +
			"that is under way, do not count.\n\n" +
			"With --security it shows instead what is open to attackers, and the settings that close it. This " +
			"needs an administrator.\n" +
			"The exit status is then 1 if something is open, otherwise 3 if something could not be checked, " +
			"and otherwise 0.",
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
		"like the other timeout; if both are given, they are added")
	command.SetSection(cmd.Flags(), command.ConnectionFlags, "dial-timeout", "command-timeout")
	for _, name := range []string{"dial-timeout", "command-timeout"} {
		cmd.Flags().Lookup(name).Annotations[noVariableAnnotation] = []string{"true"}
	}

	c.form.AddFlags(cmd, command.FormatSimple, command.FormatTable, command.FormatJSON)
	cmd.Flags().BoolVar(&c.watch, "watch", false,
		"refresh until q or Ctrl-C; print once if the output is not a terminal")
	cmd.Flags().BoolVar(&c.security, "security", false,
		"show what is open to attackers, and the settings that close it")
	cmd.Flags().StringSliceVar(&c.accepted, "accept", nil, "checks of --security that may be open, as in metrics-tls")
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

	if err := c.connect(cmd); err != nil {
		return command.NewExitError(exitOnError, err)
	}
	exit := command.StatusOK
	err := c.RunInterruptible(cmd.Context(), func(ctx context.Context) (err error) {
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

// connect prepares c for requests to members: it reads the flags and, if needed, the password, and
// creates c.client. The client is anonymous: connect does not log in, because a login is a write
// and needs a majority.
func (c *statusCall) connect(cmd *cobra.Command) (err error) {
	a, err := readAccess(cmd.Flags(), c.Environ)
	if err != nil {
		return err
	}
	if a.user, a.password, err = a.credentials(cmd.InOrStdin(), c.Stderr); err != nil {
		return err
	}

	// a.timeout bounds a login, and c.timeout the requests to one member. If --dial-timeout or
	// --command-timeout is given, both limits become the sum of these flags. Clients add
	// a.dialTimeout to a.timeout, so it is then cleared to keep the limit at that sum.
	a.timeout, c.timeout = statusLoginTimeout, statusTimeout
	if given := max(c.dialTimeout, 0) + max(c.commandTimeout, 0); given > 0 {
		a.dialTimeout, a.timeout, c.timeout = 0, given, given
	}
	c.access = a

	// The commands that the report suggests repeat the operator's flags for TLS and the user.
	c.flags = repeatTLSFlags(cmd.Flags())
	if cmd.Flags().Changed("user") {
		c.flags += repeatUserFlag(a.user)
	}

	anonymous := *a
	anonymous.user, anonymous.timeout = "", c.timeout
	c.client, err = newMemberClient(&anonymous, nil, nil)
	return err
}

// checkPassword returns an error if the last survey has found that the password is wrong.
func (c *statusCall) checkPassword() error {
	if status.Code(c.loginErr) == codes.InvalidArgument {
		return c.loginErr
	}
	return nil
}

// surveyOnce asks the members. A wrong password is an error, and other failed logins get a warning.
func (c *statusCall) surveyOnce(ctx context.Context) (*diagnosis.Cluster, error) {
	cluster := c.survey(ctx)
	// After a signal, the survey has healthy members as not answering.
	if err := cmp.Or(ctx.Err(), c.checkPassword()); err != nil {
		return nil, err
	}
	if c.loginErr != nil {
		fmt.Fprintln(c.Stderr, "Without a login, less is shown:", command.PrintableLines(c.loginErr.Error()))
	}
	return cluster, nil
}

// run prints the members and the problems of the cluster, and returns the exit status. Any problem
// except a note makes it StatusFailed. If err is not nil, the caller must ignore exit.
//
// With --watch on a terminal, run instead refreshes the page until the user ends it or the password
// proves wrong. Problems then do not affect the exit status. --watch is ignored for JSON.
func (c *statusCall) run(ctx context.Context) (exit int, err error) {
	if window := command.WindowOf(c.Stdout); window != nil && c.watch && c.form != command.FormatJSON {
		return command.StatusOK, refreshWindow(ctx, window, statusInterval,
			func(ctx context.Context, _, _ int) (string, error) {
				cluster := c.survey(ctx)
				return c.describe(cluster, c.report(cluster), withoutAdvice), c.checkPassword()
			})
	}

	cluster, err := c.surveyOnce(ctx)
	if err != nil {
		return command.StatusFailed, err
	}

	problems := c.report(cluster)
	exit = command.StatusOK
	if slices.ContainsFunc(problems, func(p reportedProblem) bool { return p.Severity != diagnosis.Note }) {
		exit = command.StatusFailed
	}
	return exit, c.form.Print(c.Stdout, struct {
		*diagnosis.Cluster
		Problems []reportedProblem `json:"problems"`
	}{cluster, problems}, c.describe(cluster, problems, withAdvice))
}

// reportedProblem is a problem of the cluster as JSON.
type reportedProblem struct {
	Problem  string `json:"problem"`
	Severity string `json:"severity"`
	Member   string `json:"member"` // empty if the whole cluster has the problem
	Sentence string `json:"sentence"`
	Advice   string `json:"advice"`
	Command  string `json:"command"`
	Page     string `json:"page"`
	// Settings are those that the member needs to agree with the others.
	Settings []diagnosis.Setting `json:"settings,omitempty"`
}

// report describes what is wrong with a cluster. It fills in the placeholders, so the commands are
// ready to run. A problem without a command of its own gets "dolmen status".
func (c *statusCall) report(cluster *diagnosis.Cluster) []reportedProblem {
	printable := telemetry.ReplaceUnprintable

	all := []reportedProblem{}
	for _, f := range cluster.Diagnose() {
		// A finding always has a member, even if the problem is one of the whole cluster.
		m := f.Member

		// Values in sentences only have to be printable. In commands, they are quoted for a shell.
		inSentence := c.placeholders(cluster, m, printable)
		inCommand := c.placeholders(cluster, m, command.Quote)
		r := reportedProblem{
			Problem:  f.Key,
			Severity: f.Severity,
			Page:     f.Page,
			Sentence: inSentence.Replace(f.Sentence),
			Advice:   inSentence.Replace(f.Advice),
			Command:  cmp.Or(inCommand.Replace(f.Command), c.access.commandLine("status", c.flags)),
		}
		if !f.OfCluster {
			r.Member = cmp.Or(m.Name, m.ID)
		}

		// If an error explains the problem, it follows the sentence in parentheses. Two problems
		// have an error field of their own. All others get m.Error, which is empty if m answers.
		reason := m.Error
		switch f.Key {
		case diagnosis.NoMetrics:
			reason = m.Unread
		case diagnosis.NoReads:
			reason = m.ReadError
		case diagnosis.SettingsDiffer: // keeps m.Error, and also lists the settings to correct
			r.Settings = cluster.Corrections(m)
		}
		if reason != "" {
			r.Sentence += " (" + printable(reason) + ")"
		}
		all = append(all, r)
	}
	return all
}

// placeholders returns a replacer that fills in the placeholders of a problem that member m has.
// [diagnosis.Problem] says what each placeholder means. There is one exception: if the operator's
// user is no administrator, {flags} may name root instead, see flagsForCommands.
//
// quote escapes the inserted names and addresses: for a shell in a command, and for a terminal in a
// sentence.
func (c *statusCall) placeholders(
	cluster *diagnosis.Cluster, m *diagnosis.Member, quote func(string) string,
) *strings.Replacer {
	busiestClient := ""
	if m.Top != nil && len(m.Top.Clients) > 0 {
		busiestClient = m.Top.Clients[0].Name
	}

	flags, addedUserFlag := c.flagsForCommands(cluster)
	contact := cmp.Or(cluster.Contact(), &diagnosis.Member{}) // an empty member if none answers
	access := "--endpoints=" + quote(chooseGRPCAddress(cluster, contact)) + flags + addedUserFlag
	move, _ := m.Move()
	force, _ := m.UsedForce()

	return strings.NewReplacer(
		"{member}", "member "+quote(cmp.Or(m.Name, m.ID, m.Address)),
		"{name}", quote(cmp.Or(m.Name, m.ID)),
		"{id}", quote(m.ID),
		"{url}", quote(m.Address),
		"{endpoints}", quote(strings.Join(c.access.endpoints, ",")),
		"{advertised}", quote(strings.Join(m.Listed.GetClientURLs(), ",")),
		"{peer}", quote(cmp.Or(strings.Join(m.Listed.GetPeerURLs(), ","), "its peer URL")),
		"{missing}", quote(nameMembers(cluster.Missing())),
		"{settings}", describeCorrections(cluster.Corrections(m)),
		"{file}", quote(cmp.Or(m.CertificateFile, "the file of its --cert-file")),
		"{new-peer}", quote(move.URL),
		"{obstacle}", quote(strings.ReplaceAll(move.Obstacle, "\n", "; ")),
		"{moves}", quote(cluster.DescribeMoves()),
		"{new-peer-urls}", quote(cluster.NewPeerURLs().Line()),
		"{record}", quote(force.Record),
		"{left}", countDays(m.CertificateDays),
		"{client}", "client "+quote(busiestClient),
		"{revision}", fmt.Sprintf("%.0f", contact.Metrics.Value("etcd_debugging_mvcc_current_revision")),
		"{access}", access,
		"{ctl}", "dolmen ctl "+access,
		"{flags}", flags,
		"{user}", addedUserFlag,
	)
}

// flagsForCommands returns the access flags for the commands that the report suggests. If members
// have withheld something from the operator, these commands name the user root: in addedUserFlag if
// the operator has named no user, and otherwise in flags, in place of the operator's user.
func (c *statusCall) flagsForCommands(cluster *diagnosis.Cluster) (flags, addedUserFlag string) {
	switch {
	case !cluster.NeedsUser():
		return c.flags, ""
	case c.access.user == "":
		return c.flags, repeatUserFlag("root")
	case c.loginErr != nil: // the login has failed, so the user may still be an administrator
		return c.flags, ""
	}
	// The user is valid, but is no administrator. If c.flags has the user, it is the last flag.
	withoutUser := strings.TrimSuffix(c.flags, repeatUserFlag(c.access.user))
	return withoutUser + repeatUserFlag("root"), ""
}

// chooseGRPCAddress returns the address for commands that need gRPC. That is usually the address
// of contact. If contact has served no read, its URL may serve only HTTP pages, so a member of the
// same cluster that has served one is preferred.
func chooseGRPCAddress(cluster *diagnosis.Cluster, contact *diagnosis.Member) string {
	if contact.Serves {
		return contact.Address
	}
	for _, other := range slices.Backward(cluster.Members) {
		if other.Serves && !other.IsForeign {
			return other.Address
		}
	}
	return contact.Address
}

// nameMembers returns the names of members for a sentence, as in "members b, c".
func nameMembers(members []*diagnosis.Member) string {
	var names []string
	for _, m := range members {
		names = append(names, cmp.Or(m.Name, m.ID))
	}
	if len(names) == 1 {
		return "member " + names[0]
	}
	return "members " + strings.Join(names, ", ")
}

// describeCorrections says how to give a member some settings, as a part of a sentence.
func describeCorrections(settings []diagnosis.Setting) string {
	var edits, steps []string
	for _, s := range settings {
		switch {
		case s.Manual != "": // the setting has no flag
			steps = append(steps, s.Manual)
		case s.Value == "": // the member needs the default
			edits = append(edits, "remove "+s.Variable)
		default:
			edits = append(edits, "set "+s.Line())
		}
	}
	if len(edits) > 0 {
		steps = slices.Insert(steps, 0,
			strings.Join(edits, " and ")+" in its "+environmentFile+" (or the flags of these names)")
	}
	return strings.Join(steps, ", ")
}

// environmentFile has the settings of a member that systemd runs.
const environmentFile = "/etc/dolmen/dolmen.env"

// begin returns the sentence with a capital letter.
func (p *reportedProblem) begin() string { return strings.ToUpper(p.Sentence[:1]) + p.Sentence[1:] }

// The values of the argument advise of describe.
const withAdvice, withoutAdvice = true, false

// describe returns the table of the members and the problems. If advise is set, each problem has
// its advice and its command.
func (c *statusCall) describe(cluster *diagnosis.Cluster, problems []reportedProblem, advise bool) string {
	var text strings.Builder
	writeMembers(&text, cluster.Members)

	if len(problems) == 0 {
		text.WriteString("\nNothing is wrong.\n")
	}
	for _, p := range problems {
		fmt.Fprintf(&text, "\n%s\n", wrapText("", p.begin()+"."))
		if !advise { // the window of --watch would cut off long commands
			continue
		}

		// "dolmen status" solves nothing. It only shows whether the advice has helped.
		check := ""
		if strings.HasPrefix(p.Command, "dolmen status ") {
			check = " Then check:"
		}
		fmt.Fprintf(&text, "%s\n    %s\n", wrapText("  ", p.Advice+"."+check), p.Command)
	}

	if !advise && len(problems) > 0 {
		text.WriteString("\nWithout --watch, the command also shows what to do.\n")
	}
	return text.String()
}

// countDays returns a number of whole days that remain, in words.
func countDays(days diagnosis.Number) string {
	switch days {
	case 0:
		return "less than a day"
	case 1:
		return "1 day"
	}
	return fmt.Sprintf("%.0f days", days)
}

// wrapText breaks and indents a text.
func wrapText(indent, text string) string {
	var lines []string
	line := indent
	for _, word := range strings.Fields(text) {
		if line != indent && len(line)+len(word) > statusWidth {
			lines = append(lines, line[:len(line)-1])
			line = indent
		}
		line += word + " "
	}
	return strings.Join(append(lines, line[:len(line)-1]), "\n")
}

const (
	// statusWidth is the width of the table. Names and builds are cut to maxStatusName and maxBuild
	// characters, and addresses to what is left.
	statusWidth             = 120
	maxStatusName, maxBuild = 16, 12
)

// tabulate returns the cells of a table with a row for each member, below the heads of the columns.
// A dash stands for an empty cell.
func tabulate(members []*diagnosis.Member) [][]string {
	rows := [][]string{
		{"NAME", "ADDRESS", "BUILD", "ROLE", "LAG", "FREE", "MEMORY", "ALARMS", "CERT", "CLOCK", "BACKUP"},
	}
	count := func(n diagnosis.Number, unit string) string {
		if !n.IsKnown() {
			return ""
		}
		return fmt.Sprintf("%d%s", int64(math.Round(float64(n))), unit)
	}
	size := func(n diagnosis.Number) string {
		if !n.IsKnown() {
			return ""
		}
		return units.FormatBytes(int64(n))
	}

	for _, m := range members {
		build := m.Build
		if len(build) > maxBuild {
			// Show only the commit, which ends the name of a build that is no release. The commit
			// is cut to seven characters, as Git does.
			build = build[strings.LastIndex(build, "-")+1:]
			build = build[:min(len(build), 7)]
		}
		_, address, _ := strings.Cut(m.Address, "://")
		certificate := count(m.CertificateDays, "d")
		if m.CertificateDays < 0 {
			certificate = "expired " + units.FormatAge(time.Duration(-m.CertificateSeconds)*time.Second) + " ago"
		}
		rows = append(rows, []string{
			cutText(m.Name, maxStatusName), address, build, m.Role, count(m.Lag, ""), size(m.DiskFree), size(m.Memory),
			strings.Join(m.Alarms, ","),
			certificate, count(m.Clock, "s"), count(m.BackupLag, "s"),
		})
	}

	for _, row := range rows {
		for column := range row {
			row[column] = cmp.Or(row[column], "-")
		}
	}
	return rows
}

// writeMembers writes a table with a line for each member.
func writeMembers(out io.Writer, members []*diagnosis.Member) {
	rows := tabulate(members)

	// Each column is as wide as its widest cell, and two spaces follow it. Only the address is cut
	// to fit the table into statusWidth, but not below minName characters.
	const address = 1 // the index of that column
	const gap = 2
	widths := make([]int, len(rows[0]))
	otherColumnsWidth := 0
	for column := range widths {
		for _, row := range rows {
			widths[column] = max(widths[column], utf8.RuneCountInString(row[column]))
		}
		if column != address {
			otherColumnsWidth += widths[column] + gap
		}
	}
	widths[address] = min(widths[address], max(statusWidth-otherColumnsWidth-gap, minName))

	for _, row := range rows {
		row[address] = cutText(row[address], widths[address])
		line := ""
		for column, cell := range row {
			line += fmt.Sprintf("%-*s", widths[column], cell) + strings.Repeat(" ", gap)
		}
		fmt.Fprintln(out, strings.TrimRight(line, " "))
	}
}

// cutText returns a text that has at most this many characters.
func cutText(text string, most int) string {
	if utf8.RuneCountInString(text) <= most {
		return text
	}
	return truncateName(text, most-len("..."))
}
