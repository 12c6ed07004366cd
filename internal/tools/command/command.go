// Package command has the parts that all commands of the program share: the process in which they
// run, exit statuses, output formats, and checks of arguments.
package command

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/when"
	"github.com/dolmen-io/dolmen/internal/config"
)

// EtcdName is the program name under which the program behaves as etcd.
const EtcdName = "etcd"

// Process is the process that runs a command: its arguments, environment, output and signals.
type Process struct {
	Name           string   // of the program as it was called, without the directory
	Args           []string // without the name
	Environ        []string
	Stdout, Stderr io.Writer
	Terminal       bool // whether Stderr is a terminal
	// StopSignals returns a channel for the signals that stop a command. Before the first call,
	// these signals end the process at once.
	StopSignals func() <-chan os.Signal
}

// Getenv returns the value of an environment variable, or "" if environ lacks it. If environ has
// the variable several times, the last value counts.
func Getenv(environ []string, variable string) (value string) {
	for _, pair := range environ {
		if name, set, _ := strings.Cut(pair, "="); name == variable {
			value = set
		}
	}
	return value
}

// ProgramName returns the name of the program for texts about gateway and grpc-proxy, the two
// commands that etcd has too.
func (p *Process) ProgramName() string {
	if p.Name == EtcdName {
		return EtcdName
	}
	return "dolmen"
}

// RunUntilSignal calls run and waits until it returns. If a signal arrives meanwhile,
// RunUntilSignal calls announce with it, cancels the context of run, and returns the signal as
// stoppedBy. Otherwise stoppedBy is 0.
func (p *Process) RunUntilSignal(
	ctx context.Context, announce func(os.Signal), run func(context.Context) error,
) (stoppedBy syscall.Signal, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	result := make(chan error, 1)
	go func() { result <- run(ctx) }()
	select {
	case err = <-result:
	case sig := <-p.StopSignals():
		announce(sig)
		cancel()
		stoppedBy = sig.(syscall.Signal)
		err = <-result
	}
	return stoppedBy, err
}

// The exit statuses, etcd's.
const (
	StatusOK     = 0
	StatusFailed = 1
	StatusUsage  = 2
	// StatusAmbiguous says that a command has changed nothing, because its arguments may mean
	// several clusters or timelines. Status 3 belongs to "check".
	StatusAmbiguous = 4
)

// Outcome tells how the process should end: by Signal if it is set, otherwise with Status.
type Outcome struct {
	Status int
	Signal syscall.Signal
}

// ExitError ends the process with Status. If Err is nil, the error has been printed already.
type ExitError struct {
	Status int
	Err    error
}

// NewExitError returns an [ExitError].
func NewExitError(status int, err error) error { return &ExitError{Status: status, Err: err} }

// Failure returns the [ExitError] of a command that was called correctly and has failed, or nil if
// err is nil. For an [ExitError], Run prints no advice on the arguments.
func Failure(err error) error {
	if err == nil {
		return nil
	}
	return NewExitError(StatusOf(err), err)
}

// StatusOf returns the status of an error that has one of its own, otherwise StatusFailed.
func StatusOf(err error) int {
	if exit, ok := errors.AsType[*ExitError](err); ok {
		return exit.Status
	}
	if errors.As(err, new(when.AmbiguousError)) {
		return StatusAmbiguous
	}
	return StatusFailed
}

func (e *ExitError) Error() string {
	if e.Err == nil {
		return fmt.Sprintf("exit status %d", e.Status)
	}
	return e.Err.Error()
}

func (e *ExitError) Unwrap() error { return e.Err }

// SignalError says that a signal has stopped a command that serves. The process is to end by it.
type SignalError syscall.Signal

func (e SignalError) Error() string { return "stopped by a signal: " + syscall.Signal(e).String() }

// Run runs the subcommand of root that args select, and returns the exit status or the signal with
// which the process must end. It prints the command's error. An error that is neither a
// [SignalError] nor an [ExitError] counts as a usage error, and gets a hint to run --help.
func (p *Process) Run(root *cobra.Command, args []string) Outcome {
	root.SetArgs(markBarePrefix(root, args))
	cmd, err := root.ExecuteC()
	var exit *ExitError
	var stopped SignalError
	switch {
	case err == nil:
		return Outcome{}
	case errors.As(err, &stopped):
		return Outcome{Signal: syscall.Signal(stopped)}
	case errors.As(err, &exit):
		if IsInterruption(exit.Err) {
			fmt.Fprintln(p.Stderr, PrintableLines(exit.Err.Error()))
		} else if exit.Err != nil {
			explained := ExplainLogin(cmd.Flags(), files.ExplainAccess(exit.Err))
			fmt.Fprintln(p.Stderr, "Error:", PrintableLines(explained.Error()))
		}
		return Outcome{Status: exit.Status}
	}
	fmt.Fprintf(p.Stderr, "Error: %v\nSee '%s --help'.\n", err, cmd.CommandPath())
	if p.Name == EtcdName {
		return Outcome{Status: StatusFailed} // as etcd's commands gateway and grpc-proxy do
	}
	return Outcome{Status: StatusUsage}
}

