package online

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"net/url"
	"slices"
	"strconv"
	"time"

	"github.com/spf13/cobra"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/api/httpapi"
	"github.com/dolmen-io/dolmen/internal/backup/history"
	"github.com/dolmen-io/dolmen/internal/command"
	"github.com/dolmen-io/dolmen/internal/keyspace/revert"
)

// pastFlags are the flags that "history", "diff" and "undo" share.
type pastFlags struct {
	*command.Process
	keys    command.KeyArguments
	values  bool
	format  command.Format
	archive pastArchive
}

// addFlags defines the flags.
func (f *pastFlags) addFlags(cmd *cobra.Command) {
	addAccessFlags(cmd.Flags(), accessFlags()...)
	f.format.AddFlags(cmd, command.FormatSimple, command.FormatTable, command.FormatJSON)
	f.keys.AddFlag(cmd.Flags())
	cmd.Flags().BoolVar(&f.values, "values", false, "show values")
	f.archive.addFlags(cmd.Flags(), f.Process, &f.format)
}

// parseKeys returns the keys that the arguments name: a single key, or those of --prefix.
func (f *pastFlags) parseKeys(cmd *cobra.Command, args []string) (revert.Keys, error) {
	key, isPrefix, err := f.keys.Parse(cmd, args)
	if isPrefix {
		return revert.WithPrefix(key), err
	}
	return revert.Keys{Start: key}, err
}

// currentRevision is the revision that stands for the current one in a read.
const currentRevision = 0

// pastClient reads earlier states of a cluster.
type pastClient struct {
	*revert.Client
	access  *access
	archive *pastArchive
	members *memberClient // for the times of revisions, which etcd's API does not have
	// userClient is logged in as the user, if there is one. It requests what members tell only
	// administrators. It is nil until openUserClient is called.
	userClient       *memberClient
	tellsWriters     bool // a member has answered findWriters
	withholdsWriters bool // a member has refused to tell them, because the user is no administrator
	// the URLs of members that have not answered findWriters; it does not ask them again
	silent map[string]bool
	// the cluster's revision when the client was opened, or when an archive was last read
	current   int64
	clusterID uint64 // the ID that raft uses for the cluster
}

// openClient connects to the cluster and reads its current revision. It takes the revision from the
// response to a read of k, because the user may have permission for these keys only.
func (f *pastFlags) openClient(cmd *cobra.Command, k revert.Keys) (*pastClient, error) {
	a, err := readAccess(cmd.Flags(), f.Environ)
	if err != nil {
		return nil, err
	}
	c, err := newPastClient(a, cmd.InOrStdin(), f.Stderr)
	if err != nil {
		return nil, a.explainFailure(cmd.Context(), err)
	}
	c.archive = &f.archive
	c.OnSlowProgress = func() {
		fmt.Fprintln(f.Stderr,
			"Note: this member is an etcd before 3.5.8, which may take 20 minutes to say that it has sent all changes")
	}

	now, err := c.ReadHeader(cmd.Context(), k, currentRevision)
	if err != nil {
		err = a.explainFailure(cmd.Context(), fmt.Errorf("asking %v: %w", a.endpoints, err))
		return nil, errors.Join(err, c.Close())
	}
	c.current, c.clusterID = now.Revision, now.ClusterId
	return c, nil
}

// newPastClient connects to the cluster. The times of revisions are requested without a login,
// which they do not need.
func newPastClient(a *access, in io.Reader, out io.Writer) (*pastClient, error) {
	members, err := newMemberClient(a.withoutUser(), nil, nil)
	if err != nil {
		return nil, err
	}
	client, err := a.connect(in, out)
	if err != nil {
		return nil, err
	}
	return &pastClient{ // a timeout of 0 means no limit
		Client: &revert.Client{Client: client, Timeout: cmp.Or(max(a.timeout, 0), math.MaxInt64)},
		access: a, members: members, silent: map[string]bool{},
	}, nil
}

// runPast connects to the cluster, calls run with the client, and closes the client. k names the
// keys that the command works on. A returned error carries the command's exit status. If the
// cluster lacks a state that run needs, and --backup was not given, the error suggests --backup.
func (f *pastFlags) runPast(cmd *cobra.Command, k revert.Keys, run func(*pastClient) error) error {
	c, err := f.openClient(cmd, k)
	if err != nil {
		return newFailure(err)
	}
	if f.archive.url != "" {
		// An archive may have several clusters and timelines. Those of the running cluster are
		// read, unless the user has chosen others.
		running := c.backupStatus(cmd.Context())
		f.archive.source.Follow(running.Cluster, running.Line)

		// With --cluster or --line, the user may have chosen a history whose revisions differ from
		// those of the running cluster. Earlier states must then come only from the archive.
		choseRunningTimeline := f.archive.source.NamesTimeline(running.Line)
		f.archive.isOtherHistory = f.archive.source.HasChoice() && !choseRunningTimeline
	}

	err = run(c)
	if isMissing(err) && f.archive.url == "" {
		err = fmt.Errorf("%w\n%s", err, c.suggestArchive(cmd.Context()))
	}
	return newFailure(errors.Join(err, c.Close()))
}

