package online

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strconv"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/spf13/cobra"
	"sigs.k8s.io/yaml"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/base/errs"
	"github.com/dolmen-io/dolmen/internal/base/units"
	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/command/offline"
	"github.com/dolmen-io/dolmen/internal/tools/migration/rolling"
)

// migrateFlags are the flags of the commands that work on a running cluster.
type migrateFlags struct {
	*command.Process
	file         string
	format       command.Format
	lost         []string
	yes          bool
	errorTimeout time.Duration
	// cmd has the flags for the access to the cluster, which complete the plan.
	cmd *cobra.Command
}

// migration is a plan with the present state of its cluster.
type migration struct {
	plan    *rolling.Plan
	client  *rolling.Client
	cluster *rolling.Cluster
}

// MigrateCommand returns the tree of commands that replace the members of a cluster.
func MigrateCommand(p *command.Process, checkSwap SwapChecker) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "migrate COMMAND",
		Short: "Replace the members of a running etcd cluster, and go back",
		Long: `Replaces the members of a running cluster one at a time. You write a plan file, which names each old
member and its replacement. The new member joins as a learner, catches up, and is promoted. After
that, the old member is removed. Clients keep working, and a cluster of three tolerates the failure
of one member at every step.

Each run finds the next step from the state of the cluster. So after an interruption, repeat the
command.`,
		Example: `  dolmen migrate plan --endpoints 10.0.0.1:2379 > migration.yaml    a draft, to be completed
  dolmen migrate plan -f migration.yaml                             preview its steps
  dolmen migrate run -f migration.yaml
  dolmen migrate status -f migration.yaml
  dolmen migrate back -f migration.yaml
  dolmen migrate plan --config-file /etc/etcd/etcd.yaml             check an in-place replacement
  dolmen migrate back --data-dir /var/lib/a                         a stopped member, in place`,
		Args: cobra.NoArgs,
		RunE: func(*cobra.Command, []string) error {
			return errors.New("a command is missing: plan, run, back or status")
		},
	}
	cmd.AddCommand(migratePlanCommand(p, checkSwap), migrateRunCommand(p), migrateBackCommand(p),
		migrateStatusCommand(p))
	return cmd
}

// addCommonFlags defines the flags that all subcommands of "migrate" have. The first of the formats
// is the default.
func (f *migrateFlags) addCommonFlags(cmd *cobra.Command, formats ...string) {
	f.cmd = cmd
	cmd.Flags().StringVarP(&f.file, "file", "f", "", "the plan")
	addAccessFlags(cmd.Flags(), "cacert", "cert", "key", "user", "password")
	f.format.AddFlags(cmd, formats...)
}

// addChangeFlags defines the flags of the subcommands that change the cluster.
func (f *migrateFlags) addChangeFlags(cmd *cobra.Command) {
	cmd.Flags().BoolVarP(&f.yes, "yes", "y", false, "do not ask before the first change")
	cmd.Flags().StringSliceVar(&f.lost, "lost", nil,
		"members that are down and will not return: they are removed first")
	cmd.Flags().DurationVar(&f.errorTimeout, "patience", 30*time.Second,
		"how long an error may persist before the command fails")
}

// migratePlanCommand returns the command "migrate plan".
func migratePlanCommand(p *command.Process, checkSwap SwapChecker) *cobra.Command {
	f := migrateFlags{Process: p}
	member := swapFlags{check: checkSwap}
	cmd := &cobra.Command{
		Use:   "plan [-- ETCD-FLAGS]",
		Short: "Check whether Dolmen can take an etcd member's place, or draft and show a plan",
		Long: `Changes nothing, and does one of three things, depending on its flags.

Given the settings of an etcd member, the command checks whether Dolmen can replace that member in
place. It checks flags, versions, certificates, v2 data and disk space. Run it on that member's
machine, while etcd runs. If etcd runs in a pod, give the pod's manifest as --manifest. Otherwise
use one or more of --config-file, --env-file and --env, and put etcd's own flags after "--".
Exit status: 0 the member is ready; 1 a check has failed; 2 the command line is invalid; 3 a check
could not be made.

With -f, the command shows the state of the cluster and the steps that "dolmen migrate run" would
take. If a step is blocked, the command says why, and the exit status is 1.

Otherwise, the command prints a draft plan for the cluster at --endpoints. Comments in the draft say
what to fill in.`,
		Example: `  dolmen migrate plan --manifest /etc/kubernetes/manifests/etcd.yaml
  dolmen migrate plan --env-file /etc/default/etcd -- --data-dir /var/lib/etcd/default

  dolmen migrate plan --endpoints 10.0.0.1:2379 > migration.yaml
  dolmen migrate plan -f migration.yaml`,
		Args: member.checkArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			if asksForSwap(cmd, args) {
				return member.printReport(cmd.Context(), p, f.format, args)
			}
			return p.RunInterruptible(cmd.Context(), func(ctx context.Context) error {
				if f.file == "" {
					return f.draftPlan(ctx)
				}
				return f.withPlan(ctx, func(m *migration) error {
					m.client.ReadAuth(ctx, m.cluster)
					return f.printForecast(p.Stdout, m, f.newTask(m.plan, rolling.ToDolmen))
				})
			})
		},
	}
	f.addCommonFlags(cmd, command.FormatSimple, command.FormatJSON)
	addAccessFlags(cmd.Flags(), "endpoints")
	member.addFlags(cmd)
	return cmd
}

