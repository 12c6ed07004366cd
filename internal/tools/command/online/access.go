// Package online has the commands that are clients of a running cluster: those of etcdctl, and
// Dolmen's own.
package online

import (
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	envflags "go.etcd.io/etcd/pkg/v3/flags"

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// accessFlags returns the names of the global flags of dolmen ctl for the access to a cluster.
func accessFlags() []string {
	return []string{
		"endpoints", "cacert", "cert", "key", "insecure-skip-tls-verify", "user", "password", "auth-jwt-token",
		"dial-timeout", "command-timeout", config.ClusterKeyFlag,
	}
}

// accessFlagsWithoutTimeouts returns accessFlags without --dial-timeout and --command-timeout.
func accessFlagsWithoutTimeouts() []string {
	return slices.DeleteFunc(accessFlags(), func(name string) bool {
		return name == "dial-timeout" || name == "command-timeout"
	})
}

// addAccessFlags gives a tool some of etcdctl's global flags, with their names, defaults and texts.
func addAccessFlags(flags *pflag.FlagSet, names ...string) {
	etcdctl := &cobra.Command{}
	addCtlFlags(etcdctl)
	addOwnFlags(etcdctl)
	for _, name := range names {
		flags.AddFlag(etcdctl.PersistentFlags().Lookup(name))
	}
	command.AddContextFlag(flags)
	command.SetSection(flags, command.ConnectionFlags, append(names, command.ContextFlag)...)
}

// addOwnFlags adds the global flags that etcdctl lacks.
func addOwnFlags(root *cobra.Command) {
	command.AddContextFlag(root.PersistentFlags())
	root.PersistentFlags().String(config.ClusterKeyFlag, "",
		"act as root with the members' cluster key, instead of --cacert, --cert and --key (or DOLMEN_CLUSTER_KEY)")
}

// CutClientFlags splits arguments after the global flags of etcdctl with which they begin.
func CutClientFlags(args []string) (flags, rest []string) {
	etcdctl := &cobra.Command{}
	addCtlFlags(etcdctl)
	addOwnFlags(etcdctl)
	known := etcdctl.PersistentFlags()
	known.SetInterspersed(false)
	known.SetOutput(io.Discard)
	known.Usage = func() {}

	// The values are not needed, and the command reports those that are wrong.
	if err := known.ParseAll(args, func(*pflag.Flag, string) error { return nil }); err != nil {
		return nil, args
	}
	end := len(args) - known.NArg()
	return args[:end], args[end:]
}

// noVariableAnnotation marks a flag that readAccess does not read from the environment.
const noVariableAnnotation = "no-variable"

// readAccess returns the endpoints, credentials and timeouts with which a command reaches a
// cluster. A command need not define all of these flags.
//
// As in etcdctl, a flag that was not given is set from the environment, for example --endpoints
// from ETCDCTL_ENDPOINTS. A flag with noVariableAnnotation is not. If --user=NAME comes without a
// password, it gets the one in ETCDCTL_USER=NAME:PASSWORD.
func readAccess(flags *pflag.FlagSet, environ []string) (*remote.Access, error) {
	completeUserFlag(flags, environ)
	for _, name := range accessFlags() {
		f, variable := flags.Lookup(name), envflags.FlagToEnv("ETCDCTL", name)
		value := command.Getenv(environ, variable)
		takesVariable := f != nil && !f.Changed && f.Annotations[noVariableAnnotation] == nil
		if !takesVariable || value == "" {
			continue
		}
		if err := f.Value.Set(value); err != nil {
			return nil, fmt.Errorf("%s: %w", variable, err)
		}
	}

	// The getters fail for a flag that the command does not have. Its field then stays zero.
	text := func(name string) string {
		value, _ := flags.GetString(name)
		return value
	}
	a := &remote.Access{CACert: text("cacert"), Cert: text("cert"), Key: text("key"),
		User: text("user"), Password: text("password"), Token: text("auth-jwt-token")}
	a.Endpoints, _ = flags.GetStringSlice("endpoints")
	a.SkipVerify, _ = flags.GetBool("insecure-skip-tls-verify")
	a.DialTimeout, _ = flags.GetDuration("dial-timeout")
	a.Timeout, _ = flags.GetDuration("command-timeout")
	if !flags.Changed("endpoints") {
		a.Context = command.Getenv(environ, command.ContextVariable)
	}
	if flags.Changed("endpoints") || command.Getenv(environ, "ETCDCTL_ENDPOINTS") != "" {
		a.AdviceFlags = endpointsFlag(a.Endpoints)
	}
	user, _, _ := strings.Cut(a.User, ":")
	a.AdviceFlags += repeatLoginFlags(flags, user)
	return a, readClusterKey(a, flags, environ)
}

var errKeyBesideFiles = errors.New("--cluster-key takes the place of --cacert, --cert and --key; give only one kind")

// readClusterKey adds the cluster key to an access, if the command takes one. The flag overrides
// etcdctl's variables for certificates. The key's variable counts only without any certificate
// files, because these may be for another cluster or user.
func readClusterKey(a *remote.Access, flags *pflag.FlagSet, environ []string) (err error) {
	f := flags.Lookup(config.ClusterKeyFlag)
	if f == nil {
		return nil
	}

	path := f.Value.String()
	if !f.Changed && path == "" {
		_, path, err = config.LookupVariable(environ, config.ClusterKeyFlag)
	}
	if f.Changed && path != "" {
		if flags.Changed("cacert") || flags.Changed("cert") || flags.Changed("key") {
			return errKeyBesideFiles
		}
		a.CACert, a.Cert, a.Key = "", "", ""
	}
	a.UseClusterKey(path)
	return err
}

// completeUserFlag gives --user=NAME the password in ETCDCTL_USER=NAME:PASSWORD, unless --password
// or ETCDCTL_PASSWORD is set. Members suggest commands with --user=root in their logs. Without this
// step, that flag would hide the password in the operator's environment.
func completeUserFlag(flags *pflag.FlagSet, environ []string) {
	user := flags.Lookup("user")
	if user == nil || !user.Changed || flags.Changed("password") || command.Getenv(environ, "ETCDCTL_PASSWORD") != "" {
		return
	}
	variable := command.Getenv(environ, "ETCDCTL_USER")
	if name, _, _ := strings.Cut(variable, ":"); name == user.Value.String() {
		_ = user.Value.Set(variable) // the flag takes any text
	}
}

// endpointsFlag returns --endpoints after a space, quoted for a shell.
func endpointsFlag(endpoints []string) string {
	return " --endpoints=" + command.Quote(strings.Join(endpoints, ","))
}

// repeatLoginFlags is repeatTLSFlags, and adds --user without its password if that was given.
func repeatLoginFlags(flags *pflag.FlagSet, user string) string {
	if flags.Changed("user") {
		return repeatTLSFlags(flags) + diagnosis.UserFlag(user)
	}
	return repeatTLSFlags(flags)
}

// repeatTLSFlags returns the flags for certificates and the context that were given, quoted for a
// shell, so that a message can name another command for the same cluster.
func repeatTLSFlags(flags *pflag.FlagSet) string {
	return repeatFlags(flags,
		"cacert", "cert", "key", "insecure-skip-tls-verify", config.ClusterKeyFlag, command.ContextFlag)
}

// repeatFlags returns those of the named flags that were given, each after a space.
func repeatFlags(flags *pflag.FlagSet, names ...string) (text string) {
	flags.Visit(func(f *pflag.Flag) {
		if slices.Contains(names, f.Name) {
			text += " --" + f.Name + "=" + command.Quote(f.Value.String())
		}
	})
	return text
}

// askPassword asks for a password on the terminal in. If in is no terminal, it returns an error.
func askPassword(in io.Reader, out io.Writer) (string, error) {
	if !command.IsTerminal(in) {
		return "", remote.ErrNoPassword
	}
	return command.AskPassword(in, out, "Password")
}

// readLogin is readAccess for a command that logs in. It asks for a missing password, unless there
// is a token.
func readLogin(cmd *cobra.Command, p *command.Process) (*remote.Access, error) {
	a, err := readAccess(cmd.Flags(), p.Environ)
	if err != nil || a.Token != "" {
		return a, err
	}
	return a, command.Failure(askMissingPassword(a, cmd.InOrStdin(), p.Stderr))
}

// askMissingPassword asks for the password of a user that has none.
func askMissingPassword(a *remote.Access, in io.Reader, out io.Writer) error {
	if _, _, err := a.Credentials(); !errors.Is(err, remote.ErrNoPassword) {
		return err
	}
	password, err := askPassword(in, out)
	a.User += ":" + password // in this form, an empty password counts as given
	return err
}

// separateCredentials asks for a missing password, and leaves only the name in a.User, so that
// messages can show it.
func separateCredentials(a *remote.Access, in io.Reader, out io.Writer) (err error) {
	if err = askMissingPassword(a, in, out); err == nil {
		a.User, a.Password, err = a.Credentials()
	}
	return err
}
