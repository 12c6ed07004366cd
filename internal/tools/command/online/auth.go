package online

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"math"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/tools/accounts"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// AuthCommand returns the command "auth".
func AuthCommand(p *command.Process) *cobra.Command {
	cmd := &cobra.Command{
		Use:     "auth COMMAND",
		Short:   "Keep users and roles in a file",
		Example: "  dolmen auth export > access.yaml\n  dolmen auth apply access.yaml",
		Args:    cobra.NoArgs,
		RunE: func(*cobra.Command, []string) error {
			return errors.New("a command is missing: export or apply. Enable, disable and status are in dolmen ctl auth")
		},
	}
	cmd.AddCommand(authExportCommand(p), authApplyCommand(p))
	return cmd
}

// withAccounts connects to the cluster of a command, and calls use.
func withAccounts(cmd *cobra.Command, p *command.Process, use func(*remote.Access, *accounts.Client) error) error {
	access, err := readLogin(cmd, p)
	if err != nil {
		return err
	}
	client, err := access.Connect()
	if err == nil {
		defer func() { _ = client.Close() }() // no request is in flight
		err = use(access, &accounts.Client{Auth: client, Timeout: cmp.Or(max(access.Timeout, 0), math.MaxInt64)})
	}
	return access.ExplainFailure(cmd.Context(), err)
}

// authExportCommand returns the command "auth export".
func authExportCommand(p *command.Process) *cobra.Command {
	var key string
	cmd := &cobra.Command{
		Use:   "export",
		Short: "Print all users, roles and permissions as YAML",
		Long: `Prints the users, roles and revocations of certificates in the form that "dolmen auth apply" reads,
without passwords or hashes. It needs an administrator, and works with etcd clusters too.

In this command, --key names a key in the cluster. Give the private key of a client certificate in
--cert-key or ETCDCTL_KEY.`,
		Example: "  dolmen auth export > access.yaml\n  dolmen auth export --key=/shop/orders",
		Args:    command.OnlyFlags("key"),
		RunE: func(cmd *cobra.Command, _ []string) error {
			isFiltered := cmd.Flags().Changed("key")
			if isFiltered && key == "" {
				return errors.New("--key is empty; give a key, or leave the flag out")
			}
			if err := takeCertificateKey(cmd, p.Environ); err != nil {
				return err
			}
			return newFailure(withAccounts(cmd, p, func(a *remote.Access, client *accounts.Client) error {
				cluster, err := client.Read(cmd.Context())
				if err != nil {
					return err
				}
				if cluster.Authentication == accounts.Off {
					fmt.Fprintln(p.Stderr, authOffNote)
				}
				if isFiltered {
					cluster.Set = cluster.WithAccessTo(key)
				}
				if len(cluster.Revocations) > 0 {
					members, err := findRevokers(cmd.Context(), a)
					if err != nil {
						return err
					}
					cluster.ClusterKeys, _ = members.findKeys(cmd.Context(), a) // members share their keys
				}
				text, err := cluster.Encode()
				if err == nil {
					_, err = p.Stdout.Write(text)
				}
				return err
			}))
		},
	}
	addAccessFlags(cmd.Flags(), slices.DeleteFunc(accessFlags(), func(name string) bool { return name == "key" })...)
	cmd.Flags().StringVar(&key, "key", "", "list only the users that can read or write this key, and why")
	cmd.Flags().String("cert-key", "", "file with the private key of --cert")
	command.SetSection(cmd.Flags(), command.ConnectionFlags, "cert-key")
	return cmd
}

// takeCertificateKey gives --key the meaning that readAccess expects, once "auth export" has read
// its own value.
func takeCertificateKey(cmd *cobra.Command, environ []string) error {
	key, certKey := cmd.Flags().Lookup("key"), cmd.Flags().Lookup("cert-key")
	if cmd.Flags().Changed("cert") && !certKey.Changed && command.Getenv(environ, "ETCDCTL_KEY") == "" {
		return errors.New("--cert needs --cert-key, because --key names a key in the cluster in this command")
	}
	key.Value, key.Changed = certKey.Value, certKey.Changed
	return nil
}

const authOffNote = "Authentication is off, so every client can read and write all keys."

