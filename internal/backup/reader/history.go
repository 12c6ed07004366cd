package reader

import (
	"slices"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
)

// History says in which of an archive's clusters and timelines to look for a state.
type History struct {
	// Cluster, Timeline and AllowMissing are the user's choice, as in archive.Choice.
	Cluster, Timeline string
	AllowMissing      bool

	// RunningCluster and RunningTimeline are the IDs of a running cluster in the archive, and of
	// the timeline that its members write at present. Either may be empty; without the timeline,
	// all timelines of the cluster are read. They have no effect if the archive has neither of
	// them, or if the user has chosen a cluster or a timeline.
	RunningCluster, RunningTimeline string
}

// HasChoice reports whether the user has chosen a cluster or a timeline.
func (h History) HasChoice() bool { return h.Cluster != "" || h.Timeline != "" }

// Follows reports whether the history that is read from an archive is that of RunningTimeline. The
// cluster's ID alone does not prove that: a restored cluster keeps the ID of its origin.
func (h History) Follows(a *Archive) bool { return h.choiceFor(a).Current != "" }

// choiceFor returns the history that the user has chosen, otherwise that of the running cluster.
func (h History) choiceFor(a *Archive) archive.Choice {
	choice := archive.Choice{AllowMissing: h.AllowMissing}
	switch {
	case h.HasChoice():
		choice.Cluster, choice.Timeline = h.Cluster, h.Timeline
	case a.Catalog.ClusterOf(h.RunningTimeline) != nil:
		choice.Current = h.RunningTimeline
	case slices.ContainsFunc(a.Catalog.Clusters(), func(c *archive.Cluster) bool { return c.ID == h.RunningCluster }):
		choice.Cluster = h.RunningCluster
	}
	return choice
}
