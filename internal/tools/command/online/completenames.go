package online

import (
	"context"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/past"
)

// completionTimeout lets the shell go on within a second, including the start of the program.
const completionTimeout = 800 * time.Millisecond

// AddCompletions makes a tree of commands complete keys, users and contexts. root is that of dolmen
// or of dolmen ctl.
func AddCompletions(p *command.Process, root *cobra.Command) {
	keys, users := askCluster(p, findKeys), askCluster(p, findUsers)
	contexts := func(*cobra.Command, []string, string) ([]string, cobra.ShellCompDirective) {
		return p.ListContexts(), cobra.ShellCompDirectiveNoFileComp
	}
	byFlag := map[string]cobra.CompletionFunc{
		command.ContextFlag: contexts, "prefix": keys, "to-prefix": keys, "by": users,
	}
	takeKey := []string{"ls", "edit", "history", "diff", "undo", "export", "get", "put", "del", "watch"}
	takeUser := []string{
		"certs client", "certs revoke", "certs unrevoke",
		"user get", "user delete", "user passwd", "user grant-role", "user revoke-role",
	}

	var visit func(cmd *cobra.Command, name string)
	visit = func(cmd *cobra.Command, name string) {
		switch {
		case slices.Contains(takeKey, name):
			cmd.ValidArgsFunction = onlyFirstArgument(keys)
		case slices.Contains(takeUser, name):
			cmd.ValidArgsFunction = onlyFirstArgument(users)
		}
		for flag, complete := range byFlag {
			_ = cmd.RegisterFlagCompletionFunc(flag, complete) // most commands lack the flag
		}
		for _, child := range cmd.Commands() {
			visit(child, strings.TrimSpace(name+" "+child.Name()))
		}
	}
	visit(root, "")
}

func onlyFirstArgument(complete cobra.CompletionFunc) cobra.CompletionFunc {
	return func(cmd *cobra.Command, args []string, typed string) ([]string, cobra.ShellCompDirective) {
		if len(args) > 0 {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		return complete(cmd, args, typed)
	}
}

// nameFinder returns names that may complete a typed text. It returns none after an error.
type nameFinder func(ctx context.Context, conn *past.Connection, typed string) []string

// plainName matches the names that are proposed. Other clients choose the names, and the scripts of
// some shells would expand further characters.
var plainName = regexp.MustCompile(`^[\pL\pN/._:@+=,-]+$`)

// askCluster returns a completion that asks the cluster of the command line. It proposes nothing if
// that fails, needs a password from the terminal, or takes longer than completionTimeout.
func askCluster(p *command.Process, find nameFinder) cobra.CompletionFunc {
	return func(cmd *cobra.Command, _ []string, typed string) ([]string, cobra.ShellCompDirective) {
		directive := cobra.ShellCompDirectiveNoFileComp
		if p.UseContext(cmd.Flags()) != nil {
			return nil, directive
		}
		a, err := readAccess(copyAccessFlags(cmd.Flags()), p.Environ)
		if err != nil {
			return nil, directive
		}

		ctx, cancel := context.WithTimeout(context.Background(), completionTimeout)
		defer cancel()
		found := make(chan []string, 1)
		go func() { // abandoned after the timeout, because a login takes no context
			conn, err := past.Connect(a)
			if err != nil {
				found <- nil
				return
			}
			defer func() { _ = conn.Close() }() // no request is in flight
			found <- find(ctx, conn, typed)
		}()

		var names []string
		select {
		case names = <-found:
		case <-ctx.Done():
		}
		names = slices.DeleteFunc(names, func(name string) bool {
			return !strings.HasPrefix(name, typed) || !plainName.MatchString(name)
		})
		if slices.ContainsFunc(names, func(name string) bool { return strings.HasSuffix(name, "/") }) {
			directive |= cobra.ShellCompDirectiveNoSpace // the user goes on inside the folder
		}
		return names, directive
	}
}

// findKeys returns the keys and folders of one level.
func findKeys(ctx context.Context, conn *past.Connection, typed string) (names []string) {
	l, err := readLevel(ctx, conn, typed, "/")
	if err != nil {
		return nil
	}
	for _, e := range l.entries {
		names = append(names, e.Key)
	}

	// A shell inserts the common prefix of the proposals. That of the first page may be longer
	// than that of all entries.
	if l.next != "" {
		names = append(names, typed)
	}
	return names
}

// findUsers returns all users, if the caller is an administrator.
func findUsers(ctx context.Context, conn *past.Connection, _ string) []string {
	list, err := conn.UserList(ctx)
	if err != nil {
		return nil
	}
	return list.Users
}
