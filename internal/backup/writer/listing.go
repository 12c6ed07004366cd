package writer

import (
	"context"
	"slices"
	"time"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

// outlineTime and gapsTime bound the two steps of List, for which a page of the console waits.
const outlineTime, gapsTime = 3 * time.Second, 2 * time.Second

// List lists the restorable ranges of a cluster in the archive. Unlike the status, they include
// earlier timelines, and do not depend on what this member has seen. It returns nil if the target
// is not open, or lacks the cluster. Any goroutine may call it.
func (a *Archiver) List(ctx context.Context, cluster string) *protocol.ArchiveListing {
	target := a.listTarget.Load()
	if target == nil {
		return nil
	}

	outlineCtx, cancel := context.WithTimeout(ctx, outlineTime)
	defer cancel()
	catalog, err := archive.ReadOutline(outlineCtx, target)
	if err != nil {
		return &protocol.ArchiveListing{Error: err.Error()}
	}
	clusters := catalog.Clusters()
	own := slices.IndexFunc(clusters, func(c *archive.Cluster) bool { return c.ID == cluster })
	if own < 0 {
		return nil
	}
	timelines := clusters[own].Timelines
	outline := listRanges(timelines)

	gapsCtx, cancel := context.WithTimeout(ctx, gapsTime)
	defer cancel()
	if archive.ReadGaps(gapsCtx, target, timelines) != nil {
		return &protocol.ArchiveListing{Ranges: outline, IsOutline: true}
	}
	return &protocol.ArchiveListing{Ranges: listRanges(timelines)}
}

// listRanges returns the ranges of a cluster's timelines, which come oldest first.
func listRanges(timelines []*archive.Timeline) (all []protocol.ArchiveRange) {
	var end archive.Position // of the previous range
	for _, l := range timelines {
		isRestored := l.Origin != nil && l.Origin.IsRestored // its revisions jump without a loss
		for i, r := range l.Ranges() {
			skipsWrites := len(all) > 0 && !isRestored && r.From.Revision > end.Revision
			all = append(all, protocol.ArchiveRange{
				From: *newPoint(r.From), To: *newPoint(r.To), FollowsGap: i > 0 || skipsWrites,
			})
			end = r.To
		}
	}
	return all
}
