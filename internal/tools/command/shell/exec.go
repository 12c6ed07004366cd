package shell

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"
	"mvdan.cc/sh/v3/expand"
	"mvdan.cc/sh/v3/interp"
	"mvdan.cc/sh/v3/syntax"
)

// lastCalls has the positions of the calls after which the shell ends. Their program replaces this
// process, so that it gets the signals for a container. The interpreter would start a child.
type lastCalls map[syntax.Pos]bool

func findLastCalls(script *syntax.File) lastCalls {
	last := lastCalls{}
	last.addAll(script.Stmts, true)
	return last
}

// addAll adds the calls of "exec" among statements, and with isLast also the final call. It leaves
// out subshells and jobs in the background, which share this process.
func (l lastCalls) addAll(statements []*syntax.Stmt, isLast bool) {
	for i, s := range statements {
		if s.Background {
			continue
		}
		isFinal := isLast && i == len(statements)-1 && !s.Negated
		switch c := s.Cmd.(type) {
		case *syntax.BinaryCmd:
			l.addAll([]*syntax.Stmt{c.X, c.Y}, isFinal)
		case *syntax.Block:
			l.addAll(c.Stmts, isFinal)
		case *syntax.IfClause:
			for ; c != nil; c = c.Else {
				l.addAll(c.Then, isFinal)
			}
		case *syntax.CaseClause:
			for _, item := range c.Items {
				l.addAll(item.Stmts, isFinal)
			}
		case *syntax.CallExpr:
			if len(c.Args) > 0 && (isFinal || c.Args[0].Lit() == "exec") {
				l[c.Args[0].Pos()] = true
			}
		}
	}
}

// findSubstitutedCalls returns the positions of the calls whose output becomes a word, as in
// $(...).
func findSubstitutedCalls(script *syntax.File) map[syntax.Pos]bool {
	found := map[syntax.Pos]bool{}
	for outer := range syntax.Preorder(script) {
		switch outer.(type) {
		case *syntax.CmdSubst, *syntax.ProcSubst:
			for node := range syntax.Preorder(outer) {
				if c, ok := node.(*syntax.CallExpr); ok && len(c.Args) > 0 {
					found[c.Args[0].Pos()] = true
				}
			}
		}
	}
	return found
}

// programCalls runs the programs of a script.
type programCalls struct {
	last        lastCalls
	substituted map[syntax.Pos]bool

	// abort ends the script. After a missing program in $(...), it would go on with an empty word,
	// which may be a password or an endpoint.
	abort context.CancelCauseFunc
}

// handle returns the handler that runs programs.
func (p programCalls) handle(runChild interp.ExecHandlerFunc) interp.ExecHandlerFunc {
	return func(ctx context.Context, args []string) error {
		call := interp.HandlerCtx(ctx)
		path, err := interp.LookPathDir(call.Dir, call.Env, args[0])
		if err != nil {
			err = fmt.Errorf("%w; this image has only dolmen, etcd, etcdctl and etcdutl", err)
		}

		switch {
		case ctx.Err() != nil:
			return interp.ExitStatus(statusCannotRun)
		case err != nil && p.substituted[call.Pos]:
			p.abort(err)
			return interp.ExitStatus(statusCannotRun)
		case err != nil:
			fmt.Fprintf(call.Stderr, "%s: %v\n", Name, err)
			return interp.ExitStatus(statusCannotRun)
		case p.last[call.Pos]:
			return fmt.Errorf("run %s: %w", path, replaceProcess(call, path, args))
		}
		return runChild(ctx, args)
	}
}

// replaceProcess returns only if the program cannot be started.
func replaceProcess(call interp.HandlerContext, path string, args []string) error {
	// All files are copied first, because one stream may be redirected to another.
	copies := map[int]int{}
	for fd, stream := range []any{call.Stdin, call.Stdout, call.Stderr} {
		if f, ok := stream.(*os.File); ok && f != nil {
			var err error
			if copies[fd], err = unix.FcntlInt(f.Fd(), unix.F_DUPFD_CLOEXEC, 0); err != nil {
				return err
			}
		}
	}
	for fd, copied := range copies {
		if err := unix.Dup2(copied, fd); err != nil {
			return err
		}
	}

	var environ []string
	for name, v := range call.Env.Each {
		// Each also yields the values that an assignment hides, and those come first.
		environ = slices.DeleteFunc(environ, func(old string) bool { return strings.HasPrefix(old, name+"=") })
		if v.IsSet() && v.Exported && v.Kind == expand.String {
			environ = append(environ, name+"="+v.String())
		}
	}
	if err := os.Chdir(call.Dir); err != nil {
		return err
	}
	return syscall.Exec(path, args, environ)
}
