package writer

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/storage"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

const (
	// endInterval is how often the archiver writes an archive.End while there are changes, and
	// quietInterval while there are none.
	endInterval   = time.Minute
	quietInterval = 10 * time.Minute

	// confirmTimeout limits how long a round waits for a majority of members to confirm which entry
	// is the last committed one.
	confirmTimeout = 5 * time.Second
)

// description is the content of an archive.Origin, which says to which cluster a timeline belongs.
// Only people read it.
type description struct {
	Raft    string              `json:"raft-cluster"`
	Members []membership.Member `json:"members"`
}

// createNote stores a small object. It succeeds if the object exists, because an earlier attempt
// may have stored it.
func createNote(ctx context.Context, to archive.Target, name, content string) error {
	ctx, cancel := context.WithTimeoutCause(ctx, segmentTimeout, storage.ErrStalled)
	defer cancel()
	if err := to.Create(ctx, name, strings.NewReader(content)); err != nil && !errors.Is(err, archive.ErrExists) {
		return fmt.Errorf("write %s: %w", name, err)
	}
	return nil
}

// storeMissingOrigin stores the origin of the timeline, which says to which cluster it belongs,
// unless the target has it.
func (a *Archiver) storeMissingOrigin(ctx context.Context) error {
	if a.timeline.hasOrigin {
		return nil
	}
	err := a.storeOrigin(ctx, a.timeline.origin)
	a.timeline.hasOrigin = err == nil
	return err
}

// storeOrigin stores an origin, with a description of the cluster as its content.
func (a *Archiver) storeOrigin(ctx context.Context, o archive.Origin) error {
	text, err := json.MarshalIndent(description{fmt.Sprintf("%x", o.Raft), a.Members()}, "", "  ")
	if err != nil {
		return err
	}
	return createNote(ctx, a.target, o.Name(), string(text)+"\n")
}

// joinBeginnings repairs the archive if two timelines say that this cluster began with them. This
// happens if the leader changes during the upload of the very first segment: the new leader does
// not see the timeline of the old one, and begins another.
//
// joinBeginnings stores a second origin for the newer timeline, which says that it continues the
// older timeline. This origin overrides the first: readers use the origin whose name sorts first,
// and the new name begins with the older cluster ID.
//
// found is the newest timeline that this member's log continues, and must be in c. If found gets a
// second origin, joinBeginnings also updates found.origin.
func (a *Archiver) joinBeginnings(ctx context.Context, c *archive.Catalog, found *timeline) error {
	// No repair is needed if found is the oldest timeline.
	if c.Timelines[0].ID == found.end.Timeline {
		return nil
	}

	// Walk through this member's own timelines, oldest first: those that match its log, and at last
	// found, which is known to be its own. Skip timelines without an origin. before is the origin
	// of the previous timeline that was not skipped.
	var before *archive.Origin
	for _, l := range c.Timelines {
		match, err := a.compareTimeline(ctx, l)
		if err != nil {
			return err
		}
		isOwn := match == matchYes || l.ID == found.end.Timeline
		if !isOwn || l.Origin == nil {
			continue
		}

		origin := *l.Origin
		claimsBeginning := origin.Cluster == l.ID // a cluster has the ID of its first timeline
		if before != nil && claimsBeginning {
			// Make l a branch of the previous timeline. The old leader may still extend that
			// timeline with entries that were applied by now. So the branch point is not its
			// present end, but the last entry that this member has applied.
			a.Spool.Sync() // the spool's extent omits applied entries that are still queued
			origin.Cluster = before.Cluster
			origin.From = archive.PointID{Timeline: before.Timeline, Index: a.Spool.Extent().Last.Index}
			if err := a.storeOrigin(ctx, origin); err != nil {
				return err
			}
		}

		if l.ID == found.end.Timeline {
			found.origin = origin
			break
		}
		before = &origin
	}
	return nil
}

