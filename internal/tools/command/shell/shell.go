// Package shell is the /bin/sh of the image dolmen-bitnami. Docker passes most health checks to
// "/bin/sh -c", so compose files for Bitnami's image need one. It runs commands of the form
//
//	[NAME=VALUE...] [exec] PROGRAM [ARGUMENT...] [>/dev/null] [2>&1]
//
// and "exit", "true" and "false", joined by "||", with quotes, $NAME and ${NAME}. Before it runs
// anything, it refuses all other syntax, and each word that dash would expand differently.
package shell

import (
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// Name is the name under which the program acts as the shell.
const Name = "sh"

const (
	// statusRefused is Docker's status for an image without a shell. Testcontainers for Go then
	// skips its script that probes a port. After the 2 of a syntax error, it would retry until its
	// timeout.
	statusRefused = 126

	// As in a POSIX shell. A signal that has ended a program adds its number to statusSignal.
	statusCannotRun = 127
	statusSignal    = 128
)

const usage = `this image has no real shell; its sh runs only plain commands, as in:
  sh -c '[NAME=VALUE...] etcdctl --user "root:$PASSWORD" endpoint health [>/dev/null 2>&1] [|| exit 1]'`

// Run runs the commands in the arguments of p until one succeeds, and returns the exit status. The
// last command replaces this process, so that it gets the signals for a container.
func Run(p *command.Process) int {
	text, ok := findText(p.Args)
	if !ok {
		fmt.Fprintf(p.Stderr, "%s: %s\n", Name, usage)
		return statusRefused
	}
	all, err := parse(text, func(name string) string { return command.Getenv(p.Environ, name) })
	if err != nil {
		fmt.Fprintf(p.Stderr, "%s: %v: %s\n", Name, err, usage)
		return statusRefused
	}

	status := command.StatusOK
	for i, c := range all {
		switch name := c.words[0]; {
		case c.isExec:
			return c.run(p, c.replaceProcess)
		case name == "exit":
			if len(c.words) > 1 {
				status, _ = strconv.Atoi(c.words[1]) // parse has checked it
			}
			return status
		case name == "true":
			status = command.StatusOK
		case name == "false":
			status = command.StatusFailed
		case i == len(all)-1:
			status = c.run(p, c.replaceProcess)
		default:
			status = c.run(p, func(path string) error { return c.runChild(p, path) })
		}
		if status == command.StatusOK {
			break
		}
	}
	return status
}

// findText returns the last argument, if the options before it are -c and perhaps -e. The latter
// has no effect on commands that are joined by "||".
func findText(args []string) (text string, ok bool) {
	if len(args) < 2 {
		return "", false
	}
	options, text := args[:len(args)-1], args[len(args)-1]
	known := regexp.MustCompile(`^-[ce]+$`)
	hasOthers := slices.ContainsFunc(options, func(option string) bool { return !known.MatchString(option) })
	return text, !hasOthers && strings.Contains(strings.Join(options, ""), "c") && !strings.HasPrefix(text, "-")
}

// run calls start with the path of the program, while the command's variables are set. It returns
// the exit status.
func (c plainCommand) run(p *command.Process, start func(path string) error) int {
	// The variables are set in this process, because PATH also applies to the search below.
	defer setEnviron(os.Environ())
	setEnviron(append(os.Environ(), c.assignments...))

	path, err := exec.LookPath(c.words[0])
	if err == nil {
		err = start(path)
	}
	if err == nil {
		return command.StatusOK
	}

	exit, hasRun := errors.AsType[*exec.ExitError](err)
	if !hasRun {
		fmt.Fprintf(p.Stderr, "%s: %v; this image has only dolmen, etcd, etcdctl and etcdutl\n", Name, err)
		return statusCannotRun
	}
	if wait := exit.Sys().(syscall.WaitStatus); wait.Signaled() {
		return statusSignal + int(wait.Signal())
	}
	return exit.ExitCode()
}

// setEnviron replaces the environment of this process. Of two values for a name, the last counts.
func setEnviron(environ []string) {
	os.Clearenv()
	for _, variable := range environ {
		name, value, _ := strings.Cut(variable, "=")
		_ = os.Setenv(name, value) // it fails only for an invalid name, which a shell drops too
	}
}

// runChild runs the program, and waits for its end.
func (c plainCommand) runChild(p *command.Process, path string) error {
	outputs := [...]io.Writer{nowhere: nil, 1: p.Stdout, 2: p.Stderr}
	for _, r := range c.redirections {
		outputs[r.from] = outputs[r.to]
	}
	return (&exec.Cmd{Path: path, Args: c.words, Stdin: os.Stdin, Stdout: outputs[1], Stderr: outputs[2]}).Run()
}

// replaceProcess returns only if the program cannot be started.
func (c plainCommand) replaceProcess(path string) error {
	for _, r := range c.redirections {
		to := r.to
		if to == nowhere {
			var err error
			if to, err = unix.Open(os.DevNull, unix.O_WRONLY|unix.O_CLOEXEC, 0); err != nil {
				return fmt.Errorf("open %s: %w", os.DevNull, err)
			}
		}
		if to == r.from {
			continue // on some systems, Dup2 would fail
		}
		if err := unix.Dup2(to, r.from); err != nil {
			return fmt.Errorf("redirect the output: %w", err)
		}
	}
	return fmt.Errorf("run %s: %w", path, syscall.Exec(path, c.words, os.Environ()))
}
