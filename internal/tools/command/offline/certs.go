package offline

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"time"
	"unicode"

	"github.com/spf13/cobra"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/when"
	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// CertsCommand returns the command "certs". online has its subcommands that need a cluster.
func CertsCommand(p *command.Process, online ...*cobra.Command) *cobra.Command {
	cmd := &cobra.Command{
		Use:     "certs COMMAND",
		Short:   "Create the key of a secure cluster, and issue or revoke client certificates",
		Example: "  dolmen certs create cluster.key\n  dolmen certs client app --cluster-key=cluster.key",
		Args:    cobra.NoArgs,
		RunE: func(*cobra.Command, []string) error {
			return errors.New("a command is missing: create, client, revoke or unrevoke")
		},
	}
	cmd.AddCommand(createKeyCommand(p), clientCertificateCommand(p))
	cmd.AddCommand(online...)
	return cmd
}

// createKeyCommand returns the command "certs create".
func createKeyCommand(p *command.Process) *cobra.Command {
	return &cobra.Command{
		Use:   "create FILE",
		Short: "Create a cluster key",
		Long: `Writes a new cluster key. This is a file with two CAs, one for clients and one for members, which
last 30 years. Give the same file to all members as --cluster-key. Each member then issues its own
certificates from the file, and requires certificates on its client port and its peer port.

The file gives full access to the cluster. Keep a copy somewhere other than the members' machines.`,
		Example: "  dolmen certs create cluster.key",
		Args:    command.OneArgument("file"),
		RunE: func(_ *cobra.Command, args []string) error {
			content, err := certs.NewClusterKey(time.Now())
			if err == nil {
				err = createFiles(newFile{args[0], content, secretMode})
			}
			if err != nil {
				return command.Failure(err)
			}
			_, err = fmt.Fprintf(p.Stdout, "Created %s. Copy it to each machine, and keep it secret.\n",
				command.Quote(args[0]))
			return command.Failure(err)
		},
	}
}

// clientCall is a call of "certs client".
type clientCall struct {
	*command.Process
	key, dir, validity string
	noUser             bool
	form               command.Format
}

// clientCertificateCommand returns the command "certs client".
func clientCertificateCommand(p *command.Process) *cobra.Command {
	c := &clientCall{Process: p}
	cmd := &cobra.Command{
		Use:   "client NAME",
		Short: "Issue a certificate for a client",
		Long: `Writes ca.crt, NAME.crt and NAME.key, which any etcd client can use. While authentication is on, the
client acts as the user NAME. The command needs no running member, and does not add that user.

While authentication is on, the JSON API (the gRPC gateway) refuses a certificate that names a user.
Clients of that API, such as Patroni and APISIX, need a certificate issued with --no-user, and must
log in with a password.`,
		Example: "  dolmen certs client app --cluster-key=cluster.key\n" +
			"  dolmen certs client patroni --no-user --valid-for=2y --out-dir=patroni --cluster-key=cluster.key",
		Args: command.OneArgument("name"),
		RunE: func(_ *cobra.Command, args []string) error { return c.run(args[0], time.Now()) },
	}
	cmd.Flags().StringVar(&c.key, config.ClusterKeyFlag, "", "file of the cluster key (or DOLMEN_CLUSTER_KEY)")
	command.AddContextFlag(cmd.Flags())
	cmd.Flags().StringVar(&c.dir, "out-dir", ".", "directory for the three files")
	cmd.Flags().StringVar(&c.validity, "valid-for", "10y", "how long the certificate lasts, as in 90d or 2y")
	cmd.Flags().BoolVar(&c.noUser, "no-user", false, "name no user in the certificate; NAME is for the files and for revoking")
	c.form.AddFlags(cmd, command.FormatSimple, command.FormatJSON)
	return cmd
}

// issuedRecord is the result of "certs client" as JSON.
type issuedRecord struct {
	CACert  string    `json:"cacert"`
	Cert    string    `json:"cert"`
	Key     string    `json:"key"`
	User    string    `json:"user"`
	Expires time.Time `json:"expires"`
}