// findOrigin returns the origin of the new timeline with the given ID: its cluster, and the point
// from which it branches off. The timeline begins a new cluster if there is no such point, or if
// the point is in another archive.
//
// A cluster is identified by the ID of its first timeline. Raft's cluster ID would not do, because
// it is equal for clusters with the same URLs and token.
func (a *Archiver) findOrigin(ctx context.Context, timeline string) (archive.Origin, error) {
	newCluster := archive.Origin{Timeline: timeline, Cluster: timeline, Raft: a.Header.Cluster}
	branch, err := a.findBranchPoint(ctx)
	if err != nil {
		return archive.Origin{}, err
	}
	lastSeen, hasSeenSegment := archive.ParseSegment(a.known.Last)
	if branch = a.jump.adjustBranch(branch, lastSeen); branch.from.Timeline == "" {
		return newCluster, nil
	}

	clusterInArchive, err := archive.ReadCluster(ctx, a.target, branch.from.Timeline)
	if err != nil {
		return archive.Origin{}, err
	}

	// If this archive lacks the point's timeline (clusterInArchive is ""), the point belongs to
	// another archive. The exception is that this member has seen a segment here. The point then
	// comes from this archive, which has since lost the objects of the timeline.
	if clusterInArchive == "" && !hasSeenSegment {
		return newCluster, nil
	}

	// If neither the member nor the archive knows the cluster, the point's timeline counts as the
	// cluster's first one, whose ID is also that of the cluster.
	cluster := cmp.Or(branch.cluster, clusterInArchive, branch.from.Timeline)
	return archive.Origin{
		Timeline: timeline, Cluster: cluster, Raft: a.Header.Cluster, From: branch.from, IsRestored: branch.isRestored,
	}, nil
}

// branchPoint is the point from which a new timeline branches off.
type branchPoint struct {
	from       archive.PointID // zero if there is no such point
	isRestored bool            // see archive.Origin.IsRestored
	cluster    string          // the cluster of from, "" if this member does not know it
}

// findBranchPoint returns the point from which a new timeline branches off. The point comes from
// the first of these sources that exists, and is zero if none does:
//   - the timeline that this member's log continues
//   - the last segment that this member has seen
//   - the last segment that another member has seen, or that a removed member has written
//   - the note that a restore has left
func (a *Archiver) findBranchPoint(ctx context.Context) (branchPoint, error) {
	if a.timeline != nil {
		return branchPoint{from: a.timeline.point(), cluster: a.known.Cluster}, nil
	}

	if last, ok := archive.ParseSegment(a.known.Last); ok {
		// last belongs to a timeline that this member's log used to continue. The survey could not
		// confirm that it still does. There are two cases:
		//   - lostEnd is set: the timeline now ends at that index, but this member cannot compare
		//     that end with its log. Assume that other members have extended the timeline.
		//   - lostEnd is 0: assume that this member's data was restored to an earlier state.
		wasExtended := a.survey.lostEnd != 0
		return branchPoint{
			from:       archive.PointID{Timeline: last.Timeline, Index: max(last.Index, a.survey.lostEnd)},
			isRestored: !wasExtended,
			cluster:    a.known.Cluster,
		}, nil
	}

	if end := a.findEndKnownToOthers(ctx); end.Timeline != "" {
		return branchPoint{from: end}, nil
	}

	note, err := files.ReadJSON[archive.RestoreNote](a.Files, filepath.Join(a.Dir, archive.RestoreNoteFile))
	if err != nil {
		return branchPoint{}, err
	}
	if note.Point == "" {
		return branchPoint{}, nil // there is no note
	}
	restored, err := archive.ParsePointID(note.Point)
	if err != nil {
		return branchPoint{}, err
	}
	return branchPoint{from: restored, isRestored: true, cluster: note.Cluster}, nil
}

