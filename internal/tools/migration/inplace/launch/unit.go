package launch

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
)

// ReadUnit returns the process that a restart of a running systemd service would create, and its
// working directory. The flags are those of the present process, because systemd shows a unit's
// command line without its quotes.
func ReadUnit(ctx context.Context, unit string) (spec *Spec, dir string, err error) {
	out, err := exec.CommandContext(ctx, "systemctl", "show",
		"--property=MainPID,Environment,EnvironmentFiles,WorkingDirectory", "--", unit).Output()
	if err != nil {
		return nil, "", fmt.Errorf("ask systemctl for the settings of %s: %w", unit, err)
	}

	from, pid := Sources{InheritsEnviron: true}, 0
	for line := range strings.SplitSeq(string(out), "\n") {
		switch name, value, _ := strings.Cut(line, "="); name {
		case "MainPID":
			pid, _ = strconv.Atoi(value) // 0 means that there is none
		case "WorkingDirectory":
			dir = strings.TrimLeft(value, "!-") // these mark a directory that may be missing
		case "Environment":
			from.Environ = splitShown(value)
		case "EnvironmentFiles":
			path, option, _ := strings.Cut(value, " (ignore_errors=")
			if _, err := os.Stat(path); path != "" && (option != "yes)" || !errors.Is(err, fs.ErrNotExist)) {
				from.EnvFiles = append(from.EnvFiles, path)
			}
		}
	}
	if pid == 0 {
		return nil, "", fmt.Errorf("the service %s is not running; give the member's flags and variables instead", unit)
	}

	commandLine, err := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid))
	if err != nil {
		return nil, "", fmt.Errorf("read the flags of %s: %w", unit, err)
	}
	from.Args = strings.Split(strings.TrimSuffix(string(commandLine), "\x00"), "\x00")[1:]
	spec, err = Read(from)
	return spec, cmp.Or(dir, "/"), err
}

// shownWord matches an element of a list that systemctl shows, and shownEscape an escaped character
// in a quoted one.
var (
	shownWord   = regexp.MustCompile(`"((?:[^"\\]|\\.)*)"|\S+`)
	shownEscape = regexp.MustCompile(`\\(.)`)
)

// splitShown returns the elements of a list that systemctl shows.
func splitShown(list string) (words []string) {
	for _, match := range shownWord.FindAllStringSubmatch(list, -1) {
		words = append(words, cmp.Or(shownEscape.ReplaceAllString(match[1], "$1"), match[0]))
	}
	return words
}