// describeAuthentication returns a note if authentication is off after a file is applied, or is not
// as the file says. isDrift is true if the operator must act.
func describeAuthentication(cluster, file accounts.Switch) (note string, isDrift bool) {
	switch {
	case cluster == accounts.On && file == accounts.Off:
		return `Authentication is on, but the file says "authentication: off". This command never turns it off. ` +
			"Correct the file, or run `dolmen ctl auth disable`.", true
	case cluster == accounts.On || file == accounts.On:
		return "", false
	case file == accounts.Off:
		return authOffNote + " The passwords of existing users are not compared.", false
	}
	return authOffNote + ` To enforce the file, add the line "authentication: on" to it. ` +
		`To leave the cluster open, add "authentication: off".`, true
}

// statusDrifted is the exit status if the cluster does not agree with the file in the end.
const statusDrifted = 3

// applyCall is a call of "auth apply".
type applyCall struct {
	*command.Process
	format                                   command.Format
	prune, yes, dryRun, keepPasswords, check bool

	file     *accounts.File // all files, merged
	client   *accounts.Client
	revokers revokers // asked only if the plan depends on them
}

// authApplyCommand returns the command "auth apply".
func authApplyCommand(p *command.Process) *cobra.Command {
	c := &applyCall{Process: p}
	cmd := &cobra.Command{
		Use:   "apply FILE...",
		Short: "Make the users and roles of a cluster agree with a file, after a preview",
		Long: `Shows how the cluster differs from the file, asks for confirmation, and sends only these changes.
If the command is interrupted, run it again. It works with etcd clusters too. The file name - means
standard input. Several files count as one, but each user and each role may be in only one of them.

  authentication: on
  users:
    root:
      roles: [root]
    shop:
      roles: [shop]
      password-env: SHOP_PASSWORD     # or password-file; without both, a new user has no password
  roles:
    shop:
      - {access: readwrite, prefix: /shop/}
      - {access: read, key: /config}
      - {access: write, from: a, to: b}
    auditor:
      - {access: read, keys: all}

Only --prune takes anything away, and it never removes a revocation. Deleting a user also revokes
its certificates from the cluster key. To compare a password, the command logs in as its user. The
command turns authentication on if the file says so, and never turns it off. To turn it on, it needs
root's password in the file, or a certificate that the members take as that of an administrator.

--check needs neither a cluster nor passwords, so it suits a pull request. It finds mistakes in the
files, and roles that none of them defines.

Exit status: 0 if the cluster agrees with the file, 1 after a failure, and 2 for wrong arguments. It
is 3 if --dry-run has found changes to make, if authentication is off and the file does not say
"authentication: off", or if it is on and the file does.`,
		Example: "  dolmen auth apply access.yaml\n  dolmen auth apply access.yaml --prune --yes\n" +
			"  dolmen auth apply access.yaml --prune --dry-run --keep-passwords\n" +
			"  dolmen auth apply teams/*.yaml --check",
		Args: func(cmd *cobra.Command, args []string) error {
			return command.OneArgument("file")(cmd, args[:min(len(args), 1)])
		},
		RunE: func(cmd *cobra.Command, args []string) error {
			if slices.Contains(args, standardStream) && !c.yes && !c.dryRun && !c.check {
				return errors.New("standard input has the file, so the command cannot ask; add --yes or --dry-run")
			}
			if err := c.readFiles(cmd.InOrStdin(), args); err != nil {
				return newFailure(fmt.Errorf("%w\nNothing was changed", err))
			}
			if c.check {
				return newFailure(c.printCheck())
			}

			isDrift := false
			err := withAccounts(cmd, p, func(access *remote.Access, client *accounts.Client) (err error) {
				c.client = client
				isDrift, err = c.run(cmd, access)
				return err
			})
			if err == nil && isDrift {
				return command.NewExitError(statusDrifted, nil)
			}
			return newFailure(err)
		},
	}
	flags := cmd.Flags()
	addAccessFlags(flags, accessFlags()...)
	c.format.AddFlags(cmd, command.FormatSimple, command.FormatJSON)
	flags.BoolVar(&c.prune, "prune", false, "also remove the users, roles and permissions that the file lacks")
	flags.BoolVar(&c.keepPasswords, "keep-passwords", false,
		"neither compare nor change the passwords of existing users")
	flags.BoolVar(&c.dryRun, "dry-run", false, "show the changes, and exit with status 3 if there are any")
	flags.BoolVar(&c.check, "check", false, "only check the files, without a cluster")
	flags.BoolVarP(&c.yes, "yes", "y", false, "do not ask before the changes are made")
	return cmd
}

