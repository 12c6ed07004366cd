package online

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"github.com/spf13/pflag"

	"github.com/dolmen-io/dolmen/internal/api/httpapi"
	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/replay"
	"github.com/dolmen-io/dolmen/internal/backup/writer"
	"github.com/dolmen-io/dolmen/internal/command"
	"github.com/dolmen-io/dolmen/internal/command/backup"
	"github.com/dolmen-io/dolmen/internal/keyspace/revert"
)

// pastArchive is the archive of the continuous backup. From it, "history", "diff" and "undo" read
// the history that the cluster has compacted.
type pastArchive struct {
	process *command.Process
	source  backup.Source
	url     string // empty without an archive
	scratch string // the directory for temporary files; empty means the system's
	typed   []typedValue
	cluster uint64          // states must be of the cluster for which raft uses this ID; 0 allows any cluster
	format  *command.Format // of the command's result
	// isOtherHistory says that the user has chosen a history with --cluster or --line, which may
	// differ from that of the running cluster.
	isOtherHistory bool
	// processOwnsSignals says that the process handles signals itself, also after the read.
	processOwnsSignals bool
}

// typedValue is the exact value of a flag that names states. It means the same when it is typed
// later, unlike "14:03" or "10m".
type typedValue struct{ flag, exact string }

// addFlags defines the flags. format is the format of the command's result.
func (a *pastArchive) addFlags(flags *pflag.FlagSet, p *command.Process, format *command.Format) {
	a.process, a.format = p, format
	flags.StringVar(&a.url, "backup", "",
		"target of the continuous backup, to read what the cluster has compacted: s3://bucket/prefix or a directory")
	flags.StringVar(&a.scratch, "scratch-dir", "", "directory for temporary files (default: the system's)")
	a.source.AddFlags(flags)
	a.source.AddLineFlags(flags)
}

// openedArchive is an archive that is being read.
type openedArchive struct {
	*backup.Archive
	scratch string // the directory for temporary files
	// endProgress erases the progress bar, which is not drawn again. It must be called before
	// something else is printed.
	endProgress func()
}

// use opens the archive and calls read with it. It gives read a temporary directory, and removes
// that directory afterwards. Meanwhile SIGINT and SIGTERM cancel the context of read instead of
// ending the process, so that the directory is not left behind.
func (a *pastArchive) use(ctx context.Context, read func(context.Context, *openedArchive) error) (err error) {
	privateDir, err := os.MkdirTemp(a.scratch, "dolmen-past-")
	if err != nil {
		return fmt.Errorf("--scratch-dir: %w", err)
	}
	// RunInterruptible catches signals, and they stay caught after it returns. So their default
	// action is restored here, except in a process that handles them itself, such as the console.
	if !a.processOwnsSignals {
		defer signal.Reset(os.Interrupt, syscall.SIGTERM)
	}
	defer func() { err = errors.Join(err, os.RemoveAll(privateDir)) }()
	return a.process.RunInterruptible(ctx, func(ctx context.Context) error {
		opened, eraseProgress, err := a.source.OpenForRestore(ctx, a.process, a.url, *a.format)
		if err != nil {
			return err
		}
		opened.Args = a.writeExactTimes(a.process.Args) // for the command lines that errors suggest
		endProgress := makeProgressEndable(opened, eraseProgress)
		defer endProgress()

		// A restore removes its directory and creates it again. So it gets a subdirectory of
		// privateDir, where no other user can take the name meanwhile.
		return read(ctx, &openedArchive{opened, filepath.Join(privateDir, "restore"), endProgress})
	})
}

// makeProgressEndable returns a function that erases the progress bar of an archive and keeps it
// from being drawn again, for example between the lines of a command's output. To that end, it
// replaces opened.Progress. end may be called more than once.
func makeProgressEndable(opened *backup.Archive, erase func()) (end func()) {
	isEnded := false
	draw := opened.Progress // nil if no progress is shown
	opened.Progress = func(step string, done, total int64) {
		if !isEnded && draw != nil {
			draw(step, done, total)
		}
	}
	return func() {
		if !isEnded {
			isEnded = true
			erase()
		}
	}
}

