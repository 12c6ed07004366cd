package online

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/spf13/cobra"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
	"github.com/dolmen-io/dolmen/internal/kubernetes"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/past"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/undelete"
)

// pastFlags are the flags that "history", "diff" and "undo" share.
type pastFlags struct {
	*command.Process
	keys    command.KeyArguments
	objects selectionFlags
	values  bool
	format  command.Format
	archive pastArchive
}

// addFlags defines the flags.
func (f *pastFlags) addFlags(cmd *cobra.Command) {
	addAccessFlags(cmd.Flags(), accessFlags()...)
	f.format.AddFlags(cmd, command.FormatSimple, command.FormatTable, command.FormatJSON)
	f.keys.AddFlag(cmd.Flags())
	f.objects.addFlags(cmd.Flags())
	cmd.Flags().BoolVar(&f.values, "values", false, "show values")
	f.archive.addFlags(cmd.Flags(), f.Process, &f.format)
}

// parseKeys returns the keys that the arguments name: a single key, those of --prefix, or those of
// objects of Kubernetes. The selection is nil except in the last case.
func (f *pastFlags) parseKeys(cmd *cobra.Command, args []string) (revert.Keys, *kubernetes.Selection, error) {
	s, err := f.objects.parse(cmd, args)
	if err != nil {
		return revert.Keys{}, nil, err
	}
	if s != nil {
		return undelete.SelectedKeys(*s), s, nil
	}

	key, isPrefix, err := f.keys.Parse(cmd, args)
	if isPrefix {
		return revert.WithPrefix(key), nil, err
	}
	return revert.Keys{Start: key}, nil, err
}

// connection is the connection of a command to a cluster.
type connection struct {
	*past.Connection
	// userClient is logged in as the user, if there is one. It requests what members tell only
	// administrators. It is nil until the first login.
	userClient *remote.Client
}

// pastClient is the client of a command that reads earlier states of a cluster.
type pastClient struct {
	*past.Client
	conn    *connection
	archive *pastArchive
}

// openClient connects to the cluster. k names the keys that the command works on.
func (f *pastFlags) openClient(cmd *cobra.Command, k revert.Keys) (*pastClient, error) {
	a, err := readLogin(cmd, f.Process)
	if err != nil {
		return nil, err
	}
	c := &connection{}
	if c.Connection, err = past.Connect(a); err != nil {
		return nil, a.ExplainFailure(cmd.Context(), err)
	}
	c.OnSlowProgress = func() {
		fmt.Fprintln(f.Stderr,
			"Note: this member is an etcd before 3.5.8, which may take 20 minutes to say that it has sent all changes")
	}

	client, err := past.Open(cmd.Context(), past.Config{
		Client: c.Client, Members: c.Members, LogIn: c.logIn, Archive: f.archive.newArchive(),
	}, k)
	if err != nil {
		err = a.ExplainFailure(cmd.Context(), fmt.Errorf("asking %v: %w", a.Endpoints, err))
		return nil, errors.Join(err, c.Close())
	}
	return &pastClient{Client: client, conn: c, archive: &f.archive}, nil
}

// runPast connects to the cluster, calls run with the client, and closes the client. k names the
// keys that the command works on. A returned error carries the command's exit status. If the
// cluster lacks a state that run needs, and --backup was not given, the error suggests --backup.
func (f *pastFlags) runPast(cmd *cobra.Command, k revert.Keys, run func(*pastClient) error) error {
	c, err := f.openClient(cmd, k)
	if err != nil {
		return newFailure(err)
	}
	err = run(c)
	if past.IsMissing(err) && f.archive.url == "" {
		err = fmt.Errorf("%w\n%s", err, c.suggestArchive(cmd.Context()))
	}
	return newFailure(errors.Join(err, c.Close()))
}

// newFailure is command.Failure without the prefix that gRPC adds to errors.
func newFailure(err error) error {
	if err == nil || command.IsInterruption(err) {
		return command.Failure(err)
	}
	return command.NewExitError(command.StatusOf(err), errors.New(rpcerr.Text(err)))
}

// suggestPrefix returns a line that suggests --prefix if k is a single key that does not exist,
// while longer keys begin with its name. Otherwise it returns "". It looks at the current state and
// at the given states, except those from an archive.
func (c *pastClient) suggestPrefix(ctx context.Context, k revert.Keys, states ...*past.State) string {
	if k.End != "" { // several keys were named
		return ""
	}
	revisions := []int64{c.Current}
	for _, s := range states {
		// An archived state is left out, because only the named key was read from the archive.
		if s.Saved == nil {
			revisions = append(revisions, s.Revision)
		}
	}
	// The hint is optional, so an error is ignored.
	if found, err := c.IsOnlyPrefix(ctx, k.Start, revisions...); err != nil || !found {
		return ""
	}
	return describePrefix(k.Start)
}

// explainAbsence returns a hint for a diff or an undo that has found no changes between the states.
// The user may have forgotten --prefix, or may have named keys that none of the states has. It
// returns "" if it finds neither mistake.
func (c *pastClient) explainAbsence(ctx context.Context, k revert.Keys, states ...*past.State) string {
	if hint := c.suggestPrefix(ctx, k, states...); hint != "" {
		return hint
	}

	// Look for the keys in every state, because the states may differ although no changes were
	// found. An undo with --deleted-only or --changed-between considers only some of the changes.
	readCtx, cancel := context.WithTimeout(ctx, c.Timeout)
	defer cancel()
	mayHaveKeys := func(s *past.State) bool {
		if s.Saved != nil { // the state is from an archive, so the cluster cannot tell
			return true
		}
		res, err := c.Get(readCtx, k.Start, clientv3.WithRange(k.End), clientv3.WithRev(s.Revision),
			clientv3.WithKeysOnly(), clientv3.WithLimit(1))
		return err != nil || len(res.Kvs) > 0 // the hint is optional, so an error is ignored
	}
	if slices.ContainsFunc(states, mayHaveKeys) {
		return ""
	}

	name := command.Quote(k.Start)
	switch {
	case k == revert.WithPrefix(""):
		return "Neither state has any keys.\n"
	case k.End == "": // a single key was named
		return fmt.Sprintf("Neither state has a key %s. For all keys that begin with it, give --prefix %[1]s\n", name)
	default:
		return fmt.Sprintf(
			"Neither state has a key that begins with %s. Check the prefix; if the keys were deleted before, give an earlier time.\n", name)
	}
}

func describePrefix(key string) string {
	return fmt.Sprintf("There is no key %s, but keys begin with it: perhaps you meant --prefix %[1]s\n",
		command.Quote(key))
}

// logIn implements past.Config.LogIn. The first call logs in if there is a user, and later calls
// use the same token.
func (c *connection) logIn() (past.Members, error) {
	if c.userClient == nil {
		m, err := remote.LogIn(c.Access)
		if err != nil {
			return past.Members{}, err
		}
		c.userClient = m
	}
	return past.MembersOf(c.userClient), nil
}