func (c *clientCall) run(name string, now time.Time) error {
	if err := checkClientName(name); err != nil {
		return err
	}
	expiry, err := parseValidity(c.validity, now)
	if err != nil {
		return err
	}
	if c.key == "" {
		if _, c.key, err = config.LookupVariable(c.Environ, config.ClusterKeyFlag); err != nil {
			return err
		}
	}
	if c.key == "" {
		return errors.New("--cluster-key is missing; give the file that the members have")
	}

	r := issuedRecord{
		CACert: filepath.Join(c.dir, "ca.crt"), Cert: filepath.Join(c.dir, name+".crt"),
		Key: filepath.Join(c.dir, name+".key"), User: name,
	}
	holder := "the user " + command.Quote(name)
	if c.noUser {
		r.User, holder = "", "no user"
	}
	if r.Expires, err = c.issue(name, r, now, expiry); err != nil {
		return command.Failure(err)
	}
	return command.Failure(c.form.Print(c.Stdout, r, fmt.Sprintf(
		"The certificate names %s, and is valid until %s. Give the client these files:\n  --cacert=%s --cert=%s --key=%s\n",
		holder, r.Expires.Format(time.DateOnly), command.Quote(r.CACert), command.Quote(r.Cert), command.Quote(r.Key))))
}

// issue writes the files that r names, and returns the expiry of the certificate.
func (c *clientCall) issue(name string, r issuedRecord, now, wantedExpiry time.Time) (time.Time, error) {
	key, err := certs.ReadClusterKey(c.key)
	if err != nil {
		return time.Time{}, err
	}
	issued, err := key.IssueClient(name, r.User, now, wantedExpiry)
	if err != nil {
		return time.Time{}, err
	}
	if err := os.MkdirAll(filepath.Clean(c.dir), 0o755); err != nil {
		return time.Time{}, err
	}

	// The clients of one cluster can share a directory.
	wanted := []newFile{{r.Key, issued.Key, secretMode}, {r.Cert, issued.Cert, publicMode}}
	if present, err := os.ReadFile(r.CACert); err != nil || !bytes.Equal(present, issued.CA) {
		wanted = append(wanted, newFile{r.CACert, issued.CA, publicMode})
	}
	err = createFiles(wanted...)
	if errors.Is(err, fs.ErrExist) {
		err = fmt.Errorf("%w, or use --out-dir", err)
	}
	return issued.Expiry, err
}

// checkClientName returns an error unless a name is fit for a user and for its files.
func checkClientName(name string) error {
	isUnfit := func(r rune) bool { return r == '/' || r == unicode.ReplacementChar || !unicode.IsPrint(r) }
	switch {
	case name == "" || name != strings.TrimSpace(name) || strings.ContainsFunc(name, isUnfit):
		return fmt.Errorf("%q cannot name a user and its files; for a directory, use --out-dir", name)
	case strings.EqualFold(name, "ca"):
		return errors.New("ca.crt is the certificate of the CA; choose another name")
	}
	return nil
}

var wholeYears = regexp.MustCompile(`^(\d{1,4}) ?(?:y|yrs?|years?)$`)

// parseValidity returns the time at which a value of --valid-for ends.
func parseValidity(text string, now time.Time) (time.Time, error) {
	lower, expiry := strings.ToLower(strings.TrimSpace(text)), now
	if match := wholeYears.FindStringSubmatch(lower); match != nil {
		years, _ := strconv.Atoi(match[1]) // these are few digits
		expiry = now.AddDate(years, 0, 0)
	} else if d, ok := when.ParseDuration(lower); ok {
		expiry = now.Add(d)
	}
	if !expiry.After(now) {
		return now, fmt.Errorf("--valid-for=%s: give a time in hours, days, weeks or whole years, as in 90d or 2y", text)
	}
	return expiry, nil
}

const secretMode, publicMode fs.FileMode = 0o600, 0o644

type newFile struct {
	path    string
	content []byte
	mode    fs.FileMode
}

// existsError is fs.ErrExist for a path.
type existsError string

func (e existsError) Error() string {
	return string(e) + " exists already, and is not overwritten; choose another name"
}

func (existsError) Unwrap() error { return fs.ErrExist }

// createFiles writes all files durably, or none. It overwrites no file.
func createFiles(all ...newFile) error {
	for i, f := range all {
		if err := f.create(); err != nil {
			for _, created := range all[:i] {
				err = errors.Join(err, os.Remove(created.path))
			}
			return err
		}
	}
	return nil
}

func (f newFile) create() error {
	file, err := os.OpenFile(f.path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, f.mode)
	if errors.Is(err, fs.ErrExist) {
		return existsError(f.path)
	}
	if err != nil {
		return err
	}

	_, err = file.Write(f.content)
	if err = errors.Join(err, file.Sync(), file.Close(), files.OS().SyncDir(filepath.Dir(f.path))); err != nil {
		return errors.Join(err, os.Remove(f.path))
	}
	return nil
}
