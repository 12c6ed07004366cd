package reader

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/base/when"
)

// DescribeState returns a revision and its time in the local zone, as text for users.
func DescribeState(revision int64, at time.Time) string {
	return fmt.Sprintf("revision %d of %s", revision, when.Format(at))
}

// DescribeCluster returns the label and the ID of a cluster.
func DescribeCluster(c *archive.Cluster) string {
	if c.Label == "" {
		return c.ID
	}
	return fmt.Sprintf("%s (%s)", c.Label, c.ID)
}

// DescribeCandidate names what a candidate chooses: a timeline, or a cluster with its members.
func (a *Archive) DescribeCandidate(ctx context.Context, c archive.Candidate) string {
	role := ""
	if standing := a.Catalog.StandingOf(c.Timeline); standing.Role != "" {
		role = fmt.Sprintf(" (%v)", standing)
	}
	if c.Choice.Cluster == "" {
		return "Timeline " + c.Timeline + role
	}
	text := "Cluster " + DescribeCluster(c.Cluster)
	if members := a.ReadMembers(ctx, c.Cluster); len(members) > 0 {
		text += " of " + strings.Join(members, ", ")
	}
	return text + role
}

// warnOfAbandonedSite warns if a state may not be one that the other site has continued.
func (a *Archive) warnOfAbandonedSite(p *Point) {
	if s := a.Catalog.StandingOf(p.ID.Timeline); s.IsAbandoned() && (p.isLatest || p.Revision > s.Fork) {
		fmt.Fprintf(a.Warnings, "Warning: timeline %s is that of %v; the other site may never have had this state\n",
			p.ID.Timeline, s)
	}
}

// maxOriginBytes limits how much of an Origin object is read.
const maxOriginBytes = 1 << 20

// ReadMembers returns the names and addresses of a cluster's members, from the newest timeline that
// has them. They only help people to recognize the cluster. So ReadMembers returns nil if it cannot
// read them, for example in an encrypted archive.
func (a *Archive) ReadMembers(ctx context.Context, c *archive.Cluster) []string {
	for _, l := range slices.Backward(c.Timelines) {
		if l.Origin == nil {
			continue
		}
		object, err := a.Target.Open(ctx, l.Origin.Name())
		if err != nil {
			continue
		}

		var origin struct {
			Members []struct {
				Name     string
				PeerURLs []string
			}
		}
		err = errors.Join(json.NewDecoder(io.LimitReader(object, maxOriginBytes)).Decode(&origin), object.Close())
		if err != nil || len(origin.Members) == 0 {
			continue
		}

		members := make([]string, len(origin.Members))
		for i, m := range origin.Members {
			members[i] = cmp.Or(m.Name, "a member") + " at " + strings.Join(m.PeerURLs, " and ")
		}
		return members
	}
	return nil
}

// AnnounceState writes which state a command is about to take, and up to when the archive has newer
// changes.
func (a *Archive) AnnounceState(p *Point) {
	text := fmt.Sprintf("This is cluster %s at %s, its last change by then.", DescribeCluster(p.Cluster), p)
	if p.isBehind {
		text = fmt.Sprintf("This is cluster %s at %s, the last change that this standby had received by then.",
			DescribeCluster(p.Cluster), p)
	}

	// Entries that change no key, such as those from the start of a member, do not raise the
	// revision. They count as newer changes only if they are more than a second later than p.
	newest := newestChange(p.Cluster)
	hasNewerChanges := newest.Revision > p.Revision || newest.Time.Sub(p.Time) > time.Second
	if hasNewerChanges {
		text += fmt.Sprintf(" Newer changes, up to %s, are left out.", DescribeState(newest.Revision, newest.Time))
	}
	fmt.Fprintln(a.Notes, text)
}

// newestChange returns the position of the newest archived change of a cluster.
func newestChange(c *archive.Cluster) (newest archive.Position) {
	for _, l := range c.Timelines {
		if last, _ := l.Last(); last.Time.After(newest.Time) {
			newest = last
		}
	}
	return newest
}