// migrateRunCommand returns the command "migrate run".
func migrateRunCommand(p *command.Process) *cobra.Command {
	f := migrateFlags{Process: p}
	cmd := &cobra.Command{
		Use:   "run",
		Short: "Replace the members that a plan names, one at a time",
		Long: `Replaces the members one at a time, and prints each step. The leader is replaced last. If a step is
not safe, the command stops and says what to do. The cluster keeps serving. Run the same command
again to continue.

The command takes no step while a member is down. If that member will not return, name it with
--lost. The command then removes that member first, and adds its replacement next.`,
		Example: "  dolmen migrate run -f migration.yaml\n  dolmen migrate run -f migration.yaml --lost c",
		Args:    command.OnlyFlags("file"),
		RunE:    func(cmd *cobra.Command, _ []string) error { return f.runPlan(cmd.Context(), rolling.ToDolmen) },
	}
	f.addCommonFlags(cmd, command.FormatSimple, command.FormatJSON)
	f.addChangeFlags(cmd)
	return cmd
}

// migrateStatusCommand returns the command "migrate status".
func migrateStatusCommand(p *command.Process) *cobra.Command {
	f := migrateFlags{Process: p}
	cmd := &cobra.Command{
		Use:     "status",
		Short:   "Show the state of each member of a plan",
		Example: "  dolmen migrate status -f migration.yaml\n  dolmen migrate status -f migration.yaml -w json",
		Args:    command.OnlyFlags("file"),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return p.RunInterruptible(cmd.Context(), func(ctx context.Context) error {
				return f.withPlan(ctx, func(m *migration) error {
					rows := rolling.DescribeMembers(m.plan, m.cluster)
					return f.format.Print(p.Stdout, rows, formatMembers(rows))
				})
			})
		},
	}
	f.addCommonFlags(cmd, "table", command.FormatJSON)
	return cmd
}

// withPlan reads the plan that -f names and the state of its cluster, and calls then with both.
func (f *migrateFlags) withPlan(ctx context.Context, then func(*migration) error) error {
	if f.file == "" {
		return errors.New("name the plan with -f; `dolmen migrate plan --endpoints ADDRESS` drafts one")
	}
	p, err := rolling.ReadPlan(f.file)
	if err != nil {
		return err
	}
	return f.withCluster(ctx, p, then)
}

// withCluster connects to the cluster of a plan and reads its state. It calls fn with the plan, the
// client and that state, and then closes the client. It first updates the certificate files and the
// user in p from the flags and the environment.
func (f *migrateFlags) withCluster(ctx context.Context, p *rolling.Plan, fn func(*migration) error) error {
	password, err := f.completeAccess(p)
	if err != nil {
		return err
	}
	client, err := rolling.NewClient(p, password)
	if err != nil {
		return err
	}
	defer client.Close()
	cluster, err := client.ReadCluster(ctx)
	if err != nil {
		return err
	}
	planned := remote.Access{AdviceFlags: endpointsFlag(p.Endpoints) + repeatTLSFlags(f.cmd.Flags())}
	return errs.Reword(fn(&migration{p, client, cluster}), planned.Aim)
}