// readState finds the archived state that a flag names, and reads the keys k of it. The caller must
// close the result.
func (a *pastArchive) readState(ctx context.Context, f stateFlag, k revert.Keys) (*pastState, error) {
	var point *backup.Point
	saved := revert.NewSavedKeys(a.scratch)
	err := a.use(ctx, func(ctx context.Context, opened *openedArchive) (err error) {
		// An error may suggest repeating the command with a different state. NameState puts that
		// state into the flag f. If the flag names two states, as --changed-between does, the
		// one that is not being read is in textBefore or textAfter, and stays as it is.
		opened.NameState = func(state string) (flag, value string) {
			return f.name, f.textBefore + state + f.textAfter
		}
		if point, err = a.source.FindState(ctx, opened.Archive, f.when, opened.scratch); err != nil {
			return err
		}
		if err := a.requireCluster(ctx, opened, point.ID.Line); err != nil {
			return err
		}
		return opened.ReadKeys(ctx, point, newReplayRange(k), opened.scratch, saved.Add)
	})
	if err != nil {
		// Errors of package archive mention --at, which other commands use to name a state. Replace
		// it with the flag that the user has typed.
		text := strings.ReplaceAll(err.Error(), "--at=", "--"+f.name+"=")
		err = command.NewExitError(command.StatusOf(err), fmt.Errorf("--%s: reading the archive: %s", f.name, text))
		return nil, errors.Join(err, saved.Close())
	}
	return &pastState{
		revisionTime: revisionTime{Revision: point.Revision, Time: point.Time},
		saved:        saved, point: point.ID.String(), cluster: backup.DescribeCluster(point.Cluster),
	}, nil
}

// requireCluster keeps "undo" from writing the keys of one cluster into another by mistake. It
// returns an error unless the archive shows that the cluster with the ID a.cluster wrote the
// timeline. It checks nothing if a.cluster is 0, or if the running cluster's own history is read.
func (a *pastArchive) requireCluster(ctx context.Context, opened *openedArchive, timeline string) error {
	if a.cluster == 0 { // any cluster is allowed
		return nil
	}
	if a.source.Follows(opened.Archive) { // the running cluster itself writes this history
		return nil
	}

	// The header of a segment names the cluster that wrote it, so the timeline must have a segment.
	i := slices.IndexFunc(opened.Catalog.Lines, func(l *archive.Line) bool {
		return l.ID == timeline && len(l.Segments) > 0
	})
	if i < 0 {
		return fmt.Errorf(
			"the archive does not say which cluster timeline %s belongs to; if it is the right one, add --line=%[1]s", timeline)
	}

	segments := opened.Catalog.Lines[i].Segments
	switch h, err := archive.ReadSegmentHeader(ctx, opened.Target, segments[len(segments)-1]); {
	case err != nil:
		return fmt.Errorf("%w; so the cluster of timeline %s is unknown; if it is the right one, add --line=%[2]s",
			err, timeline)
	case h.Cluster != a.cluster:
		return fmt.Errorf(
			"this state belongs to cluster %x, but the keys would be written to cluster %x; if you want that, as after a restore, add --line=%s",
			h.Cluster, a.cluster, timeline)
	}
	return nil
}

func newReplayRange(k revert.Keys) replay.Range {
	return replay.Range{Key: []byte(k.Start), End: []byte(k.End)}
}

// archivedVersions says which versions of keys were read from an archive, and where older ones may
// be.
type archivedVersions struct {
	begin, end       revisionTime // the versions between these revisions were read
	hasOlder         bool         // the same timeline has full snapshots before begin
	previousTimeline string       // the ID of the timeline before, empty if there is none
}

// describeTimelines records whether the archive has versions from before begin, in the same
// timeline or in the one before it.
func (v *archivedVersions) describeTimelines(c *archive.Cluster, timeline string, begin archive.Position) {
	i := slices.IndexFunc(c.Lines, func(l *archive.Line) bool { return l.ID == timeline })
	if i < 0 {
		return
	}
	l := c.Lines[i]
	v.hasOlder = len(l.Fulls) > 0 && l.Fulls[0].Index < begin.Index
	switch {
	case l.Origin != nil:
		v.previousTimeline = l.Origin.From.Line
	case i > 0:
		v.previousTimeline = c.Lines[i-1].ID
	}
}