// findEndKnownToOthers returns the end of the newest timeline that another member has seen or that
// a removed member has written, zero if there is none.
func (a *Archiver) findEndKnownToOthers(ctx context.Context) archive.PointID {
	end := a.survey.orphan // the end of a removed member's timeline, or zero

	// Ignore members that do not answer, because the others know the archive too.
	others, _ := a.AskMembers(ctx)
	for _, o := range others {
		s, ok := archive.ParseSegment(o.Newest)
		isLater := s.Timeline > end.Timeline || (s.Timeline == end.Timeline && s.Index > end.Index) // IDs sort by age
		if ok && o.Target == a.target.String() && isLater {
			end = archive.PointID{Timeline: s.Timeline, Index: s.Index}
		}
	}
	return end
}

// inferOrigin works out to which cluster the timeline l belongs, and where it branches off from an
// older timeline. This is needed if an early version of Dolmen began l and stored no origin. The
// result's From is zero if neither the catalog c nor this member knows of a branch.
//
// l must have a segment. inferOrigin assumes that l belongs to this member's cluster, so the result
// is valid only if this member's log continues l.
func (a *Archiver) inferOrigin(c *archive.Catalog, l *archive.Timeline) archive.Origin {
	var cluster string
	isEncrypted := len(PublicKeys(a.settings.Recipients)) > 0
	switch {
	case a.known.Cluster != "":
		cluster = a.known.Cluster
	case isEncrypted:
		// The catalog finds the cluster in the headers of segments, which it cannot read here. So l
		// counts as the first timeline of its cluster, and gives the cluster its ID.
		cluster = l.ID
	default:
		cluster = c.ClusterOf(l.ID).ID
	}
	origin := archive.Origin{Timeline: l.ID, Cluster: cluster, Raft: a.Header.Cluster, From: l.Before()}

	// l.Before is the branch point that the catalog has found. If there is none, this member may
	// still remember a segment of an older timeline (timeline IDs sort by age). That segment counts
	// only if the member has also recorded its cluster, which earlier versions did not do.
	last, ok := archive.ParseSegment(a.known.Last)
	knowsOlderTimeline := ok && a.known.Cluster != "" && last.Timeline < l.ID
	if origin.From.Timeline != "" || !knowsOlderTimeline {
		return origin
	}

	// l branches off from the older timeline. The branch is not before last, the newest segment
	// that this member has seen there.
	origin.From = archive.PointID{Timeline: last.Timeline, Index: last.Index}
	for _, older := range c.Timelines {
		if n := len(older.Segments); n > 0 && older.ID == last.Timeline {
			// Other members may have extended the older timeline since, so move the branch to the
			// present end of that timeline. But l has already branched off when its first segment
			// ends, so move the branch no further than that.
			olderEnd, firstSegmentEnd := older.Segments[n-1].Index, l.Segments[0].Index
			origin.From.Index = max(last.Index, min(olderEnd, firstSegmentEnd))
		}
	}
	return origin
}

// endNotes has the last archive.End that this member has written, and when it did so.
type endNotes struct {
	last archive.End
	at   time.Time
}

// writeEndIfDue writes an archive.End if it is time for the next one. An End says which entry is
// the last of the timeline, and until when there was no further change. With it, a restore notices
// if the last segments are missing, and distinguishes a quiet cluster from one whose backup has
// stopped.
func (a *Archiver) writeEndIfDue(ctx context.Context, now time.Time) error {
	// A member writes no End if it has no timeline, or is waiting for other members to write the
	// archive.
	leavesToOthers := a.duty.waiting != nil
	if a.timeline == nil || leavesToOthers {
		return nil
	}

	// The leader writes Ends. The member that archived the last entry does so too, because the
	// leader may have no backup configured.
	if !a.Member.IsLeader() && !a.wroteLast() {
		return nil
	}

	end := a.newEnd()
	hasGrown := end.Timeline != a.ends.last.Timeline || end.Index != a.ends.last.Index
	interval := quietInterval
	if hasGrown {
		interval = endInterval
	}

	// If the clock was set back, since is negative and the End is due at once.
	if since := now.Sub(a.ends.at); since >= 0 && since < interval {
		return nil
	}

	// end.Time claims that nothing has changed until then. So it may advance from the time of the
	// timeline's last entry to the present only if the archive has all committed changes.
	switch isComplete, err := a.confirmEnd(ctx); {
	case err != nil:
		return err
	case isComplete:
		end.Time = a.unchangedUntil(now)
	case !hasGrown:
		return nil // the End would add nothing to the last one
	}
	return a.storeEnd(ctx, end, now)
}

