package daemon

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// errUnitFails means that systemd could not even run the program of a service.
var errUnitFails = errors.New("systemd would fail to start the service")

// unit has the properties of a systemd service by their names, as systemctl shows them.
type unit map[string][]string

// copiedProperties are the user of a service, and the parts of its sandbox that decide which files
// it can read and write.
const copiedProperties = "User,Group,SupplementaryGroups,ProtectSystem,ProtectHome,PrivateTmp,ReadWritePaths," +
	"ReadOnlyPaths,InaccessiblePaths,BindPaths,BindReadOnlyPaths"

// checkUnit lets systemd run this program's check with the user, the sandbox, the directory, the
// variables and the arguments of a service.
func checkUnit(ctx context.Context, name string, skipsFiles bool) (checkResult, error) {
	program, err := os.Executable()
	if err != nil {
		return checkResult{}, err
	}
	u, err := readUnit(ctx, name)
	if err != nil {
		return checkResult{}, err
	}
	args, err := u.findArguments(ctx, name, program)
	if err != nil {
		return checkResult{}, err
	}

	check := []string{program, "check-config", inUnitFlag}
	if skipsFiles {
		check = append(check, skipFilesFlag)
	}
	result, err := u.runCheck(ctx, append(check, args...))
	if u.value("NeedDaemonReload") == "yes" {
		result.Warnings = append(result.Warnings,
			"the unit's files have changed, and this check has used the old ones; run `systemctl daemon-reload`")
	}
	return result, err
}

// readUnit asks systemd for the properties of a service.
func readUnit(ctx context.Context, name string) (unit, error) {
	out, err := exec.CommandContext(ctx, "systemctl", "show", "--property=LoadState,NeedDaemonReload,MainPID,ExecStart,"+
		"WorkingDirectory,Environment,EnvironmentFiles,StateDirectory,LogsDirectory,"+copiedProperties,
		"--", name).Output()
	if err != nil {
		return nil, fmt.Errorf("ask systemctl for the settings of %s: %w", name, err)
	}

	u := unit{}
	for line := range strings.SplitSeq(string(out), "\n") {
		if property, value, _ := strings.Cut(line, "="); value != "" {
			u[property] = append(u[property], value)
		}
	}
	switch state := u.value("LoadState"); state {
	case "loaded":
		return u, nil
	case "not-found":
		return nil, fmt.Errorf("systemd has no service %s; give the member's flags and variables instead", name)
	default:
		return nil, fmt.Errorf("%w: its state is %s; `systemctl status %s` says why", errUnitFails, state, name)
	}
}

func (u unit) value(property string) string { return strings.Join(u[property], " ") }

// shownCommand matches the program and the arguments after the first in a shown ExecStart.
var shownCommand = regexp.MustCompile(`^\{ path=(.*?) ; argv\[\]=\S*(.*) ; ignore_errors=`)

// findArguments returns the member's arguments in systemd's notation, in which $NAME is a variable.
// program is the path of this program.
func (u unit) findArguments(ctx context.Context, name, program string) ([]string, error) {
	shown := shownCommand.FindStringSubmatch(u.value("ExecStart"))
	if shown == nil {
		return nil, fmt.Errorf("%w: it has no ExecStart", errUnitFails)
	}
	path, err := exec.LookPath(shown[1])
	if err != nil {
		return nil, fmt.Errorf("%w: ExecStart: %w", errUnitFails, err)
	}
	if !isMemberProgram(path, program) {
		return u.readProcessArguments(name)
	}

	text, err := exec.CommandContext(ctx, "systemctl", "cat", "--", name).Output()
	if err != nil {
		return nil, fmt.Errorf("ask systemctl for the files of %s: %w", name, err)
	}
	return splitArguments(shown[2], string(text)), nil
}

// isMemberProgram reports whether a path names this program or another version of it, and no script
// or other program that would start it.
func isMemberProgram(path, program string) bool {
	f, err := os.Open(path)
	if err != nil {
		return false
	}
	defer func() { _ = f.Close() }() // it is only read

	head, _ := io.ReadAll(io.LimitReader(f, 2)) // a file that cannot be read cannot be a script either
	info, _ := f.Stat()
	own, _ := os.Stat(program)
	hasOurName := slices.Contains([]string{"dolmen", command.EtcdName}, filepath.Base(path))
	return os.SameFile(info, own) || (hasOurName && string(head) != "#!")
}

// readProcessArguments returns the arguments of the running service. A wrapper can do anything, so
// the check must not run it.
func (u unit) readProcessArguments(name string) ([]string, error) {
	pid := cmp.Or(u.value("MainPID"), "0")
	if pid == "0" {
		return nil, fmt.Errorf("the service %s has a wrapper, and is not running; give the member's flags instead", name)
	}
	commandLine, err := os.ReadFile("/proc/" + pid + "/cmdline")
	if err != nil {
		return nil, fmt.Errorf("read the flags of %s: %w", name, err)
	}
	literal := strings.ReplaceAll(strings.TrimSuffix(string(commandLine), "\x00"), "$", "$$")
	return strings.Split(literal, "\x00")[1:], nil
}

