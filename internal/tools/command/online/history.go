package online

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/dolmen-io/dolmen/internal/backup/replay"
	"github.com/dolmen-io/dolmen/internal/base/units"
	"github.com/dolmen-io/dolmen/internal/base/when"
	"github.com/dolmen-io/dolmen/internal/kubernetes"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/past"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
)

// HistoryCommand returns the command "history".
func HistoryCommand(p *command.Process) *cobra.Command {
	var (
		f     = pastFlags{Process: p}
		diffs bool
		since string
	)
	cmd := &cobra.Command{
		Use:   "history KEY",
		Short: "List the versions of a key: revision, time, size and lease",
		Long: `Lists each version of a key and each deletion, oldest first. The list goes back to the last
compaction. The command works with etcd clusters too, but only Dolmen members record times and
users. Only administrators see the users.

To list versions that the cluster has already compacted, set --backup to the target of the
continuous backup. The list then starts at the last full snapshot before the compaction. Use --since
to start earlier.`,
		Example: "  dolmen history /app/config\n  dolmen history /app/config --diff\n  dolmen history /app/ --prefix --json\n" +
			"  dolmen history /app/config --backup s3://bucket/prod --since 2d\n  dolmen history --object deployment/web -n shop --diff",
		RunE: func(cmd *cobra.Command, args []string) error {
			keys, _, err := f.parseKeys(cmd, args)
			if err != nil {
				return err
			}
			if diffs && f.format == command.FormatJSON {
				return errors.New(
					"--diff cannot be used with JSON; use --values to get the whole values")
			}
			begin, err := f.parseSince(since)
			if err != nil {
				return err
			}
			return f.runPast(cmd, keys, func(c *pastClient) error {
				l := versionList{
					client:   c,
					messages: p.Stderr,
					out:      p.Stdout,
					asJSON:   f.format == command.FormatJSON,
					values:   f.values,
					diffs:    diffs,
					keys:     keys, since: begin,
				}
				return p.RunInterruptible(cmd.Context(), l.print)
			})
		},
	}
	f.addFlags(cmd)
	cmd.Flags().BoolVar(&diffs, "diff", false, "show which lines or fields each version has changed; not with --json")
	cmd.Flags().StringVar(&since, "since", "",
		"with --backup: the time or revision at which to start reading the archive")
	return cmd
}

// parseSince parses --since, which says where to begin in an archive.
func (f *pastFlags) parseSince(text string) (when.When, error) {
	if text == "" {
		return when.When{}, nil
	}
	if f.archive.url == "" {
		return when.When{},
			errors.New("--since needs --backup; without it, all versions in the cluster are listed")
	}
	state, err := f.archive.parseState("since", text)
	if err == nil && state.When.Point != "" {
		err = errors.New("--since takes a time or a revision")
	}
	return state.When, err
}

// versionRecord is a version of a key, in JSON.
type versionRecord struct {
	Key             []byte             `json:"key"`
	Revision        int64              `json:"revision"`
	Time            time.Time          `json:"time,omitzero"`
	protocol.Writer                    // set by "history" only
	Deleted         bool               `json:"deleted,omitempty"`
	CreateRevision  int64              `json:"create_revision,omitempty"`
	Version         int64              `json:"version,omitempty"`
	Lease           int64              `json:"lease,omitempty"`
	Size            int                `json:"size"`
	Object          *kubernetes.Object `json:"object,omitempty"`
	Value           []byte             `json:"value,omitempty"` // with --values
}

// newVersionRecord describes a version of a key. It returns nil if kv is nil, because the key does
// not exist.
func newVersionRecord(kv *mvccpb.KeyValue, withValue bool) *versionRecord {
	if kv == nil {
		return nil
	}
	r := &versionRecord{
		Key: kv.Key, Revision: kv.ModRevision, CreateRevision: kv.CreateRevision, Version: kv.Version, Lease: kv.Lease,
		Size: len(kv.Value), Object: kubernetes.Identify(kv.Value),
	}
	if withValue {
		r.Value = kv.Value
	}
	return r
}

// versionList prints the versions of keys.
type versionList struct {
	client        *pastClient
	writers       *past.Writers // nil until the user has logged in
	messages, out io.Writer
	asJSON        bool
	values, diffs bool
	keys          revert.Keys
	since         when.When        // where to begin in an archive
	notes         []string         // printed after the versions
	pending       []replay.Version // printed together, because their times and writers are requested together
	pendingBytes  int
	versions      int  // how many versions were printed
	showsUsers    bool // the table has a column with users; printHeader sets it
}

// maxPendingVersions and maxPendingBytes limit how many versions are printed together.
const maxPendingVersions, maxPendingBytes = 100, 8 << 20

