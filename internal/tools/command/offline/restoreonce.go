package offline

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/reader"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// errUsedPoint refuses a point ID whose revisions a cluster has already used.
var errUsedPoint = errors.New("a point ID serves only one restore")

// MemberLister returns the members of a cluster according to the first of the peer URLs that runs
// it. It connects with the certificates in cfg. If none does, the error has the failed requests.
type MemberLister func(
	ctx context.Context, cfg *config.Config, cluster uint64, peerURLs []string,
) ([]membership.Member, error)

// checkArchivedPoint returns errUsedPoint if the archive a, or that of the member's --backup-to,
// shows that the revisions of a point ID were used. It warns if they may have been.
func (f *restoreFlags) checkArchivedPoint(
	ctx context.Context, p *command.Process, m newMember, a *reader.Archive, point *reader.Point, url string,
) error {
	if f.source.IsPointID() && point.ID.Bump > 0 {
		timelines, fresh := point.Cluster.Timelines, a.FreshID(point, time.Now())
		if m.cfg.Backup.To != url {
			if own := f.readOwnArchive(ctx, p, m); own != nil {
				isFromPoint := func(l *archive.Timeline) bool { return l.Before() == point.ID }
				if i := slices.IndexFunc(own.Catalog.Timelines, isFromPoint); i >= 0 {
					timelines = append(slices.Clip(timelines), own.Catalog.Timelines[i])
					fresh.Bump = max(fresh.Bump, own.FreshID(point, time.Now()).Bump)
				}
			}
		}
		if use := reader.ExplainUse(timelines, point.ID.String(), point.Revision+point.ID.Bump); use != "" {
			return f.requireLateFounder(ctx, p, m, use, point.ID, fresh)
		}
	}

	a.WarnOfUsedRevisions(point, f.source.IsPointID(), time.Now())
	return nil
}

// requireLateFounder decides about a point ID from which a cluster has run, as use explains. It
// returns errUsedPoint unless this machine completes that same restore: another founder runs the
// cluster, and this member has never run in it. fresh is an unused ID of the same state.
func (f *restoreFlags) requireLateFounder(
	ctx context.Context, p *command.Process, m newMember, use string, id, fresh fmt.Stringer,
) error {
	var others []string
	for _, other := range m.cluster.Members {
		if other.ID != m.cluster.Self.ID {
			others = append(others, other.PeerURLs...)
		}
	}
	members, err := f.listMembers(ctx, m.cfg, membership.PointClusterID(m.cluster.Members, id.String()), others)
	isNewSelf := func(listed membership.Member) bool { return listed.ID == m.cluster.Self.ID && !listed.HasRun() }

	var advice string
	switch {
	case slices.ContainsFunc(members, isNewSelf):
		return nil
	case members != nil:
		advice = "That cluster still runs, and this member has already been a part of it. If only this member " +
			"has lost its data, see \"dolmen cluster replace\". Otherwise stop all members.\n"
	case len(others) > 0:
		advice = "If this machine is only late for that restore, start another restored member. If the members use " +
			"TLS, this command also needs --as-member, for their certificates.\n"
		if err != nil {
			advice += fmt.Sprintf("No member has answered as that cluster: %v\n", err)
		}
	}
	return fmt.Errorf("%w: %s. Another restore %s.\n%sFor a new restore of the same state, use a fresh ID. %s",
		errUsedPoint, use, reader.RepeatsRevisions, advice, explainPointID(p, fresh))
}