// newFailure is command.Failure without the prefix that gRPC adds to errors.
func newFailure(err error) error {
	if err == nil || command.IsInterruption(err) {
		return command.Failure(err)
	}
	return command.NewExitError(command.StatusOf(err), errors.New(trimRPCPrefix(err)))
}

// suggestPrefix returns a line that suggests --prefix if k is a single key that does not exist,
// while longer keys begin with its name. Otherwise it returns "". It looks at the current state and
// at the given states, except those from an archive.
func (c *pastClient) suggestPrefix(ctx context.Context, k revert.Keys, states ...*pastState) string {
	if k.End != "" { // several keys were named
		return ""
	}
	revisions := []int64{c.current}
	for _, s := range states {
		// An archived state is left out, because only the named key was read from the archive.
		if s.saved == nil {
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
func (c *pastClient) explainAbsence(ctx context.Context, k revert.Keys, states ...*pastState) string {
	if hint := c.suggestPrefix(ctx, k, states...); hint != "" {
		return hint
	}

	// Look for the keys in every state, because the states may differ although no changes were
	// found. An undo with --deleted-only or --changed-between considers only some of the changes.
	readCtx, cancel := context.WithTimeout(ctx, c.Timeout)
	defer cancel()
	mayHaveKeys := func(s *pastState) bool {
		if s.saved != nil { // the state is from an archive, so the cluster cannot tell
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

// findRevisions returns a revision with its time for each element of at, which is a time or a
// revision as text. It asks one member after the other until all elements are known. The result for
// an element that no member knows has an Error. err is set only if no member has answered.
func (m *memberClient) findRevisions(ctx context.Context, at []string) (found []revisionTime, err error) {
	var failed []error
	for _, member := range m.urls {
		var answer []revisionTime
		if err := m.getJSON(ctx, member+"/revision?"+url.Values{"at": at}.Encode(), &answer); err != nil {
			failed = append(failed, err)
			continue
		}
		if len(answer) != len(at) {
			failed = append(failed, fmt.Errorf("%s/revision returned %d results for %d", member, len(answer), len(at)))
			continue
		}

		// The first answer is the base. Later answers replace the elements that are still unknown.
		if found == nil {
			found = answer
		}
		isComplete := true
		for i := range found {
			if found[i].Error != "" {
				found[i] = answer[i]
			}
			isComplete = isComplete && found[i].Error == ""
		}
		if isComplete {
			return found, nil
		}
	}
	if found == nil {
		return nil, errors.Join(failed...)
	}
	return found, nil
}

// findTimes returns the times at which revisions were written, as far as members know them.
func (m *memberClient) findTimes(ctx context.Context, revisions []int64) map[int64]time.Time {
	if len(revisions) == 0 {
		return nil
	}
	found, err := m.findRevisions(ctx, formatRevisions(revisions))
	if err != nil {
		return nil // members of etcd do not know times
	}
	times := map[int64]time.Time{}
	for i, f := range found {
		times[revisions[i]] = f.Time
	}
	return times
}

// formatRevisions returns revisions as text, for the query of a URL.
func formatRevisions(revisions []int64) []string {
	texts := make([]string, len(revisions))
	for i, revision := range revisions {
		texts[i] = strconv.FormatInt(revision, 10)
	}
	return texts
}

// openUserClient returns a client for the HTTP pages of members, with the rights of the user. The
// first call logs in if there is a user, and later calls return the same client.
func (c *pastClient) openUserClient() (*memberClient, error) {
	if c.userClient != nil {
		return c.userClient, nil
	}
	a := *c.access
	a.user, a.password = c.Username, c.Password // the user may have typed the password, and is not asked again
	m, err := newMemberClient(&a, nil, nil)
	if err == nil {
		c.userClient = m
	}
	return m, err
}

// findWriters returns which user wrote each of the revisions. It asks one member after the other
// for the revisions that are still unknown. Failures are not reported: the result lacks the
// revisions for which no member has named a writer, and is nil if the login fails.
//
// If a request fails, later calls skip that member (c.silent). findWriters also records whether any
// member has answered (c.tellsWriters), or has refused the user (c.withholdsWriters).
func (c *pastClient) findWriters(ctx context.Context, revisions []int64) map[int64]*history.Writer {
	m, err := c.openUserClient()
	if err != nil {
		return nil
	}
	found := map[int64]*history.Writer{}
	remaining := revisions // those whose writers are still unknown
	for _, member := range m.urls {
		if len(remaining) == 0 || c.silent[member] {
			continue
		}
		var answer []httpapi.RevisionWriter
		query := url.Values{"of": formatRevisions(remaining)}.Encode()
		if err := m.getJSON(ctx, member+httpapi.WritersPath+"?"+query, &answer); err != nil {
			// The member may be down, or run etcd or an older version. Or the user is no
			// administrator.
			c.silent[member] = true
			if errors.Is(err, errNoAdministrator) {
				c.withholdsWriters = true
			}
			continue
		}
		c.tellsWriters = true

		var unknown []int64
		for _, r := range answer {
			if r.Unknown {
				unknown = append(unknown, r.Revision)
			} else {
				found[r.Revision] = &r.Writer
			}
		}
		remaining = unknown
	}
	return found
}