// readFiles merges the named files into c.file.
func (c *applyCall) readFiles(in io.Reader, names []string) error {
	c.file = accounts.NewFile()
	for _, name := range names {
		file, err := parseAccounts(in, name)
		if name == standardStream {
			name = "standard input"
		}
		if err == nil {
			err = c.file.Merge(name, file)
		}
		if err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
	}
	return nil
}

func parseAccounts(in io.Reader, name string) (*accounts.File, error) {
	if name == standardStream {
		return accounts.Parse(in)
	}
	opened, err := os.Open(name)
	if err != nil {
		return nil, errors.Unwrap(err) // without the name, which the caller adds
	}
	defer func() { _ = opened.Close() }() // it is only read
	return accounts.Parse(opened)
}

// printCheck checks c.file without a cluster.
func (c *applyCall) printCheck() error {
	if err := c.file.Check(); err != nil {
		return err
	}
	users, roles := len(c.file.Users), len(c.file.Roles)
	return c.format.Print(c.Stdout, map[string]int{"users": users, "roles": roles},
		fmt.Sprintf("No mistakes were found. Users: %d, roles: %d.\n", users, roles))
}

// revokedNote is for a user that is added again, as after a revert. Its arguments are the name,
// the flags for the cluster key, and the second command.
const revokedNote = `The earlier certificates for %[1]s stay revoked, so clients that have them cannot connect.
Issue a new certificate, or accept the old one again:
  dolmen certs client %[1]s%[2]s
  %[3]s
`

// applyRecord is the result of "auth apply" as JSON.
type applyRecord struct {
	Changes []string `json:"changes"`
	Kept    []string `json:"kept"`              // the further changes with --prune
	Revoked []string `json:"revoked,omitempty"` // the added users whose earlier certificates stay revoked
	DryRun  bool     `json:"dry_run,omitempty"`
}

// run shows the plan, and applies it unless this is a dry run. isDrift is true if the cluster does
// not agree with the file afterwards.
func (c *applyCall) run(cmd *cobra.Command, access *remote.Access) (isDrift bool, err error) {
	ctx, messages := cmd.Context(), c.format.Messages(c.Process)
	cluster, err := c.client.Read(ctx)
	if err != nil {
		return false, err
	}
	plan, err := c.makePlan(ctx, access, cluster)
	if err != nil {
		return false, fmt.Errorf("%w\nNothing was changed", err)
	}

	record := applyRecord{Changes: printSteps(messages, plan.Steps), Revoked: plan.Revoked, DryRun: c.dryRun}
	if len(plan.Kept) > 0 {
		fmt.Fprintln(messages, "The file lacks the following, which only --prune removes:")
	}
	record.Kept = printSteps(indented{messages}, plan.Kept)
	for _, name := range plan.Revoked {
		unrevoke := access.CommandLine("certs unrevoke "+command.Quote(name)+" --keep FILE",
			repeatTLSFlags(cmd.Flags()))
		fmt.Fprintf(messages, revokedNote, command.Quote(name),
			repeatFlags(cmd.Flags(), config.ClusterKeyFlag, command.ContextFlag), unrevoke)
	}

	text := "There is nothing to change.\n"
	switch {
	case len(plan.Steps) == 0:
	case c.dryRun:
		text = dryRunNote + "\n"
	default:
		if !c.yes {
			if err := askConfirmation(messages, cmd.InOrStdin(), access); err != nil {
				return false, err
			}
		}
		apply := func(ctx context.Context) error { return c.apply(ctx, cluster, plan) }
		if err := c.RunOrExplain(ctx, command.InterruptedHalfway, apply); err != nil {
			return false, err
		}
		text = fmt.Sprintf("Changes made: %d.\n", len(plan.Steps))
	}

	note, isDrift := describeAuthentication(cluster.Authentication, c.file.Authentication)
	if note != "" {
		fmt.Fprintln(c.Stderr, access.Aim(note))
	}
	return isDrift || (c.dryRun && len(plan.Steps) > 0), c.format.Print(c.Stdout, record, text)
}

// indented indents each line, which must come in one Write.
type indented struct{ io.Writer }

func (w indented) Write(line []byte) (int, error) { return fmt.Fprintf(w.Writer, "  %s", line) }

