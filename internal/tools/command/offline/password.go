package offline

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"
	"golang.org/x/crypto/bcrypt"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/input"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// answerPoll is how often "reset-password" looks for the member's answer.
const answerPoll = 50 * time.Millisecond

// resetCall is a call of "reset-password".
type resetCall struct {
	*command.Process
	dataDir string
	cost    int
	timeout time.Duration
	form    command.Format
}

// ResetPasswordCommand returns the command "reset-password".
func ResetPasswordCommand(p *command.Process) *cobra.Command {
	c := &resetCall{Process: p}
	cmd := &cobra.Command{
		Use:   "reset-password",
		Short: "Give root a new password, if the old one is lost",
		Long: `Gives the user root a new password in the whole cluster. Run it on the machine of one running
member, with write access to that member's data directory. The command needs no login, but a
majority of the members must be running. Authentication stays on.

The command asks for the password, or reads the first line of its standard input if that is not a terminal.

Without --data-dir, it uses DOLMEN_DATA_DIR or ETCD_DATA_DIR, else ./` + defaultDataDir + ` if that exists, else
` + config.PackagedDataDir + `.`,
		Example: "  dolmen reset-password\n  dolmen reset-password --data-dir /var/lib/a <password.txt",
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) > 0 { // the error must not repeat them, because one may be the password
				return errors.New("the command takes no arguments; it asks for the password, and --data-dir names the member")
			}
			return nil
		},
		RunE: func(cmd *cobra.Command, _ []string) error {
			if c.cost < bcrypt.MinCost || c.cost > bcrypt.MaxCost {
				return fmt.Errorf("--bcrypt-cost must be from %d to %d", bcrypt.MinCost, bcrypt.MaxCost)
			}
			return command.Failure(c.run(cmd.Context(), cmd.InOrStdin()))
		},
	}
	cmd.Flags().StringVar(&c.dataDir, "data-dir", "", "the data directory of a running member")
	cmd.Flags().IntVar(&c.cost, "bcrypt-cost", auth.DefaultCost,
		"bcrypt cost of the new password; a higher one is slower to check and to guess")
	cmd.Flags().DurationVar(&c.timeout, "timeout", 30*time.Second, "how long to wait for the member")
	c.form.AddFlags(cmd, command.FormatSimple, command.FormatJSON)
	return cmd
}

func (c *resetCall) run(ctx context.Context, in io.Reader) error {
	usual := config.PackagedDataDir
	if fileExists(defaultDataDir) {
		usual = defaultDataDir
	}
	c.dataDir = cmp.Or(c.dataDir, command.Getenv(c.Environ, "DOLMEN_DATA_DIR"),
		command.Getenv(c.Environ, "ETCD_DATA_DIR"), usual)
	if err := checkRunning(c.dataDir); err != nil {
		return err
	}

	password, err := c.readPassword(in)
	switch {
	case err != nil:
		return err
	case auth.IsEmptyPassword(password):
		return errors.New("the new password is empty; pass it on standard input, or use a terminal, as with kubectl exec -it")
	case !utf8.ValidString(password) || strings.ContainsRune(password, 0): // clients could not send it
		return errors.New("the new password is not valid UTF-8; convert it, for example with iconv")
	}
	if strings.TrimSpace(password) != password {
		fmt.Fprintln(c.Stderr, "Warning: the spaces at the start or end of the password are a part of it, "+
			"although ETCD_ROOT_PASSWORD_FILE would drop them")
	}

	hash, err := bcrypt.GenerateFromPassword([]byte(password), c.cost)
	if err != nil {
		return err
	}
	return c.RunInterruptible(ctx, func(ctx context.Context) error { return c.askMember(ctx, hash) })
}

// checkRunning returns an error unless a member of Dolmen runs on a data directory.
func checkRunning(dataDir string) error {
	at := datadir.NewLayout(files.OS(), dataDir, "")
	switch _, err := os.Stat(at.Format); {
	case errors.Is(err, fs.ErrNotExist):
		return fmt.Errorf("%s is not the data directory of a Dolmen member; correct --data-dir", dataDir)
	case err != nil:
		return err
	}

	lock, err := shareLock(at.Lock)
	switch {
	case errors.Is(err, ErrInUse):
		return nil
	case err == nil:
		_ = lock.Close() // opened for reading only
	case !errors.Is(err, fs.ErrNotExist):
		return err
	}
	return fmt.Errorf("no member runs on %s; start it as usual, and repeat this command", dataDir)
}

// readPassword asks for the new password twice on a terminal. Of other input, it returns the first
// line.
func (c *resetCall) readPassword(in io.Reader) (string, error) {
	if !command.IsTerminal(in) {
		lines := bufio.NewScanner(input.Decode(in))
		lines.Scan()
		return lines.Text(), lines.Err()
	}

	password, err := command.AskPassword(in, c.Stderr, "New password of root, for the cluster of "+c.dataDir)
	if err != nil {
		return "", err
	}
	again, err := command.AskPassword(in, c.Stderr, "The same again")
	if err == nil && again != password {
		err = errors.New("the passwords differ; nothing was changed")
	}
	return password, err
}

// askMember passes the hash to the member, waits for the answer, and prints it.
func (c *resetCall) askMember(ctx context.Context, hash []byte) error {
	request, err := datadir.SubmitPasswordRequest(files.OS(), datadir.MemberDir(c.dataDir), hash)
	if err != nil {
		return fmt.Errorf("write the request: %w", err)
	}
	defer request.Withdraw()

	waiting, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	for deadline.Sleep(waiting, answerPoll) {
		switch answer, err := request.ReadAnswer(); {
		case err != nil:
			return err
		case answer == nil:
		case answer.Error != "":
			return fmt.Errorf("member %s: %s", answer.Member, answer.Error)
		default:
			return c.form.Print(c.Stdout, answer, "Member "+answer.Member+" has set the new password of root.\n")
		}
	}

	if ctx.Err() != nil {
		return command.Interruption("Interrupted. root may have the old or the new password. Run the command again.")
	}
	return fmt.Errorf("the member has not answered within %v, and root may have either password; see the member's "+
		"log, restart it with this program if it runs an older one, and repeat the command", c.timeout)
}
