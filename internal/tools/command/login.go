package command

import (
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"

	"github.com/spf13/pflag"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/term"

	"github.com/dolmen-io/dolmen/internal/base/errs"
	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
)

// IsTerminal reports whether a command's input is a terminal.
func IsTerminal(in io.Reader) bool {
	file, ok := in.(*os.File)
	return ok && term.IsTerminal(int(file.Fd()))
}

// AskPassword prints a prompt, and reads a line without showing it. in must be a terminal.
func AskPassword(in io.Reader, out io.Writer, prompt string) (string, error) {
	fmt.Fprint(out, prompt, ": ")
	password, err := term.ReadPassword(int(in.(*os.File).Fd()))
	fmt.Fprintln(out)
	return string(password), err
}

// AdviseOnLogin returns the advice for an error message that is about the user or the password of a
// command with these flags. It returns "" for other messages, and for those with advice.
func AdviseOnLogin(flags *pflag.FlagSet, message string) string {
	var names, users []string
	flags.VisitAll(func(f *pflag.Flag) {
		if !userFlag.MatchString("--" + f.Name) {
			return
		}
		names = append(names, "--"+f.Name)
		if user, _, _ := strings.Cut(f.Value.String(), ":"); user != "" {
			users = append(users, user)
		}
	})
	mayBeRoot := len(users) == 0 || slices.Contains(users, "root") // a plan can name the user too

	failure := rpcerr.Mentioned(message)
	switch {
	case len(names) == 0:
	case strings.Contains(message, "--standby-user"): // the other site has refused a member, not this user
	case errors.Is(failure, rpctypes.ErrAuthFailed) && mayBeRoot:
		return "if the password of root is lost, run `dolmen reset-password` on the machine of a member"
	case slices.ContainsFunc(names, func(name string) bool { return strings.Contains(message, name) }):
	case errors.Is(failure, rpctypes.ErrUserEmpty):
		return "name a user with " + strings.Join(names, " or ")
	case errs.IsAny(failure, rpctypes.ErrPermissionDenied, rpctypes.ErrUserNotFound):
		return "name a user that has the permission with " + strings.Join(names, " or ")
	}
	return ""
}

// ExplainLogin adds the advice of AdviseOnLogin to an error, which must not be nil.
func ExplainLogin(flags *pflag.FlagSet, err error) error {
	if advice := AdviseOnLogin(flags, err.Error()); advice != "" {
		return fmt.Errorf("%w; %s", err, advice)
	}
	return err
}