// printSteps prints the texts of steps, and returns them.
func printSteps(out io.Writer, steps []accounts.Step) []string {
	texts := []string{}
	for _, step := range steps {
		texts = append(texts, step.Text)
		fmt.Fprintln(out, command.PrintableLines(step.Text))
	}
	return texts
}

// findCaller returns the name of the user that an access logs in as, "" if that is unknown.
func findCaller(a *remote.Access) string {
	caller, _, _ := a.Credentials() // readLogin has checked them
	if caller == "" || a.Token != "" {
		return a.FindImpliedUser()
	}
	return caller
}

// makePlan reads the passwords that are needed, compares those of existing users, and plans.
func (c *applyCall) makePlan(ctx context.Context, a *remote.Access, have *accounts.Cluster) (accounts.Plan, error) {
	o := accounts.Options{
		Prune: c.prune, Caller: findCaller(a), Passwords: map[string]string{},
		HasCertificate: a.Cert != "" || a.ClusterKey != "", CertificateIssued: certs.Irrevocable,
	}
	if pair, err := certs.ReadKeyPair(a.Cert, a.Key); err == nil { // it fails without these flags
		_, o.CertificateIssued = certs.IssueOf(pair.Leaf)
	}

	existing := map[string]string{}
	getenv := func(name string) string { return command.Getenv(c.Environ, name) }
	for _, name := range slices.Sorted(maps.Keys(c.file.Users)) {
		source := c.file.Users[name].Password
		_, exists := have.Users[name]
		if source == (accounts.Source{}) || c.keepPasswords && (exists || c.dryRun) {
			continue
		}
		password, err := source.ReadPassword(filepath.Dir(source.Origin), getenv)
		if err != nil {
			return accounts.Plan{}, fmt.Errorf("%s: %w", source.Origin, err)
		}
		o.Passwords[name] = password
		if exists {
			existing[name] = password
		}
	}

	var err error
	switch {
	case have.Authentication == accounts.On:
		if o.Outdated, err = c.client.FindOutdated(ctx, existing); err != nil {
			return accounts.Plan{}, err
		}
	case c.file.Authentication == accounts.On: // no login can compare them yet, and they are about to count
		o.Outdated = slices.Sorted(maps.Keys(existing))
	}

	needsMembers := len(c.file.Revocations) > 0 ||
		(c.file.Authentication == accounts.On && have.Authentication != accounts.On)
	for name := range have.Users {
		_, stays := c.file.Users[name]
		needsMembers = needsMembers || !stays
	}
	if needsMembers {
		if c.revokers, err = findRevokers(ctx, a); err != nil {
			return accounts.Plan{}, err
		}
	}
	if c.file.NamesKeys() {
		c.skipOtherKeys(ctx, a)
	}
	o.CertificateUser, o.Now = c.revokers.user, time.Now().Add(c.revokers.ahead)
	if len(c.revokers.enforcing) > 0 {
		o.Revoke = c.revokers.newRevocation
	}
	return accounts.NewPlan(have, c.file, o)
}

// skipOtherKeys takes another cluster's revocations out of c.file. In doubt they stay, because a
// missing one would leave leaked certificates working.
func (c *applyCall) skipOtherKeys(ctx context.Context, a *remote.Access) {
	trusted, isComplete := c.revokers.findKeys(ctx, a)
	file := *c.file
	for _, name := range file.SkipOtherKeys(trusted) {
		note := "The revocation for %s is skipped, because it is about a cluster key that this cluster does not trust.\n"
		if !isComplete {
			note = "Warning: the revocation for %s may be another cluster's. It counts, because not all members " +
				"show their cluster keys.\n"
		}
		fmt.Fprintf(c.Stderr, note, display.ShellLine(name))
	}
	if isComplete {
		c.file = &file
	}
}

// apply sends the steps of a plan that was made for the cluster.
func (c *applyCall) apply(ctx context.Context, cluster *accounts.Cluster, plan accounts.Plan) error {
	if err := c.client.CheckUnchanged(ctx, cluster); err != nil { // the question may have been open for long
		return err
	}
	if done, err := c.client.Apply(ctx, plan.Steps); err != nil {
		return fmt.Errorf("%w\n%d of %d changes were made. Run the same command again to continue",
			err, done, len(plan.Steps))
	}
	if c.prune && len(c.revokers.enforcing) > 0 {
		if err := c.revokers.checkEnforced(); err != nil {
			return fmt.Errorf("all changes were made, and the certificates of deleted users are revoked, but %w", err)
		}
	}
	return nil
}
