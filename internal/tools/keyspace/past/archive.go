package past

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/reader"
	"github.com/dolmen-io/dolmen/internal/backup/replay"
	"github.com/dolmen-io/dolmen/internal/base/when"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
)

// ReadFunc reads an archive that is open. endProgress erases the display of progress for good, so
// that something else can be printed.
type ReadFunc func(ctx context.Context, a *reader.Archive, endProgress func()) error

// Archive is the archive of a continuous backup, which has the history that the cluster has
// compacted. Clients may share it. They read it one at a time, because that needs as much memory as
// a member.
type Archive struct {
	open    func(context.Context, ReadFunc) error
	history reader.History
	scratch string
	reading chan struct{}
}

// NewArchive returns an archive. For each read, open must list it anew and call its argument. h has
// the cluster or the timeline that the user has chosen, if any. scratch is the directory for
// temporary files; empty means the system's.
func NewArchive(open func(context.Context, ReadFunc) error, h reader.History, scratch string) *Archive {
	return &Archive{open: open, history: h, scratch: scratch, reading: make(chan struct{}, 1)}
}

// ErrNoArchive is the error of a client without an archive for what only an archive can have.
var ErrNoArchive = errors.New("no archive is named; give the target of the continuous backup with --backup")

// openedArchive is an archive that is being read.
type openedArchive struct {
	*reader.Archive
	history     reader.History
	scratch     string // the directory for temporary files
	endProgress func()
}

// chooseHistory returns the history to read. An archive may have several clusters and timelines.
// Those of the running cluster are read, unless the user has chosen others.
func (c *Client) chooseHistory(ctx context.Context) reader.History {
	if c.backup == nil {
		status := c.BackupStatus(ctx)
		c.backup = &status
	}
	h := c.Archive.history
	h.RunningCluster, h.RunningTimeline = c.backup.Cluster, c.backup.Timeline
	return h
}

// useArchive waits for its turn, opens the archive and calls read with it. It gives read a
// temporary directory, and removes that directory afterwards.
func (c *Client) useArchive(ctx context.Context, read func(context.Context, *openedArchive) error) error {
	h := c.chooseHistory(ctx)
	select {
	case c.Archive.reading <- struct{}{}:
		defer func() { <-c.Archive.reading }()
	case <-ctx.Done():
		return ctx.Err()
	}

	return c.Archive.open(ctx, func(ctx context.Context, a *reader.Archive, endProgress func()) (err error) {
		privateDir, err := os.MkdirTemp(c.Archive.scratch, "dolmen-past-")
		if err != nil {
			return fmt.Errorf("--scratch-dir: %w", err)
		}
		defer func() { err = errors.Join(err, os.RemoveAll(privateDir)) }()

		// A restore removes its directory and creates it again. So it gets a subdirectory of
		// privateDir, where no other user can take the name meanwhile.
		return read(ctx, &openedArchive{a, h, filepath.Join(privateDir, "restore"), endProgress})
	})
}

// readArchivedState finds the archived state that q names, and reads the keys k of it. The caller
// must close the result.
func (c *Client) readArchivedState(ctx context.Context, q Query, k revert.Keys) (*State, error) {
	if c.Archive == nil {
		return nil, ErrNoArchive
	}

	var point *reader.Point
	saved := revert.NewSavedKeys(c.Archive.scratch)
	err := c.useArchive(ctx, func(ctx context.Context, opened *openedArchive) (err error) {
		// An error may suggest repeating the command with a different state. If the flag names two
		// states, as --changed-between does, the one that is not being read stays as it is.
		opened.NameState = func(state string) (flag, value string) {
			return q.Flag, q.TextBefore + state + q.TextAfter
		}
		if point, err = opened.FindState(ctx, opened.history, q.When, opened.scratch); err != nil {
			return err
		}
		if err := c.requireCluster(ctx, opened, point.ID.Timeline); err != nil {
			return err
		}
		return opened.ReadKeys(ctx, point, newReplayRange(k), opened.scratch, saved.Add)
	})
	if err != nil {
		return nil, errors.Join(nameFlag(err, q.Flag), saved.Close())
	}
	return &State{
		State: revert.State{Revision: point.Revision, Saved: saved}, Time: point.Time,
		point: point.ID.String(), cluster: reader.DescribeCluster(point.Cluster),
	}, nil
}

// nameFlag rewrites an error of an archive for the flag that the user has typed. Such errors
// mention --at, with which other commands name a state.
func nameFlag(err error, flag string) error {
	text := fmt.Sprintf("--%s: reading the archive: %s", flag, strings.ReplaceAll(err.Error(), "--at=", "--"+flag+"="))
	if errors.As(err, new(when.AmbiguousError)) {
		return when.AmbiguousError(text)
	}
	if missing, ok := errors.AsType[*archive.MissingError](err); ok {
		return &NotArchivedError{Next: missing.Next.Revision, text: text}
	}
	return errors.New(text)
}

// NotArchivedError says that the archive lacks a state, as it does before its beginning.
type NotArchivedError struct {
	Next int64 // the revision of the first later state in the archive, 0 if there is none
	text string
}