// ProgressBar returns a progress bar on Stderr.
func (p *Process) ProgressBar() *ProgressBar {
	return &ProgressBar{Out: p.Stderr, Terminal: p.Terminal}
}

// NewRootCommand returns the root of the tree of commands, without subcommands. The flags of a
// member are not in the tree, because they are parsed as etcd parses them.
func (p *Process) NewRootCommand() *cobra.Command {
	root := &cobra.Command{
		Use:   p.ProgramName(),
		Short: "A metadata store that speaks the etcd v3 protocol",
		Long: "Dolmen is a metadata store that speaks the etcd v3 protocol.\n\n" +
			"Without a command it runs a member, and accepts etcd's flags, environment and configuration file;\n" +
			"dolmen --help lists them. With a command it is one of the tools below.",
		Example: "  dolmen                                    a member on localhost:2379, its data in ./default.etcd\n" +
			"  dolmen --name a --data-dir /var/lib/a     a member with a name and a data directory\n" +
			"  dolmen help check                         what a command does, with an example",
		SilenceErrors:     true,
		SilenceUsage:      true,
		CompletionOptions: cobra.CompletionOptions{DisableDefaultCmd: true},
		PersistentPreRunE: func(cmd *cobra.Command, _ []string) error { return Failure(p.UseContext(cmd.Flags())) },
	}
	root.SetOut(p.Stdout)
	root.SetErr(p.Stderr)
	root.SetUsageFunc(printUsage)
	root.SetFlagErrorFunc(suggestFlag)
	return root
}

// suggestFlag completes the error about an unknown flag with the name of the flag that was probably
// meant. It returns all other errors unchanged, also those about one-letter flags.
func suggestFlag(cmd *cobra.Command, err error) error {
	var unknown *pflag.NotExistError
	if !errors.As(err, &unknown) || unknown.GetSpecifiedShortnames() != "" {
		return err
	}
	var names []string
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		if !f.Hidden {
			names = append(names, f.Name)
		}
	})

	// Commands name a state with --at or --to. By spelling, any flag of two letters is as near.
	if unknown.GetSpecifiedName() == "at" && slices.Contains(names, "to") {
		names = []string{"to"}
	}
	return config.SuggestFlag(err, unknown.GetSpecifiedName(), names)
}

// OnlyFlags refuses positional arguments. The error suggests a corrected command line, in which the
// first argument is the value of flags[0], the second that of flags[1], and so on. If the
// first argument is "help", the user is advised to type --help instead.
func OnlyFlags(flags ...string) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		if len(args) == 0 {
			return nil
		}
		if args[0] == "help" {
			return errors.New("use the flag --help instead of \"help\"") // Run adds the advice to type --help
		}
		call := cmd.CommandPath()
		for i, flag := range flags[:min(len(flags), len(args))] {
			call += " --" + flag + " " + Quote(args[i])
		}
		return fmt.Errorf("%s takes only flags; type:\n  %s", cmd.CommandPath(), call)
	}
}

// OneArgument requires exactly one positional argument. The parameter what names the argument in
// errors: "file" gives "the file is missing".
func OneArgument(what string) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		switch len(args) {
		case 0:
			return fmt.Errorf("the %s is missing; type:\n  %s %s", what, cmd.CommandPath(), strings.ToUpper(what))
		case 1:
			return nil
		}
		if IsClockTime(args[len(args)-1]) { // the rest of a time, as in: --at 2026-12-19 14:03
			return ErrUnquotedTime
		}

		// No command line is suggested, because the argument may be the value of a forgotten flag.
		return fmt.Errorf("%s takes one %s at a time, but has also got %s", cmd.CommandPath(), what, Quote(args[1]))
	}
}

// ErrUnquotedTime is for a date and a time of day that the shell has passed as two arguments.
var ErrUnquotedTime = errors.New(`a date with a time needs quotes, as in "2026-12-19 14:03"`)

var clockTime = regexp.MustCompile(`^\d{1,2}:\d\d(:\d\d([.,]\d+)?)?$`)

// IsClockTime reports whether an argument is a time of day.
func IsClockTime(arg string) bool { return clockTime.MatchString(arg) }

// Quote quotes a key, a value or a name for a shell, which passes on the same bytes.
func Quote(word string) string { return display.ShellLine(word) }