// readVersions calls fn for the archived versions of the keys in v.Range. It begins at a full
// snapshot, which v.Since selects. It ends at the revision until, or at the last archived revision
// before it. The archive may cover less than was asked for, so found has the span that was read.
// found also says where older versions may be. After an error, found may be partly filled, and the
// caller must ignore it.
func (a *pastArchive) readVersions(ctx context.Context, until int64, v backup.Versions, fn func(replay.Version) error) (
	found archivedVersions, err error,
) {
	err = a.use(ctx, func(ctx context.Context, opened *openedArchive) error {
		point, err := a.source.FindRevision(ctx, opened.Archive, until, opened.scratch)
		if err != nil {
			return err
		}
		first, err := opened.ReadVersions(ctx, point, v, opened.scratch, func(version replay.Version) error {
			opened.endProgress() // fn may print the version, so the progress bar is erased first
			return fn(version)
		})
		found.begin = revisionTime{Revision: first.Revision, Time: first.Time}
		found.end = revisionTime{Revision: point.Revision, Time: point.Time}
		found.describeTimelines(point.Cluster, point.ID.Line, first)
		return err
	})
	if err != nil {
		err = fmt.Errorf("reading the archive: %w", err)
	}
	return found, err
}

// suggestArchive returns advice for history that the cluster has compacted: to repeat the command
// with the target of the continuous backup.
func (c *pastClient) suggestArchive(ctx context.Context) string {
	target := c.backupStatus(ctx).Target
	if target == "" {
		return "If the cluster has a continuous backup, add its target, as in --backup s3://bucket/prefix"
	}
	args := backup.SetFlag(c.archive.writeExactTimes(c.archive.process.Args), "backup", target)
	return "The continuous backup may have it; type:\n  dolmen " + command.ShellQuote(args)
}

// writeExactTimes returns the arguments of a call with exact dates and times, so that they mean the
// same when they are typed later.
func (a *pastArchive) writeExactTimes(args []string) []string {
	args = slices.Clone(args)
	for _, v := range a.typed {
		args = backup.SetFlag(args, v.flag, v.exact)
	}
	return args
}

// backupStatus returns what a member knows of the continuous backup. It is empty if no member
// answers, or if the user is no administrator.
//
// In the first seconds after its start, a member does not know which timeline of the archive the
// cluster writes. So backupStatus asks the members at the endpoints, and then all others, until one
// of them knows the timeline. If none does, it returns the first status that has the target and the
// ID of the cluster, or else the first one with the target.
func (c *pastClient) backupStatus(ctx context.Context) writer.Status {
	m, err := c.openUserClient()
	if err != nil {
		return writer.Status{}
	}
	best := m.improveBackupStatus(ctx, m.urls, writer.Status{})
	if best.Line == "" { // no member at the endpoints knows the timeline
		best = m.improveBackupStatus(ctx, c.listOtherURLs(ctx, m.urls), best)
	}
	return best
}

// improveBackupStatus asks the members at urls in turn for their backup status, and returns the
// first status that names the timeline. Members that do not answer are skipped.
//
// best is the most complete status that the caller has so far. If no member knows the timeline, the
// result is best or an answer that has replaced it. An answer replaces best if best has no target,
// or if only the answer has a cluster ID.
func (m *memberClient) improveBackupStatus(ctx context.Context, urls []string, best writer.Status) writer.Status {
	for _, url := range urls {
		var s writer.Status
		if err := m.getJSON(ctx, url+httpapi.BackupStatusPath, &s); err != nil {
			continue
		}
		if s.Line != "" { // the member knows the timeline
			return s
		}
		addsCluster := best.Cluster == "" && s.Cluster != ""
		if best.Target == "" || addsCluster {
			best = s
		}
	}
	return best
}

// listOtherURLs returns the client URLs of the cluster's members, without the known ones.
func (c *pastClient) listOtherURLs(ctx context.Context, known []string) (urls []string) {
	ctx, cancel := context.WithTimeout(ctx, c.Timeout)
	defer cancel()
	list, err := c.MemberList(ctx)
	if err != nil {
		return nil
	}
	for _, m := range list.Members {
		urls = append(urls, m.ClientURLs...)
	}
	return slices.DeleteFunc(urls, func(url string) bool { return slices.Contains(known, url) })
}