// Error implements error.
func (e *NotArchivedError) Error() string { return e.text }

// requireCluster enforces c.RequiresOwnCluster. It returns an error unless the running cluster's
// own history is read, or the archive shows that a cluster with its ID wrote the timeline.
func (c *Client) requireCluster(ctx context.Context, opened *openedArchive, timeline string) error {
	if !c.RequiresOwnCluster || opened.history.Follows(opened.Archive) {
		return nil
	}

	// The header of a segment names the cluster that wrote it, so the timeline must have a segment.
	i := slices.IndexFunc(opened.Catalog.Timelines, func(l *archive.Timeline) bool {
		return l.ID == timeline && len(l.Segments) > 0
	})
	if i < 0 {
		return fmt.Errorf(
			"the archive does not say which cluster timeline %s belongs to; if it is the right one, add --line=%[1]s", timeline)
	}

	segments := opened.Catalog.Timelines[i].Segments
	switch h, err := archive.ReadSegmentHeader(ctx, opened.Target, segments[len(segments)-1]); {
	case err != nil:
		return fmt.Errorf("%w; so the cluster of timeline %s is unknown; if it is the right one, add --line=%[2]s",
			err, timeline)
	case h.Cluster != c.clusterID:
		return fmt.Errorf(
			"this state belongs to cluster %x, but the keys would be written to cluster %x; if you want that, as after a restore, add --line=%s",
			h.Cluster, c.clusterID, timeline)
	}
	return nil
}

func newReplayRange(k revert.Keys) replay.Range {
	return replay.Range{Key: []byte(k.Start), End: []byte(k.End)}
}

// Versions says which versions of keys to read from the archive.
type Versions struct {
	Keys revert.Keys
	// Reading begins at the last full snapshot before Since, a time or a revision. If Since is
	// zero, it begins at the last one before Until.
	Since when.When
	// Reading ends at the revision Until, or at the last archived revision before it.
	Until int64
	// Previous requests each event with the version before it.
	Previous bool
}

// Span says which versions of keys were read from an archive, and where older ones may be.
type Span struct {
	Begin, End       RevisionTime // Begin is that of a full snapshot
	HasOlder         bool         // the same timeline has full snapshots before Begin
	PreviousTimeline string       // the ID of the timeline before, empty if there is none
}

// describeTimelines records whether the archive has versions from before begin, in the same
// timeline or in the one before it.
func (s *Span) describeTimelines(c *archive.Cluster, timeline string, begin archive.Position) {
	i := slices.IndexFunc(c.Timelines, func(l *archive.Timeline) bool { return l.ID == timeline })
	if i < 0 {
		return
	}
	l := c.Timelines[i]
	s.HasOlder = len(l.Fulls) > 0 && l.Fulls[0].Index < begin.Index
	switch {
	case l.Origin != nil:
		s.PreviousTimeline = l.Origin.From.Timeline
	case i > 0:
		s.PreviousTimeline = c.Timelines[i-1].ID
	}
}

// ReadArchivedVersions calls fn for the archived versions and deletions of keys, as
// [replay.ReadVersions] does. The archive may cover less than was asked for, so the result has the
// span that was read. fn must not read the archive.
func (c *Client) ReadArchivedVersions(ctx context.Context, v Versions, fn func(replay.Version) error) (Span, error) {
	if c.Archive == nil {
		return Span{}, ErrNoArchive
	}

	var found Span
	err := c.useArchive(ctx, func(ctx context.Context, opened *openedArchive) error {
		point, err := opened.FindRevision(ctx, opened.history, v.Until, opened.scratch)
		if err != nil {
			return err
		}
		if err := c.requireCluster(ctx, opened, point.ID.Timeline); err != nil {
			return err
		}

		wanted := reader.Versions{Range: newReplayRange(v.Keys), Since: v.Since, Previous: v.Previous}
		first, err := opened.ReadVersions(ctx, point, wanted, opened.scratch, func(version replay.Version) error {
			if v.Keys.Excludes(version.Kv.Key) {
				return nil
			}
			opened.endProgress() // fn may print the version
			return fn(version)
		})
		found.Begin = RevisionTime{Revision: first.Revision, Time: first.Time}
		found.End = RevisionTime{Revision: point.Revision, Time: point.Time}
		found.describeTimelines(point.Cluster, point.ID.Timeline, first)
		return err
	})
	if err != nil {
		return Span{}, fmt.Errorf("reading the archive: %w", err)
	}
	return found, nil
}

// BeginsLater reports whether ReadArchivedVersions has failed only because the archive begins after
// the revision until, and returns its first revision.
func BeginsLater(err error, until int64) (first int64, ok bool) {
	// missing.Next is the first later state that the archive can restore. If there is one, the
	// archive just begins later, unless the cause is a damaged full snapshot.
	missing, isMissing := errors.AsType[*archive.MissingError](err)
	if !isMissing || missing.Next.Revision <= until || errors.As(err, new(*replay.ObjectError)) {
		return 0, false
	}
	return missing.Next.Revision, true
}