// completeAccess sets the certificate files and the user in p to those that the migration will use,
// and returns the user's password. For each setting, a flag takes precedence over the plan, and the
// plan over the environment.
func (f *migrateFlags) completeAccess(p *rolling.Plan) (password string, err error) {
	flags := f.cmd.Flags()
	a, err := readAccess(flags, f.Environ)
	if err != nil {
		return "", err
	}
	if a.Context != "" && !p.HasEndpoint(a.Endpoints) {
		return "", fmt.Errorf("the plan has no address of %s; use the context of the plan's cluster, or none",
			a.NameCluster())
	}

	// Decide whether certificates may come from the environment. They may be meant for another
	// cluster, and would turn on TLS for endpoints without a scheme. So a plan from a file takes
	// them only if it has https URLs. A draft ("migrate plan" without -f) always takes them,
	// because its addresses from --endpoints may lack a scheme even if the cluster uses TLS.
	isDraft := f.file == ""
	usesEnvironment := isDraft || p.UsesTLS()

	// given is the value of the flag, or that of its environment variable if the flag is not set.
	for _, setting := range []struct {
		flag, given string
		inPlan      *string
	}{{"cacert", a.CACert, &p.CACert}, {"cert", a.Cert, &p.Cert}, {"key", a.Key, &p.Key}} {
		fillsGap := *setting.inPlan == "" && usesEnvironment
		if flags.Changed(setting.flag) || fillsGap {
			*setting.inPlan = setting.given
		}
	}
	return f.completeUser(p, a)
}

// completeUser decides as which user the migration logs in, sets p.User to that name, and returns
// the password. a has the values of the flags or their environment variables. If there is a user
// but no password, completeUser prompts for it.
func (f *migrateFlags) completeUser(p *rolling.Plan, a *remote.Access) (password string, err error) {
	name, password := a.User, a.Password
	if password == "" { // the user may be given as name:password
		name, password, _ = strings.Cut(a.User, ":")
	}

	// --user takes precedence over the plan, and the plan over ETCDCTL_USER.
	switch {
	case f.cmd.Flags().Changed("user"), p.User == "":
		p.User = name
	case p.User != name && a.Password == "":
		// The plan's user stays. A password that was cut from ETCDCTL_USER belongs to another user,
		// so drop it. One from --password or ETCDCTL_PASSWORD names no user, and would be kept.
		password = ""
	}

	lacksPassword := p.User != "" && password == ""
	if !lacksPassword {
		return password, nil
	}
	if password, err = askPassword(f.cmd.InOrStdin(), f.cmd.ErrOrStderr()); err != nil {
		return "", fmt.Errorf("the password of %s is missing; give --password or ETCDCTL_PASSWORD", p.User)
	}
	return password, nil
}

// draftPlan prints the draft of a plan for the cluster at --endpoints.
func (f *migrateFlags) draftPlan(ctx context.Context) error {
	a, err := readAccess(f.cmd.Flags(), f.Environ)
	if err != nil {
		return err
	}
	return f.withCluster(ctx, &rolling.Plan{Endpoints: a.Endpoints}, func(m *migration) error {
		draft, err := rolling.Draft(m.plan, m.cluster)
		if err != nil {
			return err
		}
		if f.format == command.FormatJSON {
			if draft, err = yaml.YAMLToJSON(draft); err != nil {
				return err
			}
			draft = append(draft, '\n')
		}
		_, err = f.Stdout.Write(draft)
		return err
	})
}

// newTask returns the task that replaces the members of a plan in a direction.
func (f *migrateFlags) newTask(p *rolling.Plan, direction rolling.Direction) *rolling.Task {
	t := &rolling.Task{
		Moves:      p.Moves(direction),
		Command:    "dolmen migrate run -f " + command.Quote(f.file),
		WantedKind: remote.Dolmen,
		Lost:       f.lost,
	}
	if direction == rolling.BackToEtcd {
		t.Command, t.WantedKind = "dolmen migrate back -f "+command.Quote(f.file), remote.Etcd
	}
	return t
}

// runPlan replaces the members of a plan in a direction. Until the operator has confirmed the
// steps, a signal ends the process at once, as usual.
func (f *migrateFlags) runPlan(ctx context.Context, direction rolling.Direction) error {
	return command.Failure(f.withPlan(ctx, func(m *migration) error {
		task := f.newTask(m.plan, direction)
		m.client.ReadAuth(ctx, m.cluster)
		if f.yes {
			for _, warning := range task.Warnings(m.cluster) {
				fmt.Fprintln(f.Stderr, "Warning:", warning)
			}
		} else {
			if err := f.printForecast(f.Stdout, m, task); err != nil {
				return err
			}
			cluster := &remote.Access{Endpoints: m.plan.Endpoints}
			if err := askConfirmation(f.format.Messages(f.Process), f.cmd.InOrStdin(), cluster); err != nil {
				return err
			}
		}
		return f.RunInterruptible(ctx, func(ctx context.Context) error {
			return f.replaceMembers(ctx, &rolling.Runner{
				Plan:         m.plan,
				Task:         task,
				Client:       m.client,
				ErrorTimeout: f.errorTimeout,
			})
		})
	}))
}

