package backup

import (
	"fmt"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/when"
)

// offerOtherLines returns the error for a state that the history of the running cluster lacks.
// current is the timeline of that cluster. If a timeline has the state nevertheless, such as one
// that a rollback has left, the error has the command line that reads it.
func (a *Archive) offerOtherLines(missing *archive.MissingError, at when.When, current string) error {
	// A cluster that was restored from a file counts as another one, so a time is looked for in all
	// clusters. The same revision in another cluster means nothing.
	lines := a.Catalog.Lines
	if at.Time.IsZero() {
		lines = a.Catalog.ClusterOf(current).Lines
	}

	var offers string
	for _, l := range lines {
		if plan, err := a.Catalog.Plan(at, archive.Choice{Line: l.ID}); err == nil {
			offers += fmt.Sprintf("\nTimeline %s of cluster %s has that state. To use it, type:\n  %s",
				l.ID, DescribeCluster(plan.Cluster), a.commandWith("--line="+l.ID))
		}
	}

	isNewest := at == when.When{} // each timeline has a newest state of its own
	switch {
	case offers == "" || isNewest:
		return missing
	case missing.Reachable.Index == 0: // its text says that the whole archive begins later
		return fmt.Errorf("%s is not in the archived history of the running cluster%s", at, offers)
	}
	return fmt.Errorf("%w%s", missing, offers)
}