// print prints the versions of the keys, and then the notes. Versions that the cluster has
// compacted come from the archive, if one is named.
func (l *versionList) print(ctx context.Context) error {
	options := revert.VersionOptions{Previous: l.diffs, Dir: l.client.archive.scratch}
	hasArchive := l.client.archive.url != ""
	if hasArchive {
		options.Older = func(compacted int64) error { return l.addArchived(ctx, compacted) }
	}
	compacted, err := l.client.ListVersions(ctx, l.keys, options, func(e *mvccpb.Event) error {
		return l.add(ctx, replay.Version{Event: e})
	})
	if err != nil {
		return err
	}
	if err := l.flush(ctx); err != nil {
		return err
	}

	// compacted is the revision of the cluster's compaction, or 0 if there was none.
	switch {
	case compacted == 0 && hasArchive:
		l.notes = append(l.notes, "The cluster has its whole history; the archive was not read.")
	case compacted > 0 && !hasArchive:
		l.notes = append(l.notes, fmt.Sprintf("The history before revision %d has been compacted.", compacted),
			l.client.suggestArchive(ctx))
	}
	for _, note := range l.notes {
		fmt.Fprintln(l.messages, note)
	}
	if l.versions == 0 {
		return l.explainEmpty(ctx)
	}
	return nil
}

// addArchived reads the versions that the cluster no longer has from the archive, and passes them
// to l.add. compacted is the revision of the cluster's compaction, at which the reading ends.
// addArchived also adds notes that say which versions are still missing, and how to list them. If
// the archive begins after the compaction, the error is revert.ErrNoOlder.
func (l *versionList) addArchived(ctx context.Context, compacted int64) error {
	wanted := past.Versions{Keys: l.keys, Since: l.since, Until: compacted, Previous: l.diffs}
	found, err := l.client.ReadArchivedVersions(ctx, wanted, func(v replay.Version) error {
		return l.add(ctx, v)
	})
	if first, ok := past.BeginsLater(err, compacted); ok {
		// The backup was turned on after the compaction. The cluster still has the later versions.
		l.notes = append(l.notes, fmt.Sprintf(
			"The history before revision %d has been compacted, and the archive begins later, at revision %d.",
			compacted, first))
		return revert.ErrNoOlder
	}
	if err != nil {
		return err
	}

	if found.End.Revision < compacted {
		l.notes = append(l.notes,
			fmt.Sprintf("The archive ends at %v. Versions between that and revision %d are missing.",
				found.End, compacted))
	}

	note := fmt.Sprintf("The archive was read starting from its full snapshot at %v.", found.Begin)
	if found.HasOlder && l.since == (when.When{}) { // --since was not given
		note += " If it has older versions, --since 7d lists them too."
	}
	if found.PreviousTimeline != "" {
		note += fmt.Sprintf(
			" For versions from before the cluster was restored, add --line=%s, "+
				"or another timeline that `dolmen backup list` shows.", found.PreviousTimeline)
	}
	l.notes = append(l.notes, note)
	return nil
}

// explainEmpty returns the error for keys without a version. If a single key was named, and longer
// keys begin with its name, the error suggests --prefix.
func (l *versionList) explainEmpty(ctx context.Context) error {
	err := errors.New("the history has no version of such a key")
	if l.keys.End != "" { // several keys were named
		return err
	}
	hint := l.client.suggestPrefix(ctx, l.keys)
	if hint == "" {
		// suggestPrefix sees only the current keys, but the longer keys may have been deleted.
		if !l.hasVersionWithPrefix(ctx, l.keys.Start) {
			return err
		}
		hint = describePrefix(l.keys.Start)
	}
	return fmt.Errorf("%w\n%s", err, strings.TrimSpace(hint))
}

// hasVersionWithPrefix reports whether the cluster's history has a version of a key that begins
// with prefix. It returns false if the history cannot be read.
func (l *versionList) hasVersionWithPrefix(ctx context.Context, prefix string) bool {
	errFound := errors.New("found") // ends the listing at the first version
	_, err := l.client.ListVersions(ctx, revert.WithPrefix(prefix), revert.VersionOptions{},
		func(*mvccpb.Event) error { return errFound })
	return errors.Is(err, errFound)
}

// add adds a version to the pending ones, and prints them when there are enough.
func (l *versionList) add(ctx context.Context, v replay.Version) error {
	l.pending = append(l.pending, v)
	l.pendingBytes += len(v.Kv.Value) + len(v.PrevKv.GetValue())
	if len(l.pending) < maxPendingVersions && l.pendingBytes < maxPendingBytes {
		return nil
	}
	return l.flush(ctx)
}