// unchangedUntil returns the Time for an archive.End, if there was no change from the end of the
// timeline to now. It is now by the trusted clock. If that time is uncertain, it is the time of the
// last entry.
func (a *Archiver) unchangedUntil(now time.Time) time.Time {
	if at := a.Clock.Time(now); at.After(a.timeline.end.Time) && !a.Clock.IsDisputed() {
		return at
	}
	return a.timeline.end.Time
}

// newEnd returns an archive.End for the last entry of the timeline, with the time of that entry.
func (a *Archiver) newEnd() archive.End {
	end := a.timeline.end
	return archive.End{
		Timeline: end.Timeline,
		Index:    end.Index,
		Revision: end.Revision,
		Time:     end.Time,
		Member:   a.Header.Member,
	}
}

// storeEnd stores an archive.End, and records when it did so.
func (a *Archiver) storeEnd(ctx context.Context, end archive.End, now time.Time) error {
	err := createNote(ctx, a.target, end.Name(), "")
	if err == nil {
		a.ends.last, a.ends.at = end, now
	}
	return err
}

// confirmEnd reports whether the archive has all changes that were committed before the call. It
// asks a majority of members for the last committed entry, and returns false without an error if
// they do not respond. Under a high write load, it returns false without asking. After an
// error, the caller must ignore the boolean.
func (a *Archiver) confirmEnd(ctx context.Context) (bool, error) {
	if a.load.isBusy {
		return false, nil // a busy member always has changes that are not archived yet
	}

	ctx, cancel := context.WithTimeout(ctx, confirmTimeout)
	defer cancel()
	if a.Member.AwaitCommitted(ctx) != nil {
		return false, nil // no majority of members has answered
	}

	// All committed entries have reached the spool now, but some may still be in its queue, where
	// findOldestMissing does not look. Sync empties the queue.
	a.Spool.Sync()
	missing, err := a.findOldestMissing()
	return missing == nil, err
}

// findHole looks for a hole in this member's timeline: a gap in the segments that lies after the
// newest full snapshot. Unlike an earlier gap, a hole makes the latest changes impossible to
// restore. findHole records the result in own.gaplessFrom, so that a new full snapshot is due if
// there is a hole. It logs the hole and returns true, unless an earlier round knew of one.
//
// own is the timeline, and listed is the archive's listing of it. listed must have at least one
// segment, and include all stored segments since the newest full snapshot.
func (a *Archiver) findHole(listed *archive.Timeline, own *timeline) (isNew bool) {
	last, ranges := listed.Segments[len(listed.Segments)-1], listed.Ranges()
	if len(ranges) == 0 || own.full == nil {
		// A hole lies after a full snapshot, but there is none. Either the listing has none (no
		// ranges), or describeTimeline has skipped them all as probable copies from another
		// timeline.
		return false
	}

	lastRestorable := ranges[len(ranges)-1].To.Index
	if lastRestorable >= last.Index {
		// Nothing is missing, so the segments have no gap at least from the full snapshot on.
		own.gaplessFrom = min(own.gaplessFrom, own.full.Index+1)
		return false
	}

	// There is a hole somewhere before the last segment, so only that segment counts as gapless.
	own.gaplessFrom = last.First

	// Report the hole only once. a.known.First is the gaplessFrom of the previous round. If it
	// leaves entries missing after the full snapshot, that round already knew of a hole.
	if isReported := lacksBase(a.known.First, own.full); isReported {
		return false
	}

	a.Logger.Warn("objects of the backup are missing; a full snapshot follows",
		zap.Stringer("target", a.target), zap.String("line", listed.ID), zap.Uint64("first-missing", lastRestorable+1))
	return true
}