// askConfirmation asks the operator whether to change a cluster. It returns an error unless the
// answer is yes.
func askConfirmation(out io.Writer, in io.Reader, cluster *remote.Access) error {
	fmt.Fprintf(out, "\nApply these changes to %s? [y/N] ", command.PrintableLines(cluster.NameCluster()))
	answer, err := bufio.NewReader(in).ReadString('\n')
	if err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	if word := strings.ToLower(strings.TrimSpace(answer)); word != "y" && word != "yes" {
		return errors.New("nothing was changed; answer y, or add --yes")
	}
	return nil
}

// migrateEvent is one line of the output of a run, in JSON. If all members of the plan are in
// place, the last line has Done.
type migrateEvent struct {
	Message string `json:"says,omitempty"`
	Done    bool   `json:"done,omitempty"`
}

// replaceMembers runs the steps of the migration, prints each of them, and shows the progress of
// the joining member.
func (f *migrateFlags) replaceMembers(ctx context.Context, r *rolling.Runner) error {
	bar := f.ProgressBar()
	r.Print = func(line string) {
		bar.Clear()
		// An error is ignored, because a closed output must not end the migration.
		_ = f.format.Print(f.Stdout, migrateEvent{Message: line}, line+"\n")
	}
	if progress := bar.ProgressFunc(); progress != nil {
		r.Progress = func(p rolling.Progress) {
			bar.Entries = !p.Bytes // the progress counts either log entries or bytes
			progress(p.Name, p.Done, p.Total)
		}
	}
	err := r.Run(ctx)
	bar.Clear()
	if err != nil && ctx.Err() != nil {
		return command.Interruption(fmt.Sprintf("Interrupted. Run `%s` to continue.", r.Task.Command))
	}
	if err != nil {
		return err
	}
	return f.format.Print(f.Stdout, migrateEvent{Done: true}, "All members of the plan are in place.\n")
}

// migrateBackCommand returns the command "migrate back".
func migrateBackCommand(p *command.Process) *cobra.Command {
	f := migrateFlags{Process: p}
	var dataDir offline.DataDirFlags
	var ifNeeded bool
	cmd := &cobra.Command{
		Use:   "back",
		Short: "Go back to etcd: a running cluster by its plan, or a stopped member in place",
		Long: `With -f, the command replaces the new members by the old ones, from whatever step "dolmen migrate
run" has reached. The old members join again and receive the current data, so each must start with
an empty data directory. In the plan, each old member can have a "clear" entry: a shell command that
empties its data directory. Dolmen runs that command before the member joins.

With --data-dir, the command converts the data directory of a stopped member to etcd's format. It
preserves the keys with their history, leases, users, alarms and the raft log. etcd 3.7 then starts
from the directory with its former flags, as the same member of the same cluster. etcd 3.6 can start
from the directory only if the cluster version is 3.6 or lower. The command prints which etcd
version and which --quota-backend-bytes the directory needs. The other members can keep running, so
you can convert a cluster member by member.

Dolmen's storage files are removed only after etcd's files have been written and read back. If the
conversion is interrupted, Dolmen can still start from the directory, and you can repeat the
command. If you start Dolmen on a converted directory, it converts the directory to its own format
again.

Exit status: 0 success; 1 failure, and the message says why; 2 the command line is invalid.`,
		Example: "  dolmen migrate back -f migration.yaml\n\n" +
			"  dolmen migrate back --data-dir /var/lib/a\n  etcd --name a --data-dir /var/lib/a",
		Args: planOrDirectory,
		RunE: func(cmd *cobra.Command, _ []string) error {
			inPlace, byPlan := cmd.Flags().Changed("data-dir"), f.file != ""
			switch {
			case inPlace == byPlan: // both or neither
				return errors.New(
					"give -f with the plan for a running cluster, or --data-dir for a stopped member")
			case byPlan && ifNeeded:
				return errors.New("--if-needed is only for --data-dir; leave it out, because a plan can always be repeated")
			case byPlan:
				return f.runPlan(cmd.Context(), rolling.BackToEtcd)
			}
			const interrupted = "Interrupted. Run the same command again to finish, or start Dolmen on the directory."
			return p.RunOrExplain(cmd.Context(), interrupted, func(ctx context.Context) error {
				if ifNeeded {
					return offline.ConvertToEtcdIfNeeded(ctx, p, dataDir, f.format)
				}
				return offline.ConvertToEtcd(ctx, p, dataDir, f.format)
			})
		},
	}
	f.addCommonFlags(cmd, command.FormatSimple, command.FormatJSON)
	f.addChangeFlags(cmd)
	dataDir.AddFlags(cmd)
	cmd.Flags().BoolVar(&ifNeeded, "if-needed", false,
		"with --data-dir: also succeed if the directory is already in etcd's format; for init containers")
	return cmd
}

