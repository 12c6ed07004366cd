// Package shell is the /bin/sh of the image dolmen-bitnami. Docker passes most health checks to
// "/bin/sh -c", so compose files for Bitnami's image need one. mvdan.cc/sh interprets the command.
package shell

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"

	"mvdan.cc/sh/v3/expand"
	"mvdan.cc/sh/v3/interp"
	"mvdan.cc/sh/v3/syntax"

	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// Name is the name under which the program acts as the shell.
const Name = "sh"

const (
	// statusRefused is Docker's status for an image without a shell. Testcontainers for Go then
	// skips its script that probes a port. After any other failure, it would retry until its timeout.
	statusRefused = 126

	// statusCannotRun is as in a POSIX shell.
	statusCannotRun = 127
)

const usage = `this image has no real shell; its sh runs only commands without pipes, as in:
  sh -c '[NAME=VALUE...] etcdctl --user "root:$PASSWORD" endpoint health [>/dev/null 2>&1] [|| exit 1]'`

// Run runs the command in the arguments of p, and returns the exit status.
func Run(p *command.Process) int {
	// The parser's errors are not shown, because they quote the command, which may have a password.
	// The interpreter knows "export" and "readonly" only as the keywords of Bash.
	text, ok := findText(p.Args)
	script, err := syntax.NewParser(syntax.Variant(syntax.LangBash)).Parse(strings.NewReader(text), "")
	if !ok || err != nil || hasPipe(script) {
		fmt.Fprintf(p.Stderr, "%s: %s\n", Name, usage)
		return statusRefused
	}

	ctx, abort := context.WithCancelCause(context.Background())
	defer abort(nil)
	calls := programCalls{last: findLastCalls(script), substituted: findSubstitutedCalls(script), abort: abort}
	options := []interp.RunnerOption{
		interp.Env(expand.ListEnviron(p.Environ...)), interp.StdIO(os.Stdin, p.Stdout, p.Stderr),
		interp.ExecHandlers(calls.handle),
	}
	if strings.Contains(strings.Join(p.Args[:len(p.Args)-1], ""), "e") {
		options = append(options, interp.Params("-e"))
	}
	runner, err := interp.New(options...)
	if err == nil {
		err = runner.Run(ctx, script)
	}
	err = cmp.Or(context.Cause(ctx), err)

	if status, isStatus := errors.AsType[interp.ExitStatus](err); isStatus || err == nil {
		return int(status)
	}
	fmt.Fprintf(p.Stderr, "%s: %v\n", Name, err)
	return statusCannotRun
}

// findText returns the last argument, if the options before it are -c and perhaps -e.
func findText(args []string) (text string, ok bool) {
	if len(args) < 2 {
		return "", false
	}
	options, text := args[:len(args)-1], args[len(args)-1]
	known := regexp.MustCompile(`^-[ce]+$`)
	hasOthers := slices.ContainsFunc(options, func(option string) bool { return !known.MatchString(option) })
	return text, !hasOthers && strings.Contains(strings.Join(options, ""), "c") && !strings.HasPrefix(text, "-")
}

// hasPipe reports whether a script has a pipe. The image has no program that could read from one.
func hasPipe(script *syntax.File) bool {
	for node := range syntax.Preorder(script) {
		if c, ok := node.(*syntax.BinaryCmd); ok && (c.Op == syntax.Pipe || c.Op == syntax.PipeAll) {
			return true
		}
	}
	return false
}