// flush prints the pending versions.
func (l *versionList) flush(ctx context.Context) error {
	l.complete(ctx)
	for _, v := range l.pending {
		if l.versions == 0 && !l.asJSON {
			l.printHeader()
		}
		l.versions++
		if err := l.printVersion(v); err != nil {
			return err
		}
	}
	l.pending, l.pendingBytes = nil, 0
	return nil
}

// complete fills in the missing times and writers (users) of the versions in l.pending, by asking
// the members. A time or writer stays unset if no member reports it.
func (l *versionList) complete(ctx context.Context) {
	var withoutTime, withoutWriter []int64 // revisions
	for _, v := range l.pending {
		if v.Written.IsZero() {
			withoutTime = append(withoutTime, v.Kv.ModRevision)
		}
		if v.Writer == nil {
			withoutWriter = append(withoutWriter, v.Kv.ModRevision)
		}
	}

	times := l.client.Members.FindTimes(ctx, withoutTime)
	writers := l.findWriters(ctx, withoutWriter)
	for i := range l.pending {
		v := &l.pending[i]
		if v.Written.IsZero() {
			v.Written = times[v.Kv.ModRevision]
		}
		if v.Writer == nil {
			v.Writer = writers[v.Kv.ModRevision]
		}
	}
}

// findWriters returns the users that wrote revisions, or nil if the login fails.
func (l *versionList) findWriters(ctx context.Context, revisions []int64) map[int64]*protocol.Writer {
	if l.writers == nil {
		members, err := l.client.LogIn()
		if err != nil {
			return nil
		}
		l.writers = past.NewWriters(members)
	}
	return l.writers.Find(ctx, revisions)
}

// printHeader prints the heads of the columns. There is a column with users if the cluster tells
// them to this user, or if one of the first versions has a user.
func (l *versionList) printHeader() {
	l.showsUsers = l.writers != nil && l.writers.HasAnswer() && l.client.conn.userClient.Token != "" ||
		slices.ContainsFunc(l.pending, func(v replay.Version) bool { return v.Writer != nil && v.Writer.User != "" })
	header := fmt.Sprintf("%-*s  %-19s  %-8s  %s", l.revisionWidth(), "REVISION", "TIME", "SIZE", "LEASE")
	if l.showsUsers {
		header = fmt.Sprintf("%-*s  %-19s  %-8s  %-16s  %s", l.revisionWidth(), "REVISION", "TIME", "SIZE",
			"LEASE", "USER")
	}
	fmt.Fprintln(l.out, header)
}

// revisionWidth returns the width of the first column. Restored clusters have revisions of 16
// digits.
func (l *versionList) revisionWidth() int {
	return max(10, len(strconv.FormatInt(l.client.Current, 10)))
}

// describeWriter returns the user of a version. A lease that ends deletes its keys without a user.
func describeWriter(w protocol.Writer) string {
	switch {
	case w.User != "":
		return quoteKey([]byte(w.User))
	case w.LeaseEnded:
		return "(lease ended)"
	}
	return "-"
}

// printVersion prints a version as a JSON object, or as a row of the table. With --values, the
// object contains the value, or the value follows the row. With --diff, the lines that the version
// has changed follow the row.
func (l *versionList) printVersion(v replay.Version) error {
	e, written := v.Event, v.Written
	r := newVersionRecord(e.Kv, l.values)
	r.Time, r.Deleted = written, e.Type == mvccpb.Event_DELETE
	if v.Writer != nil {
		r.Writer = *v.Writer
	}
	if l.asJSON {
		return json.NewEncoder(l.out).Encode(r)
	}

	at, size, lease := "-", "deleted", "-"
	if !written.IsZero() {
		// The time is rounded up, so that --to with the printed time includes this version.
		at = past.NextSecond(written).Local().Format(time.DateTime)
	}
	if !r.Deleted {
		size = units.FormatBytes(int64(r.Size))
	}
	if r.Lease != 0 {
		lease = fmt.Sprintf("%016x", r.Lease)
	}
	line := fmt.Sprintf("%-*d  %-19s  %-8s  %-16s", l.revisionWidth(), r.Revision, at, size, lease)
	if l.showsUsers {
		line += fmt.Sprintf("  %-13s", describeWriter(r.Writer))
	}
	if l.keys.End != "" { // several keys were named
		line += "  " + quoteKey(r.Key)
	}
	if r.Object != nil {
		line += "  " + r.Object.String()
	}

	// Only the row's write error is returned. The value and the diff are printed even after such an
	// error, and their own write errors are ignored.
	_, err := fmt.Fprintln(l.out, strings.TrimRight(line, " "))
	if l.values && !r.Deleted {
		printLines(l.out, valueLines(e.Kv.Value))
	}
	if l.diffs {
		printLines(l.out, diffValues(e.PrevKv, e.Kv))
	}
	return err
}