// planOrDirectory refuses positional arguments, as command.OnlyFlags does. The error names
// --data-dir if the first argument is a directory, and otherwise --file.
func planOrDirectory(cmd *cobra.Command, args []string) error {
	if len(args) > 0 {
		if info, err := os.Stat(args[0]); err == nil && info.IsDir() {
			return command.OnlyFlags("data-dir")(cmd, args)
		}
	}
	return command.OnlyFlags("file")(cmd, args)
}

// lastEtcd36Warning is shown before the last member of etcd 3.6 is removed.
const lastEtcd36Warning = `
%s is the last etcd 3.6 member. When it is removed, the version of the cluster rises, and no etcd 3.6 joins it any
more: "dolmen migrate back -f" brings back etcd 3.7 only. The way back to etcd 3.6 is in place from then on:
"dolmen ctl downgrade enable 3.6", then "dolmen migrate back --data-dir" for each member.
`

// forecast has the state of a cluster and the steps of the migration, in JSON.
type forecast struct {
	Cluster     string        `json:"cluster_id"` // hexadecimal
	SpareVoters int           `json:"voters_that_may_fail"`
	Members     []rolling.Row `json:"members"`
	Steps       []string      `json:"steps"`
	// LastOfEtcd36 is the last member of etcd 3.6, if the steps remove it. After that no member of
	// etcd 3.6 can join any more.
	LastOfEtcd36 string `json:"last_of_etcd_3_6,omitempty"`
	// Warnings are risks that do not prevent a step.
	Warnings []string `json:"warnings,omitempty"`
	// Obstacle is the reason for which the steps end early.
	Obstacle string `json:"in_the_way,omitempty"`
}

// printForecast prints the state of the cluster and the steps of the migration. If an obstacle
// prevents one of the steps, it still prints the state, and returns the obstacle as the error.
func (f *migrateFlags) printForecast(out io.Writer, m *migration, task *rolling.Task) error {
	c := m.cluster
	steps, obstacle := task.Forecast(c)
	result := forecast{
		Cluster:      strconv.FormatUint(c.ID, 16),
		SpareVoters:  max(0, c.SpareVoters()), // SpareVoters is negative without a majority
		Members:      rolling.DescribeMembers(m.plan, c),
		Steps:        []string{},
		LastOfEtcd36: task.LastOfEtcd36(c, steps),
		Warnings:     task.Warnings(c),
	}
	for _, step := range steps {
		result.Steps = append(result.Steps, step.String())
	}

	// The output is result in JSON, and otherwise text. With an obstacle, result has the steps
	// before it, but text has neither steps nor the warning about their effect on etcd 3.6.
	text := fmt.Sprintf("Cluster %s, members: %d, voters that may fail: %d\n\n%s", result.Cluster, len(c.Members),
		result.SpareVoters, formatMembers(result.Members))
	switch {
	case obstacle != nil:
		result.Obstacle = obstacle.Error()
	case len(steps) == 0:
		text += "\nThere is nothing to do.\n"
	default:
		text += fmt.Sprintf("\nSteps:\n  %s\n", strings.Join(result.Steps, "\n  "))
	}
	if result.LastOfEtcd36 != "" && obstacle == nil {
		text += fmt.Sprintf(lastEtcd36Warning, result.LastOfEtcd36)
	}
	for _, warning := range result.Warnings {
		text += "\nWarning: " + warning + "\n"
	}

	// An error of the output takes precedence over the obstacle.
	return cmp.Or(f.format.Print(out, result, text), obstacle)
}

// formatMembers returns the table of a cluster's members.
func formatMembers(rows []rolling.Row) string {
	var text strings.Builder
	w := tabwriter.NewWriter(&text, 0, 0, 2, ' ', 0)
	fmt.Fprintln(w, "MEMBER\tKIND\tVERSION\tROLE\tDATA\tBEHIND\tSTATE")
	for _, r := range rows {
		var size, behind string
		if r.Answers {
			size, behind = units.FormatBytes(r.Size), fmt.Sprint(r.Behind)
		}
		cells := []string{r.Name, string(r.Kind), r.Version, r.Role, size, behind, r.State}
		for i, cell := range cells {
			cells[i] = cmp.Or(display.ReplaceUnprintable(cell), "-")
		}
		fmt.Fprintln(w, strings.Join(cells, "\t"))
	}
	_ = w.Flush() // it cannot fail, because text takes every write
	return text.String()
}