// ShellQuote joins the arguments of a command line and quotes them for a shell. It hides passwords
// and private keys in flags, because messages get into logs. Keys, values and the name of a user
// without a password stay.
func ShellQuote(args []string) string {
	// HidePasswords also hides keys and names that only look like secrets. The loop restores them.
	shown := config.HidePasswords(args)
	for i, arg := range args {
		flag, value := findOwningFlag(args, i)
		isKeyOrValue := flag == "" || flag == "--"+prefixFlag
		// A password follows a colon. With "=", the argument may be another flag instead of a name.
		isUserWithoutPassword := userFlag.MatchString(flag) && !strings.ContainsAny(value, ":=")
		if isKeyOrValue || isUserWithoutPassword {
			shown[i] = arg
		}
	}
	return display.ShellLine(shown...)
}

// findOwningFlag guesses which flag args[i] gives a value to, and returns that flag and the value.
// It recognizes "--flag=value" in args[i], and "--flag" in the argument before it. It does not know
// which flags take values. For any other argument, flag is empty and value is args[i].
func findOwningFlag(args []string, i int) (flag, value string) {
	if flag, value, hasValue := strings.Cut(args[i], "="); hasValue && strings.HasPrefix(flag, "-") {
		return flag, value
	}
	if i == 0 {
		return "", args[i]
	}

	// The argument may be the value of a flag before it, unless that is written as --flag=value.
	previous := args[i-1]
	isFlag := strings.HasPrefix(previous, "-") && previous != "--"
	hasOwnValue := strings.Contains(previous, "=")
	if !isFlag || hasOwnValue {
		return "", args[i]
	}
	return previous, args[i]
}

var userFlag = regexp.MustCompile(`^--([a-z]+-)?user$`)

// endpointList is a list of endpoints, separated by commas that may have spaces around them.
type endpointList struct{ pflag.Value }

// Set implements pflag.Value. It removes the spaces around endpoints, empty endpoints, and a slash
// at the end of an address, which gRPC would take for a part of the port.
func (l endpointList) Set(text string) error {
	var all []string
	for one := range strings.SplitSeq(text, ",") {
		if one = strings.TrimSpace(one); !strings.HasPrefix(one, "unix") && !strings.HasSuffix(one, "//") {
			one = strings.TrimSuffix(one, "/")
		}
		if one != "" {
			all = append(all, one)
		}
	}
	if err := config.CheckSeparators(all, nil); err != nil {
		return err
	}
	return l.Value.Set(strings.Join(all, ","))
}

// AllowSpaces makes a flag that holds a list of endpoints accept spaces around each.
func AllowSpaces(flags *pflag.FlagSet, name string) {
	f := flags.Lookup(name)
	f.Value = endpointList{f.Value}
	if f.DefValue == "[]" {
		f.DefValue = "" // pflag omits the default "[]" from the help only for its own type of list
	}
}

const (
	FormatSimple = "simple" // for people
	FormatTable  = "table"  // etcdctl's name for the simple form, where that is a table
	FormatJSON   = "json"   // for programs
)

// Format is the form in which a command prints its result.
type Format string

// AddFlags defines --write-out, -w and --json. The first of the formats is the default. AddFlags
// also sets cmd.PreRunE, which refuses all other formats.
func (f *Format) AddFlags(cmd *cobra.Command, formats ...string) {
	list := JoinWithOr(formats)
	cmd.Flags().StringVarP((*string)(f), "write-out", "w", formats[0], "format: "+list)
	AddJSONFlag(cmd.Flags(), cmd.Flags())
	if err := cmd.RegisterFlagCompletionFunc("write-out",
		cobra.FixedCompletions(formats, cobra.ShellCompDirectiveNoFileComp)); err != nil {
		panic(err) // cannot happen, because --write-out was just defined
	}
	cmd.PreRunE = func(*cobra.Command, []string) error {
		if !slices.Contains(formats, string(*f)) {
			return fmt.Errorf("--write-out=%s is not a format; give %s", *f, list)
		}
		return nil
	}
}

// Messages returns where a command writes texts for people that are not part of its result:
// standard error if the result is JSON, so that programs can read standard output.
func (f *Format) Messages(p *Process) io.Writer {
	if *f == FormatJSON {
		return p.Stderr
	}
	return p.Stdout
}

// Print prints the result of a command: record as JSON, or text for people.
func (f *Format) Print(out io.Writer, record any, text string) error {
	if *f == FormatJSON {
		return json.NewEncoder(out).Encode(record)
	}
	_, err := io.WriteString(out, PrintableLines(text))
	return err
}

// JoinWithOr returns "a, b or c".
func JoinWithOr(words []string) string {
	last := len(words) - 1
	return strings.Join(words[:last], ", ") + " or " + words[last]
}

// AddJSONFlag adds the flag --json to flags. It is short for --write-out=json, and sets the flag
// --write-out of formats.
func AddJSONFlag(flags, formats *pflag.FlagSet) {
	flags.BoolFunc(FormatJSON, "the same as --write-out=json", func(text string) error {
		on, err := strconv.ParseBool(text)
		if err != nil || !on {
			return err
		}
		return formats.Set("write-out", FormatJSON)
	})
	flags.Lookup(FormatJSON).DefValue = "false"
}