var (
	// quotedText matches a text in quotes, and shownWord an element of a list that systemctl shows.
	quotedText = regexp.MustCompile(`"((?:[^"\\]|\\.)*)"|'([^']*)'`)
	shownWord  = regexp.MustCompile(`"((?:[^"\\]|\\.)*)"|\S+`)
	escaped    = regexp.MustCompile(`\\(.)`)
)

// splitArguments returns the arguments in shown, which has a space before each. systemctl shows
// them without their quotes, so unitText, the text of the unit's files, tells which spaces are
// inside one.
func splitArguments(shown, unitText string) []string {
	for line := range strings.Lines(unitText) {
		line = strings.TrimSpace(line)
		if strings.HasPrefix(line, "#") || strings.HasPrefix(line, ";") || strings.HasPrefix(line, "Environment") {
			continue
		}
		for _, match := range quotedText.FindAllStringSubmatch(line, -1) {
			if text := escaped.ReplaceAllString(match[1], "$1") + match[2]; strings.TrimSpace(text) != "" {
				shown = strings.ReplaceAll(shown, text, strings.ReplaceAll(text, " ", "\x00"))
			}
		}
	}

	args := strings.Split(shown, " ")[1:]
	for i := range args {
		args[i] = strings.ReplaceAll(args[i], "\x00", " ")
	}
	return args
}

// listRunOptions returns the options of systemd-run for a service with the user, the sandbox, the
// directory and the variables of u.
func (u unit) listRunOptions() (options []string) {
	for property := range strings.SplitSeq(copiedProperties, ",") {
		if value := u.value(property); value != "" {
			options = append(options, "--property="+property+"="+value)
		}
	}

	// These stay writable in a sandbox. The properties themselves would create and chown them.
	for _, kind := range [][2]string{{"StateDirectory", "/var/lib/"}, {"LogsDirectory", "/var/log/"}} {
		for dir := range strings.FieldsSeq(u.value(kind[0])) {
			options = append(options, "--property=ReadWritePaths=-"+kind[1]+dir)
		}
	}
	if dir := u.value("WorkingDirectory"); dir != "" {
		// It may be missing, because systemd creates a StateDirectory only at the first start.
		options = append(options, "--property=WorkingDirectory=-"+strings.TrimLeft(dir, "!-"))
	}
	for _, match := range shownWord.FindAllStringSubmatch(u.value("Environment"), -1) {
		options = append(options, "--setenv="+cmp.Or(escaped.ReplaceAllString(match[1], "$1"), match[0]))
	}
	for _, file := range u["EnvironmentFiles"] {
		path, option, _ := strings.Cut(file, " (ignore_errors=")
		if option == "yes)" {
			path = "-" + path
		}
		options = append(options, "--property=EnvironmentFile="+path)
	}
	return options
}

// hiddenPlace matches the paths that ProtectHome and PrivateTmp hide.
var hiddenPlace = regexp.MustCompile(`^/(home|root|run/user|tmp|var/tmp)/`)

// runCheck runs a command line with inUnitFlag in a temporary service like u.
//
// Machines without a message bus must work too. That excludes --wait and --pipe of systemd-run, but
// it also waits for a service of the type oneshot, whose output can go to a file.
func (u unit) runCheck(ctx context.Context, commandLine []string) (result checkResult, err error) {
	output, err := os.CreateTemp("/run", "dolmen-check-")
	if err != nil {
		return result, fmt.Errorf("--unit needs root: %w", err)
	}
	defer func() { err = errors.Join(err, output.Close(), os.Remove(output.Name())) }()

	options := u.listRunOptions()
	program := commandLine[0]
	if hiddenPlace.MatchString(program) { // a new release is often checked where it was downloaded
		visible := output.Name() + ".dolmen"
		defer func() { _ = os.Remove(visible) }() // systemd creates it, unless it fails before
		options = append(options, fmt.Sprintf("--property=BindReadOnlyPaths=%q:%s", program, visible))
		commandLine = slices.Concat([]string{"env", visible}, commandLine[1:]) // systemd-run looks for its program
	}
	options = append(options, "--collect", "--description=dolmen check-config",
		"--property=Type=oneshot", "--property=TimeoutStartSec=2min", "--property=StandardOutput=file:"+output.Name(), "--")
	complaint, runErr := exec.CommandContext(ctx, "systemd-run", append(options, commandLine...)...).CombinedOutput()
	printed, err := io.ReadAll(output)
	if err != nil || json.Unmarshal(printed, &result) == nil {
		return result, err
	}
	return checkResult{}, fmt.Errorf("systemd cannot run %s with the service's user and environment files (%w): %s",
		program, cmp.Or(runErr, io.ErrUnexpectedEOF), bytes.TrimSpace(append(complaint, printed...)))
}
